"""Tests `import` against the readers for which people write their files.

  tests/external/imports/run BINARY [PART…] [--seed N] [--files N]

  env   Docker Compose, python-dotenv and Node's dotenv
  csv   Python's csv in strict mode, and Node's csv-parse

A file must be read as they all read it, or be refused with its line and write nothing. An ordinary file must
be read. The readers are installed with micromamba, pip and npm, below the build directory. A part whose
readers cannot be installed is skipped, and named.
"""

import argparse
import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random

import readers
import samples
from samples import Pairs

# `import` refuses these without asking whether the rest of the file lets the readers agree.
CAUTIOUS = re.compile("=\\s*`|\\$\\{.*\\}|[\x85\u2028]|\r(?!\r*\n)", re.DOTALL)


@dataclass
class Case:
    path: Path
    # What the readers agree on; None if they differ, or one of them refuses the file.
    agreed: Pairs | None
    must_be_read: bool
    # No line before this one is at fault.
    first_odd_line: int = 1


class Node:
    """A standalone node."""

    def __init__(self, binary: Path, directory: Path, stack: contextlib.ExitStack) -> None:
        with socket.socket(type=socket.SOCK_DGRAM) as free:
            free.bind(("127.0.0.1", 0))
            address = f"127.0.0.1:{free.getsockname()[1]}"
        self.binary, self.index = binary, 0
        self.environment = {
            name: value for name, value in os.environ.items() if not name.startswith("RAFTMAP_")
        }
        self.environment |= {"RAFTMAP_DEV_DIR": str(directory / "identity"), "RAFTMAP_SERVERS": address}
        serve = [str(binary), "serve", f"--dir={directory / 'node'}", f"--listen={address}"]
        with (directory / "log").open("wb") as log:
            process = subprocess.Popen(serve, env=self.environment, stdout=log, stderr=log)
        stack.callback(process.wait)
        stack.callback(process.kill)
        deadline = time.monotonic() + 60
        while self.call("get", "none").returncode != 1:
            if process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"the node does not answer: {(directory / 'log').read_text()}")
            time.sleep(0.05)

    def call(self, *words: str) -> subprocess.CompletedProcess[str]:
        command = [str(self.binary), *words, "--timeout=60s"]
        return subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False)

    def written(self) -> Pairs:
        """The pairs that were put since the last call."""
        export = self.call("export")
        export.check_returncode()
        *pairs, end = map(json.loads, export.stdout.split("\n")[:-1])
        since, self.index = self.index, end["index"]
        return {pair["key"]: pair["value"] for pair in pairs if pair["version"] > since}


def write(directory: Path, suffix: str, texts: list[str]) -> list[Path]:
    paths = [directory / f"file{number}.{suffix}" for number in range(len(texts))]
    for path, text in zip(paths, texts, strict=True):
        path.write_bytes(text.encode(errors="surrogateescape"))
    return paths


def env_cases(directory: Path, dice: Random, count: int) -> Iterator[Case]:
    odd = [*map(samples.around, samples.ODD_LINES), *(samples.random_env(dice) for _ in range(count))]
    texts = samples.ORDINARY_ENV + odd
    paths = write(directory, "env", texts)
    both = zip(paths, readers.python_dotenv(paths), readers.node_dotenv(paths), strict=True)
    # Each file that Compose refuses costs a run, so it is asked only where its answer matters.
    two = {path: python for path, python, node in both if python is not None and python == node}
    three = {
        path: two[path]
        for path, pairs in zip(two, readers.compose([*two]), strict=True)
        if pairs == two[path]
    }
    for number, (path, text) in enumerate(zip(paths, texts, strict=True)):
        if number < len(samples.ORDINARY_ENV):
            yield Case(path, three.get(path), must_be_read=True)
        else:
            yield Case(path, three.get(path), path in three and not CAUTIOUS.search(text), first_odd_line=2)


