"""Outages and ordinary operations, played against the alerts with `promtool test rules`.

Each story begins with what real nodes export, and changes some of those series from some minute on. So a rule
that names a metric or a label that no node has fires in no story.
"""

import json
import re
import subprocess
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

from harness import IDS, SMALL, Cluster, Sandbox, check, eventually, fetch, free_port, kill, sandbox
from prometheus_checks import EXAMPLES, promtool

RULES = EXAMPLES / "alerts.yml"
INDEX_MISSES = 'cache_misses_total block="index"'
NAMED = set(re.findall(r"\braftmap_(\w+)", RULES.read_text()))
STEPS_A_MINUTE = 2
# Each story is healthy until this minute.
START = 10
GIB = 1 << 30

# A node's samples, by their name without `raftmap_` and their labels.
Scrape = dict[tuple[str, str], float]


@dataclass
class Real:
    # The leader is first.
    members: list[Scrape]
    # The last member of three.
    survivor: Scrape
    # A node that was started without peers, and its copy from a backup.
    single: Scrape
    restored_single: Scrape
    # Restored, and started with --join.
    restored: Scrape
    # The members of a larger map. The leader is first, and the second has the series of a member with tables.
    large: list[Scrape]


def scrape(address: str, wanted: str) -> Scrape:
    texts = []

    def has_it() -> bool:
        texts.append(fetch(f"http://{address}/metrics").body.decode())
        return f"\nraftmap_{wanted}\n" in texts[-1]

    eventually(f"a node exports {wanted}", has_it)
    samples = re.findall(r"^raftmap_(\w+)(?:\{(.*)\})? (\S+)$", texts[-1], re.MULTILINE)
    return {(name, labels): float(value) for name, labels, value in samples if name in NAMED}


def of_tables(node: Scrape) -> Scrape:
    """The samples that only a member with tables has."""
    return {
        key: value for key, value in node.items() if key[0].startswith(("table", "merge", "scrub", "cache"))
    }


def observe(binary: Path, box: Sandbox) -> Real:
    def run(*arguments: str | Path) -> None:
        subprocess.run([binary, *arguments], env=box.environment, stdout=subprocess.DEVNULL, check=True)

    def alone(name: str, listen: str, *flags: str, needs_init: bool = False) -> Scrape:
        http = f"127.0.0.1:{free_port()}"
        own = [f"--dir={box.directory / name}", f"--listen={listen}", f"--http={http}"]
        node = box.start(name, binary, "serve", *own, *flags)
        if needs_init:
            run("init", f"--peers=1={listen}", "--timeout=60s")
        found = scrape(http, "ready 1")
        run("put", "k", "v", f"--servers={listen}", "--timeout=60s")
        kill(node)
        return found

    cluster = Cluster(binary, box)
    servers, backup = ",".join(cluster.addresses.values()), box.directory / "backup"
    run("backup", f"--servers={servers}", "--timeout=60s", f"--out={backup}")
    order = sorted(IDS, key=lambda id: id != cluster.leader())
    members = [scrape(cluster.http[id], "ready 1") for id in order]
    cluster.outgrow_memory()
    large = [scrape(cluster.http[id], "ready 1") for id in order]
    large[1] |= of_tables(scrape(cluster.http[SMALL], "ready 1"))
    for id in order[:2]:
        cluster.kill(id)
    survivor = scrape(cluster.http[order[2]], "has_leader 0")
    cluster.kill(order[2])
    listen = cluster.addresses[1]
    target = ["--id=1", f"--dir={box.directory / 'restored'}", f"--listen={listen}"]
    run("restore", f"--from={backup}", *target, "--accept-lost-writes")
    single, restored_single = alone("single", listen), alone("restored", listen, needs_init=True)
    # Its cluster is founded by now, and so serves without the others.
    restored = alone("restored", listen, "--id=1", f"--join={servers}")
    return Real(members, survivor, single, restored_single, restored, large)


