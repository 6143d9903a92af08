#!/usr/bin/env python3
"""A map larger than memory, beside fjall and redb. benches/README.md has the method.

Needs Linux, the right to make a memory cgroup, and 15 GB of disk; with --alone, up to three times its data.
Prints Markdown, or JSON. Progress and a table of the phases go to stderr.
The exit code is 1 if a phase failed."""

import argparse
import json
import os
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from limited import Failed, Figures, Process, drop_cached, group, parent_group

Result = dict[str, Any]

REPOSITORY = Path(__file__).resolve().parent.parent
CRATE = REPOSITORY / "benches/others/private-load"
TARGET = Path(os.environ.get("CARGO_TARGET_DIR") or REPOSITORY / "target/others").resolve()
ENGINES = ("raftmap", "fjall", "redb")
READ_ROWS = ("scan", "zipfian", "uniform")
ROWS = ("load", *READ_ROWS, "few", "overwrite", "restart", "disk", "random", "lock", "queue")
KEY_BYTES, VALUE_BYTES = 16, 256


def size(text: str) -> int:
    if not (match := re.fullmatch(r"([\d.]+)([KMG])iB", text)):
        raise ValueError(text)
    return int(float(match[1]) * (1 << 10 * (1 + "KMG".index(match[2]))))


def some_of(names: tuple[str, ...]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        if unknown := set(text.split(",")) - set(names):
            raise argparse.ArgumentTypeError(f"{', '.join(sorted(unknown))}: not among {','.join(names)}")
        return [name for name in names if name in text.split(",")]

    return parse


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)

    def add(name: str, kind: Callable[[str], object], default: str | None, label: str) -> None:
        parser.add_argument(
            name, type=kind, default=default, help=label + (f" [{default}]" if default else "")
        )

    add("--data", size, None, "the bytes of all values [2GiB, or 10GiB with --alone]")
    add("--memory", size, None, "the limit of each process [256MiB, or 512MiB with --alone]")
    add("--rows", some_of(ROWS), ",".join(ROWS), "what to measure")
    add("--engines", some_of(ENGINES), ",".join(ENGINES), "whom to measure")
    add("--rounds", int, "3", "of each timed row")
    parser.add_argument("--fresh", action="store_true", help="load new directories for each round, not once")
    parser.add_argument("--alone", action="store_true", help="only raftmap: load a tenth, load all, restart")
    add("--warm-up", float, "3", "seconds before gets and overwrites count")
    add("--seconds", float, "4", "for which they count")
    add("--fjall-cache", float, "0.25", "its share of the memory")
    add("--redb-cache", float, "0.25", "its share of the memory")
    add("--turns", int, "100000", "of the lock")
    add("--items", int, "2000000", "of the queue")
    add("--small-data", size, "128MiB", "the map that holds the lock or the queue")
    add("--small-memory", size, "96MiB", "the limit of that map")
    add("--dir", Path, ".", "where the work directory is made, and removed again")
    add("--cgroup", Path, None, "the directory of the cgroup below which the groups are made")
    add("--step-timeout", float, "900", "seconds after which a process counts as failed")
    add("--save", Path, None, "also write the JSON to this file, after each phase")
    parser.add_argument("--json", action="store_true", help="print JSON in place of Markdown")
    options = parser.parse_args()
    options.data = options.data or size("10GiB" if options.alone else "2GiB")
    options.memory = options.memory or size("512MiB" if options.alone else "256MiB")
    options.cgroup = options.cgroup or parent_group()
    if options.alone:
        options.engines, options.rows = ["raftmap"], ["load", "restart"]
    return options


def build(crate: Path, *examples: str) -> None:
    if not (crate / "Cargo.lock").exists():
        shutil.copy(REPOSITORY / "Cargo.lock", crate)
    arguments = ["--quiet", "--release", f"--manifest-path={crate}/Cargo.toml", f"--target-dir={TARGET}"]
    subprocess.run(["cargo", "build", *arguments, *(f"--example={name}" for name in examples)], check=True)


def program(name: str) -> Path:
    return TARGET / "release/examples" / name


