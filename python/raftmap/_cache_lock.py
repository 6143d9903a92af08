"""The lock of django-redis: an entry of the cache whose value names its holder.

Unlike the map's own lock, it is not renewed, and its waiters poll. In return `has_key`, `ttl` and `delete` see it.
"""

import importlib
import threading
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import raftmap

from ._backends import Location, guarded
from ._cache_layout import LOCK, Entry, unpack

VALUE_PREFIX = "raftmap lock "
Token = str | bytes


class _ThreadLocal(threading.local):
    token = None


@dataclass(eq=False)
class CacheLock:
    """The result of `Cache.lock`. It has the calls of redis-py's `Lock`, and is not reentrant.

    `local.token` is the caller's token. To hand the lock over, pass that token to `do_release` of another lock of
    the same name, or assign it to that lock's `local.token`.
    """

    _location: Location
    _entry: Callable[[], Entry]
    name: str
    timeout: float | None
    sleep: float
    blocking: bool
    blocking_timeout: float | None
    thread_local: bool

    def __post_init__(self) -> None:
        self.local: Any = _ThreadLocal() if self.thread_local else SimpleNamespace(token=None)

    def acquire(
        self,
        sleep: float | None = None,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
        token: Token | None = None,
    ) -> bool:
        """Takes the lock, or returns `False` if it is not free: at once, or else within `blocking_timeout`."""
        token = _as_bytes(token or uuid.uuid4().hex)
        pause = self.sleep if sleep is None else sleep
        waits = self.blocking if blocking is None else blocking
        limit = self.blocking_timeout if blocking_timeout is None else blocking_timeout

        begun_at = time.monotonic()
        # A read spares the disk a sync for each poll.
        while self.locked() or not self._try(token):
            if not waits or (limit is not None and time.monotonic() + pause > begun_at + limit):
                return False
            time.sleep(pause)
        self.local.token = token
        return True

    def release(self) -> None:
        """Releases the lock. Raises `LockLost` if it has expired, or if the caller has not taken it."""
        token = self.local.token
        try:
            self.do_release(token)
        except raftmap.LockLost:
            self._forget(token)
            raise
        # After any other failure the caller may still hold the lock, and can release it again.
        self._forget(token)

    def _forget(self, token: Token) -> None:
        # Without `thread_local`, the next holder may have stored its token already.
        if self.local.token == token:
            self.local.token = None

    def do_release(self, expected_token: Token) -> None:
        """Releases the lock that was taken with this token, by whichever process. Raises as `release` does."""
        self._set_time_left(expected_token, 0)

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        """Adds to the lock's time, or with `replace_ttl` sets it. Raises as `release` does."""
        if not self.timeout:
            raise _failure(raftmap.Error, "LockError", f"the lock {self.name!r} has no timeout to extend")
        ttl = additional_time if replace_ttl else additional_time + (self._found()[1] or 0)
        self._set_time_left(self.local.token, ttl if ttl > 0 else None)
        return True

    def reacquire(self) -> bool:
        """Gives the lock its whole timeout again."""
        return self.extend(self.timeout or 0, replace_ttl=True)

    def locked(self) -> bool:
        """Returns whether anyone holds the lock."""
        return self._found()[0] is not None

    def owned(self) -> bool:
        """Returns whether the caller holds the lock."""
        return self.local.token is not None and _is_of(self._found()[0], self.local.token)

    def __enter__(self) -> "CacheLock":  # noqa: PYI034 - `Self` needs Python 3.11.
        if not self.acquire():
            raise _failure(raftmap.Timeout, "LockError", f"the lock {self.name!r} was not free in time")
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    @guarded
    def _found(self) -> tuple[bytes | None, float | None]:
        entries, key, _ = self._entry()
        return entries.map(reads="newest").get_with_ttl([key]).get(key, (None, None))

    @guarded
    def _try(self, token: Token) -> bool:
        entry = self._entry()
        return entry.map.add(entry.key, entry.pack(LOCK, _value_for(token)), ttl=self.timeout or None)

    @guarded
    def _set_time_left(self, token: Token | None, seconds: float | None) -> None:
        """If `token` holds the lock, releases it for 0 seconds, and leaves it as it is for `None`."""
        if token is None:
            raise _failure(raftmap.LockLost, "LockError", f"the lock {self.name!r} has not been acquired")
        entries, key, _ = self._entry()

        def body(transaction: raftmap.Transaction[Any]) -> None:
            if not _is_of(data := transaction.get(key), token):
                message = (
                    f"the lock {self.name!r} has expired or was deleted: another process may have held it"
                )
                raise _failure(raftmap.LockLost, "LockNotOwnedError", message)
            if seconds is not None:
                transaction.set(key, data, ttl=seconds) if seconds else transaction.delete(key)

        entries.map().transact(body)


def _as_bytes(token: Token) -> bytes:
    return token if isinstance(token, bytes) else str(token).encode()


def _value_for(token: Token) -> str:
    return f"{VALUE_PREFIX}{_as_bytes(token)!r}"


def _is_of(data: bytes | None, token: Token) -> bool:
    return data is not None and bool(unpack(data) == _value_for(token))


def _failure(kind: type[raftmap.Error], name_in_redis: str, message: str) -> raftmap.Error:
    """Returns an exception of this kind. Where redis-py is installed, a project's `except` for its class catches it too."""
    try:
        theirs = getattr(importlib.import_module("redis.exceptions"), name_in_redis)
    except ImportError:
        return kind(message)
    error: raftmap.Error = type(kind.__name__, (kind, theirs), {"__module__": "raftmap"})(message)
    return error
