"""Lets a backend's calls fail at once while its map is down, so that a worker stays free for other requests.

A call that times out begins an outage. From then on a thread probes the map with reads, and the first answer ends
the outage. Calls wait for that answer only in the outage's first moments, in which a healthy map gives it.
"""

import os
import threading
import time
from collections.abc import Callable

import raftmap

# The seconds within which a healthy map answers a probe.
_ANSWER_SECONDS = 0.25


def is_outage(error: raftmap.Error) -> bool:
    """Returns whether `error` may mean that the map serves nobody."""
    if isinstance(error, raftmap.PartlyDone) and isinstance(error.__cause__, raftmap.Error):
        error = error.__cause__
    if isinstance(error, raftmap.NotDone):
        return error.retryable and not isinstance(error, raftmap.Full)
    return isinstance(error, raftmap.UnknownOutcome)


class Outage:
    """Knows whether a map is down. `probe` makes a call that only a serving map answers."""

    def __init__(self, probe: Callable[[], object]) -> None:
        self._probe = probe
        # The failure that shows the outage, or `None` while the map serves.
        self.cause: str | None = None
        # The latest probe, the process that has started it, and when.
        self._latest: tuple[threading.Thread, int, float] | None = None

    def note(self, error: raftmap.Error) -> None:
        """Takes note of a call's failure."""
        if self.cause is None and is_outage(error):
            self.cause = str(error)
            self._probe_unless_probing()

    def check(self) -> None:
        """Raises `Timeout` if the map is known to be down."""
        if self.cause is None:
            return

        thread, begun_at = self._probe_unless_probing()
        if thread.is_alive():
            thread.join(max(0.0, begun_at + _ANSWER_SECONDS - time.monotonic()))
        if (cause := self.cause) is not None:
            error = raftmap.Timeout(
                f"the call was not sent, because the map is down; another call was told: {cause}"
            )
            error.retryable = True
            raise error

    def _probe_unless_probing(self) -> tuple[threading.Thread, float]:
        """Returns the running probe, and when it began. Two threads may each begin one, which does no harm."""
        latest = self._latest
        if latest is None or latest[1] != os.getpid() or not latest[0].is_alive():
            thread = threading.Thread(target=self._run_probe, name="raftmap-probe", daemon=True)
            try:
                thread.start()
            except RuntimeError:
                # Python 3.12 starts no thread at its exit. Without a probe, each call tries for itself.
                self.cause = None
            latest = self._latest = thread, os.getpid(), time.monotonic()
        return latest[0], latest[2]

    def _run_probe(self) -> None:
        while self.cause is not None:
            try:
                self._probe()
                self.cause = None
            except raftmap.Error as error:
                # Any other failure comes at once, so each call can meet it itself.
                self.cause = str(error) if is_outage(error) else None
                time.sleep(_ANSWER_SECONDS)
