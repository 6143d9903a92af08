"""A program written against the Python package of 0.6.0 (commit 9ca3f3ab), and the map that this release wrote.

Nothing here may be changed for a change elsewhere: that change would break applications too.
"""

import asyncio
import pickle
import socket
import subprocess
from collections.abc import Iterator, MutableMapping
from pathlib import Path

import pytest

import raftmap
from write_v0_6 import CENTURY, WRITTEN, write_values

ARCHIVE = Path(__file__).parent.parent / "fixtures/v0_6/directories.tar"
HOUR = 3600
PATIENCE = 60


@pytest.fixture
def m(tmp_path: Path) -> Iterator[raftmap.Map]:
    with raftmap.open(
        path=tmp_path / "map",
        values="json",
        memory=64 << 20,
        timeout=PATIENCE,
        read_only=False,
        reads="newest",
    ) as opened:
        yield opened


@pytest.fixture
def stored(tmp_path: Path) -> Path:
    subprocess.run(["tar", "-xf", ARCHIVE, "-C", tmp_path, "python-killed"], check=True)
    return tmp_path / "python-killed"


def test_the_released_map_has_its_values_ttls_and_results_and_no_lock(stored: Path) -> None:
    with raftmap.open(stored) as m, m.lock("nightly", timeout=0):
        for prefix, (values, pairs) in WRITTEN.items():
            with raftmap.open(stored, values=values, read_only=True) as reader:
                assert dict(reader.within(prefix)) == pairs
        assert m.incr("hits") == 42
        assert m["session"] == "ada" and 0 < (m.ttl("session") or 0) <= CENTURY
        assert m.memoize(HOUR, name="price")(lambda item, count=2: 0.0)(item="tea") == 4.5


def test_values_are_stored_with_the_bytes_of_the_release(stored: Path) -> None:
    with raftmap.open(stored, values="bytes") as raw:
        released = dict(raw)
        write_values(stored)
        now = dict(raw)
    # A pickle's bytes depend on the interpreter, except for its protocol.
    assert now.pop("pickle/objects")[:2] == released.pop("pickle/objects")[:2]
    assert now == released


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
        raftmap.ChangesMissed,
        raftmap.BadValue,
    ):
        assert issubclass(kind, raftmap.Error)
    for refusal in raftmap.TooLarge, raftmap.Timeout, raftmap.ReadOnly:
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
        member.wait_ready(timeout=PATIENCE)
        with raftmap.connect(
            servers=members.values(), identity=secret, timeout=PATIENCE, reads="own"
        ) as client:
            client["leader"] = "ada"
        assert member["leader"] == "ada"
