"""The status page in Chromium: first of real members, then of canned reports.

A canned report is a real one with some fields changed. It stands in for a state that is too brief or too
costly to bring about here, such as a rebuild or a full disk.
"""

import copy
import json
import re
import signal
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from browser import Browser
from harness import IDS, SMALL, Cluster, Response, check, eventually, fetch, sandbox

SAFE = "The data is safe"
ATTENTION = "The data is safe, but the cluster needs attention"
FRAGILE = "One more failure stops the cluster"
PHONE_WIDTH = 320
MIB = 1 << 20


def page(binary: Path) -> None:
    with sandbox() as box:
        browser = Browser(box)
        cluster = Cluster(binary, box)
        with cluster.load():
            healthy(browser, cluster)
        appearance(browser)
        idle(browser, cluster)
        tables(browser, cluster)
        leader = cluster.leader()
        report = fetch(cluster.url(leader, "status/cluster")).json()
        files = {path: fetch(cluster.url(leader, path)) for path in ("", "page.css", "page.js")}
        failures(browser, cluster)
        stays_home(browser, [cluster.url(id) for id in IDS])

        with Canned(browser, files, report) as canned:
            rebuild(canned)
            qualifiers(canned)
            verdicts(canned)
            no_report(canned)
            hostile(canned)
            stays_home(browser, [canned.url])


def expect(browser: Browser, what: str, headline: str, tone: str) -> None:
    look = "[document.querySelector('h1').innerText, document.body.dataset.tone]"
    eventually(what, lambda: browser.evaluate(look), lambda seen: seen == [headline, tone])


def is_outdated(browser: Browser) -> bool:
    return (
        browser.text("#outdated").startswith("Out of date")
        and browser.text("#freshness").startswith("not live")
        and browser.style("#report", "filter") == "grayscale(1)"
    )


def fits_a_phone(browser: Browser, name: str) -> None:
    browser.emulate(width=PHONE_WIDTH)
    width = browser.evaluate("document.documentElement.scrollWidth")
    browser.screenshot(f"{name}-phone")
    check(f"the {name} page fits a phone", width == PHONE_WIDTH, width)
    browser.emulate()


def stays_home(browser: Browser, homes: list[str]) -> None:
    browser.open("about:blank")
    requests = browser.requests()
    foreign = {url for url in requests if not url.startswith((*homes, "data:", "about:"))}
    has_polled = any(url.endswith("/status/cluster") for url in requests)
    check("the page requests nothing from elsewhere", has_polled and not foreign, foreign or requests)
    errors = browser.errors()
    check("there is no exception, and no violation of the content security policy", not errors, errors)


def healthy(browser: Browser, cluster: Cluster) -> None:
    leader = cluster.leader()
    browser.open(cluster.url(leader))
    expect(browser, "a healthy cluster is safe", SAFE, "good")
    for selector, wanted in {
        "#tolerates": ["1"],
        "#leader": [f"Node {leader}"],
        ".role": ["leader" if id == leader else "follower" for id in IDS],
        ".address": list(cluster.addresses.values()),
    }.items():
        check(f"{selector} shows {wanted}", browser.texts(selector) == wanted, browser.texts(selector))
    for selector, pattern in {
        ".lag:not(:empty)": r"[\d,]+\n[\d,]+",
        ".free": r"([\d.,]+ .iB\n?){3}",
        ".version": r"(\d+\.\d+\.\d+\n?){3}",
        "#quota": r"of [\d.]+ .iB \(<?\d+%\)",
    }.items():
        check(
            f"{selector} shows numbers", re.fullmatch(pattern, browser.text(selector)), browser.text(selector)
        )
    lag = browser.text('[data-leads="true"] .lag')
    check("the leader shows no lag", not lag, lag)
    extents = "[...document.querySelectorAll('.line[d]')].map((line) => line.getBBox())"
    eventually(
        "without a reload, the plots grow five lines that are not flat",
        lambda: browser.evaluate(f"{extents}.map((box) => [box.width, box.height])"),
        lambda boxes: len(boxes) == 5 and all(width > 50 and height > 0 for width, height in boxes),
    )
    check("a current report is not marked as old", not browser.text("#outdated"), browser.text("#outdated"))


