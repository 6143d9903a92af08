"""The types that a program sees. Only mypy reads this file, and nothing runs it.

A line with `type: ignore` is a mistake that mypy must find: in strict mode, it reports an unused comment.
"""

from collections.abc import ItemsView, KeysView, MutableMapping, ValuesView
from datetime import timedelta
from pathlib import Path
from typing import Any

from typing_extensions import assert_type

import raftmap
from raftmap import AsyncMap, AsyncTransaction, AsyncWatch, Backup, Change, Lock, Map, Transaction, Watch


class Numbers:
    def dumps(self, value: int) -> str:
        return str(value)

    def loads(self, data: bytes) -> int:
        return int(data)


def opening(members: dict[int, str]) -> None:
    assert_type(raftmap.open("map"), Map[Any])
    assert_type(raftmap.open(Path("map"), values=Numbers(), timeout=1, reads=0.5), Map[int])
    assert_type(raftmap.start("map", id=1, members=members, identity="secret", values=Numbers()), Map[int])
    assert_type(raftmap.connect(members.values(), identity=Path("secret"), reads="any"), Map[Any])
    assert_type(raftmap.init(members, identity="secret"), bool)
    assert_type(raftmap.__version__, str)

    texts: Map[str] = raftmap.open("map", values="str")
    with texts as entered:
        assert_type(entered, Map[str])

    raftmap.open("map", values="yaml")  # type: ignore[arg-type]
    raftmap.open("map", reads="all")  # type: ignore[arg-type]


def mapping(m: Map[int]) -> MutableMapping[str, int]:
    assert_type(m["a"], int)
    assert_type(m.get("a"), int | None)
    assert_type(m.get("a", "absent"), int | str)
    assert_type(m.get_many(["a"]), dict[str, int])
    assert_type(m.ttl("a"), float | None)
    assert_type(m.keys("a"), KeysView[str])
    assert_type(m.items(prefix="a"), ItemsView[str, int])
    assert_type(m.values(), ValuesView[int])
    assert_type(m.within("a"), Map[int])

    assert_type(m.incr("a", 2, ttl=1), int)
    assert_type(m.touch("a", None), bool)
    assert_type(m.delete("a"), bool)
    assert_type(m.setdefault("a", 1), int)
    assert_type(m.pop("a"), int)
    assert_type(m.pop("a", None), int | None)
    assert_type(m.popitem(), tuple[str, int])
    assert_type(m.backup(Path("file")), Backup)
    m.update({"a": 1}, ttl=1)
    m.update([("a", 1)], b=2)

    m["a"] = "text"  # type: ignore[assignment]
    m.set(1, 1)  # type: ignore[arg-type]
    m.update({"a": "text"})  # type: ignore[arg-type]
    return m


def plain_body(t: Transaction[int]) -> str:
    assert_type(t["a"], int)
    assert_type(t.get("a"), int | None)
    assert_type(t.get("a", "absent"), int | str)
    assert_type(t.items("a", limit=1), list[tuple[str, int]])
    assert_type(t.setdefault("a", 1), int)
    assert_type(t.pop("a"), int)
    assert_type(t.popitem(), tuple[str, int])

    t["a"] = "text"  # type: ignore[assignment]
    return "result"


async def async_body(t: AsyncTransaction[int]) -> bytes:
    assert_type(await t.get("a"), int | None)
    assert_type(await t.get("a", 0), int)
    assert_type(await t.items(), list[tuple[str, int]])
    return b"result"


def locks_and_watches(m: Map[int]) -> None:
    with m.lock("job", ttl=10, timeout=None) as lock:
        assert_type(lock, Lock)
        assert_type((lock.token, lock.held), tuple[int, bool])
        assert_type(m.transact(plain_body, holding=lock), str)
    m.transact(plain_body, holding="job")  # type: ignore[arg-type]
    assert_type(m.lock("job", ttl=timedelta(seconds=10)).acquire(timeout=1), bool)

    with m.watch("a") as changes:
        assert_type(changes, Watch[int])
        assert_type(changes.next(timeout=1), Change[int] | None)
        for change in changes:
            assert_type(change.value, int | None)


async def awaiting(m: Map[int]) -> None:
    aio = assert_type(m.aio.within("a"), AsyncMap[int])
    assert_type(await aio.get("a"), int | None)
    assert_type(await aio.get("a", "absent"), int | str)
    assert_type(await aio.get_many(["a"]), dict[str, int])
    assert_type((await aio.contains("a"), await aio.count()), tuple[bool, int])
    assert_type(await aio.pop("a", None), int | None)
    assert_type(await aio.popitem(), tuple[str, int])
    assert_type([key async for key in aio.keys("a")], list[str])
    assert_type([pair async for pair in aio.items()], list[tuple[str, int]])
    assert_type([value async for value in aio.values()], list[int])
    await aio.set("a", "text")  # type: ignore[arg-type]

    async with aio.lock("job") as lock, aio.watch() as changes:
        assert_type(await aio.transact(async_body, holding=lock), bytes)
        assert_type(await aio.transact(plain_body), str)
        assert_type(changes, AsyncWatch[int])
        assert_type(await anext(changes), Change[int])


async def memoizing(m: Map) -> None:
    @m.memoize(ttl=300)
    def price(item: str, *, count: int = 1) -> float:
        return len(item) * count

    @m.aio.memoize(ttl=300, name="stock")
    async def stock(item: str) -> int:
        return len(item)

    assert_type(price("tea", count=2), float)
    assert_type(await stock("tea"), int)

    price(1)  # type: ignore[arg-type]
    price("tea", amount=2)  # type: ignore[call-arg]
    m.memoize()  # type: ignore[call-arg]


def failing(error: raftmap.Timeout) -> TimeoutError:
    assert_type(error.retryable, bool)
    return error
