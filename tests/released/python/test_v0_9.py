"""A program written against the Python package of 0.9.0 (commit 05c8b44e).

Nothing here may be changed for a change elsewhere: that change would break applications too.
"""

import asyncio
import pickle
import socket
import subprocess
import sys
from collections.abc import Iterator, MutableMapping
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import raftmap
from write import Shop

# Each duration may be a `timedelta` or seconds.
HOUR = timedelta(hours=1)
PATIENCE = 60


@pytest.fixture
def m(tmp_path: Path) -> Iterator[raftmap.Map]:
    with raftmap.open(
        path=tmp_path / "map",
        values="json",
        memory=64 << 20,
        timeout=PATIENCE,
        resolve_timeout=PATIENCE,
        read_only=False,
        reads="newest",
    ) as opened:
        yield opened


def test_the_calls_of_a_map(m: raftmap.Map, tmp_path: Path) -> None:
    assert isinstance(m, MutableMapping) and not m and isinstance(raftmap.__version__, str)
    m["a/1"] = (1, 2)
    m.set(key="a/2", value=2, ttl=HOUR)
    m.update({"b": 3, "c": 4}, ttl=HOUR)
    assert (len(m), list(m), "b" in m, m.get("z"), m.get("z", 7)) == (
        4,
        ["a/1", "a/2", "b", "c"],
        True,
        None,
        7,
    )
    assert list(m.keys(prefix="a/")) == ["a/1", "a/2"] and list(m.values(prefix="a/")) == [[1, 2], 2]
    assert dict(m.items(prefix="b")) == m.get_many(keys=["b", "z"]) == {"b": 3}
    assert m.within(prefix="a/")["2"] == 2

    assert m.ttl(key="b") and m.touch(key="b", ttl=None) and m.ttl("b") is None
    assert m.incr(key="b", by=2, ttl=HOUR) == m.setdefault(key="b", default=0) == 5
    with pickle.loads(pickle.dumps(m)) as copy:
        assert copy["b"] == 5
    backup: raftmap.Backup = m.backup(file=tmp_path / "backup")
    assert tuple(backup) == (backup.version, 4, backup.bytes) and backup.pairs == 4

    del m["a/1"]
    m.clear(prefix="a/")
    assert (m.pop("b"), m.pop(key="b", default=0), m.popitem(), m.delete(key="c")) == (5, 0, ("c", 4), False)


def test_transactions_locks_watches_and_memoize(m: raftmap.Map) -> None:
    def body(t: raftmap.Transaction) -> str:
        assert t.items(prefix="", limit=1) == [("a", 1)] and t.get_many(keys=["b"]) == {"b": 2}
        assert ("a" in t, t.get("z", 7), t.pop("b"), t.setdefault("c", 3)) == (True, 7, 2, 3)
        t["a"] += 1
        t.set(key="d", value=4, ttl=HOUR)
        del t["c"]
        t.delete(key="z")
        return "result"

    m.update(a=1, b=2)
    locking: raftmap.Locking = m.lock(name="job", ttl=HOUR, timeout=None)
    with m.watch(prefix="a") as changes, locking as lock:
        assert isinstance(changes, raftmap.Watch) and isinstance(lock, raftmap.Lock) and lock.held
        assert m.transact(body=body, holding=lock) == "result" and m == {"a": 2, "d": 4}
        change = next(changes)
        assert isinstance(change, raftmap.Change) and change.version > lock.token
        assert (change.key, change.value, change.deleted, change.expired) == ("a", 2, False, False)
        assert changes.next(timeout=0) is None
        with pytest.raises(RuntimeError), m.lock("job", timeout=0):
            pass

    results = iter([1, 2])

    @m.memoize(ttl=HOUR, name="next")
    def cached(item: str) -> int:
        return next(results)

    assert [cached("a"), cached("a"), cached("b")] == [1, 1, 2]


def test_ranges(m: raftmap.Map) -> None:
    m.update({"event/2027-01-05": "wash", "event/2027-01-09": "dry", "event/2027-02-01": "iron"})
    assert list(m.values(start="event/2027-01", end="event/2027-02", reverse=True)) == ["dry", "wash"]
    assert list(m.keys(start="event/2027-02")) == ["event/2027-02-01"]
    assert dict(m.items(end="event/2027-01-09")) == {"event/2027-01-05": "wash"}


def test_work_queues(m: raftmap.Map) -> None:
    orders = m.queue("orders", attempts=2, ttl=HOUR)
    orders.push({"item": "tea"})
    orders.push({"item": "later"}, delay=HOUR)
    orders.take(timeout=PATIENCE).retry()
    with pytest.raises(ZeroDivisionError), orders.take(timeout=PATIENCE) as job:
        assert (job.value, job.attempts) == ({"item": "tea"}, 2)
        raise ZeroDivisionError
    counts = orders.counts()
    assert (counts.waiting, counts.running, counts.failed) == (1, 0, 1)

    [failed] = orders.failed(limit=10)
    assert failed.push_again() and not failed.discard()
    with orders.take(timeout=PATIENCE) as job:

        def finish(t: raftmap.Transaction) -> None:
            t.done(job)
            t.push(orders, {"item": "milk"})

        m.transact(finish)
    orders.take(timeout=PATIENCE).retry(HOUR)
    with pytest.raises(raftmap.Empty):
        orders.take(timeout=0)


