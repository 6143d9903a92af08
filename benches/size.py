#!/usr/bin/env python3
"""TTLs on disk, compression and deletes, beside redb, fjall and an earlier release.

The TTL rows have keys of 16 bytes and values of 64, under a memory limit that counts the page cache. redb has a
second table by expiry time. The documents are Debian's package descriptions, with two indexes. Each queue has
4,000 items, of which a quarter is deleted.

Needs Linux, the right to make a memory cgroup, 12 GB of disk, and `apt-cache` for the documents.
Prints Markdown. Progress goes to stderr."""

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from email.parser import HeaderParser
from pathlib import Path

from large import CRATE, REPOSITORY, TARGET, build, program, ratio_row, some_of
from limited import Process, drop_cached, group, parent_group

ROWS = ("sessions", "documents", "delete_all", "heads", "cost")
MEMORY_MIB = 512
RELEASE, RELEASE_COMMIT = "release 0.5.0", "da24bd95"
RELEASE_MANIFEST = """[package]
name = "size-release"
edition = "2024"

[[example]]
name = "{load}-release"
path = {source}

[dependencies]
raftmap = {{ path = "raftmap", default-features = false }}
fjall = "3"
redb = "5"
rustix = {{ version = "1.1", features = ["time"] }}
tokio = {{ version = "1", features = ["rt", "sync", "time"] }}

[workspace]
exclude = ["raftmap"]
"""


def build_release(load: str) -> None:
    """Builds the source of `size-load` or `reads-load` against the library of `RELEASE`."""
    crate = TARGET / f"size-release-{RELEASE_COMMIT}"
    if not (crate / "Cargo.toml").exists():
        (crate / "raftmap").mkdir(parents=True, exist_ok=True)
        archive = subprocess.check_output(["git", "-C", REPOSITORY, "archive", RELEASE_COMMIT])
        subprocess.run(["tar", "-x", "-C", crate / "raftmap"], input=archive, check=True)
    source = json.dumps(str(CRATE / f"src/large/{load}.rs"))
    (crate / "Cargo.toml").write_text(RELEASE_MANIFEST.format(load=load, source=source))
    build(crate, f"{load}-release")


def write_documents(path: Path) -> None:
    """The system's package descriptions as JSON, to be indexed by section and by maintainer."""
    with path.open("w") as file:
        for text in subprocess.check_output(["apt-cache", "dumpavail"], text=True).strip().split("\n\n"):
            fields = dict(HeaderParser().parsestr(text))
            indexed = [
                " ".join(fields.get(name, "").split()) for name in ("Package", "Section", "Maintainer")
            ]
            print(*indexed, json.dumps(fields, separators=(",", ":")), sep="\t", file=file)


