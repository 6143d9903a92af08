"""A program written against what the Python package of 0.7.0 (commit 7f654520) added, and the map that it wrote.

Nothing here may be changed for a change elsewhere: that change would break applications too. The tests of the
backends are in `../frameworks`.
"""

import asyncio
import socket
import subprocess
import sys
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import raftmap
from write_v0_6 import CENTURY, WRITTEN
from write_v0_7 import Shop

ARCHIVE = Path(__file__).parent.parent / "fixtures/v0_7/directories.tar"
HOUR = timedelta(hours=1)
PATIENCE = timedelta(minutes=1)


@pytest.fixture
def m(tmp_path: Path) -> Iterator[raftmap.Map]:
    with raftmap.open(tmp_path / "map", timeout=PATIENCE, reads=HOUR) as opened:
        yield opened


def test_the_released_map_has_its_values_ttls_and_results_and_no_lock(tmp_path: Path) -> None:
    subprocess.run(["tar", "-xf", ARCHIVE, "-C", tmp_path, "python-killed"], check=True)
    stored = tmp_path / "python-killed"

    with raftmap.open(stored) as m, m.lock("nightly", timeout=0):
        for prefix, (values, pairs) in WRITTEN.items():
            with raftmap.open(stored, values=values, read_only=True) as reader:
                assert dict(reader.within(prefix)) == pairs
        assert m["session"] == "bob" and 0 < (m.ttl("session") or 0) <= CENTURY

        price: Any = m.memoize(HOUR, name="price", key=lambda item, log: item)(lambda item, log: 0.0)
        rent: Any = m.memoize(HOUR, name="rent")(lambda self, months: 0)
        assert (price("tea", None), rent(Shop("Oslo"), 1), rent(Shop("Rome"), 1)) == (4.5, 900, 0)
        assert m.forget(price, "tea", None) and price("tea", None) == 0.0


def test_the_calls_of_a_map(m: raftmap.Map) -> None:
    assert m.add(key="a", value=1, ttl=HOUR) and not m.add("a", 2)
    m.set("a", 3, keep_ttl=True)
    m.transact(lambda t: t.set("a", t["a"] + 1, keep_ttl=True))
    assert m["a"] == 4 and 0 < (m.ttl("a") or 0) <= 3600

    m.update({"b": 1}, ttl=HOUR)
    assert m.touch("b", HOUR) and m.incr("c", ttl=HOUR) == m.setdefault("d", 1, ttl=HOUR) == 1
    m.delete_many(keys=["a", "b", "z"])
    assert list(m) == ["c", "d"]


def test_a_lock_is_acquired_and_released_again_and_again(m: raftmap.Map) -> None:
    lock = m.lock("job", ttl=HOUR, timeout=PATIENCE)
    tokens = []
    for _ in range(2):
        assert lock.acquire(blocking=True, timeout=PATIENCE) and lock.held
        tokens.append(lock.token or 0)
        m.transact(lambda t: t.set("a", 1), holding=lock)
        lock.release()
    assert 0 < tokens[0] < tokens[1] and (lock.held, lock.token) == (False, None)
    with pytest.raises(RuntimeError):
        lock.release()


def test_memoize_takes_a_key_and_methods_and_forgets(m: raftmap.Map) -> None:
    results = iter(range(10))

    @m.memoize(HOUR, name="next", key=lambda item, log: item)
    def cached(item: str, log: object) -> int:
        return next(results)

    class Branch(Shop):
        @m.memoize(HOUR, name="method")
        def number(self) -> int:
            return next(results)

    assert [cached("a", 1), cached("a", 2), cached("b", 1)] == [0, 0, 1]
    assert m.forget(cached, "a", log=None) and not m.forget(cached, "a", None)
    assert [cached("a", 1), cached("b", 1)] == [2, 1]
    m.forget_all(function=cached)
    assert cached("b", 1) == 3
    assert [Branch(city).number() for city in ("Oslo", "Oslo", "Rome")] == [4, 4, 5]


def test_the_calls_for_asyncio(m: raftmap.Map) -> None:
    async def main(aio: raftmap.AsyncMap) -> None:
        assert await aio.add("a", 1, ttl=HOUR) and not await aio.add("a", 2)
        await aio.set("a", 3, keep_ttl=True)
        assert await aio.ttl("a")
        await aio.delete_many(keys=["a"])

        lock: raftmap.AsyncLocking = aio.lock("job", ttl=HOUR)
        assert isinstance(lock, raftmap.AsyncLocking) and await lock.acquire(blocking=False) and lock.held
        await lock.release()

        @aio.memoize(HOUR, name="length", key=lambda text: text.lower())
        async def length(text: str) -> int:
            return len(text)

        assert (await length("a"), await length("bc"), await aio.forget(length, "A")) == (1, 2, True)
        await aio.forget_all(length)
        assert await aio.count() == 0

    asyncio.run(main(m.aio))


def test_a_member_is_started_twice_and_reports_on_itself(tmp_path: Path) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as free:
        free.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{free.getsockname()[1]}"
    cluster: dict[str, Any] = {"members": {1: address}, "identity": tmp_path / "secret", "timeout": PATIENCE}
    raftmap.new_secret(tmp_path / "secret")

    async def check_for_asyncio(aio: raftmap.AsyncMap) -> None:
        assert await aio.readiness() and (await aio.status()).id == 1 and await aio.stop_reason(0) is None
        assert (await aio.metrics())["node_boot"] == 1 and "raftmap_voters 1\n" in await aio.metrics_text()
        await aio.remove_member(id=3)
        await aio.allow_member(id=3)

    first = raftmap.start(tmp_path / "1", id=1, listen=address, **cluster)
    with raftmap.start(tmp_path / "1", id=1, listen=address, **cluster) as member:
        assert raftmap.init(**cluster)
        first.close()
        member.wait_ready(PATIENCE)

        readiness: raftmap.Readiness = member.readiness()
        assert readiness and readiness.why_not is None and str(readiness) == "ready"
        status: raftmap.Status = member.status()
        assert (status.id, status.role, status.leader, status.tolerates) == (1, "leader", 1, 0)
        assert status.term > 0 and status.applied > 0 and status.runs_here
        assert status.unlisted_voters == () and status.warnings == ()
        assert status.members == (raftmap.MemberStatus(id=1, role="voter", address=address),)
        assert member.metrics()["node_boot"] == 1 and "raftmap_voters 1\n" in member.metrics_text()
        assert member.stop_reason(timeout=0) is None
        member.remove_member(id=2)
        member.allow_member(id=2)
        asyncio.run(check_for_asyncio(member.aio))


def test_the_package_has_the_command(m: raftmap.Map, tmp_path: Path) -> None:
    m["a"] = 1
    get = [sys.executable, "-m", "raftmap", "get", "a", "--timeout", "60s", "--dir", str(tmp_path / "map")]
    assert subprocess.check_output(get).strip() == b"1"