def appearance(browser: Browser) -> None:
    def brightness(name: str) -> float:
        return sum(map(int, re.findall(r"\d+", browser.style("body", name))[:3])) / 3

    for scheme, sign in (("dark", -1), ("light", 1)):
        browser.emulate(scheme=scheme)
        browser.screenshot(scheme)
        contrast = brightness("backgroundColor") - brightness("color")
        check(f"the page follows the {scheme} colour scheme", sign * contrast > 150, contrast)
    fits_a_phone(browser, "healthy")


def idle(browser: Browser, cluster: Cluster) -> None:
    """The page is open, and polls."""
    url = cluster.url(cluster.leader(), "status/cluster")
    eventually(
        "the page's own probes are no reads",
        lambda: [sample["reads_per_s"] for sample in fetch(url).json()["history"][-3:]],
        lambda rates: rates == [0] * 3,
    )


def tables(browser: Browser, cluster: Cluster) -> None:
    check("a map in memory shows nothing about tables", not browser.text("#tables"), browser.text("#tables"))
    cluster.outgrow_memory()
    size = r"[\d.]+ .?i?B"
    row = rf"Node {SMALL} {size} of 128 MiB \d+ \({size}\) {size} (<?\d+%|.) \d+ \d+ \({size}\).*"
    eventually(
        "the one member with tables gets a row",
        lambda: [" ".join(text.split()) for text in browser.texts("#tables .member")],
        lambda seen: len(seen) == 1 and re.fullmatch(row, seen[0]),
    )
    browser.screenshot("tables")
    fits_a_phone(browser, "tables")


def marks(browser: Browser, name: str) -> list[int]:
    """How many marks of this class each plot has."""
    paths = f"[...document.querySelectorAll('.plot .{name}')]"
    return list(browser.evaluate(f"{paths}.map((path) => path.getAttribute('d').split('M').length - 1)"))


def failures(browser: Browser, cluster: Cluster) -> None:
    """Begins on the leader's page."""
    old = cluster.leader()
    cluster.kill(old)
    expect(browser, "the killed leader's page says that it is gone", f"Node {old} is gone", "bad")
    check("its last report is marked as old", is_outdated(browser), browser.text("body"))
    browser.screenshot("gone")

    survivor, other = cluster.running
    browser.open(cluster.url(survivor))
    expect(browser, "a survivor's page says that nothing more may fail", FRAGILE, "warn")
    roles = dict(zip(IDS, browser.texts(".role"), strict=True))
    is_right = roles[old] == "unreachable" and roles[cluster.leader()] == "leader"
    check("it shows the killed member and the new leader", is_right, roles)
    eventually(
        "it says since when the old leader is dead",
        lambda: [browser.text("#findings"), browser.text(".qualifier:not(:empty)")],
        lambda seen: re.fullmatch(
            rf"Node {old} has been unreachable since \d\d:\d\d\. for \d+ s", " ".join(seen)
        ),
    )
    eventually(
        "every plot marks the change of leader",
        lambda: [browser.text("#elections"), marks(browser, "elections")],
        lambda seen: f"node {cluster.leader()}," in seen[0] and len(seen[1]) == 4 and all(seen[1]),
    )
    browser.screenshot("killed-leader")
    fits_a_phone(browser, "killed-leader")

    cluster.kill(other)
    expect(
        browser,
        "the last member's page says that it has no quorum",
        "No leader, and no quorum in reach",
        "bad",
    )
    eventually(
        "its role is in plain words", lambda: browser.texts(".role"), lambda seen: "seeks a leader" in seen
    )
    eventually("the plots mark the time without a leader", lambda: marks(browser, "leaderless"), all)
    card = f"{browser.text('#used')}, {browser.text('#pairs')}"
    is_shown = re.fullmatch(rf"[\d.]+ .iB, [\d,]+ keys, as node {survivor} last knew it", card)
    check("the map's card has what the member last knew", is_shown, card)
    browser.screenshot("no-quorum")
    fits_a_phone(browser, "no-quorum")

    cluster.start(old)
    cluster.start(other)
    expect(browser, "after two restarts the data is safe again", SAFE, "good")

    # The kernel still accepts connections for a stopped process.
    cluster.running[survivor].send_signal(signal.SIGSTOP)
    expect(browser, "a node that hangs is gone too", f"Node {survivor} is gone", "bad")
    cluster.running[survivor].send_signal(signal.SIGCONT)
    expect(browser, "its page recovers with it", SAFE, "good")
    check("the report is current again", not browser.text("#outdated"), browser.text("#outdated"))


