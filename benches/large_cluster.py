#!/usr/bin/env python3
"""Three members with a map larger than their memory, beside etcd. benches/README.md has the method.

Needs Linux, root, tc, etcd, protoc, 24 GB of memory for etcd, and 35 GB of disk.
Prints Markdown. Each result goes to stderr as it comes. The exit code is 1 if a row failed."""

import argparse
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from large import KEY_BYTES, REPOSITORY, VALUE_BYTES, Result, build, program, shown, size, some_of
from large_members import FOR_EVER, INITIAL_MEMBERS, NEW, UNLIMITED, Etcd, Members, Raftmap
from limited import Failed, Process, drop_cached, group, parent_group

SYSTEMS = ("raftmap", "etcd")
ROWS = ("load", "zipfian", "restart", "away", "rolling", "join", "digests")
READS = (95, 50)
LOOPBACK = "loopback"
ROLLING_RUN_SECONDS = 5
# A member's counters of the snapshots that it has received since its start: all, and those that held only changes.
RECEIVED, CHANGES_RECEIVED = "net_snapshots_received", "node_snapshots_received_changes"
SEND = """import glob, itertools, socket, sys
left = int(sys.argv[2])
files = [open(name, 'rb') for name in glob.glob(sys.argv[1] + '/table-*[0-9a-f]')]
server = socket.create_server(('127.0.0.1', 7002))
print('{}', flush=True)
link = server.accept()[0]
for file in itertools.cycle(files):
    file.seek(0)
    if not (left := left - link.sendfile(file, 0, left)):
        break"""
