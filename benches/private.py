"""For `compare --only private`: a private map beside LMDB, fjall and redb, in alternating runs."""

import itertools
import os
import resource
import shutil
import statistics
import subprocess
from collections.abc import Iterator
from typing import Any

from common import HERE, lines

Result = dict[str, Any]

MANIFEST = os.path.join(HERE, "others", "private-load", "Cargo.toml")
ENGINES = {"raftmap": "raftmap", "lmdb": "LMDB", "fjall": "fjall", "redb": "redb"}
LOADS = ("read", "write", "rare", "load", "open", "sizes", "idle")
# Each row's label, its load, its field, and the engine that its ratio is taken against.
ROWS = [
    ("get one key, ns", "read", "get_ns", "lmdb"),
    ("gets of two threads, times those of one", "read", "two_threads", None),
    ("scan the whole map with its values, ns a pair", "read", "scan_ns", "lmdb"),
    ("read a range of ten pairs, ns", "read", "ten_ns", "fjall"),
    ("put one key durably, µs", "write", "p50_us", "fjall"),
    ("put one key after 100 ms of idling, µs", "rare", "p50_us", "fjall"),
    ("load one million sorted pairs, ms of CPU", "load", "cpu_ms", "fjall"),
    ("open a tiny map, put one key and close, µs of CPU", "open", "cpu_us", "fjall"),
    ("the same: KiB written", "open", "written_kib", "redb"),
    ("the same: KiB of its directory", "open", "directory_kib", "redb"),
    ("open 100,000 pairs, get one and close, ms of CPU", "sizes", "100k_ms", "fjall"),
    ("open one million pairs, get one and close, ms of CPU", "sizes", "1m_ms", "fjall"),
    ("open ten million pairs, get one and close, ms of CPU", "sizes", "10m_ms", "fjall"),
    ("idle: wake-ups a second", "idle", "wake_ups", None),
    ("idle: threads, with the program's own", "idle", "threads", None),
    ("release build of a one-line program after its dependencies, s of CPU", "build", "cpu_s", "redb"),
]
ROUNDS = itertools.count()


def build_seconds(engine: str, target: str) -> float:
    def cpu() -> float:
        used = resource.getrusage(resource.RUSAGE_CHILDREN)
        return used.ru_utime + used.ru_stime

    example = f"one-line-{engine}"
    arguments = ["--quiet", "--release", "--manifest-path", MANIFEST, "--target-dir", target]
    # An argument that differs from the last one makes cargo compile this program, and nothing else.
    fresh = f"-Cmetadata={os.urandom(4).hex()}"
    before = cpu()
    subprocess.run(["cargo", "rustc", *arguments, "--example", example, "--", fresh], check=True)
    return cpu() - before


def run(program: str, target: str, data: str) -> Iterator[tuple[str, Result]]:
    """One round. Every other round takes the engines in the opposite order."""
    engines = list(ENGINES)[:: -1 if next(ROUNDS) % 2 else 1]
    for load, engine in itertools.product(LOADS, engines):
        yield f"{engine} {load}", lines(program, engine, f"{data}/map", load)[0]
        shutil.rmtree(f"{data}/map")
        os.sync()
    for engine in engines:
        if engine != "lmdb":
            yield f"{engine} build", {"cpu_s": build_seconds(engine, target)}


def shown(figure: float) -> str:
    return f"{figure:,.0f}" if figure >= 20 or figure == int(figure) else f"{figure:.1f}"


def table(found: list[Result]) -> str:
    """Empty if nothing was measured."""

    def figures(engine: str, load: str, field: str) -> dict[int, float]:
        ours = (row for row in found if (row["system"], row["what"]) == ("private", f"{engine} {load}"))
        return {row["round"]: row[field] for row in ours}

    rows = []
    for label, load, field, rival in ROWS:
        each = {engine: figures(engine, load, field) for engine in ENGINES}
        medians = {engine: statistics.median(side.values()) for engine, side in each.items() if side}
        cells = [shown(medians[engine]) if engine in medians else "" for engine in ENGINES]
        ratio = ""
        if rival and (rounds := each["raftmap"].keys() & each[rival].keys()):
            ratios = [each["raftmap"][turn] / each[rival][turn] for turn in rounds]
            spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
            ratio = f"{medians['raftmap'] / medians[rival]:.2f} of {ENGINES[rival]} ({spread})"
        if medians:
            rows.append(f"| {' | '.join([label, *cells, ratio])} |\n")
    head = f"| operation | {' | '.join(ENGINES.values())} | ratio |\n|---|---|---|---|---|---|\n"
    return head + "".join(rows) if rows else ""