class Canned(ThreadingHTTPServer):
    """Serves a real node's page and headers below a path, as a proxy would, with a report of our choice."""

    PATH = "/behind/a/proxy/"

    def __init__(self, browser: Browser, files: dict[str, Response], report: dict[str, Any]) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.browser, self.files, self.report = browser, files, report
        self.url = f"http://127.0.0.1:{self.server_port}{self.PATH}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def answer(self, status: int, content_type: str, body: str) -> None:
        self.files["status/cluster"] = Response(status, {"content-type": content_type}, body.encode())

    def show(self, nodes: dict[int, dict[str, object]] | None = None, **fields: object) -> None:
        """Opens the page of the healthy report, with node 1 as the leader and these fields changed."""
        report = copy.deepcopy(self.report)
        for node in report["nodes"]:
            role = "leader" if node["id"] == 1 else "follower"
            changes = {"role": role} | (nodes or {}).get(node["id"], {})
            check_known(changes, node)
            node.update(changes)
        check_known(fields, report)
        self.answer(200, "application/json", json.dumps(report | {"leader": 1, "node": 1} | fields))
        self.browser.open(self.url)


def check_known(changes: dict[str, object], real: dict[str, object]) -> None:
    """Keeps the canned reports to fields that a real one has. Only an unreachable node has these three."""
    if unknown := changes.keys() - real.keys() - {"error", "silent_s", "silent_longer"}:
        check("a canned field is in the real report", False, unknown)


class Handler(BaseHTTPRequestHandler):
    server: Canned

    def do_GET(self) -> None:
        response = self.server.files.get(self.path.removeprefix(Canned.PATH), Response(404, {}, b""))
        self.send_response(response.status)
        for name in ("content-type", "content-security-policy"):
            if name in response.headers:
                self.send_header(name, response.headers[name])
        self.end_headers()
        self.wfile.write(response.body)

    def log_message(self, *_: object) -> None:
        pass


def rebuild(canned: Canned) -> None:
    browser = canned.browser
    canned.show({3: {"seat": "filling", "filled_bytes": 96 * MIB, "fill_bytes": 256 * MIB}}, tolerates=0)
    expect(browser, "canned: during a rebuild nothing more may fail", FRAGILE, "warn")
    bar = browser.evaluate("document.querySelector('.rebuild:not([hidden]) progress').position")
    seen = [browser.text(".rebuild"), bar]
    check("canned: the rebuild shows its progress", seen == ["96 MiB of 256 MiB (37%)", 0.375], seen)
    browser.screenshot("rebuild")
    fits_a_phone(browser, "rebuild")


def qualifiers(canned: Canned) -> None:
    browser = canned.browser
    dead: dict[str, object] = {
        "reachable": False,
        "error": "none",
        "silent_s": 200_000,
        "silent_longer": True,
    }
    canned.show({2: {"no_lead": True}, 3: dead}, tolerates=0)
    expect(browser, "canned: a member was dead before this node started", FRAGILE, "warn")
    seen = [browser.text("#findings"), *browser.texts(".qualifier:not(:empty)")]
    is_right = seen[0].endswith(" or earlier.") and seen[1:] == ["--no-lead", "for at least 55 h"]
    check("canned: the page gives a lower bound, and shows --no-lead", is_right, seen)