RECEIVE = """import os, shutil, socket, sys
with open(sys.argv[1], 'wb', 0) as file:
    shutil.copyfileobj(socket.create_connection(('127.0.0.1', 7002)).makefile('rb'), file, 1 << 20)
    os.fsync(file)
    print('{"bytes": %d}' % file.tell())"""


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=os.path.realpath, help="an optimised raftmap")
    parser.add_argument("dir", type=Path, help="where the directory `large-cluster` is made")

    def add(name: str, kind: Callable[[str], object], default: str | None, label: str) -> None:
        parser.add_argument(name, type=kind, default=default, help=label + f" [{default}]" * bool(default))

    add("--rows", some_of(ROWS), ",".join(ROWS), "what to measure")
    add("--systems", some_of(SYSTEMS), ",".join(SYSTEMS), "whom to measure")
    parser.add_argument("--keep", action="store_true", help="keep the data for a run without the row `load`")
    add("--data", size, "2GiB", "the bytes of all values")
    add("--memory", size, "256MiB", "the limit of each member of raftmap")
    add("--clients", int, "256", "each with one operation in flight")
    add("--load-seconds", int, str(FOR_EVER), "after which raftmap gets the rest in batches")
    add("--etcd-load-seconds", int, "30", "after which etcd does")
    add("--rounds", int, "3", "of the zipfian rows")
    add("--warm-up", int, "15", "seconds before their operations count; etcd is slow at first")
    add("--seconds", int, "15", "for which they count")
    add("--slow-rounds", int, "1", "of the rows `restart`, `away` and `join`")
    add("--away-seconds", int, "60", "of the row `away`")
    add("--rolling-missed", size, "32MiB", "the keys and values that each member misses in the row `rolling`")
    add("--join-data", size, "4GiB", "the bytes of all values in the row `join`")
    add(
        "--join-value-bytes",
        int,
        str(VALUE_BYTES),
        "of the pairs that are added for it; long ones load faster",
    )
    add("--join-clients", int, "16", "that overwrite meanwhile")
    add("--links", lambda text: text.split(","), f"{LOOPBACK},1gbit", "of the row `join`, as rates of `tc`")
    add("--quota", str, None, "in place of the default one")
    add("--serve", str, "", "more arguments of `raftmap serve`, as --serve='--flag value'")
    add("--timeout", str, "5s", "of each call of raftmap's clients")
    add("--etcd-client", Path, None, "the example `etcd-large` of benches/others/etcd-load [is built]")
    add("--cgroup", Path, None, "the directory of the cgroup below which the groups are made")
    add("--step-timeout", int, "3600", "seconds after which a step counts as failed")
    add("--save", Path, None, "write all results to this file as JSON, after each one")
    parser.add_argument("--apart", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    options.cgroup = options.cgroup or parent_group()
    options.etcd_client = options.etcd_client or program("etcd-large")
    if not {"load", "zipfian", "restart"} & set(options.rows):
        options.systems = ["raftmap"]
    return options


def bytes_on_the_link() -> int:
    lines = Path("/proc/self/net/dev").read_text().splitlines()
    return next(int(line.split(":")[1].split()[0]) for line in lines if line.strip().startswith("lo:"))


def processor_ticks() -> tuple[int, int]:
    """The busy ticks of all processors, and all their ticks."""
    ticks = [int(field) for field in Path("/proc/stat").read_text().split()[1:9]]
    idle, waiting_for_disk = ticks[3:5]
    return sum(ticks) - idle - waiting_for_disk, sum(ticks)


@contextmanager
def shaped(link: str) -> Iterator[None]:
    if link != LOOPBACK:
        subprocess.run(
            f"tc qdisc add dev lo root tbf rate {link} burst 128k latency 20ms".split(), check=True
        )
    try:
        yield
    finally:
        if link != LOOPBACK:
            subprocess.run(["tc", "qdisc", "delete", "dev", "lo", "root"], check=True)


def transfers(raftmap: Raftmap, id: int) -> Result:
    counters = raftmap.nodes(f"{raftmap.options.step_timeout}s")[id]["counters"]
    changes = counters.get(CHANGES_RECEIVED, 0)
    return {"whole": counters[RECEIVED] - changes, "changes": changes}


class Run:
    def __init__(self, options: argparse.Namespace, work: Path) -> None:
        self.options, self.work, self.begun = options, work, time.monotonic()
        self.pairs = options.data // VALUE_BYTES
        self.results: list[Result] = []

    def record(self, members: Members, row: str, turn: int, figures: Result) -> None:
        self.results.append({"system": members.name, "row": row, "round": turn, **figures})
        print(f"{time.monotonic() - self.begun:4.0f} s", json.dumps(self.results[-1]), file=sys.stderr)
        if self.options.save:
            self.options.save.write_text(json.dumps(self.results, indent=1))

    @contextmanager
    def turn(self, members: Members, row: str, turn: int = 0) -> Iterator[Result]:
        """Records what the block puts into the result. A failure ends only the block, if the members get ready."""
        figures: Result = {}
        with members.turn():
            try:
                yield figures
                members.check()
            except Failed as failure:
                figures["failed"] = str(failure)
                members.kill_all()
        self.record(members, row, turn, figures)

    def load(self, members: Members) -> None:
        if isinstance(members, Raftmap) and self.options.quota:
            with members.turn():
                members.ask("quota", self.options.quota)
        if "load" in self.options.rows:
            with self.turn(members, "load") as figures:
                figures |= members.load(self.pairs)
        if self.options.keep or self.options.rows != ["load"]:
            with self.turn(members, "fill"):
                members.fill(self.pairs)

    def zipfian(self, members: Members, reads: int) -> Result:
        options, before = self.options, members.bytes_read()
        figures = members.zipfian(self.pairs, reads, options.seconds, options.warm_up).result()
        return figures | {"read_per_s": (members.bytes_read() - before) / (options.warm_up + options.seconds)}

    def restart(self, members: Members, turn: int) -> Result:
        with members.zipfian(self.pairs, 50, FOR_EVER, 0):
            # Each round meets the log at another length.
            time.sleep(2 + turn * 0.7 % 2)
            members.check()
            members.kill_all()
        begun = time.monotonic()
        members.start(*INITIAL_MEMBERS)
        members.wait_until("a read succeeds", members.can_read, 0.01)
        return {"first_read": time.monotonic() - begun}

    def beside_etcd(self, systems: list[Members]) -> None:
        """Every other round takes the opposite order."""
        options = self.options
        for members in systems:
            self.load(members)
        for reads in READS * ("zipfian" in options.rows):
            for turn in range(options.rounds):
                for members in systems[:: -1 if turn % 2 else 1]:
                    with self.turn(members, f"zipfian {reads}", turn) as figures:
                        figures |= self.zipfian(members, reads)
        for turn in range(options.slow_rounds * ("restart" in options.rows)):
            for members in systems[:: -1 if turn % 2 else 1]:
                with self.turn(members, "restart", turn) as figures:
                    figures |= self.restart(members, turn)

    def away(self, raftmap: Raftmap) -> Result:
        """The load has ended when the member returns, so what the link then carries is for that member."""
        leader = raftmap.leader()
        id = next(id for id in INITIAL_MEMBERS if id != leader)
        raftmap.stop(id)
        load = raftmap.bench(self.pairs, self.options.away_seconds).result()
        before, begun = bytes_on_the_link(), time.monotonic()
        raftmap.start(id)
        raftmap.wait_until(f"member {id} is ready", raftmap.is_ready, 0.5)
        sent, missed = bytes_on_the_link() - before, load["operations"] * (KEY_BYTES + VALUE_BYTES)
        figures = {"sent": sent, "missed": missed, "seconds": time.monotonic() - begun}
        return figures | {"errors": load["errors"]} | transfers(raftmap, id)

    def rolling(self, raftmap: Raftmap) -> Result:
        """`bench` reports only at its end, so the load is one run after another, each of a few seconds."""
        runs: list[Result] = []
        load = raftmap.bench(self.pairs, 1)

        def wait_until(what: str, condition: Callable[[], object]) -> None:
            def under_load() -> object:
                nonlocal load
                if load.child.poll() is not None:
                    runs.append(load.result())
                    load = raftmap.bench(self.pairs, ROLLING_RUN_SECONDS)
                return condition()

            raftmap.wait_until(what, under_load)

        def wait(seconds: float) -> None:
            end = time.monotonic() + seconds
            wait_until("the time is up", lambda: time.monotonic() > end)

        def least(index: str) -> int:
            return min((int(node[index]) for node in raftmap.nodes("5s").values()), default=0)

        found: Result = {"whole": 0, "changes": 0, "catching_up": []}
        try:
            for id in INITIAL_MEMBERS:
                # The member stops in the middle of a run.
                runs.append(load.result())
                load = raftmap.bench(self.pairs, ROLLING_RUN_SECONDS)
                wait(ROLLING_RUN_SECONDS / 4)
                raftmap.stop(id)
                missed = least("last") + self.options.rolling_missed // (KEY_BYTES + VALUE_BYTES)
                while least("snapshot") < missed:
                    wait(1)
                begun = time.monotonic()
                raftmap.start(id)
                wait_until(f"member {id} is ready", raftmap.is_ready)
                found["catching_up"].append(round(time.monotonic() - begun, 1))
                found |= {kind: found[kind] + count for kind, count in transfers(raftmap, id).items()}
            runs.append(load.result())
        finally:
            load.child.kill()
        found |= {"ops_per_s": statistics.fmean(run["ops_per_s"] for run in runs)}
        found |= {"max_us": max(run["max_us"] for run in runs), "errors": sum(run["errors"] for run in runs)}
        return found | {"complaints": [run["complaints"] for run in runs if run["errors"]][:3]}

    def grow(self, raftmap: Raftmap) -> int:
        """Returns the bytes of all keys and values."""
        value_bytes = self.options.join_value_bytes
        more = max(0, self.options.join_data - self.options.data) // value_bytes
        if (stored := raftmap.pairs() - self.pairs) < more:
            raftmap.put_all(b"new", range(max(0, stored - 10_000), more), value_bytes)
        return int(self.pairs * (KEY_BYTES + VALUE_BYTES) + more * (KEY_BYTES + value_bytes))

    def copy(self, raftmap: Raftmap, length: int) -> None:
        """Both ends have a member's memory."""
        options, source, copy = self.options, raftmap.home / str(raftmap.leader()), self.work / "copy"
        python = sys.executable, "-c"
        try:
            with (
                group(options.cgroup, options.memory, "-sender") as sending,
                Process(sending, options.step_timeout, *python, SEND, source, length) as sender,
            ):
                sender.line()
                with Process(raftmap.groups[NEW], options.step_timeout, *python, RECEIVE, copy) as receiver:
                    if receiver.line()["bytes"] != length:
                        raise Failed("the copy is incomplete")
        finally:
            copy.unlink(missing_ok=True)

    def join(self, raftmap: Raftmap, link: str, length: int) -> Result:
        def written() -> int:
            return sum(int(node["counters"]["node_writes"]) for node in raftmap.nodes("60s").values())

        def add_member() -> None:
            raftmap.start(NEW)
            raftmap.wait_until("member 4 votes", lambda: raftmap.ask("member", "list")["voters"] == NEW, 0.25)

        figures: Result = {"bytes": length}
        steps: dict[str, Callable[[], None]] = {
            "copy": lambda: self.copy(raftmap, length),
            "join": add_member,
        }
        with shaped(link), raftmap.bench(self.pairs, FOR_EVER, clients=self.options.join_clients) as load:
            for name, step in steps.items():
                before, (busy_before, total_before), begun = written(), processor_ticks(), time.monotonic()
                step()
                figures[name] = time.monotonic() - begun
                if load.child.poll() is not None:
                    raise Failed(f"the writers ended during the {name}: {load.result()}")
                busy, total = processor_ticks()
                figures[f"busy_beside_{name}"] = 100 * (busy - busy_before) / (total - total_before)
                figures[f"writes_per_s_beside_{name}"] = round((written() - before) / figures[name])
        return figures | transfers(raftmap, NEW)

    def digests(self, raftmap: Raftmap) -> None:
        with self.turn(raftmap, "digests") as figures:
            raftmap.wait_until("all have applied the same entries", raftmap.are_equal)
            figures["equal"] = len(raftmap.running)

    def alone(self, raftmap: Raftmap) -> None:
        options = self.options
        for turn in range(options.slow_rounds * ("away" in options.rows)):
            with self.turn(raftmap, "away", turn) as figures:
                figures |= self.away(raftmap)
        if "rolling" in options.rows:
            with self.turn(raftmap, "rolling") as figures:
                figures |= self.rolling(raftmap)
        for turn in range(options.slow_rounds * ("join" in options.rows)):
            for link in options.links:
                with self.turn(raftmap, f"join {link}", turn) as figures:
                    if NEW in raftmap.running:
                        raftmap.remove_new()
                    figures |= self.join(raftmap, link, self.grow(raftmap))
        # The last new member is compared too.
        if "digests" in options.rows:
            self.digests(raftmap)
        if NEW in raftmap.running:
            with raftmap.turn():
                raftmap.remove_new()

    def everything(self) -> None:
        options, systems = self.options, list[Members]()
        with ExitStack() as stack:
            for kind, memory in (Raftmap, options.memory), (Etcd, UNLIMITED):
                if kind.name in options.systems:
                    if "load" in options.rows:
                        shutil.rmtree(self.work / kind.name, ignore_errors=True)
                    systems.append(kind(options, self.work / kind.name, memory, stack))
                    stack.callback(self.record, systems[-1], "memory", 0, {"peaks": systems[-1].peaks})
            self.beside_etcd(systems)
            for members in reversed(systems):
                if isinstance(members, Raftmap):
                    self.alone(members)
                else:
                    members.kill_all()
                    (drop_cached if options.keep else shutil.rmtree)(members.home)


def table(results: list[Result]) -> Iterator[str]:
    """Medians, and the median, least and greatest of the rounds' ratios."""

    def of(system: str, row: str, field: str, unit: float = 1) -> dict[int, float]:
        ours = (it for it in results if (it["system"], it["row"]) == (system, row) and field in it)
        return {it["round"]: it[field] / unit for it in ours}

    def line(
        label: str, ours: dict[int, float], against: str, theirs: dict[int, float], with_ratio: bool = True
    ) -> Iterator[str]:
        cells = [shown(statistics.median(it.values())) if it else "" for it in (ours, theirs)]
        ratios, ratio = sorted(ours[turn] / theirs[turn] for turn in ours if theirs.get(turn)), ""
        if ratios and with_ratio:
            ratio = f"{statistics.median(ratios):.2f}"
            ratio += f" ({ratios[0]:.2f} to {ratios[-1]:.2f})" * (len(ratios) > 1)
        if ours or theirs:
            yield f"| {label} | {cells[0]} | {against} | {cells[1]} | {ratio} |"

    def beside_etcd(label: str, row: str, field: str) -> Iterator[str]:
        return line(label, of("raftmap", row, field), "etcd", of("etcd", row, field))

    yield "| | raftmap | against | | ratio |\n|---|---|---|---|---|"
    yield from beside_etcd("loading in key order, puts/s", "load", "ops_per_s")
    for reads in READS:
        yield from beside_etcd(f"zipfian, {reads} % reads, calls/s", f"zipfian {reads}", "ops_per_s")
        ours, etcd = (of(system, f"zipfian {reads}", "read_per_s", 1e6) for system in SYSTEMS)
        yield from line("the same: read from the disk, MB/s", ours, "etcd", etcd, with_ratio=False)
    yield from beside_etcd("from `kill -9` of all to the first read, s", "restart", "first_read")
    for row in dict.fromkeys(it["row"] for it in results if it["row"].startswith("join ")):
        label = f"a new member, {row.removeprefix('join ')}, s"
        yield from line(label, of("raftmap", row, "join"), "a copy", of("raftmap", row, "copy"))
        joining, copying = (of("raftmap", row, f"busy_beside_{step}") for step in ("join", "copy"))
        yield from line("the same: processors busy, %", joining, "a copy", copying)
    sent, missed = (of("raftmap", "away", field, 1e6) for field in ("sent", "missed"))
    yield from line("sent to a member that was away, MB", sent, "what it missed", missed)
    for it in results:
        where = f"{it['row']} of {it['system']}, round {it['round']}"
        if "failed" in it:
            yield f"\n**Failed:** {where}: {it['failed']}"
        elif it["row"] == "rolling":
            counts = f"{it['errors']} errors, {it['whole']} whole transfers and {it['changes']} of changes"
            rate = f"{it['ops_per_s']:,.0f} puts/s, of which the slowest took {it['max_us'] / 1e6:.1f} s"
            yield f"\nRolling restart: {counts}; {rate}."
            if it["whole"] + it["changes"] < len(INITIAL_MEMBERS):
                yield "A member caught up from the log: raise --rolling-missed."
        elif it["row"] == "digests":
            yield f"\nThe digests of {it['equal']} members are equal."
        elif it["row"] == "memory" and any(other["row"] == "load" for other in results):
            peaks = ", ".join(f"{peak / (1 << 20):,.0f}" for peak in it["peaks"].values())
            yield f"\nPeak resident memory of {it['system']}'s members: {peaks} MiB."
        elif it.get("errors"):
            yield f"\n{it['errors']} calls failed in {where}."


def main() -> int:
    options = parse_options()
    if not options.apart:
        if "etcd" in options.systems and options.etcd_client == program("etcd-large"):
            build(REPOSITORY / "benches/others/etcd-load", "etcd-large")
        # In a network namespace of its own, loopback carries nothing else, and can be shaped.
        os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv, "--apart"])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    work = options.dir.resolve() / "large-cluster"
    work.mkdir(parents=True, exist_ok=True)
    os.environ["RAFTMAP_DEV_DIR"] = str(work / "identity")
    run = Run(options, work)
    try:
        run.everything()
    except Failed as failure:
        run.results.append({"system": "both", "row": "the run", "round": 0, "failed": str(failure)})
    finally:
        if not options.keep:
            shutil.rmtree(work)
    print("\n".join(table(run.results)))
    return any("failed" in result for result in run.results)


if __name__ == "__main__":
    sys.exit(main())
