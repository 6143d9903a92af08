#!/usr/bin/env python3
"""Reads at a follower, beside etcd. The rows `tables` and `bytes` measure a change, beside an earlier release.

benches/README.md has the method. Needs Linux, root, iproute2, etcd, protoc and 10 GB of disk.
Prints Markdown. Progress goes to stderr."""

import argparse
import json
import os
import select
import shutil
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from common import Processes, etcd_member, lines
from large import CRATE, REPOSITORY, build, program, ratio_row, some_of
from machines import HOSTS, Machines, connected
from size import RELEASE, build_release

BESIDE_ETCD, BESIDE_RELEASE = ("follower", "far"), ("tables", "bytes")
ROWS = BESIDE_ETCD + BESIDE_RELEASE
PROGRAMS = {"raftmap": "reads-load", RELEASE: "reads-release"}
FAR_ROUND_TRIP_SECONDS = 0.01
PAIRS, FEW_PAIRS, TASKS = 1_000_000, 100_000, 256
EVICTION_INTERVAL_SECONDS = 0.1


class Program:
    """A process of `reads-load`."""

    def __init__(self, stack: ExitStack, *command: object) -> None:
        words = [str(word) for word in command]
        self.child = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        stack.callback(self.child.communicate)
        stack.callback(self.child.kill)

    def ask(self, *words: object, cold: Path | None = None) -> dict[str, float]:
        """Meanwhile the tables in `cold` are dropped from the page cache again and again."""
        assert self.child.stdin and self.child.stdout
        self.child.stdin.write(" ".join(map(str, words)).encode() + b"\n")
        while cold and not select.select([self.child.stdout], [], [], EVICTION_INTERVAL_SECONDS)[0]:
            evict_tables(cold)
        figures: dict[str, float] = json.loads(self.child.stdout.readline())
        return figures

    def written_bytes(self) -> int:
        fields = dict(
            line.split(": ") for line in Path(f"/proc/{self.child.pid}/io").read_text().splitlines()
        )
        return int(fields["write_bytes"])


