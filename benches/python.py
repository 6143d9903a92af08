#!/usr/bin/env python3
"""The Python package beside py-lmdb, sqlite3, diskcache and redis-py. benches/README.md has the method.

Needs Linux, redis-server, and an interpreter with the packages: `pip install . lmdb diskcache redis hiredis`.
Prints Markdown. Progress goes to stderr."""

import argparse
import json
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import python_worker
from common import spread
from python_worker import KEY_BYTES, REDIS_SOCKET, VALUE_BYTES

WRITERS = 8
# A rewrite of the log or a snapshot would run in a child process, whose CPU time would be missed.
REDIS_SETTINGS = f"""
port 0
unixsocket {REDIS_SOCKET}
appendonly yes
appendfsync always
auto-aof-rewrite-percentage 0
save ""
"""


class Worker:
    """A process of python_worker.py. `send` and `result` are apart so that several can work at once."""

    def __init__(self, process: "subprocess.Popen[str]") -> None:
        assert process.stdin and process.stdout
        self.steps, self.results = process.stdin, process.stdout

    def send(self, step: str, *arguments: object) -> None:
        print(json.dumps([step, *arguments]), file=self.steps, flush=True)

    def result(self) -> Any:
        if not (line := self.results.readline()):
            raise SystemExit("a worker has failed")
        return json.loads(line)

    def do(self, step: str, *arguments: object) -> Any:
        self.send(step, *arguments)
        return self.result()


class Run:
    """All processes of one measurement, in a directory of their own."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: list[subprocess.Popen[str]] = []

    def start(self, *command: str) -> "subprocess.Popen[str]":
        pipe = subprocess.PIPE
        process = subprocess.Popen(command, cwd=self.directory, stdin=pipe, stdout=pipe, text=True)
        self.processes.append(process)
        return process

    def open(self, engine: str) -> Worker:
        """Returns one more process that has the store open. Of raftmap's, the first is the host."""
        worker = Worker(self.start(sys.executable, python_worker.__file__))
        worker.do("open", engine)
        return worker

    def start_redis(self) -> None:
        (self.directory / "redis.conf").write_text(REDIS_SETTINGS)
        server = self.start("redis-server", "./redis.conf")
        deadline = time.monotonic() + 60
        while not (self.directory / REDIS_SOCKET).exists():
            if server.poll() is not None or time.monotonic() > deadline:
                server.kill()
                raise SystemExit(f"redis-server did not start:\n{server.communicate()[0]}")
            time.sleep(0.01)

    def cpu_micros(self) -> float:
        """Returns the CPU time so far of all threads, from the scheduler's count of nanoseconds."""
        # Python lacks clock_getcpuclockid(3). This is the clock that it returns on Linux.
        return sum(time.clock_gettime_ns(~process.pid << 3 | 2) for process in self.processes) / 1e3

    def close(self) -> None:
        for process in reversed(self.processes):
            process.kill()
            process.communicate()


# A workload measures one engine once, and returns its figures by their units.
Figures = dict[str, float]
Workload = Callable[[Run, str, argparse.Namespace], Figures]


def gets(run: Run, engine: str, options: argparse.Namespace) -> Figures:
    """One process reads. The engine "guest" is raftmap in a second process."""
    if engine == "redis-py":
        run.start_redis()
    reader = run.open("raftmap" if engine == "guest" else engine)
    reader.do("fill", options.pairs)
    if engine == "guest":
        reader = run.open("raftmap")
    reader.do("prepare_gets", options.pairs)
    reader.do("get_for", options.seconds / 2)

    before = run.cpu_micros()
    count = reader.do("get_for", options.seconds)
    return {"µs of CPU": (run.cpu_micros() - before) / count}


def sets(run: Run, engine: str, options: argparse.Namespace) -> Figures:
    """All writers overwrite random keys at once, each its own."""
    writers = [run.open(engine) for _ in range(WRITERS)]
    writers[0].do("fill", options.pairs)
    numbers = random.Random(0).sample(range(options.pairs), WRITERS * options.sets)
    for index, writer in enumerate(writers):
        writer.do("prepare_sets", numbers[index::WRITERS])

    before = run.cpu_micros()
    for writer in writers:
        writer.send("set")
    longest = max(writer.result() for writer in writers)
    spent = run.cpu_micros() - before

    for writer in writers:
        writer.do("check_prepared")
    return {"µs of CPU": spent / len(numbers), "ms": longest * 1e3}


def load(run: Run, engine: str, options: argparse.Namespace) -> Figures:
    """One process loads an empty store. The close counts too, as an engine may leave work for it."""
    loader = run.open(engine)
    loader.do("prepare_load", options.pairs)

    before = run.cpu_micros()
    loader.do("load")
    loader.do("close")
    spent = run.cpu_micros() - before

    loader.do("open", engine)
    loader.do("check_prepared")
    return {"µs of CPU": spent / options.pairs}


