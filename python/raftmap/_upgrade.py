"""Moves a backend's keys out of the mapping, where 0.8.0 and earlier releases stored them, to the hidden keys.

While a process of 0.8.0 uses the map, all calls use the old keys, so that old and new workers agree on each login and
count. Then one process moves the keys, once, and the others wait for it. The hidden key `layout` tells how far that is.
"""

import math
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

import raftmap

from ._client import log
from ._wait import block

T = TypeVar("T")
Bytes = raftmap.Map[bytes]

# The values of `layout`. After the announcement no call begins on the old keys, and those under way get time to end.
_ANNOUNCED, _MOVING, _MOVED = b"2 announced", b"2 moving", b"2"
_GRACE_SECONDS = 0.25
_POLL_SECONDS = 0.05
_SPACE_CHECK_SECONDS = 60
# The quota counts about so much for a hidden pair besides its key and value, and so much more than for the old pair.
_PAIR_BYTES, _GROWTH_BYTES = 400, 128
# A batch exists twice for a moment.
_BATCH_BYTES, _SPARE_BYTES_MIN = 256 << 10, 16 << 10


class OldKeys:
    """What earlier releases stored for one backend, in the map at `place`."""

    prefix = ""
    """What the backend's keys begin with, both in the mapping and among the hidden keys."""

    def __init__(self, place: str) -> None:
        self.place = place

    def converter(self, old: Bytes) -> Callable[[str, bytes], dict[str, bytes] | None]:
        """Returns a function that gives the hidden pairs for an old pair, or `None` for one of the program's own."""
        raise NotImplementedError

    def make_space(self, old: Bytes, hidden: Bytes) -> None:
        """Removes what can be computed again."""


class Upgrade:
    """The move in one map. `map_for` returns the handle for the old keys, or with `True` for the hidden ones."""

    def __init__(self, keys: OldKeys, map_for: Callable[[bool], Bytes]) -> None:
        self.is_done = False
        self._lacks_space_until = -math.inf
        # A map of 0.8.0 gets its hidden keys a moment after it is opened.
        self._first_wait = 0.5
        self._keys = keys
        self._map_for = map_for

    def finish(self, patience: float | None) -> bool:
        """Moves the keys, or returns `False` if it is too early. With `patience`, it waits, and then raises."""
        old, hidden = self._map_for(False), self._map_for(True)
        end, self._first_wait = time.monotonic() + (patience or self._first_wait), 0
        while not ((step := _step_of(hidden)) or _may_begin(hidden)):
            if time.monotonic() >= end:
                if patience is None:
                    return False
                raise raftmap.NotDone(
                    "a cache cannot be listed or cleared while a process of raftmap 0.8.0 uses its map: "
                    "upgrade all members, workers and other clients, and try again after a minute"
                )
            time.sleep(_POLL_SECONDS)

        if step is None and patience is None and time.monotonic() < self._lacks_space_until:
            return False
        try:
            if step != _MOVED:
                self._move_with_lock(old, hidden)
        except raftmap.Full as error:
            if patience is not None or _step_of(hidden):
                raise
            log.warning(
                "the backend keeps the keys of 0.8.0, and evicts nothing, for lack of space: %s", error
            )
            self._lacks_space_until = time.monotonic() + _SPACE_CHECK_SECONDS
            return False
        self.is_done = True
        return True

    def run_on_old_keys(self, call: Callable[[], T]) -> T:
        try:
            return call()
        finally:
            if _step_of(self._map_for(True)) not in (None, _ANNOUNCED):
                raise raftmap.UnknownOutcome("the upgrade from 0.8.0 has moved the keys during this call")

    def _move_with_lock(self, old: Bytes, hidden: Bytes) -> None:
        with hidden.lock("moving the keys of 0.8.0", ttl=5, timeout=hidden._client.timeout) as lock:
            try:
                self._move(old, hidden, lock)
            except raftmap.Full:
                self._keys.make_space(old, hidden)
                self._move(old, hidden, lock)

    def _move(self, old: Bytes, hidden: Bytes, lock: raftmap.Lock) -> None:
        def store(rows: list[tuple[str, bytes, float | None]]) -> None:
            def body(transaction: raftmap.Transaction[bytes]) -> None:
                for key, data, ttl in rows:
                    transaction.set(key, data, ttl=ttl)

            hidden.transact(body, holding=lock)

        step = hidden.get("layout")
        if step not in (None, _ANNOUNCED, _MOVING):
            return
        used, limit = old.quota()
        spare = (limit or math.inf) - used - _GROWTH_BYTES * len(old)
        if step is None and old:
            if spare < _SPARE_BYTES_MIN:
                raise raftmap.Full(
                    f"moving the keys needs a quota of {used + _GROWTH_BYTES * len(old) + _SPARE_BYTES_MIN} bytes: see `raftmap quota`"
                )
            store([("layout", _ANNOUNCED, None)])
            time.sleep(_GRACE_SECONDS)
        store([("layout", _MOVING, None)])

        # Nobody uses either kind of key meanwhile, so a batch that is stored again after a crash undoes nothing.
        convert = self._keys.converter(old)
        for keys in _batches(old, min(spare / 2, _BATCH_BYTES)):
            rows, moved = [], []
            for key, (data, ttl) in old.get_with_ttl(keys).items():
                if (pairs := convert(key, data)) is not None:
                    rows += [(*pair, ttl) for pair in pairs.items() if ttl != 0]
                    moved.append(key)
            try:
                store(rows)
            except raftmap.TooLarge:
                for key, data, ttl in rows:
                    try:
                        hidden.set(key, data, ttl=ttl)
                    except raftmap.TooLarge as error:
                        log.warning("the upgrade has dropped an entry at the limit of a value: %s", error)
            old.delete_many(moved)
        store([("layout", _MOVED, None)])


def _may_begin(hidden: Bytes) -> bool:
    handle = hidden._reader()
    return not hidden._client.read_only and block(handle.can_hide()) and block(handle.old_clients()) == 0


def _step_of(hidden: Bytes) -> bytes | None:
    step = hidden.get("layout") if block(hidden._reader().can_hide()) else None
    if step not in (None, _ANNOUNCED, _MOVING, _MOVED):
        raise raftmap.NotDone(f"the keys have the layout {step!r} of a later release: upgrade raftmap")
    return step


def _batches(old: Bytes, bytes_max: float) -> Iterator[list[str]]:
    keys: list[str] = []
    size = 0
    for key, data in old.items():
        size += (own := 3 * len(key) + len(data) + _PAIR_BYTES)
        if keys and size > bytes_max:
            yield keys
            keys, size = [], own
        keys.append(key)
    yield keys
