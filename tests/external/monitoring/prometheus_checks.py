"""The metrics and examples/deploy/monitoring, against a real Prometheus and promtool."""

import json
import re
import shutil
import subprocess
import urllib.parse
from pathlib import Path
from typing import Any

from harness import IDS, ROOT, Cluster, Failure, Sandbox, check, eventually, fetch, free_port, sandbox

EXAMPLES = ROOT / "examples" / "deploy" / "monitoring"
# These have no series while a cluster is healthy.
OCCASIONAL = {"raftmap_fill_ratio"}


def promtool(what: str, *arguments: str, given: bytes = b"") -> None:
    done = subprocess.run(
        ["promtool", *arguments], cwd=EXAMPLES, input=given, capture_output=True, check=False
    )
    check(what, done.returncode == 0, (done.stdout + done.stderr).decode())


def rules(_binary: Path) -> None:
    promtool("promtool accepts the configuration", "check", "config", "prometheus.yml")
    promtool("promtool accepts the alerts", "check", "rules", "--lint-fatal", "alerts.yml")
    promtool("the unit tests of the alerts pass", "test", "rules", "alerts.test.yml")


class Prometheus:
    """A server with the example configuration, but the cluster's addresses and an interval of one second."""

    def __init__(self, box: Sandbox, cluster: Cluster) -> None:
        text = (EXAMPLES / "prometheus.yml").read_text().replace("15s", "1s")
        text, count = re.subn(r"targets: \[.*\]", f"targets: {json.dumps(list(cluster.http.values()))}", text)
        check("the example configuration has one list of targets", count == 1 == text.count("targets:"), text)
        (box.directory / "prometheus.yml").write_text(text)
        shutil.copy(EXAMPLES / "alerts.yml", box.directory)
        self.address = f"127.0.0.1:{free_port()}"
        box.start(
            "prometheus",
            "prometheus",
            f"--config.file={box.directory / 'prometheus.yml'}",
            f"--storage.tsdb.path={box.directory / 'tsdb'}",
            f"--web.listen-address={self.address}",
        )

    def api(self, path: str, **parameters: str) -> Any:
        answer = fetch(f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}").json()
        if answer["status"] != "success":
            raise Failure(f"{path} {parameters}: {answer}")
        return answer["data"]

    def values(self, query: str) -> list[float]:
        return sorted(float(series["value"][1]) for series in self.api("query", query=query)["result"])

    def expect(self, what: str, query: str, values: list[float]) -> None:
        eventually(what, lambda: self.values(query), lambda seen: seen == values)

    def rules(self) -> list[Any]:
        return [rule for group in self.api("rules")["groups"] for rule in group["rules"]]

    def alerts(self) -> set[str]:
        """The names of the alerts that are pending or firing."""
        return {alert["labels"]["alertname"] for alert in self.api("alerts")["alerts"]}


def scraping(binary: Path) -> None:
    with sandbox() as box:
        cluster = Cluster(binary, box)
        cluster.outgrow_memory()
        prometheus = Prometheus(box, cluster)
        with cluster.load():
            healthy(prometheus)
            for id in IDS:
                metrics = fetch(cluster.url(id, "metrics")).body
                promtool(f"promtool accepts the metrics of node {id}", "check", "metrics", given=metrics)
            expressions(prometheus)
        failures(prometheus, cluster)


def healthy(prometheus: Prometheus) -> None:
    prometheus.expect("three targets are up", "up", [1, 1, 1])
    prometheus.expect("one member leads", "raftmap_is_leader", [0, 0, 1])
    prometheus.expect("the leader tolerates one failure", "raftmap_failures_tolerated", [1])
    prometheus.expect("all members are ready", "raftmap_ready", [1, 1, 1])
    prometheus.expect("they have one cluster id", "count by (cluster_id) (raftmap_cluster_info)", [3])
    syncs = "rate(raftmap_fsync_duration_seconds_count[5s]) > bool 0"
    prometheus.expect("every member's histogram of syncs moves", syncs, [1, 1, 1])
    for op in ("write", "read"):
        buckets = f'sum by (le) (rate(raftmap_request_duration_seconds_bucket{{op="{op}"}}[5s]))'
        median = f"histogram_quantile(0.5, {buckets}) > 0 < bool 1"
        prometheus.expect(f"the median {op} takes less than a second", median, [1])
        prometheus.expect(
            f"{op}s are counted", f'sum(rate(raftmap_requests_total{{op="{op}"}}[5s])) > bool 0', [1]
        )
    # A busy disk may well be slow, and other programs may be filling it.
    disk = {"RaftmapSlowSyncs", "RaftmapDiskFillsUp", "RaftmapDiskFullSoon"}
    eventually("no alert is pending", lambda: prometheus.alerts() - disk, lambda seen: not seen)


def expressions(prometheus: Prometheus) -> None:
    eventually(
        "every alert evaluates",
        lambda: {rule["name"]: rule["health"] for rule in prometheus.rules()},
        lambda health: set(health.values()) == {"ok"},
    )
    alerts = [rule["query"] for rule in prometheus.rules()]
    panels = [
        target["expr"].replace("$cluster", "main").replace("$__rate_interval", "10s")
        for panel in json.loads((EXAMPLES / "dashboard.json").read_text())["panels"]
        for target in panel["targets"]
    ]
    named = set(re.findall(r"\braftmap_\w+", " ".join(alerts + panels)))
    unknown = named - OCCASIONAL - set(prometheus.api("label/__name__/values"))
    check(f"the {len(named)} metrics that the alerts and the dashboard name exist", not unknown, unknown)

    # Without its threshold an expression has a result, unless its labels match nothing. The part `outages`
    # shows that of the alerts.
    bare = [re.sub(r" (==|>) [\d.]+$", "", query) for query in panels]
    empty = [query for query in bare if not prometheus.values(query)]
    empty = [query for query in empty if not any(name in query for name in OCCASIONAL)]
    check(f"the {len(bare)} expressions of the dashboard have results", not empty, empty)
    for query in panels:
        prometheus.values(query)


def failures(prometheus: Prometheus, cluster: Cluster) -> None:
    cluster.kill(cluster.leader())
    degraded = {"RaftmapMemberDown", "RaftmapMemberDisconnected", "RaftmapNoFailureTolerated"}
    eventually(
        "with the leader killed, the alerts of a lost member are pending",
        prometheus.alerts,
        lambda seen: degraded <= seen and "RaftmapNoLeader" not in seen,
    )
    changes = "max(increase(raftmap_leader_changes_total[1m])) > bool 0"
    prometheus.expect("the change of leader is counted", changes, [1])
    # The remaining member is the leader, which has to notice that it is alone.
    leader = cluster.leader()
    cluster.kill(next(id for id in cluster.running if id != leader))
    eventually(
        "without a quorum, that alert is pending", prometheus.alerts, lambda seen: "RaftmapNoLeader" in seen
    )
    cluster.kill(leader)
    eventually(
        "with all members dead, that alert is pending",
        prometheus.alerts,
        lambda seen: "RaftmapClusterDown" in seen,
    )
