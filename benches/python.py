#!/usr/bin/env python3
"""The Python package beside py-lmdb, sqlite3, diskcache and redis-py. benches/README.md has the method.

Needs Linux, redis-server, and an interpreter with the packages: `pip install . lmdb diskcache redis hiredis`.
Prints Markdown. Progress goes to stderr."""

import argparse
import itertools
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
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

import python_worker
from common import spread
from python_loads import LOADS, Load
from python_worker import KEY_BYTES, REDIS_SOCKET, VALUE_BYTES

WRITERS = 8
SMALL_CACHE_BYTES = 64 << 20
# The workers of a load take turns, each with this many steps.
WORKERS, STEPS_PER_TURN = 8, 250
# Of each steady writer.
SETS_PER_SECOND = 200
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

    def __init__(self, directory: Path, released: Path | None) -> None:
        self.directory = directory
        self.released = released
        self.cache_bytes = python_worker.CACHE_BYTES
        self.processes: list[subprocess.Popen[str]] = []

    def start(self, *command: str) -> "subprocess.Popen[str]":
        pipe = subprocess.PIPE
        process = subprocess.Popen(command, cwd=self.directory, stdin=pipe, stdout=pipe, text=True)
        self.processes.append(process)
        return process

    def open(self, engine: str) -> Worker:
        """Returns one more process that has the store open. Of raftmap's, the first is the host."""
        worker = Worker(self.start(sys.executable, python_worker.__file__))
        if engine == "released":
            worker.do("import_from", str(self.released))
        worker.do("set_cache_bytes", self.cache_bytes)
        worker.do("open", "raftmap" if engine == "released" else engine)
        return worker

    def open_filled(self, engine: str, pairs: int, processes: int) -> list[Worker]:
        """Returns processes that have a store of `pairs` open. raftmap's are guests of an idle host."""
        if engine == "redis-py":
            self.start_redis()
        self.open(engine).do("fill", pairs)
        return [self.open(engine) for _ in range(processes)]

    def cpu_micros_of(self, worker: Worker, step: str, *arguments: object) -> float:
        """Returns the CPU time of all processes during a step of `worker`."""
        before = self.cpu_micros()
        worker.do(step, *arguments)
        return self.cpu_micros() - before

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
    """The process that has filled the store reads."""
    reader = run.open(engine)
    reader.do("fill", options.pairs)
    return steady_gets(run, reader, options.pairs, options)


def guest_gets(run: Run, engine: str, options: argparse.Namespace) -> Figures:
    (reader,) = run.open_filled(engine, options.pairs, 1)
    return steady_gets(run, reader, options.pairs, options)


def large_guest_gets(run: Run, engine: str, options: argparse.Namespace) -> Figures:
    """The keys and values take four times the memory that each engine may use."""
    pairs = 4 * SMALL_CACHE_BYTES // (KEY_BYTES + VALUE_BYTES)
    run.cache_bytes = SMALL_CACHE_BYTES
    (reader,) = run.open_filled(engine, pairs, 1)
    return steady_gets(run, reader, pairs, options)


def steady_gets(run: Run, reader: Worker, pairs: int, options: argparse.Namespace) -> Figures:
    reader.do("prepare_gets", pairs)
    reader.do("get_for", options.seconds / 2)

    before = run.cpu_micros()
    count = reader.do("get_for", options.seconds)
    return {"µs of CPU": (run.cpu_micros() - before) / count}


def web_load(load: Load, counts_writes: bool, run: Run, engine: str, options: argparse.Namespace) -> Figures:
    """Workers take turns. Unless the writes count too, another worker makes a turn's writes before its gets."""
    workers = run.open_filled(engine, load.keys, WORKERS)
    for worker in workers:
        worker.do("prepare_steps", [(False, key) for key in range(load.keys)])
        worker.do("take_steps")

    steps = load.steps(random.Random(0))
    spent, counted, gets = 0.0, 0, 0
    hits_before = sum(worker.do("view_reads") for worker in workers)
    for turn in range(options.turns):
        worker, taken = workers[turn % WORKERS], list(itertools.islice(steps, STEPS_PER_TURN))
        if not counts_writes:
            workers[turn % WORKERS - 1].do("prepare_steps", [step for step in taken if step[0]])
            workers[turn % WORKERS - 1].do("take_steps")
            taken = [step for step in taken if not step[0]]

        worker.do("prepare_steps", taken)
        spent += run.cpu_micros_of(worker, "take_steps")
        counted += len(taken)
        gets += sum(not writes for writes, _ in taken)

    hits = sum(worker.do("view_reads") for worker in workers) - hits_before
    return {"µs of CPU": spent / counted, "% hits": 100 * hits / gets}


def gets_beside_writers(run: Run, engine: str, options: argparse.Namespace) -> Figures:
    """What the steady writers cost in the same time without the reader is deducted."""
    reader, *writers = run.open_filled(engine, options.pairs, 3)
    reader.do("prepare_steps", [(False, key) for key in random.sample(range(options.pairs), options.pairs)])
    reader.do("take_steps")
    for writer in writers:
        writer.send("set_steadily", options.pairs, SETS_PER_SECOND)

    began = time.monotonic()
    spent = sum(run.cpu_micros_of(reader, "take_steps") for _ in range(3))
    before = run.cpu_micros()
    time.sleep(time.monotonic() - began)
    return {"µs of CPU": (spent - (run.cpu_micros() - before)) / (3 * options.pairs)}


def first_gets(run: Run, engine: str, options: argparse.Namespace) -> Figures:
    """A new guest reads each key once, and so pays for the view too."""
    (reader,) = run.open_filled(engine, options.pairs, 1)
    reader.do("prepare_steps", [(False, key) for key in random.sample(range(options.pairs), options.pairs)])
    return {"µs of CPU": run.cpu_micros_of(reader, "take_steps") / options.pairs}


