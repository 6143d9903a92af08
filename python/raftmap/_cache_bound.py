"""Keeps the disposable entries of a Django cache to its `MAX_ENTRIES`. For space, the map's leader evicts them itself.

In a large cache only some writes count the entries, and a cull removes a share of them, so a write costs the same at
any size. A cull runs on a thread, so that a caller can stop waiting for it.
"""

import functools
import random
import threading

import raftmap

from ._backends import Location
from ._cache_layout import BULKY, COMPUTED
from ._client import log
from ._wait import block

# Up to this many entries, each write counts them. Beyond, so many writes do while as many entries are written.
_EXACT_ENTRIES_MAX, _COUNT_CHECKS = 1000, 200
# A write waits for a cull for this share of its time.
_SHARE_OF_WAIT = 0.2

# Chance needs no count that all workers share. A view may seed the generator of the module.
_random = random.Random()


class Bound:
    """The bound on the cache under `head`. Beyond `entries`, one disposable entry in `divisor` goes."""

    def __init__(self, location: Location, head: str, entries: int, divisor: int) -> None:
        self._location, self._head = location, head
        self._entries, self._divisor = max(entries, 1), max(divisor, 1)
        # The sessions, counters and locks that the last cull has found.
        self._state = 0
        self._culling: threading.Thread | None = None

    def keep(self, written: int) -> None:
        """Culls the cache if that is due, and spares the `written` newest entries."""
        most = self._entries + self._state
        if most > _EXACT_ENTRIES_MAX and _random.random() * most >= written * _COUNT_CHECKS:
            return
        if self._culling and self._culling.is_alive():
            return

        self._culling = thread = threading.Thread(
            target=self._cull, args=[written], name="raftmap-cull", daemon=True
        )
        try:
            count = len(self._location.map("bytes", "newest").keys(self._head))
            # Some of the state may have ended, which only a cull finds out.
            if count > most or (count > self._entries and _random.random() * count < written):
                thread.start()
                thread.join(self._location.patience * _SHARE_OF_WAIT)
        except raftmap.Error as error:
            # The write itself has succeeded.
            self._location.outage.note(error)
        except RuntimeError:
            # Python 3.12 starts no thread at its exit.
            self._cull(written)

    def _cull(self, written: int) -> None:
        try:
            handle = self._location.map("bytes", "newest")._reader()
            self._state = block(
                handle.cull(self._head, COMPUTED + BULKY, self._entries, self._divisor, written)
            )
        except raftmap.Error as error:
            log.warning("the cache could not keep to MAX_ENTRIES: %s", error)


bound_of = functools.cache(Bound)
