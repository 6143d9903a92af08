"""Transactions: a function, the *body*, reads and writes, and runs again if what it read has changed.

The native module decides when a body runs again, and hands out one attempt for each run. A body's exception
stands only if the body has read the newest state, so a failed attempt may be followed by another one too.
"""

import asyncio
import inspect
from collections.abc import Callable, Iterable
from typing import Any, Generic, TypeVar, overload

from . import _native
from ._errors import JobLost, LockLost
from ._lock import Holding, Lock, Locking
from ._queue import BaseJob, BaseQueue
from ._scope import MISSING, Scope, check_one_ttl, list_of_keys, running_attempts
from ._values import Seconds, V
from ._wait import block, block_before_cancelling, finish, finish_before_cancelling

T = TypeVar("T")


class _Writes(Generic[V]):
    """The writes of a transaction, which only take effect together, after its body has returned."""

    def __init__(self, scope: Scope[V], attempt: _native.Attempt) -> None:
        self._scope = scope
        self._attempt = attempt
        self._has_popped = False

    def set(self, key: str, value: V, *, ttl: Seconds | None = None, keep_ttl: bool = False) -> None:
        """Stores `value`. The key expires after `ttl`, with `keep_ttl` when it would have, and else never."""
        self._scope._refuse_if_read_only()
        check_one_ttl(ttl, keep_ttl)
        data = self._scope._encoding.dumps(value)
        if keep_ttl:
            self._attempt.replace(key, data)
        else:
            self._attempt.set(key, data, ttl)

    def __setitem__(self, key: str, value: V) -> None:
        self.set(key, value)

    def delete(self, key: str) -> None:
        """Removes `key` if it exists, without reading it."""
        self._scope._refuse_if_read_only()
        self._attempt.delete(key)

    def push(self, queue: BaseQueue[T], value: T, *, delay: Seconds = 0) -> None:
        """Adds a job to `queue`, if the transaction commits."""
        self._scope._refuse_if_read_only()
        if not isinstance(queue, BaseQueue):
            raise TypeError(f"push takes the result of `m.queue(name)` first, not a {type(queue).__name__}")
        self._attempt.push(queue._handle(), queue._encode(value), delay)

    def done(self, job: BaseJob[Any]) -> None:
        """Removes `job` with the commit. If it is no longer this worker's, `transact` raises `JobLost`."""
        self._scope._refuse_if_read_only()
        if not isinstance(job, BaseJob):
            raise TypeError(f"done takes the result of `queue.take()`, not a {type(job).__name__}")
        job._reported = (JobLost,)
        self._attempt.done(job._taken)


class Transaction(_Writes[V]):
    """The map as one run of a body sees it: one state, and the body's own writes."""

    __iter__ = None

    @overload
    def get(self, key: str) -> V | None: ...
    @overload
    def get(self, key: str, default: T) -> V | T: ...
    def get(self, key: str, default: object = None) -> object:
        return self.get_many([key]).get(key, default)

    def get_many(self, keys: Iterable[str]) -> dict[str, V]:
        """Reads up to 1,024 keys with one request."""
        keys = list_of_keys(keys)
        return self._scope._decode_found(keys, block(self._attempt.get_many(keys)))

    def __getitem__(self, key: str) -> V:
        return self._or_raise(key, self.get(key, MISSING))

    def __contains__(self, key: str) -> bool:
        return block(self._attempt.get_many([key])) != [None]

    def __delitem__(self, key: str) -> None:
        if key not in self:
            raise KeyError(key)
        self.delete(key)

    def items(self, prefix: str = "", *, limit: int | None = None) -> list[tuple[str, V]]:
        """Returns the first `limit` pairs under `prefix`, or all of them if they are at most 1,024."""
        return list(self._scope._decode_pairs(block(self._attempt.items(prefix, limit))))

    def setdefault(self, key: str, default: V, *, ttl: Seconds | None = None) -> V:
        if key not in self:
            self.set(key, default, ttl=ttl)
        return self[key]

    def pop(self, key: str, default: Any = MISSING) -> V:
        value = self.get(key, MISSING)
        if value is MISSING:
            return self._or_raise(key, default)
        self.delete(key)
        self._has_popped = True
        return self._or_raise(key, value)

    def popitem(self) -> tuple[str, V]:
        for key, value in self.items(limit=1):
            self.delete(key)
            self._has_popped = True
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
        return (await self.get_many([key])).get(key, default)

    async def get_many(self, keys: Iterable[str]) -> dict[str, V]:
        keys = list_of_keys(keys)
        return self._scope._decode_found(keys, await finish(self._attempt.get_many(keys)))

    async def items(self, prefix: str = "", *, limit: int | None = None) -> list[tuple[str, V]]:
        return list(self._scope._decode_pairs(await finish(self._attempt.items(prefix, limit))))


