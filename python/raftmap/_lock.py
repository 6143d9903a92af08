"""Locks that hold across all processes of a map."""

import asyncio
import os
import threading
from contextlib import suppress
from typing import Any

from . import _native
from ._errors import LockLost
from ._scope import Scope
from ._wait import finish

# A thread, and the asyncio task in it, if any.
_Owner = tuple[int, object]


def _current_owner() -> _Owner:
    task = None
    with suppress(RuntimeError):
        task = asyncio.current_task()
    return threading.get_ident(), task


class Lock:
    """A lock that a `with` block holds."""

    def __init__(self, native: _native.Lock, name: str) -> None:
        self.name = name
        self._native = native
        self._owner = _current_owner()
        self._pid = os.getpid()

    @property
    def token(self) -> int:
        """A number that is higher for each later holder. Other systems can refuse a stale holder by it."""
        return self._native.token

    @property
    def held(self) -> bool:
        """Whether the lock still seems to be held. Only `transact(..., holding=lock)` is sure of that."""
        return self._native.is_held()

    def _would_wait_for_caller(self, blocks_thread: bool) -> bool:
        """Returns whether this lock cannot be released while the caller waits."""
        thread, task = _current_owner()
        if not self.held or self._owner[0] != thread:
            return False
        # Another task of this thread can still release the lock, if the wait lets that task run.
        return blocks_thread or self._owner[1] in (None, task)


class Locking:
    """The result of `lock`. Each `with` or `async with` on it takes the lock, also in several threads."""

    def __init__(self, scope: Scope[Any], name: str, ttl: float, timeout: float | None) -> None:
        self._scope = scope
        self._arguments = name, ttl, timeout
        self._full_name = scope._longer_prefix(name)
        # The locks of the blocks that are running. There are several only if one was lost.
        self._locks: list[Lock] = []

    def __enter__(self) -> Lock:
        return self._begin_block(self._acquire(blocks_thread=True).wait())

    async def __aenter__(self) -> Lock:
        return self._begin_block(await finish(self._acquire(blocks_thread=False)))

    def __exit__(self, raised: type[BaseException] | None, *_: object) -> None:
        if lock := self._end_block():
            was_held = lock.held
            lock._native.release().wait()
            self._report(was_held, raised)

    async def __aexit__(self, raised: type[BaseException] | None, *_: object) -> None:
        if lock := self._end_block():
            was_held = lock.held
            await finish(lock._native.release())
            self._report(was_held, raised)

    def _acquire(self, blocks_thread: bool) -> "_native.Call[_native.Lock]":
        handle = self._scope._writer()

        for reference in self._scope._client.connection().held_locks.valuerefs():
            lock = reference()
            if lock and lock.name == self._full_name and lock._would_wait_for_caller(blocks_thread):
                raise RuntimeError(
                    f"this thread or task holds the lock {lock.name!r}, and would wait for itself"
                )
        return handle.lock(*self._arguments)

    def _begin_block(self, native: _native.Lock) -> Lock:
        lock = Lock(native, self._full_name)
        self._scope._client.connection().held_locks[id(lock)] = lock
        self._locks.append(lock)
        return lock

    def _end_block(self) -> Lock | None:
        """Returns the lock of the block that ends, or `None` in a forked child, where it is the parent's."""
        # A web framework may enter a block on one thread and leave it on another.
        owner = _current_owner()
        lock = next((lock for lock in self._locks[::-1] if lock._owner == owner), self._locks[0])
        self._locks.remove(lock)
        return lock if lock._pid == os.getpid() else None

    def _report(self, was_held: bool, raised: type[BaseException] | None) -> None:
        if not was_held and raised is None:
            raise LockLost(
                f"the lock {self._full_name!r} was lost during the block, as by a pause longer than its ttl or "
                "a close of the map: another process may have run meanwhile"
            )