def evict_tables(directory: Path) -> None:
    for path in directory.glob("table-*"):
        with suppress(FileNotFoundError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


class Run:
    def __init__(self, options: argparse.Namespace, work: Path) -> None:
        self.options, self.work = options, work
        self.figures: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))

    def record(self, row: str, system: str, figure: float) -> None:
        print(row, system, f"{figure:.1f}", file=sys.stderr)
        self.figures[row][system].append(figure)

    @contextmanager
    def directory(self) -> Iterator[tuple[Path, ExitStack]]:
        with tempfile.TemporaryDirectory(dir=self.work) as data, ExitStack() as stack:
            yield Path(data), stack

    def start_members(
        self, system: str, data: Path, stack: ExitStack, machines: Machines | None
    ) -> list[Program]:
        """The followers come first."""
        addresses = ",".join(f"{HOSTS[id] if machines else '127.0.0.1'}:700{id}" for id in HOSTS)
        members = []
        for id in HOSTS:
            command = [program(PROGRAMS[system]), "member", data / str(id), id, addresses]
            members.append(
                Program(stack, *machines[id] if machines else [], *command, self.work / f"identity-{id}")
            )
        return sorted(members, key=lambda member: member.ask("role")["leads"])

    def etcd_at_follower(self, data: Path, machines: Machines | None) -> float:
        hosts = {id: HOSTS[id] if machines else "127.0.0.1" for id in HOSTS}
        urls, peers = (
            {id: f"http://{host}:{port + id}" for id, host in hosts.items()} for port in (2370, 2380)
        )
        # After the fill, etcd reads slowly until it is restarted.
        for operation in ("fill", "get-at-follower"):
            with Processes() as processes:
                for id in HOSTS:
                    processes.start(*machines[id] if machines else [], *etcd_member(id, data, urls, peers))
                results = lines(program("etcd-load"), ",".join(urls.values()), operation, 1, 3, 256)
        return float(results[-1]["p50_us"])

    def follower(self, row: str, machines: Machines | None) -> None:
        calls = 200 if machines else 10_000
        with self.directory() as (data, stack):
            follower, _, leader = self.start_members("raftmap", data, stack, machines)
            leader.ask("fill", FEW_PAIRS)
            follower.ask("get", FEW_PAIRS, 1, calls)
            self.record(row, "raftmap", follower.ask("get", FEW_PAIRS, 1, calls)["p50_us"])
        with self.directory() as (data, _):
            self.record(row, "etcd", self.etcd_at_follower(data, machines))

    def tables(self, system: str) -> None:
        with self.directory() as (data, stack):
            private = Program(stack, program(PROGRAMS[system]), "private", data)
            private.ask("fill", PAIRS)
            private.ask("compact")
            private.ask("get", PAIRS, TASKS, 200_000)
            loads = [
                ("a warm get", "get", None),
                ("a cold get", "get", data),
                ("a cold overwrite", "put", data),
            ]
            for name, call, cold in loads:
                figures = private.ask(call, PAIRS, TASKS, 200_000, cold=cold)
                self.record(f"{name} in tables, µs of CPU", system, figures["cpu_us"])

    def disk_bytes(self, system: str) -> None:
        with self.directory() as (data, stack):
            members = self.start_members(system, data, stack, None)
            members[-1].ask("fill", PAIRS)
            members[-1].ask("put", PAIRS, TASKS, PAIRS // 2)
            before = sum(member.written_bytes() for member in members)
            members[-1].ask("put", PAIRS, TASKS, PAIRS)
            written = sum(member.written_bytes() for member in members) - before
            self.record("a member's put among 1M pairs, disk bytes", system, written / len(members) / PAIRS)

    def measure(self, row: str, systems: list[str]) -> None:
        if row == "follower":
            self.follower("median get at a follower, µs", None)
        elif row == "far":
            with Processes() as processes, connected(processes, FAR_ROUND_TRIP_SECONDS, 0) as machines:
                self.follower("the same at a round trip of 10 ms", machines)
            subprocess.run(["ip", "link", "delete", "switch"], check=True)
        else:
            for system in systems:
                (self.tables if row == "tables" else self.disk_bytes)(system)

    def issue_identities(self) -> None:
        cert = [self.options.binary, "cert"]
        authority = self.work / "authority"
        lines(*cert, "new-cluster", "--out", authority)
        for id in HOSTS:
            lines(*cert, "node", "--cluster", authority, "--id", id, "--out", self.work / f"identity-{id}")

    def table(self) -> Iterator[str]:
        yield "| | raftmap | against | | ratio |\n|---|---|---|---|---|"
        for row, systems in self.figures.items():
            ours = systems.pop("raftmap")
            for system, theirs in systems.items():
                yield ratio_row(row, ours, system, theirs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=os.path.realpath, help="a raftmap, which issues the certificates")
    parser.add_argument("dir", type=Path, help="where the work directory is made")
    parser.add_argument(
        "--rows", type=some_of(ROWS), default=BESIDE_ETCD, help=f"of {','.join(ROWS)} [follower,far]"
    )
    parser.add_argument(
        "--rounds", type=int, help="of each row [3, and 7 in tables, where figures vary more]"
    )
    parser.add_argument("--apart", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.apart:
        if not shutil.which("etcd"):
            parser.error("etcd is missing: apt-get install etcd-server")
        build(CRATE, "reads-load")
        if set(options.rows) & set(BESIDE_RELEASE):
            build_release("reads")
        build(REPOSITORY / "benches/others/etcd-load", "etcd-load")
        os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv, "--apart"])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with tempfile.TemporaryDirectory(dir=options.dir) as work:
        run = Run(options, Path(work))
        run.issue_identities()
        for row in options.rows:
            for turn in range(options.rounds or (7 if row == "tables" else 3)):
                run.measure(row, list(PROGRAMS)[:: -1 if turn % 2 else 1])
    print("\n".join(run.table()))


if __name__ == "__main__":
    main()
