"""A cache backend for Django, which also serves its sessions.

    CACHES = {"default": {"BACKEND": "raftmap.django.Cache", "LOCATION": "data/cache"}}

Like Django's own backends, it unpickles what it reads.
"""

import pickle
import random
from collections.abc import Iterable, Mapping
from typing import Any

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

import raftmap

from ._backends import open_location, storable


class _Pickles:
    """Keeps integers as digits, so that the command can read counters."""

    def dumps(self, value: object) -> bytes:
        is_counter = type(value) is int and value.bit_length() < 64
        return b"%d" % value if is_counter else pickle.dumps(value, protocol=5)  # type: ignore[str-format]

    def loads(self, data: bytes) -> Any:
        return pickle.loads(data) if data.startswith(pickle.PROTO) else int(data)


_PICKLES = _Pickles()


class Cache(BaseCache):
    """`OPTIONS` in lower case go to `raftmap.open`, `start` or `connect`. Only `MAX_ENTRIES` makes it evict."""

    def __init__(self, location: Any, params: Mapping[str, Any]) -> None:
        super().__init__(params)
        options = params.get("OPTIONS", {})
        self._evicts = "MAX_ENTRIES" in options or "max_entries" in params
        own = {
            name: value for name, value in options.items() if name not in ("MAX_ENTRIES", "CULL_FREQUENCY")
        }
        self._map = open_location(location, {**own, "values": _PICKLES}).within("django/")

    def _key(self, key: Any, version: int | None) -> str:
        return storable(self.make_and_validate_key(key, version=version))

    def _ttl(self, timeout: Any) -> Any:
        return self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout

    def _has_passed(self, timeout: Any) -> bool:
        return self._ttl(timeout) is not None and self._ttl(timeout) <= 0

    def _make_room(self, *written: str) -> None:
        """Evicts a random part of the other entries, as the file backend does, unless the `written` keys fit."""
        if not self._evicts or len(self._map) + len(written) <= self._max_entries:
            return
        keys = set(self._map)
        excess = len(keys.union(written)) - self._max_entries
        if excess > 0:
            others = list(keys.difference(written))
            share = len(keys) // self._cull_frequency if self._cull_frequency else len(keys)
            self._map.delete_many(random.sample(others, min(max(share, excess), len(others))))

    def _store(self, key: str, value: Any, timeout: Any) -> bool:
        try:
            self._map.set(key, value, ttl=self._ttl(timeout))
        except raftmap.TooLarge:
            # As with memcached, the old value must not outlive the write that has failed.
            self._map.delete(key)
            return False
        return True

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        return self._map.get(self._key(key, version), default)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        given = {self._key(key, version): key for key in keys}
        return {given[key]: value for key, value in self._map.get_many(given).items()}

    def has_key(self, key: Any, version: int | None = None) -> bool:
        return self._key(key, version) in self._map

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        if self._has_passed(timeout):
            self.delete(key, version)
        else:
            stored = self._key(key, version)
            self._make_room(stored)
            self._store(stored, value, timeout)

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        if self._has_passed(timeout):
            self.delete_many(data, version)
            return []

        given = {self._key(key, version): key for key in data}
        self._make_room(*given)
        try:
            self._map.update({key: data[given[key]] for key in given}, ttl=self._ttl(timeout))
            failed = []
        except raftmap.TooLarge:
            failed = [given[key] for key in given if not self._store(key, data[given[key]], timeout)]
        if len(given) > self._max_entries:
            self._make_room()
        return failed

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        if self._has_passed(timeout):
            return not self.has_key(key, version)
        stored = self._key(key, version)
        self._make_room(stored)
        try:
            return self._map.add(stored, value, ttl=self._ttl(timeout))
        except raftmap.TooLarge:
            return False

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        if self._has_passed(timeout):
            return self.delete(key, version)
        return self._map.touch(self._key(key, version), self._ttl(timeout))

    def incr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        stored = self._key(key, version)

        def add(transaction: raftmap.Transaction[Any]) -> Any:
            value = transaction[stored] + delta
            transaction.set(stored, value, keep_ttl=True)
            return value

        try:
            return self._map.transact(add)
        except KeyError:
            raise ValueError(f"Key '{key}' not found") from None

    def delete(self, key: Any, version: int | None = None) -> bool:
        return self._map.delete(self._key(key, version))

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self._map.delete_many([self._key(key, version) for key in keys])

    def clear(self) -> None:
        self._map.clear()

    # The inherited one reads and then writes, which loses increments and the TTL.
    async def aincr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        return await sync_to_async(self.incr)(key, delta, version)

    # The inherited one reports no failure.
    async def aset_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        return await sync_to_async(self.set_many)(data, timeout, version)
