"""Locks that hold across all processes of a map."""

import asyncio
import os
import threading
from contextlib import suppress
from contextvars import ContextVar
from typing import Any
from weakref import WeakValueDictionary, ref

from . import _native
from ._errors import from_rust
from ._scope import Scope
from ._wait import finish

# How long the end of a block waits for the release, which then goes on in the background. A block that was
# interrupted must end soon even if the host is stopped.
_RELEASE_SECONDS = 30.0
_RELEASE_SECONDS_AFTER_INTERRUPT = 1.0

# The locks that the caller may hold; some have been released since. A web framework may begin a block on a
# thread of its pool and then give that thread to another request, so a thread's locks go by the context.
_taken_in_context: ContextVar[tuple["Lock", ...]] = ContextVar("taken_locks", default=())
_taken_by_tasks: "WeakValueDictionary[object, Lock]" = WeakValueDictionary()


def _current_task() -> object:
    with suppress(RuntimeError):
        return asyncio.current_task()
    return None


class Lock:
    """A lock that a `with` block holds."""

    def __init__(self, locking: "Locking", token: int) -> None:
        self._locking = ref(locking)
        self._identity = locking._identity()
        self._thread = threading.get_ident()
        self._task = _current_task()
        self.token = token
        """A number that is higher for each later holder. Other systems can refuse a stale holder by it."""

    @property
    def held(self) -> bool:
        """Whether the lock still seems to be held. Only `transact(..., holding=lock)` is sure of that."""
        native = self._native_lock()
        return native is not None and native.is_held()

    def _native_lock(self) -> _native.Lock | None:
        """Returns the native lock, or `None` once the block has ended."""
        locking = self._locking()
        return locking._held if locking else None

    def _would_wait_for_caller(self, blocks_thread: bool) -> bool:
        """Returns whether this lock cannot be released while the caller waits."""
        if not self.held or self._thread != threading.get_ident():
            return False
        # Another task of this thread can still release the lock, if the wait lets that task run.
        return blocks_thread or self._task in (None, _current_task())


class Locking:
    """The result of `lock`, for one `with` or `async with`.

    It serves only one block, and is the only owner of the native lock. If Ctrl-C cuts the beginning or the end
    of that block short, this object is dropped, which releases the lock.
    """

    def __init__(self, scope: Scope[Any], name: str, ttl: float, timeout: float | None) -> None:
        self._scope = scope
        self._arguments = name, ttl, timeout
        self._full_name = scope._longer_prefix(name)
        self._is_used = False
        self._held: _native.Lock | None = None
        self._lock: Lock | None = None
        self._pid = 0

    def __enter__(self) -> Lock:
        return self._begin_block(self._acquire(blocks_thread=True).wait())

    async def __aenter__(self) -> Lock:
        return self._begin_block(await finish(self._acquire(blocks_thread=False)))

    def __exit__(self, raised: type[BaseException] | None, *_: object) -> None:
        if release := self._release(raised):
            self._report(release.wait(), raised)

    async def __aexit__(self, raised: type[BaseException] | None, *_: object) -> None:
        if release := self._release(raised):
            self._report(await finish(release), raised)

    def _identity(self) -> object:
        return id(self._scope._client.connection()), self._full_name

    def _acquire(self, blocks_thread: bool) -> "_native.Call[_native.Lock]":
        if self._is_used:
            raise RuntimeError("this lock has served a block already: call `m.lock(name)` for each `with`")
        self._is_used = True

        handle = self._scope._writer()
        identity = self._identity()
        taken = [lock for lock in _taken_in_context.get() if lock._identity == identity]
        if of_task := _taken_by_tasks.get(identity):
            taken.append(of_task)
        if any(lock._would_wait_for_caller(blocks_thread) for lock in taken):
            raise RuntimeError(
                f"this thread or task holds the lock {self._full_name!r}, and would wait for itself"
            )
        return handle.lock(*self._arguments)

    def _begin_block(self, native: _native.Lock) -> Lock:
        self._held = native
        self._pid = os.getpid()
        self._lock = Lock(self, native.token)
        if self._lock._task:
            _taken_by_tasks[self._identity()] = self._lock
        else:
            _taken_in_context.set((*(lock for lock in _taken_in_context.get() if lock.held), self._lock))
        return self._lock

    def _release(self, raised: type[BaseException] | None) -> "_native.Call[bool] | None":
        """Returns the call that releases the lock, or `None` in a forked child, where the lock is the parent's."""
        native, self._held = self._held, None
        if native is None or self._pid != os.getpid():
            return None

        is_interrupt = raised is not None and not issubclass(raised, Exception)
        return native.release(_RELEASE_SECONDS_AFTER_INTERRUPT if is_interrupt else _RELEASE_SECONDS)

    def _report(self, was_held: bool, raised: type[BaseException] | None) -> None:
        if not was_held and raised is None:
            message = (
                f"the lock {self._full_name!r} was lost during the block, as by a pause longer than its ttl or "
                "a close of the map: another process may have run meanwhile"
            )
            raise from_rust("LockLost", message, False)
