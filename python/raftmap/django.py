"""A cache backend for Django, which also serves its sessions. It has the calls of django-redis for plain values.

    CACHES = {"default": {"BACKEND": "raftmap.django.Cache", "LOCATION": "/srv/shop/map"}}

Like Django's own backends, it unpickles what it reads.
"""

import copy
import functools
import os
import re
import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any, cast

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache import caches
from django.core.cache.backends import base
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured

import raftmap

from ._backends import F, find_location, guarded, place_of
from ._cache_bound import bound_of
from ._cache_layout import ADDED, BULKY, COMPUTED, Entries, Entry, is_counter, kind_for, kind_of, unpack
from ._cache_lock import CacheLock
from ._cache_upgrade import OldEntries
from ._client import log
from ._sessions import UnreadSession, is_only_copy, is_session

_OWN_OPTIONS = {"MAX_ENTRIES", "CULL_FREQUENCY", "IGNORE_EXCEPTIONS", "SERIALIZER"}
_PICKLE_SERIALIZER = "django_redis.serializers.pickle.PickleSerializer"

# Memcached's rules for keys do not hold here, and a key may be a user's text. So only a filter that asks sees them.
warnings.filterwarnings("ignore", category=base.CacheKeyWarning, module=__name__, append=True)
# Django constructs a cache for each thread or request.
_warn_once = functools.cache(log.warning)


def start_member(alias: str = "default") -> raftmap.Map[Any]:
    """Starts the member that the `OPTIONS` of this cache describe, and returns its map. Call it in `wsgi.py`.

    Only this call creates a member in an empty directory, so a job that lacks the site's volume is a mere client.
    Any other process with these settings runs the member if the directory already holds one.
    """
    cache = caches[alias]
    if not (isinstance(cache, Cache) and cache._location.is_member):
        raise ImproperlyConfigured(
            f"start_member needs the cache {alias!r} to be a raftmap.django.Cache with a directory as its "
            "LOCATION, and with the OPTIONS id, members and identity"
        )
    return cache._location.start_member()


def _call(miss: object = None, **options: bool) -> Callable[[F], F]:
    """Makes a method fail fast in an outage. With `IGNORE_EXCEPTIONS`, a failure is logged and returns `miss`."""

    def decorate(method: F) -> F:
        run = guarded(method, **options)

        @functools.wraps(method)
        def call(self: "Cache", *arguments: Any, **named: Any) -> Any:
            try:
                return run(self, *arguments, **named)
            except raftmap.Error as error:
                # Django would try a new session 10,000 times, and a logout would leave its session valid.
                key = arguments[0] if arguments else named.get("key")
                if not self._ignores_exceptions or any(map(is_session, key if type(key) is list else [key])):
                    raise
                log.warning(
                    "the cache's %s has failed, which is ignored: %s", method.__name__.strip("_"), error
                )
                return copy.copy(miss)

        return cast(F, call)

    return decorate


