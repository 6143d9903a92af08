"""Watches: the changes of some keys, in order."""

from dataclasses import dataclass
from typing import Generic

from . import _native
from ._scope import Scope
from ._values import Seconds, V
from ._wait import block, finish


@dataclass(frozen=True)
class Change(Generic[V]):
    """The change of one key."""

    key: str
    value: V | None
    """The new value, or `None` if the key was deleted."""
    deleted: bool
    expired: bool
    """Whether the key was deleted because its TTL ended."""
    version: int
    """Higher for each later write. The changes of one transaction have the same version."""


def _change(scope: Scope[V], found: tuple[str, bytes | None, bool, int] | None) -> Change[V] | None:
    if found is None:
        return None
    key, data, expired, version = found
    return Change(key, None if data is None else scope._decode(key, data), data is None, expired, version)


class Watch(Generic[V]):
    """An iterator of changes, which ends when it or its map is closed. It is also a context manager."""

    def __init__(self, scope: Scope[V], prefix: str) -> None:
        self._scope = scope
        self._native: _native.Watch | None = block(scope._reader().watch(prefix))

    def next(self, timeout: Seconds | None = None) -> Change[V] | None:
        """Returns the next change, or `None` after `timeout` seconds or a close."""
        native = self._native
        return _change(self._scope, block(native.next(timeout))) if native else None

    def close(self) -> None:
        native, self._native = self._native, None
        if native:
            native.close()

    def __iter__(self) -> "Watch[V]":
        return self

    def __next__(self) -> Change[V]:
        if change := self.next():
            return change
        raise StopIteration

    def __enter__(self) -> "Watch[V]":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncWatch(Generic[V]):
    """A `Watch` for asyncio. It begins at `async with`, and raises `RuntimeError` if it is used before that."""

    def __init__(self, scope: Scope[V], prefix: str) -> None:
        self._scope = scope
        self._prefix = prefix
        self._native: _native.Watch | None = None
        self._is_closed = False

    async def next(self, timeout: Seconds | None = None) -> Change[V] | None:
        """Returns the next change, or `None` after `timeout` seconds or a close."""
        if not (self._native or self._is_closed):
            raise RuntimeError(
                "this watch has not begun, and would miss changes: write `async with m.aio.watch() as changes`"
            )
        return _change(self._scope, await finish(self._native.next(timeout))) if self._native else None

    def close(self) -> None:
        native, self._native, self._is_closed = self._native, None, True
        if native:
            native.close()

    def __aiter__(self) -> "AsyncWatch[V]":
        return self

    async def __anext__(self) -> Change[V]:
        if change := await self.next():
            return change
        raise StopAsyncIteration

    async def __aenter__(self) -> "AsyncWatch[V]":
        if not (self._native or self._is_closed):
            begun = await finish(self._scope._reader().watch(self._prefix))
            # Another task may have begun or closed the watch meanwhile.
            if not (self._native or self._is_closed):
                self._native = begun
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()