class Story:
    """The series of some targets, numbered from 1. `None` is a missing sample."""

    def __init__(self, nodes: list[Scrape], minutes: int = 45, cluster: str = "main") -> None:
        self.cluster, self.minutes = cluster, minutes
        self.series: dict[tuple[int, str, str], list[float | None]] = {}
        for id, node in enumerate(nodes, 1):
            self.become(id, node, 0)

    def steps(self, start: float, end: float | None) -> range:
        return range(int(start * STEPS_A_MINUTE), int((end or self.minutes + 1) * STEPS_A_MINUTE))

    def become(self, id: int, node: Scrape, start: float = START) -> "Story":
        self.vanish([id], start)
        # Whatever the disk of this machine is like.
        calm = {("disk_spare_bytes", ""): 100.0 * GIB} if ("disk_spare_bytes", "") in node else {}
        for (name, labels), value in (node | calm | {("up", ""): 1.0}).items():
            values = self.series.setdefault((id, name, labels), [None for _ in self.steps(0, None)])
            for step in self.steps(start, None):
                values[step] = value
        return self

    def set(
        self,
        ids: Iterable[int],
        name: str,
        value: float | Callable[[float], float],
        start: float = START,
        end: float | None = None,
    ) -> "Story":
        """Changes series that exist. `name` may end in a label; a function gets the minutes since `start`."""
        name, _, label = name.partition(" ")
        for id in ids:
            found = [
                values for key, values in self.series.items() if key[:2] == (id, name) and label in key[2]
            ]
            if not found:
                check("a story changes only what a real node exports", False, (id, name, label))
            for values in found:
                for step in self.steps(start, end):
                    if values[step] is not None:
                        values[step] = value(step / STEPS_A_MINUTE - start) if callable(value) else value
        return self

    def vanish(self, ids: Iterable[int], start: float = START, end: float | None = None) -> "Story":
        """Service discovery drops the targets."""
        for id in ids:
            for values in (values for key, values in self.series.items() if key[0] == id):
                for step in self.steps(start, end):
                    values[step] = None
        return self

    def answer(self, ids: Iterable[int], up: int, start: float = START, end: float | None = None) -> "Story":
        """The targets have no metrics of a node."""
        for id in ids:
            self.vanish([id], start, end)
            for step in self.steps(start, end):
                self.series[id, "up", ""][step] = up
        return self

    def die(self, ids: Iterable[int], start: float = START, end: float | None = None) -> "Story":
        return self.answer(ids, 0, start, end)

    def restart(self, ids: Iterable[int], starts: Iterable[float], minutes: float) -> "Story":
        for count, start in enumerate(starts, 2):
            self.set(ids, "starts_total", count, start).die(ids, start, start + minutes)
        return self

    def fill(self, minutes: float) -> "Story":
        """The disk of node 2 is full this long after the start."""
        return self.set([2], "disk_spare_bytes", lambda minute: 100 * GIB * (1 - minute / minutes))

    def use_memory(self, share: float) -> "Story":
        """The process of node 2 has this share of the node's memory."""
        return self.set([2], "memory_limit_bytes", GIB, 0).set([2], "memory_resident_bytes", share * GIB)

    def inputs(self) -> list[dict[str, str]]:
        def text(values: list[float | None]) -> str:
            pairs = zip([None, *values], values, strict=False)
            return " ".join(
                f"{now:f}" if now is not None else "_" if was is None else "stale" for was, now in pairs
            )

        def series(id: int, name: str, labels: str) -> str:
            target = f'job="raftmap",cluster="{self.cluster}",instance="{self.cluster}-{id}"'
            return f"{name if name == 'up' else f'raftmap_{name}'}{{{target},{labels}}}"

        return [{"series": series(*key), "values": text(values)} for key, values in self.series.items()]


# A name, the clusters, the minutes after the start, and all alerts that have fired by then. A critical one has a `!`.
Case = tuple[str, list[Story], int, str]


