"""What a memoized call does in the map when it finds no result.

1. It takes the result's *lock*, so that callers who miss together cause one run. The lock only saves work, so a
   caller does without it rather than wait for itself.
2. It looks again, and else leaves a *ticket* in the result's place. Runs at the same time share one ticket.
3. After the run, it replaces the ticket by the result. If `forget` has removed the ticket, it stores nothing.

Two *marks* tell others not to wait: that the last run had no result to store, and that the run itself is waiting.

The steps are coroutines, so that plain and `async` functions share them. With `blocking`, they never suspend.
"""

from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, TypeVar

from . import _native
from ._errors import Error
from ._results import decode, is_ticket, new_ticket
from ._scope import MISSING, Scope, Wait
from ._wait import block

T = TypeVar("T")

# How long the others wait after the death of the caller that runs the function.
_LOCK_TTL = 5.0
# A run may be waiting for its waiter where we cannot see it, as through a pool of threads or another program. So
# one waiter runs the function too after a round, another after two rounds, after four, and so on. All do at the end.
_ROUND_SECONDS = 10.0
_ROUNDS = 30
# A run that outlasts its ticket stores nothing. A ticket lasts as long as a result would, or for this long. After a
# failure, it stays for the runs that share it.
_TICKET_TTL_MIN = 600.0
_TICKET_TTL_AFTER_FAILURE = 60.0
# How long a release is waited for. It then goes on in the background.
_RELEASE_SECONDS = 1.0

_FAILED = "memoize-failed/"
_WAITING = "memoize-waiting/"

enclosing_misses: ContextVar[tuple["Miss", ...]] = ContextVar("enclosing_misses", default=())
"""The misses whose functions have called the current code, or have started its task."""


async def blocking(call: "_native.Call[T]") -> T:
    return block(call)


def complete(steps: Coroutine[Any, Any, T]) -> T:
    """Returns the result of a coroutine that waits only with `blocking`."""
    try:
        steps.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a blocking step has suspended")


class Miss:
    """One call that has found no result under `key`."""

    def __init__(self, scope: Scope[Any], key: str, wait: Wait) -> None:
        self._handle = scope._handle().hidden()
        self._encoding = scope._encoding
        self._key = key
        self._wait = wait
        self._lock: _native.Lock | None = None
        self._ticket: bytes | None = None

    async def begin(self, ttl: float) -> Any:
        """Returns the result of another caller's run, or `MISSING` once this caller is to run the function."""
        with suppress(Error):
            await self._await_turn()

        def take_ticket(attempt: _native.Attempt, data: bytes | None) -> Any:
            result = decode(self._encoding, data)
            if result is MISSING:
                self._ticket = data if data and is_ticket(data) else new_ticket()
                attempt.set(self._key, self._ticket, max(ttl, _TICKET_TTL_MIN))
            return result

        return await self._transact(take_ticket)

    async def store(self, result: bytes, ttl: float) -> None:
        def redeem_ticket(attempt: _native.Attempt, data: bytes | None) -> None:
            if data == self._ticket:
                attempt.set(self._key, result, ttl)

        await self._transact(redeem_ticket)

    async def fail(self) -> None:
        """Lets all waiters run the function at once, because this run has no result for them."""

        def leave_mark(attempt: _native.Attempt, data: bytes | None) -> None:
            attempt.set(_FAILED + self._key, b"", _LOCK_TTL)
            if data and data == self._ticket:
                attempt.set(self._key, data, _TICKET_TTL_AFTER_FAILURE)

        with suppress(Error):
            await self._transact(leave_mark)

    async def release(self) -> None:
        if self._lock:
            with suppress(Error):
                await self._wait(self._lock.release(_RELEASE_SECONDS))
            self._lock = None

    def abandon(self) -> None:
        """Releases the lock in the background, unless `release` has done so."""
        if self._lock:
            self._lock.abandon(None)
            self._lock = None

    async def _await_turn(self) -> None:
        # Unlike a wait, the first attempt does not outlast an outage.
        if await self._take_lock(self._key, 0):
            return

        for rounds in range(1, _ROUNDS + 1):
            if await self._may_wait_for_itself():
                return
            if await self._take_lock(self._key, _ROUND_SECONDS):
                if await self._get(_FAILED + self._key) is not None:
                    await self.release()
                return
            if decode(self._encoding, await self._get(self._key)) is not MISSING:
                return
            if await self._take_lock(f"{self._key}/{rounds.bit_length()}", 0):
                return

    async def _may_wait_for_itself(self) -> bool:
        """Returns whether the lock's holder may be waiting for a run that this caller is part of.

        Each such caller first marks its runs as waiting, and then looks for the holder's mark. So in any cycle,
        the last to arrive sees a mark.
        """
        holders = [miss for miss in enclosing_misses.get() if miss._lock and miss._handle]
        if any(miss._key == self._key for miss in holders):
            return True
        for miss in holders:
            await self._wait(miss._handle.set(_WAITING + miss._key, b"", _ROUND_SECONDS))
        return bool(holders) and await self._get(_WAITING + self._key) is not None

    async def _take_lock(self, name: str, timeout: float) -> bool:
        self._lock = await self._wait(self._handle.lock(name, _LOCK_TTL, timeout))
        return self._lock is not None

    async def _get(self, key: str) -> bytes | None:
        data: bytes | None = await self._wait(self._handle.get(key))
        return data

    async def _transact(self, body: Callable[[_native.Attempt, bytes | None], T]) -> T:
        """Calls `body` with what the key holds, until its writes commit while the key still holds that."""
        attempt = await self._wait(self._handle.transact(None))
        try:
            while True:
                [data] = await self._wait(attempt.get_many([self._key]))
                outcome = body(attempt, data)
                if (next_attempt := await self._wait(attempt.finish(False))) is None:
                    return outcome
                attempt = next_attempt
        finally:
            attempt.abandon()