def pairs_in(rows: readers.Rows | None) -> Pairs | None:
    """None unless there is one header, and each row below it that has text gives a new key its value."""
    filled = [row for row in rows or [] if "".join(row).strip()]
    names = [[cell.strip("\ufeff ").lower() for cell in row] for row in filled]
    headers = [number for number, row in enumerate(names) if {"key", "value"} <= set(row)]
    if len(headers) != 1:
        return None
    header, body = names[headers[0]], filled[headers[0] + 1 :]
    key, value = header.index("key"), header.index("value")
    if any(len(row) <= max(key, value) or "".join(row[len(header) :]).strip() for row in body):
        return None
    pairs = {row[key]: row[value] for row in body}
    return pairs if all(pairs[row[key]] == row[value] for row in body) else None


def csv_cases(directory: Path, dice: Random, count: int) -> Iterator[Case]:
    ordinary = samples.ORDINARY_TABLES + [samples.random_table(dice) for _ in range(count // 5)]
    odd = samples.ODD_TABLES + [
        samples.edited(dice, samples.random_table(dice)) for _ in range(count * 4 // 5)
    ]
    tables = ordinary + odd
    files = list(zip(write(directory, "csv", [table.text for table in tables]), tables, strict=True))
    for number, ((path, table), rows) in enumerate(zip(files, readers.csv_parse(files), strict=True)):
        pairs = pairs_in(rows)
        agreed = pairs if pairs == pairs_in(readers.python_csv(path, table)) else None
        yield Case(path, agreed, must_be_read=number < len(ordinary))


def visible(pairs: Pairs | None) -> Pairs | None:
    """A row of blanks is a pair only if they are quoted, which no reader of CSV reports."""
    return pairs and {key: value for key, value in pairs.items() if (key + value).strip()}


def fault(case: Case, done: subprocess.CompletedProcess[str], written: Pairs) -> str | None:
    if done.returncode == 0:
        return (
            None
            if visible(written) == visible(case.agreed)
            else f"is read as {written!a}; the readers agree on {case.agreed!a}"
        )
    line = re.search(r": line (\d+): ", done.stderr)
    if done.returncode != 2 or not line or int(line[1]) < case.first_odd_line:
        return f"is not refused with its line: exit code {done.returncode}, {done.stderr.strip()}"
    if written:
        return f"is refused, and has written {written!a}"
    return f"is refused: {done.stderr.strip()}" if case.must_be_read else None


def judge(node: Node, part: str, cases: Iterator[Case]) -> bool:
    read = refused = faults = 0
    for case in cases:
        done = node.call("import", "--format", part, str(case.path))
        read, refused = read + (done.returncode == 0), refused + (done.returncode != 0)
        if words := fault(case, done, node.written()):
            print(f"{case.path.read_bytes()!r} {words}", flush=True)
            faults += 1
    print(
        f"{'FAILED' if faults else 'passed'}: {part}: {read} files read, {refused} refused, {faults} faults",
        flush=True,
    )
    return faults == 0


PARTS = {
    "env": (env_cases, [readers.install_compose, readers.install_python_dotenv, readers.install_node]),
    "csv": (csv_cases, [readers.install_node]),
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("binary", metavar="BINARY", type=Path)
    parser.add_argument("parts", metavar="PART", nargs="*", default=[*PARTS])
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--files", type=int, default=300, help="random files in each part")
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - {*PARTS}:
        parser.error(f"there is no part {unknown.pop()}")
    # Unwinding stops the node.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))

    has_failed = False
    for part in arguments.parts:
        cases, installs = PARTS[part]
        if not all(install() for install in installs):
            print(f"SKIPPED: import against the readers of {part}: they could not be installed", flush=True)
            continue
        with contextlib.ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftmap-")))
            node = Node(arguments.binary.resolve(), directory, stack)
            if not judge(node, part, cases(directory, Random(arguments.seed), arguments.files)):
                again = f"{arguments.binary} {part} --seed {arguments.seed} --files {arguments.files}"
                print(f"replay with: tests/external/imports/run {again}", flush=True)
                has_failed = True
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