class _Run:
    """One call of `transact`, and the outcome of its body's latest run."""

    def __init__(self, scope: Scope[Any], holding: Holding) -> None:
        if isinstance(holding, Locking) and holding._was_taken:
            holding = holding._callers_hold()
            if holding is None:
                raise LockLost("this thread or task does not hold the lock, so nothing was written: take it")
        if holding is not None and not isinstance(holding, Lock):
            raise TypeError(
                "holding takes the `lock` of `with m.lock(name) as lock`, or one that was acquired"
            )
        native_lock = holding._native_lock() if holding else None
        if holding and not native_lock:
            raise LockLost("the lock has been released, so nothing was written: take the lock again")

        self.next_attempt = scope._reader().transact(native_lock)
        self.result: Any = None
        self.error: Exception | None = None
        self._outer_attempts = tuple(outer for outer in running_attempts.get() if outer.is_open())
        self._attempt: _native.Attempt | None = None

    def begin(self, attempt: _native.Attempt) -> None:
        self._attempt = attempt
        self.error = None
        running_attempts.set((*self._outer_attempts, attempt))

    def outcome(self) -> Any:
        if self.error is not None:
            raise self.error
        return self.result

    def end(self) -> None:
        """Drops the transaction if an interrupt or a cancellation has left it open."""
        if self._attempt:
            self._attempt.abandon()
        running_attempts.set(self._outer_attempts)
        # The exception's traceback refers to this object, and that cycle would hold the map open.
        self.error = None


def _run_plain_body(body: Callable[[Transaction[V]], T], transaction: Transaction[V]) -> T:
    result = body(transaction)
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("this body returns a coroutine: pass an `async def` function to `m.aio.transact`")
    return result


def _run_on_thread(body: Callable[[Transaction[V]], T], transaction: Transaction[V]) -> T:
    try:
        return _run_plain_body(body, transaction)
    except StopIteration as error:
        # An asyncio future cannot carry this exception, and would never end.
        raise RuntimeError("the body of the transaction raised StopIteration") from error


def transact(scope: Scope[V], body: Callable[[Transaction[V]], T], holding: Holding = None) -> T:
    run = _Run(scope, holding)
    try:
        attempt = block(run.next_attempt)
        while attempt:
            run.begin(attempt)
            transaction = Transaction(scope, attempt)
            try:
                run.result = _run_plain_body(body, transaction)
            except Exception as error:  # noqa: BLE001 - `outcome` raises it, unless the body runs again.
                run.error = error
            wait = block_before_cancelling if transaction._has_popped and run.error is None else block
            attempt = wait(attempt.finish(run.error is not None))
        result: T = run.outcome()
        return result
    finally:
        run.end()


async def transact_async(scope: Scope[V], body: Callable[[Any], Any], holding: Holding = None) -> Any:
    run = _Run(scope, holding)
    try:
        attempt = await finish(run.next_attempt)
        while attempt:
            run.begin(attempt)
            transaction = Transaction(scope, attempt)
            try:
                if inspect.iscoroutinefunction(body):
                    run.result = await body(AsyncTransaction(scope, attempt))
                else:
                    # The reads of a plain body block, so it runs on a thread.
                    run.result = await asyncio.to_thread(_run_on_thread, body, transaction)
            except Exception as error:  # noqa: BLE001 - `outcome` raises it, unless the body runs again.
                run.error = error
            # Only this caller will ever have a value that the body has popped.
            wait = finish_before_cancelling if transaction._has_popped and run.error is None else finish
            attempt = await wait(attempt.finish(run.error is not None))
        return run.outcome()
    finally:
        run.end()
