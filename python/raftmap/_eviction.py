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
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import TypeVar

import raftmap

from ._backends import Location, log
from ._cache_keys import OwnKeys, with_tagged_entries
from ._cache_lock import is_lock

T = TypeVar("T")

# The share of the quota at which a cache evicts. The map warns from 0.8 on.
_NEARLY_FULL = 0.75
# A write that is refused beyond this share has met the quota, and not a full disk.
_AT_QUOTA = 0.9
# The share of the quota that a cache keeps until a write is refused. Evicting that would gain little.
_KEPT_SHARE = 0.02
# A write that has succeeded waits for an eviction for this share of its time.
_SHARE_OF_WAIT = 0.2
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
# After a search that has found nothing to evict, refused writes do not search for a second, plus this many times as long.
_PAUSE_RATIO = 10
_KEYS_PER_READ = 64
_KEYS_PER_DELETE = 1024


@dataclass
class _Knowledge:
    """What a process has learned about one cache. Django makes a backend for each thread or request."""

    quota: int = 1 << 20
    # Until when a refused write does not search: one of a page, and one of a session.
    page_pause_end: float = -math.inf
    session_pause_end: float = -math.inf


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
        is_retry = False
        while True:
            try:
                return write()
            except raftmap.Full:
                known = self._known
                pause_end = known.session_pause_end if self.is_for_session else known.page_pause_end
                if not pause_end < time.monotonic() < self._end:
                    raise
                own = self.own_keys()
                if not self._run(
                    functools.partial(self._evict_for_write, own, is_retry), own, is_awaited=True
                ):
                    raise
            is_retry = True

    def after_write(self, keys: Collection[str], size: int) -> None:
        """Keeps the cache within its bounds, after `keys` were stored with `size` bytes."""
        self._known.session_pause_end = -math.inf
        if not self.is_for_session:
            self._known.page_pause_end = -math.inf

        try:
            if self.max_entries is not None and self._is_count_due(len(keys), self.max_entries):
                self._keep_to(self.max_entries, keys)
            if not self.is_for_session and self._is_check_due(
                size + len(keys) * _ENTRY_BYTES, self._known.quota
            ):
                self._keep_from_quota(keys)
        except raftmap.Error as error:
            # The write itself has succeeded.
            self.location.outage.note(error)
            log.debug("the size of the cache could not be checked: %s", error)

    def _is_check_due(self, added: int, bound: int) -> bool:
        # Chance needs no count that all workers share.
        return random.random() * bound < added * _CHECKS_PER_FILL

    def _is_count_due(self, added: int, bound: int) -> bool:
        return bound <= _EXACT_ENTRIES_MAX or self._is_check_due(added, bound)

    def _keep_to(self, bound: int, written: Collection[str]) -> None:
        own = self.own_keys()

        def evict_some() -> bool:
            if self._evict(own, spared=written, bound=bound):
                return True
            if self.is_for_session:
                return self._evict(own, of_sessions=True, spared=written, bound=bound)
            # The keys that were just written are too many by themselves.
            return len(written) > 1 and self._evict(own, bound=bound)

        def evict(_has_waited: bool) -> bool:
            while own.may_exceed(self._entries, bound) and evict_some():
                pass
            return True

        if own.may_exceed(self._entries, bound):
            self._run(evict, own, is_awaited=False)

    def _keep_from_quota(self, written: Collection[str]) -> None:
        used, limit = self._quota()
        if used > _NEARLY_FULL * limit:
            own, kept_bytes = self.own_keys(), _KEPT_SHARE * limit
            self._run(
                lambda _: self._evict(own, spared=written, kept_bytes=kept_bytes), own, is_awaited=False
            )

    def _quota(self) -> tuple[int, float]:
        used, limit = self._entries.quota()
        self._known.quota = limit or self._known.quota
        return used, limit or math.inf

    def _evict_for_write(self, own: OwnKeys, is_retry: bool, has_waited: bool) -> bool:
        used, limit = self._quota()
        is_at_quota = used > _AT_QUOTA * limit
        # Another process has probably made the space meanwhile.
        if has_waited and not is_at_quota and not is_retry:
            return True

        begun_at = time.monotonic()
        if self._evict(own):
            return True
        # All sessions might go in vain on a disk that other programs have filled, or if other keys exceed the quota.
        may_help = self.is_for_session and is_at_quota and limit > _ENTRY_BYTES
        if may_help and self._evict(own, of_sessions=True, kept_bytes=used - limit):
            return True

        now = time.monotonic()
        self._known.page_pause_end = now + 1 + _PAUSE_RATIO * (now - begun_at)
        if self.is_for_session:
            self._known.session_pause_end = self._known.page_pause_end
        return False

    def _run(self, evict: Callable[[bool], bool], own: OwnKeys, is_awaited: bool) -> bool:
        """Runs `evict` while no other process evicts, and returns whether it has succeeded in time.

        `is_awaited` tells whether a write needs the space, and so waits for such a process. `evict` is told if it has.
        """
        left = max(0.0, self._end - time.monotonic())
        results = []

        def run() -> None:
            lock = self._entries.lock(f"evicting/{own.head[:256]}", timeout=left)
            try:
                is_first = lock.acquire(blocking=False)
                if is_first or (is_awaited and lock.acquire()):
                    try:
                        results.append(evict(not is_first))
                    finally:
                        lock.release()
            except raftmap.Error as error:
                log.warning("the cache could not evict: %s", error)

        thread = threading.Thread(target=run, name="raftmap-evict", daemon=True)
        thread.start()
        thread.join(left if is_awaited else left * _SHARE_OF_WAIT)
        return any(results)

    def _evict(
        self,
        own: OwnKeys,
        *,
        of_sessions: bool = False,
        spared: Collection[str] = (),
        bound: int | None = None,
        kept_bytes: float = 0,
    ) -> bool:
        """Removes a share of the sessions, or of the other entries, and returns whether it has.

        With a `bound`, it does so only if the cache has more entries, and removes at least those. It removes none if all
        that it could take have less than `kept_bytes`.
        """
        total = itertools.count()
        keys = (key for key, _ in zip(own.among(self._entries), total, strict=False))
        sample, share = _sample(
            key for key in keys if own.is_session(key) == of_sessions and key not in spared
        )
        excess = 1 if bound is None else next(total) - bound
        if excess <= 0:
            return False

        by_ttl, size = self._by_ttl(sample)
        if not by_ttl or size / share < kept_bytes:
            return False

        victims = _choose(by_ttl, _SESSION_DIVISOR if of_sessions else self.cull_frequency, excess)
        remove(self._entries, victims)
        if of_sessions:
            remedy = "MAX_ENTRIES" if bound else "the map's quota, or let its other keys take less"
            log.warning(
                "the cache had only sessions to evict, and has ended %d: raise %s", len(victims), remedy
            )
        return True

    def _by_ttl(self, keys: list[str]) -> tuple[list[tuple[float, str]], int]:
        """Returns those of `keys` that exist and are no locks, each after its TTL and sorted, and their size."""
        found, size = [], 0
        for part in _parts(keys, _KEYS_PER_READ):
            for key, (data, ttl) in self._entries.get_with_ttl(part).items():
                if not is_lock(data):
                    found.append((math.inf if ttl is None else ttl, key))
                    size += len(data) + _ENTRY_BYTES
        return sorted(found), size


