#!/usr/bin/env python3
"""Keeps two queues at nine tenths of their default quotas: one on three members, and one in a map on a path.

Each of the four directories has a small file system to itself. No write may be refused, and each item must
come out as it went in. Needs root, and the Python package on PYTHONPATH.
Exit codes: 0 green, 1 red, 3 no verdict, 77 skipped.
"""

import argparse
import json
import logging
import os
import random
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import raftmap

MIB = 1 << 20
PACKAGES = {"ext4": "e2fsprogs", "xfs": "xfsprogs", "btrfs": "btrfs-progs"}
# What the quota counts for an item beside its value: its key, and the overhead of a pair.
ITEM_OVERHEAD = 10 + 64
# A run counts only if each queue was replaced this often, so that its files were rewritten and deleted.
TURNOVERS_MIN = 3


@dataclass
class Outcome:
    quota: int
    turnovers: float = 0
    slowest: float = 0
    failure: str | None = None


def mount(cleanup: ExitStack, at: Path, kind: str, mebibytes: int) -> Path:
    """Mounts a new file system, and returns the path for a map on it."""
    image = at.with_suffix(".image")
    at.mkdir()
    with image.open("wb") as file:
        file.truncate(mebibytes * MIB)
    subprocess.run([f"mkfs.{kind}", "-q", image], check=True, capture_output=True)
    subprocess.run(["mount", "-o", "loop", image, at], check=True)
    cleanup.callback(subprocess.call, ["umount", "--lazy", str(at)])
    return at / "map"


def unused_addresses(count: int) -> list[str]:
    with ExitStack() as held:
        sockets = [held.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for _ in range(count)]
        for udp in sockets:
            udp.bind(("127.0.0.1", 0))
        return [f"127.0.0.1:{udp.getsockname()[1]}" for udp in sockets]


def default_quota(command: str, where: list[str]) -> int:
    """Returns the quota, once it follows the disk. A new cluster first goes by its memory."""
    for _ in range(120):
        said = subprocess.run([command, "quota", *where], check=False, capture_output=True, text=True)
        if "disk" in said.stdout:
            status = subprocess.check_output([command, "status", "--json", *where], text=True)
            return int(json.loads(status.splitlines()[-1])["quota_bytes"])
        time.sleep(0.5)
    raise TimeoutError(f"the quota does not follow the disk: {said.stdout}{said.stderr}")


def run_queue(queue: raftmap.Map[bytes], quota: int, args: argparse.Namespace) -> Outcome:
    """Fills the queue, and then takes the oldest item and adds a new one until the time is over."""
    length = int(quota * args.share) // (args.value_bytes + ITEM_OVERHEAD)
    noise = random.randbytes(args.value_bytes - 10)
    outcome = Outcome(quota)

    def item(number: int) -> tuple[str, bytes]:
        return f"{number:010}", b"%010d" % number + noise

    try:
        for number in range(length):
            queue.set(*item(number))

        end = time.monotonic() + args.seconds
        taken = 0
        while (began := time.monotonic()) < end:
            key, value = item(taken)
            if queue.get(key) != value or not queue.delete(key):
                outcome.failure = f"item {key} is lost or wrong"
                break
            queue.set(*item(taken + length))
            taken += 1
            outcome.turnovers = taken / length
            outcome.slowest = max(outcome.slowest, time.monotonic() - began)
    except raftmap.Error as error:
        outcome.failure = f"{type(error).__name__}: {error}"
    return outcome


def run(args: argparse.Namespace, cleanup: ExitStack) -> dict[str, Outcome]:
    top = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
    paths = [mount(cleanup, top / f"disk-{number}", args.fs, args.disk_mib) for number in range(4)]
    memory = args.memory_mib * MIB

    secret = top / "secret"
    raftmap.new_secret(secret)
    members = dict(enumerate(unused_addresses(3), start=1))
    for id in members:
        member = raftmap.start(paths[id], id=id, members=members, identity=secret, memory=memory)
        cleanup.enter_context(member)
    raftmap.init(members, identity=secret)

    cluster = raftmap.connect(members, identity=secret, values="bytes", timeout=args.timeout)
    alone = raftmap.open(paths[0], values="bytes", memory=memory, timeout=args.timeout)
    queues = {
        "three members": (cluster, ["--servers", ",".join(members.values()), "--identity", str(secret)]),
        "a map on a path": (alone, ["--dir", str(paths[0])]),
    }

    with cluster, alone, ThreadPoolExecutor() as threads:
        running = {}
        for name, (queue, where) in queues.items():
            running[name] = threads.submit(run_queue, queue, default_quota(args.command, where), args)
        return {name: future.result() for name, future in running.items()}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", help="the path of the raftmap command")
    parser.add_argument("--fs", choices=PACKAGES, required=True)
    parser.add_argument("--seconds", type=float, default=180)
    parser.add_argument("--share", type=float, default=0.9, help="the part of the quota that a queue holds")
    parser.add_argument("--disk-mib", type=int, default=320)
    parser.add_argument("--memory-mib", type=int, default=64)
    parser.add_argument("--value-bytes", type=int, default=100_000)
    parser.add_argument("--timeout", type=float, default=5, help="the seconds that a call may take")
    args = parser.parse_args()

    if os.geteuid() != 0 or not shutil.which(f"mkfs.{args.fs}"):
        print(f"skipped: it needs root, and the package {PACKAGES[args.fs]}")
        return 77
    # In a mount namespace of its own, the script leaves no mount behind, however it ends.
    if "RAFTMAP_FAULTS_INSIDE" not in os.environ:
        os.environ["RAFTMAP_FAULTS_INSIDE"] = "1"
        os.execvp("unshare", ["unshare", "--mount", sys.executable, *sys.argv])

    logging.basicConfig(level=logging.ERROR)
    try:
        with ExitStack() as cleanup:
            outcomes = run(args, cleanup)
    except (OSError, subprocess.SubprocessError) as error:
        print(f"no verdict: {error}")
        return 3

    for name, outcome in outcomes.items():
        print(
            f"{args.fs}, {name}: quota {outcome.quota // MIB} MiB, replaced {outcome.turnovers:.1f} times, "
            f"slowest item {outcome.slowest:.2f} s: {outcome.failure or 'no refusal'}"
        )
    if any(outcome.failure for outcome in outcomes.values()):
        return 1
    return 0 if all(outcome.turnovers >= TURNOVERS_MIN for outcome in outcomes.values()) else 3


if __name__ == "__main__":
    sys.exit(main())