def verdicts(canned: Canned) -> None:
    cases: list[tuple[dict[str, Any], str, str]] = [
        ({"used_bytes": 80, "quota_bytes": 100}, SAFE, "good"),
        ({"quota_bytes": None, "history": []}, SAFE, "good"),
        ({"used_bytes": 81, "quota_bytes": 100}, ATTENTION, "warn"),
        ({"used_bytes": 999, "quota_bytes": 1000}, "The map is at its quota", "bad"),
        ({"nodes": {1: {"no_space": True}}}, "Writes fail: the leader's disk is full", "bad"),
        ({"nodes": {2: {"no_space": True}}, "voters": 5}, ATTENTION, "warn"),
        ({"nodes": {2: {"disk_spare_bytes": 1}}}, ATTENTION, "warn"),
        ({"nodes": {SMALL: {"disk_free_bytes": 1}}}, SAFE, "good"),
        ({"nodes": {2: {"memory": {"limit_bytes": 100, "resident_bytes": 96}}}}, ATTENTION, "warn"),
        ({"nodes": {2: {"memory": {"limit_bytes": 100, "resident_bytes": 300}}}}, SAFE, "good"),
        ({"waits_for": "node 4 to catch up"}, ATTENTION, "warn"),
        ({"ready": False, "not_ready": "it is catching up"}, ATTENTION, "warn"),
        ({"tolerates": None}, "Fault tolerance is unknown", "warn"),
        ({"tolerates": 0, "voters": 1}, "Serving with a single voter", "warn"),
        ({"cluster_ids": ["a", "b"]}, "The members belong to different clusters", "bad"),
        ({"leader": None}, "No leader", "bad"),
        ({"leader": None, "nodes": {1: {"bootstrap_state": "awaits_init"}}}, "No cluster yet", "warn"),
        ({"leader": None, "nodes": {1: {"seat": "filling"}}}, "This node is being rebuilt", "warn"),
    ]
    for changes, headline, tone in cases:
        canned.show(**changes)
        expect(canned.browser, f"canned: {changes} gives {headline!r}", headline, tone)
    real = next(node["tables"] for node in canned.report["nodes"] if node["id"] == SMALL)
    findings: list[tuple[dict[str, object], str]] = [
        ({"damaged": 1, "awaits_repair": 1}, "has a damaged table, and awaits its repair"),
        ({"repairs": 2}, "has had 2 repairs"),
        ({"writes_wait": 1}, "until its merges have caught up"),
        ({"full_merge_bytes": 1 << 50}, "for a merge of its tables"),
    ]
    for fields, words in findings:
        check_known(fields, real)
        canned.show({SMALL: {"tables": real | fields}})
        expect(canned.browser, f"canned: tables with {fields} need attention", ATTENTION, "warn")
        found = canned.browser.text("#findings")
        check(f"canned: the page says {words!r}", words in found, found)


def no_report(canned: Canned) -> None:
    browser = canned.browser
    canned.show()
    expect(browser, "canned: the page works below a proxy's path", SAFE, "good")
    # In one script, so that no poll comes between the sleep and the look.
    sleep = """(() => {
        const now = Date.now;
        Date.now = () => now() + 3600e3;
        document.dispatchEvent(new Event("visibilitychange"));
        Date.now = now;
        return [document.body.dataset.tone, document.getElementById("outdated").checkVisibility()];
    })()"""
    seen = browser.evaluate(sleep)
    check("canned: after an hour of sleep the report is marked as old", seen == ["idle", True], seen)

    canned.answer(503, "text/plain", "the node is loading its data directory\n")
    expect(browser, "canned: a node that loads says so", "Node 1 is loading", "idle")
    check("canned: its last report is marked as old", is_outdated(browser), browser.text("body"))
    browser.screenshot("loading")
    canned.answer(503, "text/html", "<h1>Service Unavailable</h1>")
    expect(browser, "canned: a proxy's error means that the node is gone", "Node 1 is gone", "bad")
    canned.answer(200, "text/html", "<h1>Sign in</h1>")
    expect(browser, "canned: a proxy's login page is no report", "The answer is not a status report", "bad")


def hostile(canned: Canned) -> None:
    browser = canned.browser
    markup = '"><img class="injected" src="injected"><script class="injected"></script>' + "w" * 200
    texts = {name: f"{name}{markup}" for name in ("address", "role", "version", "waits_for", "forgot")}
    whole = {name: f"cluster's {name}{markup}" for name in ("cluster_id", "not_ready", "waits_for")}
    error = f"error{markup}"
    fields: dict[str, Any] = {"ready": False, **whole}
    canned.show({2: {**texts}, 3: {"reachable": False, "error": error}}, **fields)
    expect(browser, "canned: a report full of markup is shown", ATTENTION, "warn")
    shown = browser.text("body")
    missing = [text[:20] for text in (*texts.values(), *whole.values(), error) if text not in shown]
    injected = browser.evaluate("document.querySelectorAll('.injected').length")
    check("canned: the markup stays text", not missing and not injected, (missing, injected))
    fits_a_phone(browser, "hostile")

    canned.show(ready=False, not_ready="a\u202eb\u009bc")
    eventually(
        "canned: controls are shown as escapes",
        lambda: browser.text("#findings"),
        lambda seen: "a\\u202eb\\u009bc" in seen,
    )

    canned.answer(500, "text/plain", markup)
    eventually(
        "canned: so does markup in an error",
        lambda: browser.text("#detail"),
        lambda seen: markup[:70] in seen,
    )
