"""Evicts the entries of one Django cache, since the map itself never drops a key.

A cache evicts for three reasons: the map has refused a write, the map is near its quota, or the cache has more than
`MAX_ENTRIES`. Keeping away from the quota leaves space for sessions, for other caches and for the program's own keys.
Only some writes check the last two, so that a write costs the same at any size.

An eviction reads all of the cache's keys, and the TTLs of a sample. It removes a share of the sample, soonest first.
Sessions go last, and only for the sake of another session. One process evicts at a time, on a thread, so a caller
can stop waiting for a large cache.
"""

import functools
import itertools
import math
import random
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import TypeVar

import raftmap

from ._backends import Location, log
from ._cache_keys import OwnKeys, is_session, with_tagged_entries
from ._cache_lock import is_lock

T = TypeVar("T")

# The share of the quota at which a cache evicts, and that beyond which the quota must have been lowered.
_NEARLY_FULL = 0.9
_OVERFULL = 1.15
# The checks that are made while writes add up to the quota, or to `MAX_ENTRIES`.
_CHECKS_PER_FILL = 200
# Up to this `MAX_ENTRIES`, each write counts the entries.
_EXACT_ENTRIES_MAX = 1000
# What the quota counts for an entry besides its value, roughly.
_ENTRY_BYTES = 400
# A sample has up to this many keys, and one in so many of all keys.
_SAMPLE_KEYS = 8192
_SAMPLE_DIVISOR = 16
# One eviction removes one in so many sessions, whatever `CULL_FREQUENCY` is.
_SESSION_DIVISOR = 16
# One eviction keeps the entries that live more than twice as long as the first, plus these seconds.
_SAME_KIND_SECONDS = 60
# After a search that has found nothing to evict, the same search waits for these seconds.
_PAUSE_SECONDS = 1.0
_KEYS_PER_READ = 64
_KEYS_PER_DELETE = 1024


@dataclass
class _Knowledge:
    """What a process has learned about one cache. Django makes a backend for each thread or request."""

    quota: int = 1 << 20
    # When the latest search for a page, and for a session, found nothing.
    no_page_at: float = -math.inf
    no_session_at: float = -math.inf


@functools.cache
def _knowledge_of(location: Location, key_prefix: str) -> _Knowledge:
    return _Knowledge()