def remove(entries: raftmap.Map[bytes], keys: Iterable[str]) -> int:
    """Removes `keys`, with the entries that they tag. Returns the number of `keys`."""
    count = 0
    for part in _parts(keys, _KEYS_PER_DELETE):
        entries.delete_many(with_tagged_entries(part))
        count += len(part)
    return count


def _choose(by_ttl: list[tuple[float, str]], divisor: int, at_least: int) -> list[str]:
    """Returns the first keys: one in `divisor` or with 0 all, but only of the first one's kind, and `at_least`."""
    of_same_kind = sum(ttl <= 2 * by_ttl[0][0] + _SAME_KIND_SECONDS for ttl, _ in by_ttl)
    share = len(by_ttl) // max(divisor, 1)
    return [key for _, key in by_ttl[: max(min(share, of_same_kind), at_least)]]


def _sample(keys: Iterable[str]) -> tuple[list[str], float]:
    """Returns all `keys` if they are few, and otherwise a random part. Also returns the share of that part."""
    sample: list[str] = []
    chance = 1.0
    for seen, key in enumerate(keys):
        if random.random() < chance:
            sample.append(key)
            if len(sample) > _SAMPLE_KEYS + seen // _SAMPLE_DIVISOR:
                chance /= 2
                sample = [kept for kept in sample if random.random() < 0.5]
    return sample, chance


def _parts(keys: Iterable[str], length: int) -> Iterator[list[str]]:
    rest = iter(keys)
    while part := list(itertools.islice(rest, length)):
        yield part