def single_calls(name: str, run: Run, engine: str, options: argparse.Namespace) -> Figures:
    """One guest or client makes one call at a time."""
    (caller,) = run.open_filled(engine, 1, 1)
    caller.do("call", name, options.sets // 2)
    return {"µs of CPU": run.cpu_micros_of(caller, "call", name, options.sets) / options.sets}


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

    loader.do("open", "raftmap" if engine == "released" else engine)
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


ALL_LOGINS = partial(web_load, LOADS["logins"], True)
CALLS = {
    "set": "set",
    "incr": "incr",
    "lock": "lock and its release",
    "transaction": "transaction of two keys",
}
ROWS = (
    Row("host-get", "read a key in the host process", "µs of CPU", gets, "raftmap", "py-lmdb"),
    Row("host-get", "read a key in the host process", "µs of CPU", gets, "raftmap", "sqlite3"),
    Row("guest-get", "read any key in another process", "µs of CPU", guest_gets, "raftmap", "py-lmdb"),
    Row("guest-get", "read any key in another process", "µs of CPU", guest_gets, "raftmap", "sqlite3"),
    Row(
        "large",
        "the same on a map of four times its memory",
        "µs of CPU",
        large_guest_gets,
        "raftmap",
        "sqlite3",
    ),
    *(
        Row(
            name,
            f"read a key in another process ({load.text})",
            "µs of CPU",
            partial(web_load, load, False),
            "raftmap",
            "sqlite3",
        )
        for name, load in LOADS.items()
    ),
    Row(
        "writers",
        "read a key in another process, beside two writers",
        "µs of CPU",
        gets_beside_writers,
        "raftmap",
        "sqlite3",
    ),
    Row(
        "miss",
        "read each key once in a new process",
        "µs of CPU",
        first_gets,
        "raftmap",
        "sqlite3",
    ),
    Row(
        "miss",
        "read each key once in a new process",
        "µs of CPU",
        first_gets,
        "raftmap",
        "released",
    ),
    Row("all-logins", "one call in a mix of reads and writes", "µs of CPU", ALL_LOGINS, "raftmap", "sqlite3"),
    *(
        Row("calls", f"a guest's {text}", "µs of CPU", partial(single_calls, name), "raftmap", "redis-py")
        for name, text in CALLS.items()
    ),
    Row("set", "write a key while eight processes write", "µs of CPU", sets, "raftmap", "diskcache"),
    Row("set", "write a key while eight processes write", "µs of CPU", sets, "raftmap", "sqlite3"),
    Row("wait", "the slowest write while eight processes write", "ms", sets, "raftmap", "sqlite3"),
    Row("load", "bulk load, for each pair", "µs of CPU", load, "raftmap", "sqlite3"),
    Row("load", "bulk load, for each pair", "µs of CPU", load, "raftmap", "released"),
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
    texts = {row.workload: row.text for row in rows}
    for turn in range(options.rounds):
        for workload, engine in list(results)[:: -1 if turn % 2 else 1]:
            with (
                tempfile.TemporaryDirectory(dir=options.dir) as data,
                closing(Run(Path(data), options.released)) as run,
            ):
                figures = workload(run, engine, options)
            results[workload, engine].append(figures)

            told = ", ".join(f"{shown(figure)} {unit}" for unit, figure in figures.items())
            print(f"round {turn + 1}, {texts[workload]}, {engine}: {told}", file=sys.stderr)
    return results


def as_markdown(row: Row, results: Results) -> str:
    ours = [figures[row.unit] for figures in results[row.workload, row.ours]]
    theirs = [figures[row.unit] for figures in results[row.workload, row.theirs]]
    ratio = spread([one / other for one, other in zip(ours, theirs, strict=True)])
    our_median, their_median = shown(statistics.median(ours)), shown(statistics.median(theirs))
    return f"| {row.text} | {our_median} {row.unit} | {row.theirs} {their_median} {row.unit} | {ratio} |"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("dir", type=Path, help="where the stores are made")
    parser.add_argument("--rounds", type=int, default=3, help="of each row [3]")
    parser.add_argument(
        "--rows", type=lambda names: names.split(","), default=NAMES, help=f"some of {','.join(NAMES)} [all]"
    )
    parser.add_argument("--pairs", type=int, default=50_000, help="in each store [50000]")
    parser.add_argument("--memory-pairs", type=int, default=1_000_000, help="in the row memory [1000000]")
    parser.add_argument("--sets", type=int, default=1000, help="of each writer [1000]")
    parser.add_argument("--seconds", type=float, default=1, help="of gets [1]")
    parser.add_argument("--turns", type=int, default=160, help=f"of {STEPS_PER_TURN} steps in a load [160]")
    parser.add_argument(
        "--released",
        type=lambda text: Path(text).resolve(),
        help="the folder with an earlier release's package",
    )
    options = parser.parse_args()

    if not options.dir.is_dir():
        parser.error(f"{options.dir} is no directory: name an existing one on the disk to be measured")
    if unknown := [name for name in options.rows if name not in NAMES]:
        parser.error(f"there is no row {unknown[0]!r}: choose among {','.join(NAMES)}")
    if (
        min(options.rounds, options.pairs, options.memory_pairs, options.sets, options.seconds, options.turns)
        <= 0
    ):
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

    rows = [
        row for row in ROWS if row.name in options.rows and (options.released or row.theirs != "released")
    ]
    results = measure(rows, options)

    print("| operation | raftmap | other system | ratio |\n|---|---|---|---|")
    for row in rows:
        print(as_markdown(row, results))


if __name__ == "__main__":
    main()