def outages(real: Real) -> list[Case]:
    def three(minutes: int = 45) -> Story:
        return Story(real.members, minutes)

    def large() -> Story:
        return Story(real.large)

    other = Story(real.members, cluster="other")
    lost_member = "MemberDown MemberDisconnected NoFailureTolerated"
    return [
        ("all members are dead", [three().die(IDS), other], 3, "ClusterDown!"),
        ("a single node is dead", [Story([real.single]).die([1])], 3, "ClusterDown!"),
        ("all targets are gone", [three().vanish(IDS)], 3, "TargetsMissing!"),
        ("the targets of one cluster of two are gone", [three().vanish(IDS), other], 3, "TargetsMissing!"),
        ("there never was a target", [], 0, "TargetsMissing!"),
        ("the targets are another program", [three().answer(IDS, 1)], 3, "ClusterDown!"),
        ("one target is another program", [three().answer([3], 1)], 6, "MemberNotReady"),
        ("a minority is up", [three().die([1, 2]).become(3, real.survivor)], 2, "NoLeader!"),
        ("all know a leader, and none is ready", [three().set(IDS, "ready", 0)], 2, "NoLeader!"),
        ("one member is never ready", [three().set([3], "ready", 0)], 6, "MemberNotReady"),
        ("the leader commits nothing", [three().set([1], "last_index", 1e6)], 5, "WritesStalled!"),
        ("several members lead", [three().set(IDS, "is_leader", 1)], 3, "SeveralLeaders!"),
        (
            "a member has started a cluster of its own",
            [three().become(3, real.single)],
            3,
            "SeveralClusterIds! SeveralLeaders!",
        ),
        (
            "a member of another cluster follows its leader",
            [three().become(3, real.single).set([3], "is_leader", 0)],
            3,
            "SeveralClusterIds!",
        ),
        (
            "a restored node is the only target",
            [three().vanish([2, 3]).become(1, real.restored)],
            5,
            "RestoredNodeAlone!",
        ),
        (
            "a restored node has no --join, and the others are down",
            [three().die([2, 3]).become(1, real.restored_single)],
            5,
            "RestoredNodeAlone! MemberDown",
        ),
        (
            "a member is fenced, and refuses to start",
            [three().die([3]).set([1], "peer_connected", 0).set([1], "failures_tolerated", 0)],
            11,
            lost_member,
        ),
        (
            "a member crashes again and again",
            [three().restart([3], range(START, 40, 2), 1)],
            9,
            "MemberRestarting",
        ),
        (
            "a member crashes between scrapes",
            [three().set([3], "starts_total", lambda minute: 1 + 4 * minute)],
            2,
            "MemberRestarting",
        ),
        (
            "all members crash again and again",
            [three().restart(IDS, range(START, 40, 2), 1)],
            9,
            "ClusterFlapping! MemberRestarting",
        ),
        (
            "writes are refused at the quota",
            [three().set([1], 'requests_refused_total reason="quota"', lambda minute: minute)],
            1,
            "WritesRefusedAtQuota!",
        ),
        ("a disk will be full in eight hours", [three(80).fill(480)], 65, "DiskFillsUp"),
        ("a disk will be full in half an hour", [three().fill(30)], 9, "DiskFullSoon!"),
        (
            "the disk of a large map will be full in 50 minutes",
            [three(60).set([2], "disk_needed_bytes", 40 * GIB, 0).fill(50)],
            32,
            "DiskFullSoon! DiskFillsUp",
        ),
        (
            "a new member never gets its vote",
            [Story([real.members[0]], 80).set([1], "voters", 1)],
            61,
            "SoleVoter",
        ),
        ("a disk has no room for a snapshot", [three().set([2], "disk_spare_bytes", 1e6, 0)], 1, "DiskLow"),
        (
            "writes are refused to keep room for a merge",
            [large().set([1], 'requests_refused_total reason="no_space"', lambda minute: minute)],
            1,
            "WritesRefusedForSpace!",
        ),
        ("one member of three is damaged", [large().set([2], "table_damaged", 1)], 20, "TableDamaged"),
        (
            "damage is repaired between two scrapes",
            [large().set([2], "table_damage_total", 1)],
            1,
            "TableDamaged",
        ),
        (
            "two members of three are damaged",
            [large().become(3, real.large[1], 0).set([2, 3], "table_damaged", 1)],
            2,
            "DamageThreatensData! TableDamaged",
        ),
        (
            "a single node is damaged",
            [Story([real.single | of_tables(real.large[1])]).set([1], "table_damaged", 1)],
            2,
            "DamageThreatensData! TableDamaged",
        ),
        (
            "a member cannot apply for lack of space",
            [large().set([2], 'apply_stalled cause="space"', 1)],
            3,
            "MemberCannotApply",
        ),
        ("the scrub is stuck", [large().set([2], "scrub_age_seconds", 15 * 86_400)], 16, "ScrubOverdue"),
        ("a member takes nearly all its memory", [three().use_memory(0.96)], 16, "MemoryNearLimit"),
        (
            "writes wait for merges most of the time",
            [large().set([2], "merge_wait_seconds_total", lambda minute: 50 * minute)],
            28,
            "MergesFallBehind",
        ),
        (
            "the indexes outgrow the block cache",
            [large().set([2], INDEX_MISSES, lambda minute: 60_000 * minute)],
            28,
            "IndexesExceedCache",
        ),
    ]


