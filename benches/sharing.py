#!/usr/bin/env python3
"""A map that several processes share, beside a private map, a bare Unix socket and SQLite.

benches/README.md has the method. Needs libsqlite3-dev. Prints Markdown."""

import argparse
import subprocess
import tempfile
from pathlib import Path

from large import REPOSITORY, build, program, ratio_row

# The row's text, its name in `shared-load`, and the other system there and in the table.
ROWS = (
    ("the host's median get, µs", "own-get", "private", "a private map"),
    ("the host's median put, µs", "own-put", "private", "a private map"),
    ("p99 of the host's get beside three writers, µs", "slow-get", "private", "a private map"),
    ("p99 of the host's get beside three writers, µs", "slow-get", "idle", "without writers"),
    ("p99 of the host's get beside three writers, µs", "slow-get", "sync", "a sync"),
    ("a guest's median get, µs", "guest-get", "socket", "a bare round trip"),
    ("durable puts of eight processes, a second", "writers", "sqlite", "SQLite"),
    ("from the host's kill to the next write, ms", "takeover", "private", "an open of that map"),
)


def measure(row: str, system: str, work: Path) -> float:
    with tempfile.TemporaryDirectory(dir=work) as data:
        return float(subprocess.check_output([program("shared-load"), row, system, data]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("dir", type=Path, help="where the maps are made")
    parser.add_argument("--rounds", type=int, default=5, help="of each row [5]")
    options = parser.parse_args()
    build(REPOSITORY / "benches/others/shared-load", "shared-load")
    print("| | shared | against | | ratio |\n|---|---|---|---|---|")
    for text, row, other, other_text in ROWS:
        figures: dict[str, list[float]] = {"shared": [], other: []}
        for turn in range(options.rounds):
            for system in list(figures)[:: -1 if turn % 2 else 1]:
                figures[system].append(measure(row, system, options.dir))
        print(ratio_row(text, figures["shared"], other_text, figures[other]), flush=True)


if __name__ == "__main__":
    main()
