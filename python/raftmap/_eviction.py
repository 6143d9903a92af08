"""Evicts the entries of all Django caches in a map, since the map itself never drops a key.

Within a kind of entry, the oldest write goes first. Computed entries go when the map passes the *mark*, a share of its
quota, or has refused a write. *State* is what cannot be computed again: added entries and sessions. It goes only for other
state, and only when it passes the mark of its *room*, the part of the quota that the program's own keys leave. Locks never go.

Only some writes check the size, and an eviction frees a share of it, so a write costs the same at any size. One process
evicts at a time, on a thread, so that a caller can stop waiting for a large cache.
"""

import functools
import math
import random
import threading
import time
from collections.abc import Callable, Mapping
from typing import TypeVar

import raftmap

from ._backends import Location
from ._cache_layout import ALL_CACHES, BULKY, COMPUTED, FIRST_BYTES
from ._client import log
from ._wait import block

T = TypeVar("T")

# The mark, and the shares down to which computed entries and state go. The map warns from 0.8 on.
_MARK, _LOW_MARK, _STATE_LOW_MARK = 0.75, 0.65, 0.7
# The share of the quota that computed and bulky entries keep. Evicting that would gain little.
_KEPT_SHARE = 0.02
# The share of the room that counters and sessions keep, so that a flood of sessions resets no rate limit.
_KIND_SHARE = 0.1
# The share of the quota by which a map above the mark grows between two evictions.
_STEP_SHARE = 0.01
# The checks that are made while writes add up to the quota, and to `MAX_ENTRIES`.
_QUOTA_CHECKS, _COUNT_CHECKS = 400, 200
# Up to this `MAX_ENTRIES`, each write counts the entries.
_EXACT_ENTRIES_MAX = 1000
# What the quota counts for an entry besides its value and the three copies of its key.
_ENTRY_BYTES = 300
# A write that has succeeded waits for an eviction for this share of its time.
_SHARE_OF_WAIT = 0.2
# After a search that has found nothing to evict, refused writes do not search for a second, plus this many times as long.
_PAUSE_RATIO = 10

# Chance needs no count that all workers share. A view may seed the generator of the module.
_random = random.Random()