class Cache(BaseCache):
    """`OPTIONS` in lower case go to `raftmap.open`, `start` or `connect`.

    Entries from `set`, `set_many` and `get_or_set` are *disposable*, and so are values of more than 512 bytes from
    `add`. The map evicts them to make space for any other write. It never evicts sessions, locks, or other entries
    from `add` and `incr`.

    Caches that share a `LOCATION` are cleared, and bounded by `MAX_ENTRIES`, separately if their `KEY_PREFIX`
    differs. `MAX_ENTRIES` has no default, and counts only disposable entries. Beyond it, the oldest third goes, or
    the share that `CULL_FREQUENCY` gives. A value above 1,000 is checked only occasionally, and may be exceeded by
    a few percent.

    If nothing is left to evict, a write is dropped. As with memcached, `set` then removes the old value, `add`
    returns `False`, and `set_many` returns the key. `incr` and the write of a session raise instead. If the disk
    is so full that deletes fail too, the old value may stay.

    A map on a path has no timeout unless you set one. The setting `DJANGO_REDIS_IGNORE_EXCEPTIONS` is the default
    for the option `IGNORE_EXCEPTIONS`. Each ignored failure is logged. A session's failures are never
    ignored, because Django would log the user out, or confirm a logout that has not happened. The exception
    is a read under the engine `cached_db`, which Django then makes from its database.

    You can also open the map as a dict, with `raftmap.open`. The dict neither lists nor clears the cache's
    entries.

    Options for Redis, such as `CLIENT_CLASS`, are ignored with a warning. A `SERIALIZER` other than pickle is
    refused.
    """

    def __init__(self, location: Any, params: Mapping[str, Any]) -> None:
        super().__init__(params)
        self.key_prefix = str(params.get("KEY_PREFIX", ""))
        # The key of the latest session whose read has failed.
        self._unread: object = None
        options = params.get("OPTIONS", {})
        self._is_bounded = "MAX_ENTRIES" in options or "max_entries" in params
        of_all_caches = settings.configured and getattr(settings, "DJANGO_REDIS_IGNORE_EXCEPTIONS", False)
        self._ignores_exceptions = bool(options.get("IGNORE_EXCEPTIONS", of_all_caches))
        self._reverse_key = params.get("REVERSE_KEY_FUNCTION")

        of_map = {name: value for name, value in options.items() if not name.isupper()}
        try:
            if options.get("SERIALIZER", _PICKLE_SERIALIZER) != _PICKLE_SERIALIZER:
                raise ValueError(
                    "this backend pickles all values: remove the option SERIALIZER if you accept that"
                )
            place = place_of(location)
            self._location = find_location(place, of_map, OldEntries, "raftmap.django.start_member()")
            if self._location.is_path and not os.path.isabs(place):
                raise ValueError(
                    f"cron would find another map at {place!r}: make LOCATION absolute, as with BASE_DIR"
                )
        except (TypeError, ValueError) as error:
            raise ImproperlyConfigured(f"raftmap.django.Cache: {error}") from None

        if not self._location.is_path and re.search(r":(6379|11211)\b", place):
            _warn_once("the cache's LOCATION %r has the port of Redis or memcached: name raftmap's", place)
        if foreign := options.keys() - of_map.keys() - _OWN_OPTIONS:
            _warn_once("the cache ignores these OPTIONS: %s", ", ".join(sorted(foreign)))

    def validate_key(self, key: Any) -> None:
        for message in base.memcache_key_warnings(key):
            # Without a registry, Python does not remember each message.
            warnings.warn_explicit(message, base.CacheKeyWarning, __file__, 0, __name__)

    def _entries(self) -> Entries:
        return Entries(self._location, self.key_prefix)

    def _entry(self, key: Any, version: int | None) -> Entry:
        return self._entries().entry(self.make_and_validate_key(key, version=version))

    def _ttl(self, timeout: Any) -> Any:
        if timeout is DEFAULT_TIMEOUT:
            return self.default_timeout
        return timeout.total_seconds() if isinstance(timeout, timedelta) else timeout

    def _has_passed(self, timeout: Any) -> bool:
        return self._ttl(timeout) is not None and self._ttl(timeout) <= 0

    # Reading

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        data = self._read(key, version)
        self._unread = key if isinstance(data, Exception) else None
        if isinstance(data, Exception):
            return UnreadSession(data) if self._must_read(key) else default
        return default if data is None else unpack(data)

    def _read(self, key: Any, version: int | None) -> Any:
        """Returns the bytes of an entry, `None` if it is absent, or the error if it is a session that cannot be read."""
        try:
            return self._get(key, version)
        except (raftmap.Error, OSError) as error:
            if not is_session(key):
                raise
            if not self._must_read(key):
                log.warning("the cache's read of a session has failed, which is ignored: %s", error)
            return error

    def _must_read(self, session: Any) -> bool:
        """Returns whether the failed read of a session fails its request, and is not left to Django's database."""
        return bool(is_only_copy(session)) or not self._ignores_exceptions

    @_call(is_read=True)
    def _get(self, key: Any, version: int | None) -> Any:
        entry = self._entry(key, version)
        return entry.map.get(entry.key)

    @_call({}, is_read=True)
    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        given = {self._entry(key, version).key: key for key in keys}
        return {given[key]: unpack(data) for key, data in self._entries().map().get_many(given).items()}

    def has_key(self, key: Any, version: int | None = None) -> bool:
        data = self._read(key, version)
        if isinstance(data, Exception) and self._must_read(key):
            raise data
        return isinstance(data, bytes)

    def ttl(self, key: Any, version: int | None = None) -> int | None:
        """Returns the seconds until `key` expires: `None` if it never does, and 0 if it is absent."""
        milliseconds = self.pttl(key, version)
        return milliseconds and round(milliseconds / 1000)

    @_call(0, is_read=True)
    def pttl(self, key: Any, version: int | None = None) -> int | None:
        """As `ttl`, in milliseconds."""
        entry = self._entry(key, version)
        _, seconds = entry.map.get_with_ttl([entry.key]).get(entry.key, (None, 0))
        return None if seconds is None else round(seconds * 1000)

    @_call([], is_read=True)
    def keys(self, search: str, version: Any = None) -> list[str]:
        """Returns the keys that match a pattern in Redis's syntax, such as `user:*`."""
        names = [name for _, name in self._matching(search, version, self.key_prefix)]
        if self._reverse_key:
            return list(map(base.get_key_func(self._reverse_key), names))
        if version == "*":
            return [name.removeprefix(f"{self.key_prefix}:").partition(":")[2] for name in names]
        before_key = os.path.commonprefix([self.make_key(key, version) for key in "ab"])
        return [name.removeprefix(before_key) for name in names]

    def iter_keys(self, search: str, itersize: int | None = None, version: Any = None) -> Iterator[str]:
        return iter(self.keys(search, version))

    def _matching(self, pattern: str, version: Any, prefix: str) -> Iterator[tuple[str, str]]:
        escaped = re.sub(r"([*?\[\\])", r"\\\1", prefix)
        pattern = self.key_func(pattern, escaped, self.version if version is None else version)
        return Entries(self._location, prefix).matching(pattern)

    # Storing

    def _keep_bound(self, written: int) -> None:
        if self._is_bounded:
            head = self._entries().head
            bound_of(self._location, head, self._max_entries, self._cull_frequency).keep(written)

    @_call(False)
    def _store(
        self, key: Any, value: Any, ttl: Any, version: int | None, kind: bytes, exists: bool | None = None
    ) -> bool:
        """Stores an entry, unless `exists` is true or false and does not hold. Drops one that the map refuses."""
        entry, kind = self._entry(key, version), kind_for(key, kind)
        data = entry.pack(kind, value)

        def replace(transaction: raftmap.Transaction[bytes]) -> bool:
            if is_there := entry.key in transaction:
                transaction.set(entry.key, data, ttl=ttl)
            return is_there

        try:
            if exists is None:
                entry.map.set(entry.key, data, ttl=ttl)
            elif not (entry.map.transact(replace) if exists else entry.map.add(entry.key, data, ttl=ttl)):
                return False
        except raftmap.NotDone as error:
            if _is_refusal(error) and kind_for(key, COMPUTED) != COMPUTED:
                raise type(error)(f"a session of {len(data)} bytes could not be stored: {error}") from None
            self._drop(
                error, f"the {len(data)} bytes of {key!r:.200}", [] if exists is False else [key], version
            )
            return False
        if kind_of(data) in (COMPUTED, BULKY):
            self._keep_bound(1)
        return True

    def _drop(self, error: raftmap.NotDone, what: str, outdated: list[Any], version: int | None) -> None:
        """Logs a refused write, and deletes the values that it was to replace. Raises any other `error`."""
        if not _is_refusal(error):
            raise error
        # A member that does not serve yet is busy too.
        self._location.outage.note(error)
        self._location.outage.check()
        log.warning("the cache has dropped %s: %s", what, error)
        try:
            self._entries().map().delete_many([self._entry(key, version).key for key in outdated])
        except raftmap.NotDone as second:
            if not _is_refusal(second) or any(map(is_session, outdated)):
                raise
            log.warning("the cache may keep an old value in place of %s: %s", what, second)

    def set(
        self,
        key: Any,
        value: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        nx: bool = False,
        xx: bool = False,
    ) -> bool:
        """Returns whether the value was stored. With `nx` the key must be absent, and with `xx` it must exist."""
        if nx:
            return self.add(key, value, timeout, version)
        if self._has_passed(timeout):
            return self.delete(key, version)
        if self._unread is None or key != self._unread:
            return self._store(key, value, self._ttl(timeout), version, COMPUTED, xx or None)
        if self._must_read(key):
            # Django reads a session before it saves it, to see that no logout has ended it. That read has failed.
            return self._store(key, value, self._ttl(timeout), version, COMPUTED, True)

        # Django refills the cache with what its database has. A later save must not fail in silence.
        self._unread = None
        with suppress(raftmap.Error, OSError):
            return self._store(key, value, self._ttl(timeout), version, COMPUTED, xx or None)
        return False

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        if self._has_passed(timeout):
            return not self.has_key(key, version)
        return self._store(key, value, self._ttl(timeout), version, ADDED, False)

    def get_or_set(
        self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Unlike the inherited one, this does not call `add`, whose small entries are never evicted."""
        if (value := self.get(key, self._missing_key, version)) is not self._missing_key:
            return value
        value = default() if callable(default) else default
        if not self._has_passed(timeout):
            self._store(key, value, self._ttl(timeout), version, COMPUTED, False)
        return self.get(key, value, version)

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        if self._has_passed(timeout):
            self.delete_many(data, version)
            return []
        failed = self._set_many(list(data), data, self._ttl(timeout), version)
        return list(data) if failed is None else failed

    @_call()
    def _set_many(self, keys: list[Any], data: Mapping[Any, Any], ttl: Any, version: int | None) -> list[Any]:
        entries, rows = self._entries(), {}
        for key in keys:
            entry = entries.entry(self.make_and_validate_key(key, version=version))
            rows[entry.key] = entry.pack(kind_for(key, COMPUTED), data[key])
        try:
            entries.map().update(rows, ttl=ttl)
        except raftmap.Error as error:
            # An update that has stored some rows has the refusal as its cause.
            refusal = error if isinstance(error, raftmap.NotDone) else error.__cause__
            if isinstance(refusal, (raftmap.Full, raftmap.TooLarge)):
                return [key for key in keys if not self._store(key, data[key], ttl, version, COMPUTED)]
            if not isinstance(refusal, raftmap.NotDone):
                raise
            self._drop(refusal, f"{len(keys)} entries", keys, version)
            return keys
        self._keep_bound(len(rows))
        return []

    # Changing

    @_call()
    def incr(
        self, key: Any, delta: Any = 1, version: int | None = None, ignore_key_check: bool = False
    ) -> Any:
        """With `ignore_key_check`, an absent key counts as 0, and never expires."""
        entry = self._entry(key, version)
        if isinstance(delta, str) and re.fullmatch(r"-?\d+", delta):
            delta = int(delta)

        def add_any_number(transaction: raftmap.Transaction[bytes]) -> Any:
            value = (
                unpack(transaction.get(entry.key, b"0") if ignore_key_check else transaction[entry.key])
                + delta
            )
            transaction.set(entry.key, entry.pack(ADDED, value), keep_ttl=True)
            return value

        def add() -> Any:
            try:
                if is_counter(delta) and not entry.long_name:
                    return entry.entries.map("json").incr(entry.key, delta, create=ignore_key_check)
            except raftmap.NotDone as error:
                # The map adds only to digits of 64 bits, but without a conflict between callers.
                if type(error) is not raftmap.NotDone or error.retryable:
                    raise
            return entry.map.transact(add_any_number)

        try:
            return add()
        except KeyError:
            raise ValueError(f"Key '{key}' not found") from None

    @_call(False)
    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        if self._has_passed(timeout):
            return self.delete(key, version)
        entry = self._entry(key, version)
        try:
            return entry.map.touch(entry.key, self._ttl(timeout))
        except raftmap.NotDone as error:
            self._drop(error, f"the new timeout of {key!r:.200}", [], version)
            return False

    def persist(self, key: Any, version: int | None = None) -> bool:
        """Lets `key` never expire. Returns whether it had a timeout."""
        return bool(self.pttl(key, version)) and self.touch(key, None, version)

    def expire(self, key: Any, timeout: Any, version: int | None = None) -> bool:
        return self.touch(key, timeout, version)

    def pexpire(self, key: Any, timeout: Any, version: int | None = None) -> bool:
        return self.touch(key, timeout / 1000 if isinstance(timeout, (int, float)) else timeout, version)

    def expire_at(self, key: Any, when: float | datetime, version: int | None = None) -> bool:
        seconds = when.timestamp() if isinstance(when, datetime) else when
        return self.touch(key, seconds - time.time(), version)

    def pexpire_at(self, key: Any, when: float | datetime, version: int | None = None) -> bool:
        return self.expire_at(key, when if isinstance(when, datetime) else when / 1000, version)

    @_call()
    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Unlike the inherited one, this keeps the timeout."""
        version = self.version if version is None else version
        entry = self._entry(key, version)
        if not (found := entry.map.get_with_ttl([entry.key])):
            raise ValueError(f"Key '{key}' not found")

        data, ttl = found[entry.key]
        if ttl != 0 and not self._store(key, unpack(data), ttl, version + delta, kind_of(data)):
            raise raftmap.Full(
                f"the map did not take the new version of '{key}', so the old one stays: raise its quota"
            )
        entry.map.delete(entry.key)
        return version + delta

    def lock(
        self,
        key: Any,
        version: int | None = None,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        thread_local: bool = True,
    ) -> CacheLock:
        """Returns a lock that ends `timeout` seconds after it was taken.

        With `timeout=None`, the lock outlives a killed holder. Ctrl-C or an outage can also leave the lock
        held. Its errors are `raftmap.Timeout` and `raftmap.LockLost`. If redis-py is installed, its exception
        classes catch them too.
        """
        name = self.make_and_validate_key(key, version=version)
        place = self._location, lambda: self._entries().entry(name), name
        return CacheLock(*place, timeout, sleep, blocking, blocking_timeout, thread_local)

    # Removing

    @_call(False)
    def delete(self, key: Any, version: int | None = None) -> bool:
        entry = self._entry(key, version)
        return entry.map.delete(entry.key)

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> int | None:
        """Returns how many of `keys` existed just before, or `None` if there are no `keys`."""
        return self._delete_many(keys, version) if (keys := list(keys)) else None

    @_call(0)
    def _delete_many(self, keys: list[Any], version: int | None) -> int:
        stored, entries = [self._entry(key, version).key for key in keys], self._entries().map()
        count = len(entries.get_with_ttl(stored))
        entries.delete_many(stored)
        return count

    @_call(0)
    def delete_pattern(
        self, pattern: str, version: Any = None, prefix: str | None = None, itersize: int | None = None
    ) -> int:
        """Removes the keys that `keys` would return, and returns their number."""
        stored = [
            key for key, _ in self._matching(pattern, version, self.key_prefix if prefix is None else prefix)
        ]
        self._entries().map().delete_many(stored)
        return len(stored)

    @_call()
    def clear(self) -> None:
        """Removes the entries with this cache's `KEY_PREFIX`, of all versions."""
        self._entries().map().clear(self._entries().head)


def _on_thread(name: str) -> Callable[..., Any]:
    async def call(self: Cache, *arguments: Any, **named: Any) -> Any:
        return await sync_to_async(getattr(self, name))(*arguments, **named)

    return call


# The inherited ones make a call for each key or step. That loses increments, timeouts and failures.
for _name in "get_many", "get_or_set", "set_many", "incr", "incr_version", "delete_many":
    setattr(Cache, f"a{_name}", _on_thread(_name))


def _is_refusal(error: raftmap.NotDone) -> bool:
    """Returns whether the map has answered that it cannot take a write. A cluster is first busy, and then full."""
    is_busy = error.retryable and not isinstance(error, raftmap.Timeout)
    return is_busy or isinstance(error, (raftmap.Full, raftmap.TooLarge))
