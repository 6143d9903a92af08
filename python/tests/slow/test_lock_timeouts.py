"""A lock's calls end at their timeouts while the host is stopped. Each error names the limit that has ended it."""

import os
import signal
import subprocess
import sys
import threading
from contextlib import contextmanager

import pytest
from support import wait_for

import raftmap

LONG_TTL = 3600
HOST = "import raftmap, sys; m = raftmap.open(sys.argv[1]); print(flush=True); sys.stdin.read()"


@pytest.fixture
def stopped_host(tmp_path):
    """Runs the host of the map in `tmp_path`. Returns a context manager within which that host is stopped."""

    @contextmanager
    def stopped():
        host.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, host.pid, os.WSTOPPED)
        try:
            yield
        finally:
            host.send_signal(signal.SIGCONT)

    command = [sys.executable, "-c", HOST, tmp_path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as host:
        host.stdout.readline()
        yield stopped


def take_and_release(m):
    with m.lock("job", ttl=LONG_TTL):
        pass


@pytest.mark.parametrize("is_first", [True, False])
def test_a_wait_ends_at_its_own_timeout(stopped_host, tmp_path, is_first):
    with raftmap.open(tmp_path) as m:
        m["session"] = "opened"
        if not is_first:
            take_and_release(m)
        with stopped_host(), pytest.raises(raftmap.Timeout, match=r"no answer within (1s|1\.[0-5]\d*s)"):
            m.lock("job", ttl=LONG_TTL).acquire(timeout=1.5)
        take_and_release(m)


def test_a_first_attempt_that_outlasts_the_maps_timeout_has_no_unknown_outcome(stopped_host, tmp_path):
    with raftmap.open(tmp_path), raftmap.open(tmp_path, timeout=0.5) as m:
        raftmap.open(tmp_path)["session"] = "opened"
        with stopped_host(), pytest.raises(raftmap.Timeout, match="no answer within 500ms"):
            m.lock("job", ttl=LONG_TTL).acquire(blocking=False)


def test_a_release_goes_on_in_the_background_after_the_locks_timeout(stopped_host, tmp_path, monkeypatch):
    # Only the lock's own timeout can end the wait now.
    monkeypatch.setattr(raftmap._lock, "_RELEASE_SECONDS", LONG_TTL)
    with raftmap.open(tmp_path, timeout=LONG_TTL) as m:
        lock = m.lock("job", ttl=LONG_TTL, timeout=2)
        assert lock.acquire()
        with stopped_host():
            release = threading.Thread(target=lock.release, daemon=True)
            release.start()
            wait_for(lambda: not release.is_alive(), "the end of the release")
        take_and_release(m)