class Run:
    """The directories, and what was measured on them."""

    def __init__(self, options: argparse.Namespace, work: Path) -> None:
        self.options, self.work = options, work
        self.figures: dict[tuple[str, str, str], list[float]] = defaultdict(list)

    def phase(self, label: str, phase: str, *arguments: object, memory: int = MEMORY_MIB << 20) -> None:
        """`label` is an engine, `plain` for raftmap without TTLs, or `RELEASE`."""
        engine = label if label in ("redb", "fjall") else "raftmap"
        command = program("size-release" if label == RELEASE else "size-load")
        with (
            group(self.options.cgroup, memory) as path,
            Process(path, 3_600, command, engine, self.work / label, phase, *arguments) as process,
        ):
            figures = process.line()
            if phase.startswith("load"):
                used = process.used()
                figures |= {"seconds": used["seconds"], "resident_mib": used["resident"] / (1 << 20)}
        drop_cached(self.work / label)
        print(label, phase, json.dumps(figures), file=sys.stderr)
        for name, figure in figures.items():
            self.figures[phase, name, label].append(figure)

    def sessions(self) -> None:
        keys = self.options.keys
        for label, phase in (("raftmap", "load-ttl"), ("plain", "load-plain"), ("redb", "load-ttl")):
            self.phase(label, phase, keys)
        for phase, other in (("first-read", "plain"), ("put_for", "redb"), ("touch", "redb")):
            for label in ("raftmap", other) * self.options.rounds:
                self.phase(label, phase, keys)
        for label in ("raftmap", "plain", "redb"):
            shutil.rmtree(self.work / label)

    def on_new_directories(self, labels: tuple[str, ...], phase: str, *arguments: object) -> None:
        for label in labels:
            self.phase(label, phase, *arguments, memory=4 << 30)
            shutil.rmtree(self.work / label)

    def measure(self, row: str) -> None:
        if row == "sessions":
            self.sessions()
        elif row == "documents":
            write_documents(self.work / "documents")
            self.on_new_directories(("raftmap", "fjall"), row, 0, self.work / "documents")
        else:
            count = {"delete_all": 1_000_000, "heads": 4_000, "cost": 300_000}[row]
            labels = ("raftmap",) if row == "heads" else ("raftmap", RELEASE)
            self.on_new_directories(labels * self.options.rounds, row, count)

    def table(self) -> Iterator[str]:
        """The rows that were measured."""

        def of(phase: str, name: str, label: str = "raftmap") -> list[float]:
            return self.figures[phase, name, label]

        def beside(label: str, phase: str, name: str) -> tuple[list[float], str, list[float]]:
            against = {"plain": "the same map without TTLs", "fjall": "fjall with LZ4"}.get(label, label)
            return of(phase, name), against, of(phase, name, label)

        def heads(name: str) -> tuple[list[float], str, list[float]]:
            return of("heads", f"trimmed_{name}"), "an untrimmed one", of("heads", f"untrimmed_{name}")

        resident = of("load-ttl", "resident_mib"), "the limit", [float(MEMORY_MIB)]
        rows = {
            f"peak resident memory with {self.options.keys:,} TTLs, MiB": resident,
            "loading them in key order, s": beside("redb", "load-ttl", "seconds"),
            "from `kill -9` to the first read, s": beside("plain", "first-read", "first_read_s"),
            "cold `put_for`, a second": beside("redb", "put_for", "per_second"),
            "cold `touch`, a second": beside("redb", "touch", "per_second"),
            "tables of JSON with two indexes, MB": beside("fjall", "documents", "disk_mb"),
            "`delete_all`, µs of CPU a key": beside(RELEASE, "delete_all", "cpu_us"),
            "the head of one of 200 trimmed queues, µs of CPU": heads("us"),
            "the first such head after a restart": heads("first_us"),
            "in memory: a put, µs of CPU": beside(RELEASE, "cost", "put_us"),
            "a `put_for`": beside(RELEASE, "cost", "put_for_us"),
            "a get": beside(RELEASE, "cost", "get_us"),
            "a get from tables": beside(RELEASE, "cost", "table_get_us"),
        }
        yield "| | raftmap | against | | ratio |\n|---|---|---|---|---|"
        for text, (ours, against, theirs) in rows.items():
            if ours:
                yield ratio_row(text, ours, against, theirs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--rows", type=some_of(ROWS), default=ROWS, help=f"what to measure [{','.join(ROWS)}]"
    )
    parser.add_argument("--keys", type=int, default=20_000_000, help="of the sessions [20000000]")
    parser.add_argument("--rounds", type=int, default=3, help="of each timed row [3]")
    parser.add_argument("--dir", type=Path, default=".", help="where the work directory is made [.]")
    parser.add_argument("--cgroup", type=Path, help="the cgroup below which the groups are made")
    options = parser.parse_args()
    options.cgroup = options.cgroup or parent_group()
    build(CRATE, "size-load")
    build_release("size")
    with tempfile.TemporaryDirectory(dir=options.dir) as work:
        run = Run(options, Path(work))
        for row in options.rows:
            run.measure(row)
    print("\n".join(run.table()))


if __name__ == "__main__":
    main()
