"""The lock of django-redis: an entry of the cache whose value names its holder.

Unlike the map's own lock, it is not renewed, and its waiters poll. In return `has_key`, `ttl` and `delete` see it.
"""

import importlib
import pickle
import threading
import time
import uuid
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import raftmap

from ._backends import Location, failing_fast

_VALUE_PREFIX = "raftmap lock "
# A pickle's own bytes before a string are fewer than this.
_PICKLE_HEAD_BYTES = 24


def is_lock(data: bytes) -> bool:
    """Returns whether `data` is the stored value of a lock, which must not be evicted."""
    return _VALUE_PREFIX.encode() in data[: _PICKLE_HEAD_BYTES + len(_VALUE_PREFIX)]


class CacheLock:
    """The result of `Cache.lock`. It has the calls of redis-py's `Lock`, and is not reentrant."""

    def __init__(
        self,
        location: Location,
        key: str,
        claim: Callable[[bytes, float | None], bool],
        timeout: float | None,
        sleep: float,
        blocking: bool,
        blocking_timeout: float | None,
        thread_local: bool,
    ) -> None:
        self._location = location
        self._claim = claim
        # Its `value` is what the lock's entry holds while the caller has the lock.
        self._local: Any = threading.local() if thread_local else SimpleNamespace()
        self.name = key
        self.timeout = timeout
        self.sleep = sleep
        self.blocking = blocking
        self.blocking_timeout = blocking_timeout

    def acquire(
        self,
        sleep: float | None = None,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
        token: str | bytes | None = None,
    ) -> bool:
        """Takes the lock, or returns `False` if it is not free: at once, or else within `blocking_timeout`."""
        value = pickle.dumps(f"{_VALUE_PREFIX}{token or uuid.uuid4().hex!r}", protocol=5)
        pause = self.sleep if sleep is None else sleep
        waits = self.blocking if blocking is None else blocking
        limit = self.blocking_timeout if blocking_timeout is None else blocking_timeout

        begun_at = time.monotonic()
        while not self._try(value):
            if not waits or (limit is not None and time.monotonic() + pause > begun_at + limit):
                return False
            time.sleep(pause)
        self._local.value = value
        return True

    def release(self) -> None:
        """Releases the lock. Raises `LockLost` if it has expired, or if the caller has not taken it."""
        # After any other failure the caller may still hold the lock, and can release it again.
        self._if_owned(lambda transaction: transaction.delete(self.name))
        self._local.value = None

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        """Adds to the lock's time, or with `replace_ttl` sets it. Raises as `release` does."""
        if not self.timeout:
            raise _failure(raftmap.Error, "LockError", f"the lock {self.name!r} has no timeout to extend")
        ttl = additional_time if replace_ttl else additional_time + (self._found()[1] or 0)
        self._if_owned(lambda transaction: transaction.set(self.name, self._local.value, ttl=ttl))
        return True

    def reacquire(self) -> bool:
        """Gives the lock its whole timeout again."""
        return self.extend(self.timeout or 0, replace_ttl=True)

    def locked(self) -> bool:
        """Returns whether anyone holds the lock."""
        return self._found()[0] is not None

    def owned(self) -> bool:
        """Returns whether the caller holds the lock."""
        value = getattr(self._local, "value", None)
        return value is not None and self._found()[0] == value

    def __enter__(self) -> "CacheLock":  # noqa: PYI034 - `Self` needs Python 3.11.
        if not self.acquire():
            raise _failure(raftmap.Timeout, "LockError", f"the lock {self.name!r} was not free in time")
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    @failing_fast
    def _found(self) -> tuple[bytes | None, float | None]:
        found = self._location.map("bytes", reads="newest").get_with_ttl([self.name])
        return found.get(self.name, (None, None))

    @failing_fast
    def _try(self, value: bytes) -> bool:
        # A read spares the disk a sync for each poll.
        return not self.locked() and self._claim(value, self.timeout or None)

    @failing_fast
    def _if_owned(self, change: Callable[[raftmap.Transaction[bytes]], object]) -> None:
        value = getattr(self._local, "value", None)
        if value is None:
            raise _failure(raftmap.LockLost, "LockError", f"the lock {self.name!r} has not been acquired")

        def body(transaction: raftmap.Transaction[bytes]) -> None:
            if transaction.get(self.name) != value:
                message = (
                    f"the lock {self.name!r} has expired or was deleted: another process may have held it"
                )
                raise _failure(raftmap.LockLost, "LockNotOwnedError", message)
            change(transaction)

        self._location.map("bytes").transact(body)


def _failure(kind: type[raftmap.Error], name_in_redis: str, message: str) -> raftmap.Error:
    """Returns an exception of this kind. Where redis-py is installed, a project's `except` for its class catches it too."""
    try:
        theirs = getattr(importlib.import_module("redis.exceptions"), name_in_redis)
    except ImportError:
        return kind(message)
    error: raftmap.Error = type(kind.__name__, (kind, theirs), {"__module__": "raftmap"})(message)
    return error
