"""Transactions: a function, the *body*, reads and writes, and runs again if what it read has changed.

The native module decides when a body runs again, and hands out one attempt for each run. A body's exception
stands only if the body has read the newest state, so a failed attempt may be followed by another one too.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Generic, TypeVar, overload

from . import _native
from ._lock import Lock
from ._scope import MISSING, Scope, running_attempts
from ._values import V
from ._wait import finish

T = TypeVar("T")


class _Writes(Generic[V]):
    """The writes of a transaction, which only take effect together, after its body has returned."""

    def __init__(self, scope: Scope[V], attempt: _native.Attempt) -> None:
        self._scope = scope
        self._attempt = attempt

    def set(self, key: str, value: V, *, ttl: float | None = None) -> None:
        self._scope._refuse_if_read_only()
        self._attempt.set(key, self._scope._encoding.dumps(value), ttl)

    def __setitem__(self, key: str, value: V) -> None:
        self.set(key, value)

    def delete(self, key: str) -> None:
        """Removes `key` if it exists, without reading it."""
        self._scope._refuse_if_read_only()
        self._attempt.delete(key)


class Transaction(_Writes[V]):
    """The map as one run of a body sees it: one state, and the body's own writes."""

    __iter__ = None

    @overload
    def get(self, key: str) -> V | None: ...
    @overload
    def get(self, key: str, default: T) -> V | T: ...
    def get(self, key: str, default: object = None) -> object:
        data = self._attempt.get(key).wait()
        return default if data is None else self._scope._decode(key, data)

    def __getitem__(self, key: str) -> V:
        return self._or_raise(key, self.get(key, MISSING))

    def __contains__(self, key: str) -> bool:
        return self._attempt.get(key).wait() is not None

    def __delitem__(self, key: str) -> None:
        if key not in self:
            raise KeyError(key)
        self.delete(key)

    def items(self, prefix: str = "", *, limit: int | None = None) -> list[tuple[str, V]]:
        """Returns the first `limit` pairs under `prefix`, or all of them if they are at most 1,024."""
        return list(self._scope._decode_pairs(self._attempt.items(prefix, limit).wait()))

    def setdefault(self, key: str, default: V) -> V:
        if key not in self:
            self[key] = default
        return self[key]

    def pop(self, key: str, default: Any = MISSING) -> V:
        value = self.get(key, MISSING)
        if value is MISSING:
            return self._or_raise(key, default)
        self.delete(key)
        return self._or_raise(key, value)

    def popitem(self) -> tuple[str, V]:
        for key, value in self.items(limit=1):
            self.delete(key)
            return key, value
        raise KeyError("the map is empty")

    def _or_raise(self, key: str, value: V) -> V:
        if value is MISSING:
            raise KeyError(key)
        return value


class AsyncTransaction(_Writes[V]):
    """A `Transaction` for an `async def` body, whose reads are awaited."""

    @overload
    async def get(self, key: str) -> V | None: ...
    @overload
    async def get(self, key: str, default: T) -> V | T: ...
    async def get(self, key: str, default: object = None) -> object:
        data = await finish(self._attempt.get(key))
        return default if data is None else self._scope._decode(key, data)

    async def items(self, prefix: str = "", *, limit: int | None = None) -> list[tuple[str, V]]:
        return list(self._scope._decode_pairs(await finish(self._attempt.items(prefix, limit))))


class _Run:
    """One call of `transact`, and the outcome of its body's latest run."""

    def __init__(self, scope: Scope[Any], holding: Lock | None) -> None:
        if holding is not None and not isinstance(holding, Lock):
            raise TypeError("holding takes the `lock` of `with m.lock(name) as lock`")
        scope._refuse_within_transaction()

        self.next_attempt = scope._reader().transact(holding._native if holding else None)
        self.result: Any = None
        self._error: Exception | None = None
        self._connection = scope._client.connection()

    @contextmanager
    def running(self, attempt: _native.Attempt) -> Iterator[None]:
        """Surrounds one run of the body. An interrupt or a cancellation in it drops the whole transaction."""
        self._error = None
        outer = running_attempts.set((*running_attempts.get(), (self._connection, attempt)))
        try:
            try:
                yield
            except Exception as error:  # noqa: BLE001 - `outcome` raises it, unless the body runs again.
                self._error = error
            self.next_attempt = attempt.finish(self._error is not None)
        finally:
            attempt.abandon()
            running_attempts.reset(outer)

    def outcome(self) -> Any:
        # The traceback refers to this object, so a kept exception would form a cycle that holds the map open.
        try:
            if self._error is not None:
                raise self._error
            return self.result
        finally:
            self._error = None


def _run_plain_body(body: Callable[[Transaction[V]], T], transaction: Transaction[V]) -> T:
    result = body(transaction)
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("this body returns a coroutine: pass an `async def` function to `m.aio.transact`")
    return result


def transact(scope: Scope[V], body: Callable[[Transaction[V]], T], holding: Lock | None) -> T:
    run = _Run(scope, holding)
    while attempt := run.next_attempt.wait():
        with run.running(attempt):
            run.result = _run_plain_body(body, Transaction(scope, attempt))
    result: T = run.outcome()
    return result


async def transact_async(scope: Scope[V], body: Callable[[Any], Any], holding: Lock | None) -> Any:
    run = _Run(scope, holding)
    while attempt := await finish(run.next_attempt):
        with run.running(attempt):
            # The reads of a plain body block, so it runs on a thread.
            running: Awaitable[Any]
            if inspect.iscoroutinefunction(body):
                running = body(AsyncTransaction(scope, attempt))
            else:
                running = asyncio.to_thread(_run_plain_body, body, Transaction(scope, attempt))
            run.result = await running
    return run.outcome()
