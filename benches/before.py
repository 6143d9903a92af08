#!/usr/bin/env python3
"""Blocking clients and a shared map's host, beside those of the last release. benches/README.md has the method.

Builds that release from this repository's history. Prints Markdown."""

import argparse
import json
import shutil
import subprocess
import tempfile
from pathlib import Path

import snapshots
from common import Cluster, lines
from large import REPOSITORY, TARGET, build, program, ratio_row

RELEASE, COMMIT = "0.8.0", "bbae28a8"
CRATE = REPOSITORY / "benches/others/shared-load"
PROCESSES = 32

Figures = dict[str, float]


def build_release() -> tuple[Path, Path]:
    """Returns the release's command, and the load that is built with its library."""
    tree = TARGET / RELEASE
    if not tree.exists():
        tree.mkdir(parents=True)
        archive = subprocess.check_output(["git", "-C", REPOSITORY, "archive", COMMIT])
        subprocess.run(["tar", "-x", "-C", tree], input=archive, check=True)
    shutil.copy2(CRATE / "src/clients.rs", tree / "examples/clients-load.rs")
    arguments = [
        "--quiet",
        "--locked",
        "--release",
        "--bins",
        "--example=clients-load",
        "--target-dir=target",
    ]
    subprocess.run(["cargo", "build", *arguments], cwd=tree, check=True)
    return tree / "target/release/raftmap", tree / "target/release/examples/clients-load"


def clients(load: Path, call: str, count: int) -> list[Figures]:
    """Runs `count` clients, from the moment at which all are connected."""
    pipe = subprocess.PIPE
    started = [subprocess.Popen([load, call, Cluster.SERVERS], stdin=pipe, stdout=pipe) for _ in range(count)]
    for client in started:
        assert client.stdout
        client.stdout.readline()
    for client in started:
        assert client.stdin
        client.stdin.write(b"\n")
        client.stdin.flush()
    return [json.loads(client.communicate()[0]) for client in started]


def measure(binary: Path, load: Path, data: str) -> Figures:
    figures = {}
    with Cluster(binary, f"{data}/cluster") as cluster:
        snapshots.fill(cluster, 100_000)
        for call in "get", "put":
            rates = (client["ops_per_s"] for client in clients(load, call, PROCESSES))
            figures[f"{call}s from {PROCESSES} blocking processes, a second"] = sum(rates)
        figures["one blocking client's median get, µs"] = clients(load, "get", 1)[0]["p50_us"]
    figures["a host's put beside two readers, µs of CPU"] = lines(load, "host", f"{data}/map")[0]["cpu_us"]
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path, help="an optimised raftmap, built from this checkout")
    parser.add_argument("dir", type=Path, help="where the maps are made")
    parser.add_argument("--rounds", type=int, default=3, help="of each row [3]")
    options = parser.parse_args()
    build(CRATE, "clients-load")
    programs = {"ours": (options.binary.resolve(), program("clients-load")), "theirs": build_release()}

    rounds: dict[str, list[Figures]] = {side: [] for side in programs}
    for turn in range(options.rounds):
        for side in list(programs)[:: -1 if turn % 2 else 1]:
            with tempfile.TemporaryDirectory(dir=options.dir) as data:
                rounds[side].append(measure(*programs[side], data))

    print("| | raftmap | against | | ratio |\n|---|---|---|---|---|")
    for text in rounds["ours"][0]:
        ours, theirs = ([figures[text] for figures in rounds[side]] for side in programs)
        print(ratio_row(text, ours, RELEASE, theirs))


if __name__ == "__main__":
    main()