@dataclass
class Eviction:
    """Makes space for one write of a cache."""

    location: Location
    key_prefix: str
    own_keys: Callable[[], OwnKeys]
    max_entries: int | None
    cull_frequency: int
    is_for_session: bool

    def __post_init__(self) -> None:
        self._end = time.monotonic() + self.location.patience
        self._known = _knowledge_of(self.location, self.key_prefix)
        self._entries = self.location.map("bytes")

    def write(self, write: Callable[[], T]) -> T:
        """Calls `write` until it fits. Raises `Full` if nothing is left to evict, or the time is up."""
        while True:
            try:
                return write()
            except raftmap.Full:
                own = self.own_keys()
                if not self._run(functools.partial(self._evict_for_write, own), own, waits_for_other=True):
                    raise

    def after_write(self, count: int, size: int, last_key: str) -> None:
        """Keeps the cache within its bounds, after `count` entries with `size` bytes were stored."""
        try:
            if self.max_entries is not None and self._is_count_due(count, self.max_entries):
                self._keep_to(self.max_entries, last_key)
            if not self.is_for_session and self._is_check_due(size + count * _ENTRY_BYTES, self._known.quota):
                self._keep_from_quota(last_key)
        except raftmap.Error as error:
            # The write itself has succeeded.
            self.location.outage.note(error)
            log.debug("the size of the cache could not be checked: %s", error)

    def _is_check_due(self, added: int, bound: int) -> bool:
        # Chance needs no count that all workers share.
        return random.random() * bound < added * _CHECKS_PER_FILL

    def _is_count_due(self, added: int, bound: int) -> bool:
        return bound <= _EXACT_ENTRIES_MAX or self._is_check_due(added, bound)

    def _keep_to(self, bound: int, spared: str) -> None:
        own = self.own_keys()

        def evict() -> bool:
            while own.may_exceed(self._entries, bound):
                if not self._evict(own, self.is_for_session, spared, bound):
                    break
            return True

        if own.may_exceed(self._entries, bound) and not self._is_pausing(self.is_for_session):
            self._run(evict, own, waits_for_other=False)

    def _keep_from_quota(self, spared: str) -> None:
        own = self.own_keys()
        if self._share_of_quota() > _NEARLY_FULL and not self._is_pausing(False):
            self._run(lambda: self._evict(own, False, spared), own, waits_for_other=False)

    def _share_of_quota(self) -> float:
        used, limit = self._entries.quota()
        self._known.quota = limit or self._known.quota
        return used / limit if limit else 0

    def _evict_for_write(self, own: OwnKeys) -> bool:
        # On a disk that other programs have filled, or far beyond the quota, all sessions might go in vain.
        is_at_quota = _NEARLY_FULL < self._share_of_quota() < _OVERFULL
        return self._evict(own, self.is_for_session and is_at_quota)

    def _is_pausing(self, takes_sessions: bool) -> bool:
        searched_at = self._known.no_session_at if takes_sessions else self._known.no_page_at
        return time.monotonic() < searched_at + _PAUSE_SECONDS

    def _run(self, evict: Callable[[], bool], own: OwnKeys, waits_for_other: bool) -> bool:
        """Runs `evict` unless another process is evicting. Returns whether either has evicted, and in time."""
        left = self._end - time.monotonic()
        results = []

        def run() -> None:
            lock = self._entries.lock(f"evicting/{own.head[:256]}", timeout=max(0.0, left))
            try:
                is_first = lock.acquire(blocking=False)
                if is_first or (waits_for_other and lock.acquire()):
                    try:
                        results.append(evict() if is_first else True)
                    finally:
                        lock.release()
            except raftmap.Error as error:
                log.warning("the cache could not evict: %s", error)

        if left <= 0 and waits_for_other:
            return False
        thread = threading.Thread(target=run, name="raftmap-evict", daemon=True)
        thread.start()
        thread.join(max(0.0, left))
        return any(results)

    def _evict(self, own: OwnKeys, takes_sessions: bool, spared: str = "", bound: int | None = None) -> bool:
        """Removes a share of the entries, and any beyond `bound`. Returns whether there were any to remove."""
        for of_sessions in [False, True] if takes_sessions else [False]:
            total = itertools.count()
            keys = (key for key, _ in zip(own.among(self._entries), total, strict=False))
            sample = _sample(key for key in keys if is_session(key) == of_sessions and key != spared)
            excess = 1 if bound is None else next(total) - bound

            divisor = _SESSION_DIVISOR if of_sessions else self.cull_frequency
            if excess > 0 and (victims := _choose(self._by_ttl(sample), divisor, excess)):
                remove(self._entries, victims)
                if of_sessions:
                    log.warning("the cache is full of sessions, and has evicted the %d oldest", len(victims))
                return True

        self._known.no_page_at = time.monotonic()
        if takes_sessions:
            self._known.no_session_at = time.monotonic()
        return False

    def _by_ttl(self, keys: list[str]) -> list[tuple[float, str]]:
        """Returns those of `keys` that exist and are no locks, each after its TTL, sorted."""
        found = []
        for part in _parts(keys, _KEYS_PER_READ):
            for key, (data, ttl) in self._entries.get_with_ttl(part).items():
                if not is_lock(data):
                    found.append((math.inf if ttl is None else ttl, key))
        return sorted(found)


def remove(entries: raftmap.Map[bytes], keys: Iterable[str]) -> int:
    """Removes `keys`, with the entries that they tag. Returns the number of `keys`."""
    count = 0
    for part in _parts(keys, _KEYS_PER_DELETE):
        entries.delete_many(with_tagged_entries(part))
        count += len(part)
    return count


def _choose(by_ttl: list[tuple[float, str]], divisor: int, at_least: int) -> list[str]:
    """Returns the first keys: one in `divisor` or with 0 all, but only of the first one's kind, and `at_least`."""
    if not by_ttl:
        return []
    of_same_kind = sum(ttl <= 2 * by_ttl[0][0] + _SAME_KIND_SECONDS for ttl, _ in by_ttl)
    share = len(by_ttl) // max(divisor, 1)
    return [key for _, key in by_ttl[: max(min(share, of_same_kind), at_least)]]


def _sample(keys: Iterable[str]) -> list[str]:
    """Returns all `keys` if they are few, and otherwise a random part."""
    sample: list[str] = []
    chance = 1.0
    for seen, key in enumerate(keys):
        if random.random() < chance:
            sample.append(key)
            if len(sample) > _SAMPLE_KEYS + seen // _SAMPLE_DIVISOR:
                chance /= 2
                sample = [kept for kept in sample if random.random() < 0.5]
    return sample


def _parts(keys: Iterable[str], length: int) -> Iterator[list[str]]:
    rest = iter(keys)
    while part := list(itertools.islice(rest, length)):
        yield part
