#!/usr/bin/env python3
"""A map that several processes share, beside a private map, LMDB and SQLite.

benches/README.md has the method. Needs liblmdb-dev. Prints Markdown."""

import argparse
import subprocess
import tempfile
from pathlib import Path

from common import lines
from large import CRATE, REPOSITORY, build, program, ratio_row

# The row's text, its name in `shared-load`, and the other system there and in the table.
ROWS = (
    ("the host's median get, µs", "own-get", "private", "a private map"),
    ("the host's median put, µs", "own-put", "private", "a private map"),
    ("p99 of the host's get beside three writers, µs", "slow-get", "private", "a private map"),
    ("p99 of the host's get beside three writers, µs", "slow-get", "idle", "without writers"),
    ("p99 of the host's get beside three writers, µs", "slow-get", "sync", "a sync"),
    ("durable puts of eight processes, a second", "writers", "sqlite", "SQLite"),
    ("from the host's kill to the next write, ms", "takeover", "private", "an open of that map"),
)
# The row's text, its field in the reads of `private-load`, and the other engine there and in the table.
GUEST_ROWS = (
    ("a guest's get of any key, ns", "get_ns", "lmdb", "LMDB"),
    ("a guest's whole scan, ns a pair", "scan_ns", "lmdb", "LMDB"),
    ("a guest's range of ten, ns", "ten_ns", "raftmap", "a private map"),
    ("a guest's count of ten, ns", "count_ns", "raftmap", "a private map"),
)


def print_guest_rows(work: Path, rounds: int) -> None:
    reads: dict[str, list[dict[str, float]]] = {"guest": [], "lmdb": [], "raftmap": []}
    for turn in range(rounds):
        for engine in list(reads)[:: -1 if turn % 2 else 1]:
            with tempfile.TemporaryDirectory(dir=work, ignore_cleanup_errors=True) as data:
                reads[engine] += lines(program("private-load"), engine, data, "read")
    for text, field, other, other_text in GUEST_ROWS:
        ours, theirs = ([figures[field] for figures in reads[engine]] for engine in ("guest", other))
        print(ratio_row(text, ours, other_text, theirs), flush=True)


def measure(row: str, system: str, work: Path) -> float:
    with tempfile.TemporaryDirectory(dir=work) as data:
        return float(subprocess.check_output([program("shared-load"), row, system, data]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("dir", type=Path, help="where the maps are made")
    parser.add_argument("--rounds", type=int, default=3, help="of each row [3]")
    options = parser.parse_args()
    build(REPOSITORY / "benches/others/shared-load", "shared-load")
    build(CRATE, "private-load")
    print("| | shared | against | | ratio |\n|---|---|---|---|---|")
    print_guest_rows(options.dir, options.rounds)
    for text, row, other, other_text in ROWS:
        figures: dict[str, list[float]] = {"shared": [], other: []}
        for turn in range(options.rounds):
            for system in list(figures)[:: -1 if turn % 2 else 1]:
                figures[system].append(measure(row, system, options.dir))
        print(ratio_row(text, figures["shared"], other_text, figures[other]), flush=True)


if __name__ == "__main__":
    main()
