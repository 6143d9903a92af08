"""Loads that last for several snapshots, and what the members' directories show of those."""

import collections
import contextlib
import glob
import math
import os
import statistics
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from common import Cluster, lines, noise

MAGIC = b"RAFTSNP"
POLL_SECONDS = 0.05
LOAD_SECONDS_MAX = 1_800
START_WAIT_SECONDS = 60


def fill(cluster: Cluster, pairs: int, prefix: bytes = b"key-") -> None:
    """Imports numbered keys, by default those of `bench`, in no order."""
    command = cluster.command("import", "-", "--partial", "--timeout", "60s")
    line = b'{"key":"' + prefix + b'%012d","value":"%s"}\n'
    text = b"".join(line % (number * 2_654_435_761 % pairs, noise(256)) for number in range(pairs))
    subprocess.run(command, input=text, stdout=subprocess.DEVNULL, check=True)


def wait_for(cluster: Cluster, pairs: int) -> None:
    """Waits until every member has loaded its snapshot and applied its log."""
    end = time.monotonic() + START_WAIT_SECONDS
    while time.monotonic() < end:
        with contextlib.suppress(SystemExit):  # `status` fails while members start
            nodes = cluster.ask("status")["nodes"]
            if all(node.get("pairs") == pairs and node["applied"] == node["last"] for node in nodes):
                return
        time.sleep(0.2)
    raise SystemExit(f"not every member of {cluster.binary} has {pairs} pairs after {START_WAIT_SECONDS} s")


class Finished:
    """Counts the snapshots that members below `data` finish from now on. Ask often: old ones are deleted."""

    def __init__(self, data: str) -> None:
        self.pattern = f"{data}/**/snap-*"
        self.old = set(glob.glob(self.pattern, recursive=True))
        self.new: set[str] = set()

    def counts(self) -> list[int]:
        """One count for each member that has finished any."""
        self.new |= set(glob.glob(self.pattern, recursive=True)) - self.old
        return list(collections.Counter(map(os.path.dirname, self.new)).values())


def writing(data: str) -> bool:
    """Whether a member has a temporary snapshot file. Spare log segments have such names too."""
    for path in glob.glob(f"{data}/*/tmp-*"):
        with contextlib.suppress(FileNotFoundError), open(path, "rb", 0) as file:
            if file.read(len(MAGIC)) == MAGIC:
                return True
    return False


def counted(data: str, command: list[object]) -> dict[str, Any]:
    """The result of a `bench` command, with the number of snapshots that a member finished meanwhile."""
    finished = Finished(data)
    with ThreadPoolExecutor(1) as thread:
        load = thread.submit(lines, *command)
        while not load.done():
            time.sleep(4 * POLL_SECONDS)
            finished.counts()
    return {**load.result()[-1], "snapshots": statistics.median_low(finished.counts() or [0])}


@contextlib.contextmanager
def under_load(cluster: Cluster, *arguments: object) -> Iterator[Iterator[None]]:
    """Runs `bench` meanwhile. Gives ticks to poll by, which fail if the load ends."""
    load = cluster.start(*cluster.command("bench", "--seconds", LOAD_SECONDS_MAX, *arguments))

    def ticks() -> Iterator[None]:
        while load.poll() is None:
            time.sleep(POLL_SECONDS)
            yield
        raise SystemExit(f"{load.args} ended with {load.returncode} before the snapshots did")

    try:
        yield ticks()
    finally:
        load.kill()
        load.wait()


def seconds_for(snapshots: int, cluster: Cluster, *arguments: object) -> int:
    """How long this load must last for so many snapshots, by the time from one to the next."""
    finished, times = Finished(cluster.data), dict[int, float]()
    with under_load(cluster, *arguments) as ticks:
        while 2 not in times:
            next(ticks)
            for count in range(max(finished.counts(), default=0) + 1):
                times.setdefault(count, time.monotonic())
    return max(1, math.ceil(snapshots * (times[2] - times[1])))


def share_of_puts(cluster: Cluster, ticks: Iterator[None]) -> tuple[float, float]:
    """The rate of puts while any member writes a snapshot, of the rate while none does; and for how long.

    Watches until each member has finished one more, and none is writing.
    """

    def progress() -> tuple[float, int]:
        nodes = cluster.ask("status")["nodes"]
        return time.monotonic(), max(node.get("applied", 0) for node in nodes)

    finished, busy, (then, before) = Finished(cluster.data), writing(cluster.data), progress()
    seconds, puts = {False: 0.0, True: 0.0}, {False: 0, True: 0}
    while busy or not all(seconds.values()) or len(finished.counts()) < len(cluster.IDS):
        next(ticks)
        if writing(cluster.data) != busy:
            now, applied = progress()
            seconds[busy] += now - then
            puts[busy] += applied - before
            busy, then, before = not busy, now, applied
    return (puts[True] / seconds[True]) / (puts[False] / seconds[False]), seconds[True]