def test_the_calls_for_asyncio(m: raftmap.Map, tmp_path: Path) -> None:
    async def body(t: raftmap.AsyncTransaction) -> None:
        assert dict(await t.items(prefix="a", limit=1)) == await t.get_many(["a"])
        t["a"] = await t.get("a", 0) + 1

    async def main(aio: raftmap.AsyncMap) -> None:
        await aio.wait_ready(timeout=PATIENCE)
        await aio.set("a", 1, ttl=HOUR)
        await aio.update({"b": 2}, ttl=HOUR)
        async with aio.watch(prefix="a") as changes, aio.lock("job", ttl=HOUR, timeout=None) as lock:
            await aio.transact(body, holding=lock)
            assert isinstance(changes, raftmap.AsyncWatch) and (await anext(changes)).value == 2

        assert (await aio.get("a"), await aio.contains("z"), await aio.count(prefix="")) == (2, False, 2)
        assert [key async for key in aio.keys("")] == ["a", "b"] and [
            value async for value in aio.values()
        ] == [2, 2]
        assert {key: value async for key, value in aio.items("a")} == await aio.get_many(["a"])
        assert await aio.ttl("b") and await aio.touch("b", None)
        assert await aio.incr("b", by=2) == await aio.setdefault("b", 0) == await aio.pop("b") == 4
        assert (await aio.backup(tmp_path / "backup")).pairs == 1
        assert await aio.popitem() == ("a", 2) and not await aio.delete("a")
        await aio.within("a/").clear()
        await aio.close()

    assert isinstance(m.aio, raftmap.AsyncMap)
    asyncio.run(main(m.aio))


def test_the_exceptions(m: raftmap.Map, tmp_path: Path) -> None:
    for kind in (
        raftmap.NotDone,
        raftmap.UnknownOutcome,
        raftmap.LockLost,
        raftmap.HistoryLost,
        raftmap.ChangesMissed,
        raftmap.BadValue,
    ):
        assert issubclass(kind, raftmap.Error)
    for refusal in raftmap.TooLarge, raftmap.Timeout, raftmap.Full, raftmap.ReadOnly:
        assert issubclass(refusal, raftmap.NotDone)
    assert issubclass(raftmap.Timeout, TimeoutError) and issubclass(raftmap.BadValue, ValueError)

    with pytest.raises(KeyError):
        m["absent"]
    with pytest.raises(raftmap.TooLarge) as raised:
        m["large"] = "x" * (2 << 20)
    assert isinstance(raised.value, ValueError) and not raised.value.retryable
    with raftmap.open(tmp_path / "map", values="str") as texts:
        texts["text"] = "no JSON"
    with pytest.raises(raftmap.BadValue):
        m["text"]
    with raftmap.open(tmp_path / "map", read_only=True) as reader, pytest.raises(raftmap.ReadOnly):
        reader["a"] = 1
    with pytest.raises(raftmap.NotDone):
        raftmap.open(tmp_path / "absent", read_only=True)


def test_a_member_and_its_client(tmp_path: Path) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as free:
        free.bind(("127.0.0.1", 0))
        members = {1: f"127.0.0.1:{free.getsockname()[1]}"}
    secret = tmp_path / "secret"
    raftmap.new_secret(path=secret)

    with raftmap.start(
        path=tmp_path / "1", id=1, members=members, identity=secret, timeout=PATIENCE
    ) as member:
        assert raftmap.init(members=members, identity=secret, timeout=PATIENCE)
        member.wait_serving(timeout=PATIENCE)
        member.wait_ready(timeout=PATIENCE)
        with raftmap.connect(
            servers=members.values(), identity=secret, timeout=PATIENCE, reads="own"
        ) as client:
            client["leader"] = "ada"
        assert member["leader"] == "ada"


def test_the_calls_that_keep_or_set_a_ttl(m: raftmap.Map) -> None:
    assert m.add(key="a", value=1, ttl=HOUR) and not m.add("a", 2)
    m.set("a", 3, keep_ttl=True)
    m.transact(lambda t: t.set("a", t["a"] + 1, keep_ttl=True))
    assert m["a"] == 4 and 0 < (m.ttl("a") or 0) <= 3600

    m.update({"b": 1}, ttl=HOUR)
    assert m.touch("b", HOUR) and m.incr("c", ttl=HOUR) == m.setdefault("d", 1, ttl=HOUR) == 1
    m.delete_many(keys=["a", "b", "z"])
    with pytest.raises(KeyError):
        m.incr("z", create=False)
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


def test_ttls_locks_and_memoize_for_asyncio(m: raftmap.Map) -> None:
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
