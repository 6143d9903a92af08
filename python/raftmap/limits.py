"""A storage for `limits`, and so for Flask-Limiter and slowapi. Importing this module registers its scheme.

    import raftmap.limits
    limiter = Limiter(get_remote_address, app=app, storage_uri="raftmap://data/limits")

All three strategies are exact: a hit is checked and counted in one write.

The program's own dict does not see the counts. A fixed window ends when its key expires, which may be slightly
late. A moving window holds about 45,000 hits. Counts are never evicted, so if the map is full, the first request
from a new client raises an exception.

With the option `members`, the storage runs a member if the directory holds one, and is otherwise a client.
`raftmap.start` creates the member, so call it in a module that only the web server loads:

    members = {1: "web-1:7001", 2: "web-2:7001", 3: "web-3:7001"}
    options = {"id": 1, "members": members, "identity": "secret"}  # each machine has its own id
    limiter = Limiter(get_remote_address, app=app, storage_uri="raftmap://data/member", storage_options=options)

    raftmap.start("data/member", **options)  # in wsgi.py

When all members are running, create the cluster once with `raftmap init`.
"""

import functools
import re
import time
from collections.abc import Callable
from typing import Any, ClassVar

import limits
import limits.storage.base
from limits.storage import MovingWindowSupport
from limits.storage import Storage as BaseStorage

import raftmap

from ._backends import find_location, guarded, hash_if_long, place_of
from ._upgrade import Bytes, OldKeys

if tuple(map(int, re.findall(r"\d+", limits.__version__)[:2])) < (3, 13):
    raise ImportError(f"raftmap.limits needs limits 3.13 or later, not {limits.__version__}: upgrade it")

# `limits` has the sliding window counter from 4.1 on. The second class says that its periods follow the clock.
_SLIDING_WINDOW_BASES: Any = [
    getattr(limits.storage.base, name)
    for name in ("SlidingWindowCounterSupport", "TimestampedSlidingWindow")
    if hasattr(limits.storage.base, name)
]
_read = functools.partial(guarded, is_read=True)
_STRATEGIES = "fixed/", "moving/", "sliding/"


class _OldCounts(OldKeys):
    prefix = "limits/"

    def converter(self, old: Bytes) -> Callable[[str, bytes], dict[str, bytes] | None]:
        return lambda key, data: {key: data} if key.startswith(_STRATEGIES) else None


class Storage(BaseStorage, MovingWindowSupport, *_SLIDING_WINDOW_BASES):  # type: ignore[misc]
    """The storage options go to `raftmap.open`, `start` or `connect`."""

    STORAGE_SCHEME: ClassVar[list[str]] = ["raftmap"]
    base_exceptions = raftmap.Error

    def __init__(self, uri: str, wrap_exceptions: bool = False, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._location = find_location(place_of(uri), options, _OldCounts, "raftmap.start")

    @property
    def _map(self) -> raftmap.Map[Any]:
        return self._location.map("json")

    def check(self) -> bool:
        try:
            self._probe()
        except raftmap.Error:
            return False
        return True

    @guarded
    def _probe(self) -> None:
        self._map.get("check")

    @guarded
    def reset(self) -> int:
        count = sum(len(self._map.keys(strategy)) for strategy in _STRATEGIES)
        for strategy in _STRATEGIES:
            self._map.clear(strategy)
        return count

    @guarded
    def clear(self, key: str) -> None:
        self._map.delete_many(_key(strategy, key) for strategy in _STRATEGIES)

    # A fixed window is a counter with a TTL.

    @guarded
    def incr(self, key: str, expiry: int, amount: int = 1, *, elastic_expiry: bool = False) -> int:
        count = self._map.incr(_key("fixed/", key), amount, ttl=expiry)
        # Only `limits` before 5 has this strategy, in which each hit begins the window anew.
        if elastic_expiry:
            self._map.touch(_key("fixed/", key), expiry)
        return count

    @_read
    def get(self, key: str) -> int:
        count: int = self._map.get(_key("fixed/", key), 0)
        return count

    @_read
    def get_expiry(self, key: str) -> float:
        try:
            return time.time() + (self._map.ttl(_key("fixed/", key)) or 0)
        except KeyError:
            return time.time()

    # A moving window is a list with the time and the amount of each hit.

    @guarded
    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        def hit(transaction: raftmap.Transaction[Any]) -> bool:
            hits = [*_recent(transaction.get(_key("moving/", key), []), expiry), [time.time(), amount]]
            fits = sum(count for _, count in hits) <= limit
            if fits:
                transaction.set(_key("moving/", key), hits, ttl=expiry)
            return fits

        return self._map.transact(hit)

    @_read
    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        hits = _recent(self._map.get(_key("moving/", key), []), expiry)
        return min((at for at, _ in hits), default=time.time()), sum(count for _, count in hits)

    # A sliding window counter has the counts of two periods, by the periods' numbers.

    @guarded
    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        def hit(transaction: raftmap.Transaction[Any]) -> bool:
            period, previous, current, left = _periods(transaction.get(_key("sliding/", key), {}), expiry)
            fits = int(previous * left / expiry) + current + amount <= limit
            if fits:
                counts = {str(period - 1): previous, str(period): current + amount}
                transaction.set(_key("sliding/", key), counts, ttl=left + expiry)
            return fits

        return self._map.transact(hit)

    @_read
    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        _, previous, current, left = _periods(self._map.get(_key("sliding/", key), {}), expiry)
        return previous, left if previous else 0.0, current, left + expiry

    @guarded
    def clear_sliding_window(self, key: str, expiry: int) -> None:
        self._map.delete(_key("sliding/", key))


def _key(strategy: str, key: str) -> str:
    return strategy + (hash_if_long(key) or key)


def _recent(hits: list[Any], expiry: int) -> list[Any]:
    since = time.time() - expiry
    return [hit for hit in hits if hit[0] >= since]


def _periods(counts: dict[str, int], expiry: int) -> tuple[int, int, int, float]:
    """Returns the number of the current period, the counts of the previous and of this one, and its time left."""
    now = time.time()
    # Another machine's clock may be ahead, and its counts must not be dropped.
    period = max([int(now // expiry), *map(int, counts)])
    left = min(expiry, (period + 1) * expiry - now)
    return period, counts.get(str(period - 1), 0), counts.get(str(period), 0), left
