#!/usr/bin/env python3
"""Work queues, beside queues in sqlite3 and etcd. benches/README.md has the method.

Needs etcd, protoc, and an optimised build of the Python package. Prints Markdown."""

import argparse
import multiprocessing
import os
import sqlite3
import tempfile
import time
from collections.abc import Callable
from multiprocessing.synchronize import Barrier
from pathlib import Path

import raftmap
from common import Cluster, Processes, etcd_member, lines
from large import REPOSITORY, build, program, ratio_row

WORKERS, JOBS_EACH, JOB_BYTES = 8, 1000, 256
# The row's text, its load in `queue-load`, and the load that it is compared with there and in the table.
COST_ROWS = (
    ("CPU time of a job with 1,000 idle workers on one connection, µs", "tasks:1000", "tasks:1", "one"),
    ("the same on 20 connections, µs", "guests:1000", "guests:1", "one"),
    ("the same beside 9,000 running jobs, µs", "running", "plain", "none"),
    ("the same with a million jobs waiting, µs", "waiting", "plain", "none"),
    ("the same with an idle worker after a million jobs, µs", "finished", "tasks:1", "a new queue"),
    ("CPU time of `counts()` at 200,000 jobs, µs", "counts:200000", "counts:100", "100 jobs"),
    ("CPU time of a renewal of 10,000 running jobs, µs", "renewal:10000", "renewal:100", "100 jobs"),
)


def raftmap_worker(data: str, barrier: Barrier) -> None:
    queue = raftmap.open(data, values="bytes").queue("jobs")
    for _ in range(JOBS_EACH):
        queue.push(os.urandom(JOB_BYTES))
    barrier.wait()
    for _ in range(JOBS_EACH):
        with queue.take() as job:
            assert len(job.value) == JOB_BYTES
    barrier.wait()


def joining_worker(data: str, barrier: Barrier) -> None:
    queue = raftmap.open(data, values="bytes").queue("jobs")
    for _ in range(JOBS_EACH):
        queue.push(os.urandom(JOB_BYTES))
    barrier.wait()
    job = queue.take()
    for _ in range(JOBS_EACH - 1):
        assert len(job.value) == JOB_BYTES
        job = job.done_and_take() or queue.take()
    job.done()
    barrier.wait()


def open_sqlite(data: str) -> Callable[..., list[tuple[int, bytes]]]:
    """Returns a function that runs one statement in a transaction."""
    connection = sqlite3.connect(f"{data}/queue.db", timeout=600, isolation_level=None)
    connection.executescript("PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL")

    def run(statement: str, *values: object) -> list[tuple[int, bytes]]:
        connection.execute("BEGIN IMMEDIATE")
        rows = connection.execute(statement, values).fetchall()
        connection.execute("COMMIT")
        return rows

    return run


def sqlite_worker(data: str, barrier: Barrier) -> None:
    run = open_sqlite(data)
    for _ in range(JOBS_EACH):
        run("INSERT INTO jobs VALUES (NULL, 0, 0, ?)", os.urandom(JOB_BYTES))
    barrier.wait()
    for _ in range(JOBS_EACH):
        [(id, value)] = run(
            "UPDATE jobs SET held_until = ?1 + 10, attempts = attempts + 1"
            " WHERE id = (SELECT id FROM jobs WHERE held_until < ?1 ORDER BY id LIMIT 1) RETURNING id, value",
            time.time(),
        )
        assert len(value) == JOB_BYTES
        run("DELETE FROM jobs WHERE id = ?", id)
    barrier.wait()


def python_rate(worker: Callable[[str, Barrier], None], data: str) -> float:
    if worker is sqlite_worker:
        open_sqlite(data)("CREATE TABLE jobs (id INTEGER PRIMARY KEY, held_until, attempts, value)")
    context = multiprocessing.get_context("spawn")
    barrier = context.Barrier(WORKERS + 1, timeout=600)
    workers = [context.Process(target=worker, args=(data, barrier)) for _ in range(WORKERS)]
    for process in workers:
        process.start()

    barrier.wait()
    begun = time.monotonic()
    barrier.wait()
    rate = WORKERS * JOBS_EACH / (time.monotonic() - begun)
    for process in workers:
        process.join()
    return rate


def cluster_figures(binary: Path, load: str, data: str) -> dict[str, float]:
    with Cluster(binary, data):
        return dict(lines(program("queue-load"), load, Cluster.SERVERS)[0])


def etcd_rate(data: str) -> float:
    clients, peers = ({id: f"http://127.0.0.1:{id}{port}" for id in (1, 2, 3)} for port in (2379, 2380))
    with Processes() as members:
        for id in clients:
            members.start(*etcd_member(id, data, clients, peers))
        [figures] = lines(program("etcd-load"), ",".join(clients.values()), "job", 64, 3, JOB_BYTES)
        return float(figures["ops_per_s"])


def cost_of(load: str) -> Callable[[str], float]:
    return lambda data: lines(program("queue-load"), load, data)[0]["cpu_us"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="an optimised raftmap, built from this checkout")
    parser.add_argument("dir", type=Path, help="where the maps are made")
    parser.add_argument("--rounds", type=int, default=3, help="of each row [3]")
    options = parser.parse_args()
    build(REPOSITORY / "benches/others/shared-load", "queue-load")
    build(REPOSITORY / "benches/others/etcd-load", "etcd-load")

    def print_row(
        text: str, ours: Callable[[str], float], against: str, theirs: Callable[[str], float]
    ) -> None:
        figures: dict[Callable[[str], float], list[float]] = {ours: [], theirs: []}
        for turn in range(options.rounds):
            for measure in list(figures)[:: -1 if turn % 2 else 1]:
                with tempfile.TemporaryDirectory(dir=options.dir) as data:
                    figures[measure].append(measure(data))
        print(ratio_row(text, figures[ours], against, figures[theirs]), flush=True)

    print("| | raftmap | against | | ratio |\n|---|---|---|---|---|")
    print_row(
        "jobs a second, eight Python workers on one path",
        lambda data: python_rate(raftmap_worker, data),
        "sqlite3",
        lambda data: python_rate(sqlite_worker, data),
    )
    print_row(
        "the same with `done_and_take`",
        lambda data: python_rate(joining_worker, data),
        "sqlite3",
        lambda data: python_rate(sqlite_worker, data),
    )
    print_row(
        "jobs a second, 64 Rust tasks on three members",
        lambda data: cluster_figures(options.binary, "rate", data)["ops_per_s"],
        "etcd",
        etcd_rate,
    )

    rounds = []
    for _ in range(options.rounds):
        with tempfile.TemporaryDirectory(dir=options.dir) as data:
            rounds.append(cluster_figures(options.binary, "wake", data))
    wakes, puts = ([figures[field] for figures in rounds] for field in ("wake_us", "put_us"))
    print(ratio_row("from a push to an idle worker, three members, µs", wakes, "a put", puts), flush=True)

    for text, load, other, other_text in COST_ROWS:
        print_row(text, cost_of(load), other_text, cost_of(other))


if __name__ == "__main__":
    main()
