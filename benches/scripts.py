#!/usr/bin/env python3
"""The members' CPU time for a rate limiter's script in two builds of raftmap, and their ratio.

In each round each build gets a new cluster of three, and the builds take turns at going first. 48 clients of
`redis-benchmark` call the leader. The figure is the user and kernel time of all members, divided by the calls.
`SET` shows what a commit costs without a script and its read. Takes about two minutes.
"""

import argparse
import hashlib
import os
import subprocess
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

from common import PORT, Cluster, Redis, spread
from hot_key import CLIENTS, SCRIPT

KEYS = 100_000
WARM_UP_CALLS = 1_000
TIMEOUT_SECONDS = 300
SHA = hashlib.sha1(SCRIPT).hexdigest()


class Load(NamedTuple):
    name: str
    calls: int
    command: tuple[str, ...]


LOADS = (
    Load("script, many keys", 10_000, ("EVALSHA", SHA, "1", "user:__rand_int__")),
    Load("script, one key", 20_000, ("EVALSHA", SHA, "1", "hot")),
    Load("SET", 20_000, ("SET", "value:__rand_int__", "1")),
)


def cpu_seconds(cluster: Cluster) -> float:
    """Of all members, with their threads that have ended."""
    ticks = 0
    for member in cluster.nodes.values():
        fields = Path(f"/proc/{member.pid}/stat").read_text().rpartition(")")[2].split()
        ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")


def send(port: int, load: Load, calls: int) -> None:
    """`redis-benchmark` fails at the first error reply."""
    options = ["-p", str(port), "-c", str(CLIENTS), "-n", str(calls), "-r", str(KEYS), "-q"]
    command = ["redis-benchmark", *options, *load.command]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
    if ended.returncode:
        raise SystemExit(f"{load.name}: {ended.stderr.strip()}")


def measure(binary: Path, directory: Path) -> dict[Load, float]:
    """Microseconds for a call of each load."""
    costs = {}
    with tempfile.TemporaryDirectory(dir=directory) as data, Cluster(binary, data) as cluster:
        leader = cluster.leader()
        port = PORT + 100 + leader
        Redis(port).ask([b"SCRIPT", b"LOAD", SCRIPT])
        for load in LOADS:
            send(port, load, WARM_UP_CALLS)
            before = cpu_seconds(cluster)
            send(port, load, load.calls)
            costs[load] = (cpu_seconds(cluster) - before) * 1e6 / load.calls
        if cluster.leader() != leader:
            raise SystemExit(f"the leader of {binary} has changed")
    return costs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("old", type=Path, help="a release build of raftmap")
    parser.add_argument("new", type=Path, help="another")
    parser.add_argument("dir", type=Path, help="where the members keep their data during a round")
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    if arguments.rounds < 1:
        parser.error("--rounds is at least 1")
    arguments.dir.mkdir(parents=True, exist_ok=True)

    builds = [("old", arguments.old.resolve()), ("new", arguments.new.resolve())]
    costs: dict[tuple[Load, str], list[float]] = defaultdict(list)
    for _ in range(arguments.rounds):
        for build, binary in builds:
            for load, cost in measure(binary, arguments.dir).items():
                costs[load, build].append(cost)
        builds.reverse()

    print("| CPU of all members for a call | old, µs | new, µs | new / old |\n|---|---|---|---|")
    for load in LOADS:
        old = costs[load, "old"]
        new = costs[load, "new"]
        ratios = [after / before for before, after in zip(old, new, strict=True)]
        print(f"| {load.name} | {spread(old, 0)} | {spread(new, 0)} | {spread(ratios)} |")


if __name__ == "__main__":
    main()