class Run:
    """The directories, each named after its engine, and what was measured on them."""

    def __init__(self, options: argparse.Namespace, work: Path) -> None:
        self.options, self.work, self.begun = options, work, time.monotonic()
        self.results: list[Result] = []
        self.loaded: set[str] = set()

    def record(self, engine: str, phase: str, turn: int, figures: Result) -> None:
        self.results.append({"engine": engine, "phase": phase, "round": turn, **figures})
        print(f"{time.monotonic() - self.begun:4.0f} s", json.dumps(self.results[-1]), file=sys.stderr)
        if self.options.save:
            self.options.save.write_text(as_json(self.options, self.results))

    @contextmanager
    def limited(self, engine: str, phase: str, turn: int, directory: Path, memory: int) -> Iterator[Path]:
        """A new group, and nothing of the directory in the page cache. A failure ends only the block."""
        with group(self.options.cgroup, memory) as path:
            try:
                yield path
            except Failed as failure:
                self.record(engine, phase, turn, {"failed": str(failure)})
            finally:
                drop_cached(directory)

    def phase(self, engine: str, phase: str, turn: int, label: str = "", **changes: float) -> bool:
        """Runs `large-load`. `label` names the result, if that is not the phase."""
        options, directory = self.options, self.work / engine
        share = {"fjall": options.fjall_cache, "redb": options.redb_cache}.get(engine, 0)
        numbers = {"pairs": options.data // VALUE_BYTES, "memory": options.memory, "count": 0}
        numbers |= {"cache": options.memory * share, "warm_up": options.warm_up, "seconds": options.seconds}
        numbers |= {"random_keys": 0, **changes}
        arguments = [engine, directory, phase, *(f"{name}={number}" for name, number in numbers.items())]
        with (
            self.limited(engine, label or phase, turn, directory, numbers["memory"]) as path,
            Process(path, options.step_timeout, program("large-load"), *arguments) as process,
        ):
            self.record(engine, label or phase, turn, process.line())
        return "failed" not in self.results[-1]

    def remove(self, *engines: str) -> None:
        for engine in engines:
            shutil.rmtree(self.work / engine, ignore_errors=True)
            self.loaded.discard(engine)

    def load(self, engine: str, turn: int, label: str = "", **changes: float) -> None:
        self.remove(engine)
        if self.phase(engine, "load", turn, label, **changes):
            self.loaded.add(engine)

    def restart(self, turn: int) -> None:
        """The reader starts in the group of the killed writer, with the page cache as the kill left it."""
        options, engine = self.options, "raftmap"
        directory, pairs = self.work / engine, options.data // VALUE_BYTES
        with self.limited(engine, "restart", turn, directory, options.memory) as path:

            def start(phase: str) -> Process:
                return Process(path, options.step_timeout, program("large-restart"), directory, pairs, phase)

            with start("write") as writer:
                writer.line()
                # Each round meets the log at another length.
                time.sleep(2 + turn * 0.7 % 2)
                self.record(engine, "killed", turn, writer.used())
            with start("read") as reader:
                reader.line()
                figures = {"first_read": time.monotonic() - reader.started}
                reader.line()
                self.record(engine, "restart", turn, figures | reader.used())

    def rounds(self, phase: str, turns: range, label: str = "", **changes: float) -> None:
        """Runs a phase on each loaded engine. Every other round takes the opposite order."""
        for turn in turns:
            for engine in in_turn(self.options.engines, turn):
                if engine in self.loaded:
                    self.phase(engine, phase, turn, label, **changes)

    def random_keys(self, turns: range) -> None:
        """Overwrites in new maps whose keys look random."""
        for engine in self.options.engines:
            if engine != "redb":
                self.load(engine, 0, "load of random keys", random_keys=1)
        self.rounds("overwrite", turns, "random", random_keys=1)
        self.remove(*ENGINES)

    def timed_rows(self, turns: range) -> None:
        """Loads once. All reads precede the first overwrite."""
        options = self.options
        for engine in in_turn(options.engines, turns[0]):
            self.load(engine, turns[0])
        for row in READ_ROWS:
            if row in options.rows:
                self.rounds(row, turns)
        if "few" in options.rows and "raftmap" in self.loaded:
            self.phase("raftmap", "few", turns[0])
        if "overwrite" in options.rows:
            self.rounds("overwrite", turns)
        self.remove("fjall", "redb")
        if "restart" in options.rows and "raftmap" in self.loaded:
            for turn in turns:
                self.restart(turn)

    def everything(self) -> None:
        options, turns = self.options, range(self.options.rounds)
        if options.alone:
            self.load("raftmap", 0, "load a tenth", pairs=options.data // VALUE_BYTES // 10)
        if set(options.rows) - {"random", "lock", "queue"}:
            for some in [range(turn, turn + 1) for turn in turns] if options.fresh else [turns]:
                self.timed_rows(some)
        if "disk" in options.rows and "raftmap" in self.loaded:
            self.phase("raftmap", "disk", 0)
        if "random" in options.rows:
            self.random_keys(turns)
        small = {"pairs": options.small_data // VALUE_BYTES, "memory": options.small_memory}
        for turn in turns:
            for row, count in (("lock", options.turns), ("queue", options.items)):
                if row in options.rows and "raftmap" in options.engines:
                    self.load("raftmap", turn, "small load", **small)
                    if "raftmap" in self.loaded:
                        self.phase("raftmap", row, turn, count=count, **small)


def in_turn(engines: list[str], turn: int) -> list[str]:
    return engines[:: -1 if turn % 2 else 1]


def summary(options: argparse.Namespace, results: list[Result]) -> Iterator[Result]:
    """The rows: medians, and the median, least and greatest of the rounds' ratios."""

    def of(engine: str, phase: str, field: str, unit: float = 1) -> dict[int, float]:
        ours = (it for it in results if (it["engine"], it["phase"]) == (engine, phase) and field in it)
        return {it["round"]: it[field] / unit for it in ours}

    def row(label: str, ours: dict[int, float], against: str, theirs: dict[int, float]) -> Iterator[Result]:
        if ours:
            found: Result = {"row": label, "raftmap": statistics.median(ours.values())}
            if ratios := [ours[turn] / theirs[turn] for turn in ours if theirs.get(turn)]:
                found |= {"against": against, "theirs": statistics.median(theirs.values())}
                found |= {"ratio": statistics.median(ratios), "least": min(ratios), "greatest": max(ratios)}
            yield found

    def beside(label: str, phase: str, *rivals: str) -> Iterator[Result]:
        """Against the faster of the rivals."""
        rates = {rival: of(rival, phase, "rate") for rival in rivals}
        best = max(rivals, key=lambda rival: statistics.median(rates[rival].values() or [0]))
        return row(label, of("raftmap", phase, "rate"), best, rates[best])

    small = ("small load", "lock", "queue")
    ours = (it for it in results if it["engine"] == "raftmap" and it["phase"] not in small)
    if peaks := [it["resident"] / 1e6 for it in ours if "resident" in it]:
        yield from row("peak resident memory, MB", {0: max(peaks)}, "the limit", {0: options.memory / 1e6})
    yield from row("from `kill -9` to the first read, s", of("raftmap", "restart", "first_read"), "", {})
    if options.alone:
        times = [of("raftmap", phase, "seconds") for phase in ("load", "load a tenth")]
        yield from row("loading in key order, s", times[0], "a tenth of the data", times[1])
    else:
        yield from beside("loading in key order, pairs/s", "load", "fjall", "redb")
    yield from beside("zipfian gets from 16 threads, a second", "zipfian", "fjall", "redb")
    yield from beside("uniform gets from 16 threads, a second", "uniform", "fjall", "redb")
    for rival in [rival for rival in ("redb", "fjall") if rival in options.engines] or ["redb"]:
        yield from beside("uniform overwrites from 256 tasks, a second", "overwrite", rival)
    yield from beside("the same with keys of random bytes", "random", "fjall")
    yield from beside("a whole scan, pairs/s", "scan", "fjall", "redb")
    data = {0: options.data // VALUE_BYTES * (KEY_BYTES + VALUE_BYTES) / 1e6}
    written = of("raftmap", "few", "written", 1e6)
    yield from row("written for overwrites of 2 % after the load, MB", written, "keys and values", data)
    for label, field in (("at rest", "disk"), ("peak", "disk_peak")):
        used = of("raftmap", "disk", field, 1e6)
        yield from row(f"disk after two overwrites of each pair, {label}, MB", used, "keys and values", data)
    for label, phase, field in (
        (f"a lock after {options.turns:,} turns, turns/s", "lock", "last"),
        ("the same once background work has ended", "lock", "at_rest"),
        (f"the last thousand of a queue of {options.items:,}, items/s", "queue", "last"),
        ("its slowest of nine thousands", "queue", "slowest"),
    ):
        first = of("raftmap", phase, "first")
        yield from row(label, of("raftmap", phase, field), "the first thousand", first)


def as_json(options: argparse.Namespace, results: list[Result]) -> str:
    everything = {"options": vars(options), "rows": list(summary(options, results)), "phases": results}
    return json.dumps(everything, indent=1, default=str)


def shown(figure: float) -> str:
    return f"{figure:,.0f}" if figure >= 100 else f"{figure:.2f}"


def ratio_row(text: str, ours: list[float], against: str, theirs: list[float]) -> str:
    """A row of Markdown: both medians, and the median, least and greatest of the rounds' ratios."""
    ratios = sorted(one / other for one, other in zip(ours, theirs, strict=True))
    spread = f" ({ratios[0]:.2f} to {ratios[-1]:.2f})" * (len(ratios) > 1)
    ratio = f"{statistics.median(ratios):.2f}{spread}"
    cells = text, shown(statistics.median(ours)), against, shown(statistics.median(theirs)), ratio
    return f"| {' | '.join(cells)} |"


def as_markdown(options: argparse.Namespace, results: list[Result]) -> str:
    lines = ["| | raftmap | against | | ratio |", "|---|---|---|---|---|"]
    for row in summary(options, results):
        cells = [row["row"], shown(row["raftmap"]), "", "", ""]
        if "ratio" in row:
            spread = f" ({row['least']:.2f} to {row['greatest']:.2f})" * (row["least"] < row["greatest"])
            cells[2:] = row["against"], shown(row["theirs"]), f"{row['ratio']:.2f}{spread}"
        lines.append(f"| {' | '.join(cells)} |")
    for it in results:
        if it.get("shortcuts"):
            lines += [
                "",
                f"In round {it['round']}, {it['shortcuts']:.0f} batches skipped to the queue's head.",
            ]
        if "failed" in it:
            lines += [
                "",
                f"**Failed:** {it['phase']} of {it['engine']}, round {it['round']}: {it['failed']}.",
            ]
    return "\n".join(lines)


def phase_table(results: list[Result]) -> str:
    columns = {"rate": 1, "seconds": 1, "seconds_to_rest": 1, "cpu_seconds": 1, "read": 1e6, "written": 1e6}
    head = "phase | engine | calls/s | s | then busy, s | CPU, s | read, MB | written, MB | peak resident, MB"
    lines = [f"| {head} |", "|---" * 9 + "|"]
    phases: dict[tuple[str, str], list[Figures]] = {}
    for result in results:
        if "failed" not in result:
            phases.setdefault((result["phase"], result["engine"]), []).append(result)
    for (phase, engine), found in phases.items():
        cells = [
            shown(statistics.median(it[field] for it in found) / unit) if field in found[0] else ""
            for field, unit in columns.items()
        ]
        peak = shown(max(it["resident"] for it in found) / 1e6)
        lines.append(f"| {' | '.join([phase, engine, *cells, peak])} |")
    return "\n".join(lines)


def main() -> int:
    options = parse_options()
    build(CRATE, "large-load", "large-restart")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    options.dir.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="large-", dir=options.dir) as work:
        run = Run(options, Path(work))
        run.everything()
    print(phase_table(run.results), file=sys.stderr)
    print((as_json if options.json else as_markdown)(options, run.results))
    return any("failed" in result for result in run.results)


if __name__ == "__main__":
    sys.exit(main())