def operations(real: Real) -> list[Case]:
    """None of these raises an alert."""

    def three() -> Story:
        return Story(real.members)

    rolling = three().set([1], "failures_tolerated", 0, START, START + 9)
    for id in IDS:
        start = START + 3 * (id - 1)
        rolling.restart([id], [start], 2).set([id], "ready", 0, start, start + 3)
    rolling.set([2], "is_leader", 1, START, START + 2)
    election = three().set(IDS, "has_leader", 0, end=START + 0.5).set(IDS, "ready", 0, end=START + 0.5)
    election.set([2], "is_leader", 1).set([1], "is_leader", 0, START + 1)
    busy = three().set([1], "last_index", lambda minute: 1e3 * minute + 50)
    busy.set([1], "commit_index", lambda minute: 1e3 * minute)
    # A snapshot of 30 GiB takes ten minutes, and then replaces the one before it.
    snapshots = three().set([2], "disk_needed_bytes", 30 * GIB, 0)
    snapshots.set([2], "disk_spare_bytes", lambda minute: (100 - 3 * minute) * GIB, end=START + 10)
    rejoined = Story([real.restored]).become(1, real.members[0], 3).set([1], "restore_epoch", 1, 0)
    filling = Story([real.members[0]]).set([1], "restore_epoch", 1, 0).set([1], "voters", 1, 0)
    full_cache = Story(real.large).set([2], "table_memory_limit_bytes", 100, 0)
    full_cache.set([2], "table_memory_bytes", 0, 0).set([2], 'table_memory_bytes part="cache"', 100)
    burst = Story(real.large).set([2], "merge_wait_seconds_total", lambda minute: 60 * min(minute, 10))
    warming = Story(real.large).set([2], INDEX_MISSES, lambda minute: 60_000 * min(minute, 10))
    cold = Story(real.large).set([2], 'cache_misses_total block="data"', lambda minute: 1e6 * minute)
    cold.set([2], 'cache_hits_total block="index"', lambda minute: 1e6 * minute)
    cold.set([2], INDEX_MISSES, lambda minute: 60_000 * minute)
    stories = {
        "two clusters are healthy": [three(), Story([real.single], cluster="other")],
        "a cluster is busy": [busy],
        "the members restart in turn": [rolling],
        "a leader is elected": [election],
        "a single node restarts": [Story([real.single]).restart([1], [START], 1)],
        "a single pod is replaced": [Story([real.single]).vanish([1], end=START + 1)],
        "a single node was restored": [Story([real.restored_single])],
        "the others join a restored node": [rejoined],
        "a restored node sends its map to a new member": [filling],
        "a large file is copied to a disk": [three().set([2], "disk_spare_bytes", 40 * GIB)],
        "a large snapshot is written": [snapshots],
        "the block cache is full": [full_cache],
        "the block cache warms up": [warming],
        "cold reads find most index blocks in the cache": [cold],
        "writes wait for one long merge": [burst],
        "a program embeds a member": [three().use_memory(3)],
        "a disk will be full in a month": [three().fill(30 * 24 * 60)],
    }
    return [(name, clusters, 35, "") for name, clusters in stories.items()]


def unit_test(case: Case) -> dict[str, object]:
    name, clusters, minutes, alerts = case
    fired = 'group by (alertname, severity) (last_over_time(ALERTS{alertstate="firing"}[1d]))'
    severities = {alert.rstrip("!"): "critical" if "!" in alert else "warning" for alert in alerts.split()}
    labels = [
        f'{{alertname="Raftmap{alert}",severity="{severity}"}}' for alert, severity in severities.items()
    ]
    samples = [{"labels": each, "value": 1} for each in labels]
    return {
        "name": name,
        "interval": f"{60 // STEPS_A_MINUTE}s",
        "input_series": [series for cluster in clusters for series in cluster.inputs()],
        "promql_expr_test": [{"expr": fired, "eval_time": f"{START + minutes}m", "exp_samples": samples}],
    }


def play(binary: Path) -> None:
    with sandbox() as box:
        real = observe(binary, box)
        unknown = NAMED - {name for node in real.large for name, _ in node}
        check(f"real members export the {len(NAMED)} metrics that the alerts name", not unknown, unknown)
        cases = outages(real) + operations(real)
        for case in cases:
            file = box.directory / "story.json"
            tests = {"rule_files": [str(RULES)], "evaluation_interval": "30s", "tests": [unit_test(case)]}
            file.write_text(json.dumps(tests))
            promtool(f"{case[0]}: {case[3] or 'no alert'}", "test", "rules", str(file))
    firing = r"alertname: Raftmap(\w+)\s+eval_time: \w+\s+exp_alerts:\s+- "
    tested = set(re.findall(firing, (EXAMPLES / "alerts.test.yml").read_text()))
    tested |= {alert.rstrip("!") for case in cases for alert in case[3].split()}
    alerts = set(re.findall(r"- alert: Raftmap(\w+)", RULES.read_text()))
    check("every alert fires in a story or a unit test", alerts == tested, alerts ^ tested)
