"""Moves a backend's keys out of the mapping, where 0.8.0 and earlier releases stored them, to the hidden keys.

One process moves the keys, once, and the others wait for it. The hidden key `layout` tells whether that is done.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import suppress

import raftmap

from ._client import log

Bytes = raftmap.Map[bytes]

# The values of `layout`. Release 0.9.0 also stored two steps on the way.
_MOVED, _UNDER_WAY = b"2", (b"2 announced", b"2 moving")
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

    def check(self, old: Bytes) -> None:
        """Raises if this process would move an only copy to where its owner does not look."""

    def make_space(self, old: Bytes, hidden: Bytes) -> None:
        """Removes what can be computed again."""


class Upgrade:
    """The move in one map."""

    def __init__(self, keys: OldKeys) -> None:
        self.is_done = False
        self._keys = keys
        self._has_made_space = False

    def finish(self, hidden_with: Callable[[str | None], Bytes]) -> None:
        """Moves the old keys, unless that is done. Raises `Full` if the quota has no space for it.

        `hidden_with` returns the hidden keys with these `reads`, or for `None` with the backend's own.
        """
        # A move is never undone, so a read that needs no leader can prove it.
        hidden = hidden_with(None)
        if _is_moved(hidden):
            self.is_done = True
        elif hidden._client.read_only:
            self._check_nothing_to_move(self._old_keys(hidden))
        else:
            hidden = hidden_with("newest")
            self._move_with_lock(self._old_keys(hidden), hidden)
            self.is_done = True

    def _old_keys(self, hidden: Bytes) -> Bytes:
        return raftmap.Map(hidden._client, "bytes", self._keys.prefix)

    def _check_nothing_to_move(self, old: Bytes) -> None:
        convert = self._keys.converter(old)
        if any(convert(key, data) for key, data in old.items()):
            raise raftmap.ReadOnly(
                f"the keys under {self._keys.prefix!r} have the layout of raftmap 0.8.0, and must be moved: "
                "make one call without read_only=True"
            )

    def _move_with_lock(self, old: Bytes, hidden: Bytes) -> None:
        with hidden.lock("moving the keys of 0.8.0", ttl=5, timeout=hidden._client.timeout) as lock:
            try:
                self._move(old, hidden, lock)
            except raftmap.Full:
                # No call can add an entry before the move, so a second search would find nothing.
                if self._has_made_space:
                    raise
                self._keys.make_space(old, hidden)
                self._has_made_space = True
                self._move(old, hidden, lock)

    def _move(self, old: Bytes, hidden: Bytes, lock: raftmap.Lock) -> None:
        def store(rows: list[tuple[str, bytes, float | None]]) -> None:
            def body(transaction: raftmap.Transaction[bytes]) -> None:
                for key, data, ttl in rows:
                    transaction.set(key, data, ttl=ttl)

            hidden.transact(body, holding=lock)

        if _is_moved(hidden):
            return
        self._keys.check(old)
        used, limit = old.quota()
        after_move = used + _GROWTH_BYTES * len(old)
        spare = (limit or math.inf) - after_move
        if old and spare < _SPARE_BYTES_MIN:
            raise raftmap.Full(
                f"moving the keys of raftmap 0.8.0 needs a quota of {after_move + 2 * _SPARE_BYTES_MIN} bytes: "
                "set it with `raftmap quota`"
            )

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
        # Without this record, the next process only looks for old keys again.
        with suppress(raftmap.Full):
            store([("layout", _MOVED, None)])


def _is_moved(hidden: Bytes) -> bool:
    layout = hidden.get("layout")
    if layout not in (None, _MOVED, *_UNDER_WAY):
        raise raftmap.NotDone(f"the keys have the layout {layout!r} of a later release: upgrade raftmap")
    return layout == _MOVED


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