def memory(run: Run, engine: str, options: argparse.Namespace) -> Figures:
    """The host loads a large map from a generator, and reads it at random."""
    if engine == "keys and values":
        return {"MiB": options.memory_pairs * (KEY_BYTES + VALUE_BYTES) / 2**20}

    host = run.open(engine)
    host.do("fill", options.memory_pairs)
    host.do("check_at_random", options.memory_pairs)
    return {"MiB": host.do("peak_bytes") / 2**20}


class Row(NamedTuple):
    name: str
    text: str
    unit: str
    workload: Workload
    ours: str
    theirs: str


ROWS = (
    Row("host-get", "the host's get", "µs of CPU", gets, "raftmap", "py-lmdb"),
    Row("host-get", "the host's get", "µs of CPU", gets, "raftmap", "sqlite3"),
    Row("guest-get", "a guest's get", "µs of CPU", gets, "guest", "redis-py"),
    Row("guest-get", "a guest's get", "µs of CPU", gets, "guest", "sqlite3"),
    Row("set", "a set from one of eight processes", "µs of CPU", sets, "raftmap", "diskcache"),
    Row("wait", "the longest set of eight processes", "ms", sets, "raftmap", "sqlite3"),
    Row("load", "a pair of a bulk load", "µs of CPU", load, "raftmap", "sqlite3"),
    Row("memory", "the host's peak resident memory", "MiB", memory, "raftmap", "keys and values"),
)
NAMES = list(dict.fromkeys(row.name for row in ROWS))

# The figures of each round, by workload and engine.
Results = dict[tuple[Workload, str], list[Figures]]


def shown(figure: float) -> str:
    return f"{figure:,.0f}" if figure >= 100 else f"{figure:.2f}"


def measure(rows: list[Row], options: argparse.Namespace) -> Results:
    """Runs what the rows need once a round, and every other round backwards."""
    results: Results = {(row.workload, engine): [] for row in rows for engine in (row.ours, row.theirs)}
    for turn in range(options.rounds):
        for workload, engine in list(results)[:: -1 if turn % 2 else 1]:
            with tempfile.TemporaryDirectory(dir=options.dir) as data, closing(Run(Path(data))) as run:
                figures = workload(run, engine, options)
            results[workload, engine].append(figures)

            told = ", ".join(f"{shown(figure)} {unit}" for unit, figure in figures.items())
            print(f"round {turn + 1}, {workload.__name__}, {engine}: {told}", file=sys.stderr)
    return results


def as_markdown(row: Row, results: Results) -> str:
    ours = [figures[row.unit] for figures in results[row.workload, row.ours]]
    theirs = [figures[row.unit] for figures in results[row.workload, row.theirs]]
    ratio = spread([one / other for one, other in zip(ours, theirs, strict=True)])
    our_median, their_median = shown(statistics.median(ours)), shown(statistics.median(theirs))
    return f"| {row.text}, {row.unit} | {our_median} | {row.theirs} | {their_median} | {ratio} |"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("dir", type=Path, help="where the stores are made")
    parser.add_argument("--rounds", type=int, default=5, help="of each row [5]")
    parser.add_argument(
        "--rows", type=lambda names: names.split(","), default=NAMES, help=f"some of {','.join(NAMES)} [all]"
    )
    parser.add_argument("--pairs", type=int, default=50_000, help="in each store [50000]")
    parser.add_argument("--memory-pairs", type=int, default=1_000_000, help="in the row memory [1000000]")
    parser.add_argument("--sets", type=int, default=1000, help="of each writer [1000]")
    parser.add_argument("--seconds", type=float, default=1, help="of gets [1]")
    options = parser.parse_args()

    if not options.dir.is_dir():
        parser.error(f"{options.dir} is no directory: name an existing one on the disk to be measured")
    if unknown := [name for name in options.rows if name not in NAMES]:
        parser.error(f"there is no row {unknown[0]!r}: choose among {','.join(NAMES)}")
    if min(options.rounds, options.pairs, options.memory_pairs, options.sets, options.seconds) <= 0:
        parser.error("all numbers must be positive")
    if {"set", "wait"} & set(options.rows) and WRITERS * options.sets > options.pairs:
        parser.error(f"no key is set twice, so --pairs must be at least {WRITERS} times --sets")
    return options


def check_requirements() -> None:
    if missing := [name for name in ("raftmap", "lmdb", "diskcache", "redis") if not find_spec(name)]:
        raise SystemExit(f"{sys.executable} lacks {', '.join(missing)}: see --help")
    if not shutil.which("redis-server"):
        raise SystemExit("redis-server is missing: apt-get install redis-server")
    if not find_spec("hiredis"):
        print("hiredis is not installed, so redis-py is slower than it could be", file=sys.stderr)


def main() -> None:
    options = parse_options()
    check_requirements()

    rows = [row for row in ROWS if row.name in options.rows]
    results = measure(rows, options)

    print("| | raftmap | against | | ratio |\n|---|---|---|---|---|")
    for row in rows:
        print(as_markdown(row, results))


if __name__ == "__main__":
    main()
