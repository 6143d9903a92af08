"""The maps that the releases wrote through their Python packages, as `write.py` does for the last one."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import raftmap
from write import CENTURY, WRITTEN, Shop, write_values

RELEASES = "v0_6", "v0_7", "v0_8", "v0_9"
HOUR = 3600


def unpack(release: str, folder: Path) -> Path:
    archive = Path(__file__).parent.parent / "fixtures" / release / "directories.tar"
    subprocess.run(["tar", "-xf", archive, "-C", folder, "python-killed"], check=True)
    return folder / "python-killed"


@pytest.mark.parametrize("release", RELEASES)
def test_a_released_map_has_its_values_and_ttls_and_no_lock(release: str, tmp_path: Path) -> None:
    stored = unpack(release, tmp_path)
    # These releases put a byte before the name of a lock.
    take_lock: list[str | bytes | Path] = [
        sys.executable,
        "-m",
        "raftmap",
        "lock",
        "--try",
        "--dir",
        stored,
        b"\xffnightly",
        "--",
        "true",
    ]
    with raftmap.open(stored) as m:
        subprocess.run(take_lock, check=True)
        for prefix, (values, pairs) in WRITTEN.items():
            with raftmap.open(stored, values=values, read_only=True) as reader:
                assert dict(reader.within(prefix)) == pairs
        assert m["session"] == ("ada" if release == "v0_6" else "bob")
        assert 0 < (m.ttl("session") or 0) <= CENTURY


def test_the_map_of_0_6_has_its_counter(tmp_path: Path) -> None:
    with raftmap.open(unpack("v0_6", tmp_path)) as m:
        assert m.incr("hits") == 42


def test_the_map_of_0_9_has_its_memoized_results_and_its_jobs(tmp_path: Path) -> None:
    with raftmap.open(unpack("v0_9", tmp_path)) as m:
        price: Any = m.memoize(HOUR, name="price", key=lambda item, log: item)(lambda item, log: 0.0)
        assert (price("tea", None), price("milk", None)) == (4.5, 0.0)

        orders = m.queue("orders")
        for item, attempts in ("tea", 2), ("milk", 1):
            with orders.take(timeout=60) as job:
                assert (job.value, job.attempts) == ({"item": item}, attempts)
        assert orders.counts() == (1, 0, 0)


@pytest.mark.parametrize("release", ["v0_6", "v0_7", "v0_8"])
def test_the_memoized_results_of_an_earlier_release_are_computed_again(release: str, tmp_path: Path) -> None:
    with raftmap.open(unpack(release, tmp_path)) as m:
        price: Any = m.memoize(HOUR, name="price", key=lambda item, log: item)(lambda item, log: 0.0)
        rent: Any = m.memoize(HOUR, name="rent")(lambda self, months: 0)
        assert list(m.keys("memoize/price/"))
        assert (price("tea", None), rent(Shop("Oslo"), 1)) == (0.0, 0)


@pytest.mark.parametrize("release", RELEASES)
def test_values_are_stored_with_the_bytes_of_the_release(release: str, tmp_path: Path) -> None:
    stored = unpack(release, tmp_path)
    with raftmap.open(stored, values="bytes") as raw:
        released = dict(raw)
        write_values(stored)
        now = dict(raw)
    # A pickle's bytes depend on the interpreter, except for its protocol.
    assert now.pop("pickle/objects")[:2] == released.pop("pickle/objects")[:2]
    assert now == released