class Evictor:
    """Evicts for the writes of this process to one map. A `size` is at least what the quota counts for a write."""

    def __init__(self, location: Location) -> None:
        self._location = location
        self._quota = 1 << 20
        # The least size of the map since the last eviction.
        self._least_used = 0
        # Until when a refused write does not search, by its kind.
        self._pause_ends: dict[bytes, float] = {}

    def write(
        self,
        write: Callable[[], T],
        rows: Mapping[str, bytes],
        kind: bytes,
        bound: tuple[str, int, int] | None = None,
    ) -> T:
        """Calls `write`, which stores `rows`, and then keeps the map below its mark, and the cache to its `bound`."""
        size = sum(len(data) + 3 * len(key) + _ENTRY_BYTES for key, data in rows.items())
        result = self._write_until_it_fits(write, size, kind)
        if result is not False:
            self._pause_ends.clear()
            try:
                self._keep_below_mark(size, kind)
                if bound:
                    self._keep_to(*bound, len(rows), kind)
            except raftmap.Error as error:
                # The write itself has succeeded.
                self._location.outage.note(error)
        return result

    def _write_until_it_fits(self, write: Callable[[], T], size: int, kind: bytes) -> T:
        end, is_retry = time.monotonic() + self._location.patience, False
        while True:
            try:
                return write()
            except raftmap.Full:
                if not self._pause_ends.get(kind, -math.inf) < time.monotonic() < end:
                    raise

            def evict(has_waited: bool, is_retry: bool = is_retry) -> bool:
                # After a wait, another process has probably made the space.
                return (has_waited and not is_retry) or self._evict(size, kind, is_refused=True)

            begun_at = time.monotonic()
            if not self._run(evict, end - begun_at, is_awaited=True):
                now = time.monotonic()
                self._pause_ends[kind] = now + 1 + _PAUSE_RATIO * (now - begun_at)
                return write()
            is_retry = True

    def _keep_below_mark(self, size: int, kind: bytes) -> None:
        if _random.random() * self._quota < size * _QUOTA_CHECKS:
            used, limit = self._used_and_limit()
            self._least_used = min(self._least_used, used)
            if used > max(_MARK * limit, self._least_used + _STEP_SHARE * limit):
                self._run(lambda _: self._evict(size, kind, is_refused=False), self._location.patience)

    def _keep_to(self, head: str, bound: int, divisor: int, written: int, kind: bytes) -> None:
        """Keeps the cache under `head` to `MAX_ENTRIES`, and spares the `written` newest entries."""

        def evict(_has_waited: bool) -> bool:
            survey = block(self._map._reader().survey(head, FIRST_BYTES))
            computed, *state, locks = (count for count, _ in survey.totals())
            room = bound - sum(state) - locks
            if computed > room:
                older = max(0, computed - (0 if kind != COMPUTED else min(written, max(room, 1))))
                goals = [min(older, max(computed - room, older // max(divisor, 1)))]
                if kind != COMPUTED and room < 0:
                    goals += _of_state(max(-room, bound // 16), state, [max(1, _KIND_SHARE * bound)] * 3)
                _report(block(survey.remove_oldest([(goal, 0) for goal in goals])), "MAX_ENTRIES")
            return True

        is_due = bound <= _EXACT_ENTRIES_MAX or _random.random() * bound < written * _COUNT_CHECKS
        if is_due and len(self._map.keys(head)) > bound:
            self._run(evict, self._location.patience)

    @property
    def _map(self) -> raftmap.Map[bytes]:
        return self._location.map("bytes", "newest")

    def _used_and_limit(self) -> tuple[int, int]:
        used, limit = self._map.quota()
        self._quota = limit or 1 << 62
        return used, self._quota

    def _evict(self, size: int, kind: bytes, is_refused: bool) -> bool:
        """Evicts down to the low marks, and returns whether it has removed anything."""
        used, limit = self._used_and_limit()
        survey = block(self._map._reader().survey(ALL_CACHES, FIRST_BYTES))
        computed, *state, _ = (size for _, size in survey.totals())
        # What has come or gone during the survey must not count as the program's own keys.
        used = min(used, self._used_and_limit()[0])

        goals = [used - _LOW_MARK * limit]
        if is_refused:
            # Far below the quota, the disk is full.
            goals[0] = max(goals[0] + size, computed / 3)
        else:
            goals[0] = min(goals[0], computed - max(_KEPT_SHARE * limit, size))

        room, needed = limit - (used - computed - sum(state)), sum(state) + size * is_refused
        if kind != COMPUTED and needed > _MARK * room and size < _STATE_LOW_MARK * room:
            small = max(_KIND_SHARE * room, size * (not is_refused))
            kept = [_KEPT_SHARE * room, *[math.inf if kind == BULKY else small] * 2]
            goals = [computed, *_of_state(needed - _STATE_LOW_MARK * room, state, kept)]

        removed = block(survey.remove_oldest([(0, max(0, math.ceil(goal))) for goal in goals]))
        _report(removed, "the map's quota, or let its other keys take less")
        self._least_used = self._used_and_limit()[0]
        return any(removed)

    def _run(self, evict: Callable[[bool], bool], seconds: float, is_awaited: bool = False) -> bool:
        """Runs `evict` while no other process evicts, and returns whether it has succeeded in time.

        `is_awaited` tells whether a write needs the space, and so waits for such a process. `evict` is told if it has.
        """
        results = []

        def run() -> None:
            lock = self._map.lock("evicting", timeout=max(0.0, seconds))
            try:
                try:
                    is_first = lock.acquire(blocking=False)
                except raftmap.Full:
                    # A full disk takes no lock, but still takes removals.
                    return results.append(evict(False))
                if is_first or (is_awaited and lock.acquire()):
                    try:
                        results.append(evict(not is_first))
                    finally:
                        lock.release()
            except raftmap.Error as error:
                log.warning("the cache could not evict: %s", error)

        thread = threading.Thread(target=run, name="raftmap-evict", daemon=True)
        try:
            thread.start()
        except RuntimeError:
            # Python 3.12 starts no thread at its exit.
            run()
        else:
            thread.join(seconds if is_awaited else seconds * _SHARE_OF_WAIT)
        return any(results)


evictor_of = functools.cache(Evictor)


def _of_state(excess: float, amounts: list[int], kept: list[float]) -> list[int]:
    """Divides `excess` among the kinds of state, in their order. Each keeps its part of `kept`."""
    goals: list[int] = []
    for amount, least in zip(amounts, kept, strict=True):
        goals.append(math.floor(max(0, min(math.ceil(excess) - sum(goals), amount - least))))
    return goals


def _report(removed: list[int], remedy: str) -> None:
    if any(removed[1:]):
        text = "the cache had only state to evict, and has removed %d added entries and %d sessions: raise %s"
        log.warning(text, sum(removed[1:3]), removed[3], remedy)
