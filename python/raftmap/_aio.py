"""The asyncio face of a map."""

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, overload

from ._call_keys import KeyFunction
from ._lock import AsyncLocking, Holding
from ._member import Readiness, Status, to_reason, to_status
from ._memoize import F, forget, forget_all, memoize
from ._queue import AsyncQueue
from ._scope import MISSING, Backup, Quota, Scope, list_of_keys, remaining_ttl, sum_of
from ._transaction import AsyncTransaction, Transaction, transact_async
from ._values import Seconds, V
from ._wait import finish
from ._watch import AsyncWatch

if TYPE_CHECKING:
    from ._scope import Rows

P = ParamSpec("P")
T = TypeVar("T")


class AsyncMap(Scope[V]):
    """The calls of `Map`, which documents them, for any event loop. `Map.aio` returns one.

    `contains` and `count` stand for `in` and `len`. A cancelled write is applied once or not at all. A
    cancelled `pop` or `popitem` leaves its pair in the map, unless its commit is under way. It then returns
    the pair, and the cancellation strikes at the next `await`. If that commit gets no answer within five
    seconds, the call raises `UnknownOutcome`.
    """

    def within(self, prefix: str) -> "AsyncMap[V]":
        return AsyncMap(self._client, self._values, self._longer_prefix(prefix))

    @overload
    async def get(self, key: str) -> V | None: ...
    @overload
    async def get(self, key: str, default: T) -> V | T: ...
    async def get(self, key: str, default: object = None) -> object:
        data = await finish(self._reader().get(key))
        return default if data is None else self._decode(key, data)

    async def contains(self, key: str) -> bool:
        return await finish(self._reader().get(key)) is not None

    async def get_many(self, keys: Iterable[str]) -> dict[str, V]:
        keys = list_of_keys(keys)
        return self._decode_found(keys, await finish(self._reader().get_many(keys)))

    async def ttl(self, key: str) -> float | None:
        return remaining_ttl(key, await finish(self._reader().ttl(key)))

    async def get_with_ttl(self, keys: Iterable[str]) -> dict[str, tuple[V, float | None]]:
        keys = list_of_keys(keys)
        return self._decode_with_ttl(keys, await finish(self._reader().get_with_ttl(keys)))

    async def quota(self) -> Quota:
        return Quota(*await finish(self._reader().quota()))

    async def count(self, prefix: str = "", *, start: str | None = None, end: str | None = None) -> int:
        return await finish(self._reader().count(prefix, start, end))

    async def keys(
        self, prefix: str = "", *, start: str | None = None, end: str | None = None, reverse: bool = False
    ) -> AsyncIterator[str]:
        listing, has_more = self._reader().listing(prefix, False, start, end, reverse), True
        while has_more:
            page, has_more = await finish(self._next_page(listing))
            for key, _ in page:
                yield key

    async def items(
        self, prefix: str = "", *, start: str | None = None, end: str | None = None, reverse: bool = False
    ) -> AsyncIterator[tuple[str, V]]:
        listing, has_more = self._reader().listing(prefix, True, start, end, reverse), True
        while has_more:
            page, has_more = await finish(self._next_page(listing))
            for pair in self._decode_pairs(page):
                yield pair

    async def values(
        self, prefix: str = "", *, start: str | None = None, end: str | None = None, reverse: bool = False
    ) -> AsyncIterator[V]:
        async for _, value in self.items(prefix, start=start, end=end, reverse=reverse):
            yield value

    async def set(self, key: str, value: V, *, ttl: Seconds | None = None, keep_ttl: bool = False) -> None:
        await finish(self._set(key, value, ttl, keep_ttl))

    async def add(self, key: str, value: V, *, ttl: Seconds | None = None) -> bool:
        return await finish(self._writer().add(key, self._encoding.dumps(value), ttl))

    async def incr(self, key: str, by: int = 1, *, ttl: Seconds | None = None, create: bool = True) -> int:
        return sum_of(key, await finish(self._counter().incr(key, by, ttl, create)))

    async def touch(self, key: str, ttl: Seconds | None) -> bool:
        return await finish(self._writer().touch(key, ttl))

    async def delete(self, key: str) -> bool:
        return await finish(self._writer().delete(key))

    async def delete_many(self, keys: Iterable[str]) -> None:
        await finish(self._writer().delete_many(list_of_keys(keys)))

    async def update(self, rows: "Rows[V]" = (), /, *, ttl: Seconds | None = None, **named: V) -> None:
        await self._update(rows, named, ttl, finish)

    async def clear(self, prefix: str = "") -> None:
        await finish(self._writer().clear(prefix))

    async def setdefault(self, key: str, default: Any = None, *, ttl: Seconds | None = None) -> V:
        value: V = await transact_async(
            self, lambda transaction: transaction.setdefault(key, default, ttl=ttl)
        )
        return value

    @overload
    async def pop(self, key: str) -> V: ...
    @overload
    async def pop(self, key: str, default: T) -> V | T: ...
    async def pop(self, key: str, default: object = MISSING) -> object:
        return await transact_async(self, lambda transaction: transaction.pop(key, default))

    async def popitem(self) -> tuple[str, V]:
        pair: tuple[str, V] = await transact_async(self, Transaction.popitem)
        return pair

    @overload
    async def transact(
        self, body: Callable[[AsyncTransaction[V]], Coroutine[Any, Any, T]], *, holding: Holding = None
    ) -> T: ...
    @overload
    async def transact(self, body: Callable[[Transaction[V]], T], *, holding: Holding = None) -> T: ...
    async def transact(self, body: Callable[[Any], Any], *, holding: Holding = None) -> Any:
        """An `async def` body gets an `AsyncTransaction`. A plain one gets a `Transaction`, on a thread."""
        return await transact_async(self, body, holding)

    def lock(self, name: str, *, ttl: Seconds = 10, timeout: Seconds | None = None) -> AsyncLocking:
        return AsyncLocking(self, name, ttl, timeout)

    def queue(self, name: str, *, ttl: Seconds = 10, attempts: int = 20) -> AsyncQueue[V]:
        return AsyncQueue(self, name, ttl, attempts)

    def watch(self, prefix: str = "") -> AsyncWatch[V]:
        return AsyncWatch(self, prefix)

    def memoize(self, ttl: Seconds, *, name: str | None = None, key: KeyFunction = None) -> Callable[[F], F]:
        return memoize(self, ttl, name, key)

    async def forget(self, function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> bool:
        return await forget(function, args, kwargs, finish)

    async def forget_all(self, function: Callable[..., object]) -> None:
        await forget_all(function, finish)

    async def backup(self, file: str | os.PathLike[str]) -> Backup:
        return Backup(*await finish(self._reader().backup(os.path.abspath(file))))

    async def wait_serving(self, timeout: Seconds = 60) -> None:
        await finish(self._client.connection().native.wait_serving(timeout))

    async def wait_ready(self, timeout: Seconds = 60) -> None:
        await finish(self._client.connection().native.wait_ready(timeout))

    async def readiness(self) -> Readiness:
        return Readiness(to_reason(await finish(self._observer().why_not_ready())))

    async def status(self) -> Status:
        return to_status(await finish(self._observer().status()))

    async def stop_reason(self, timeout: Seconds | None = 0) -> str | None:
        return to_reason(await finish(self._observer().stop_reason(timeout)))

    async def metrics(self) -> dict[str, int]:
        return await finish(self._observer().metrics())

    async def metrics_text(self) -> str:
        return await finish(self._observer().metrics_text())

    async def remove_member(self, id: int) -> None:
        await finish(self._writer().remove_member(id))

    async def allow_member(self, id: int) -> None:
        await finish(self._writer().allow_member(id))

    async def close(self) -> None:
        await asyncio.to_thread(self._client.close)
