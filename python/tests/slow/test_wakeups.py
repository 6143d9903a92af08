"""Which threads a guest's or a client's calls wake. A slow sync wakes more, so the map is in memory, and each test repeats."""

import re
import socket
import sys
import tempfile
import time
from pathlib import Path

import pytest
from support import PATIENCE, Programs, wait_for

import raftmap

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")

CALLS = 100


def host():
    with raftmap.open("map"):
        print("open")
        time.sleep(3600)


def sleeps(pid, thread):
    """Returns how often the threads of this name have gone to sleep."""
    states = [status.read_text() for status in Path(f"/proc/{pid}/task").glob("*/status")]
    named = [state for state in states if state.startswith(f"Name:\t{thread}\n")]
    assert named
    return sum(int(re.search(r"\nvoluntary_ctxt_switches:\s*(\d+)", state)[1]) for state in named)


def hardly_wakes(pid, thread, call):
    try:
        before = sleeps(pid, thread)
        for _ in range(CALLS):
            call()
        return 0 <= sleeps(pid, thread) - before < CALLS / 2
    except (FileNotFoundError, ProcessLookupError):
        return False  # A thread has just ended.


@pytest.fixture
def shared():
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder, Programs(Path(folder)) as programs:
        process = programs.call(host)
        process.wait_for_lines(1)
        with raftmap.open(Path(folder, "map")) as guest:
            yield process.pid, guest


def test_a_lone_write_is_served_by_the_thread_that_has_received_it(shared):
    pid, guest = shared

    def write():
        guest.incr("n")
        time.sleep(0.001)

    wait_for(lambda: hardly_wakes(pid, "raftmap-node", write), "the host's node to sleep on")


def test_a_free_lock_needs_no_background_task(shared):
    _, guest = shared

    def lock():
        with guest.lock("lock", ttl=600):
            pass

    wait_for(lambda: hardly_wakes("self", "raftmap-python", lock), "the guest's runtime to sleep on")


def member(members, secret):
    with raftmap.start("data", id=1, members=members, identity=secret):
        raftmap.init(members, identity=secret, timeout=PATIENCE)
        print("open")
        time.sleep(3600)


def test_a_client_of_a_cluster_receives_its_own_responses(tmp_path):
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        members = {1: f"127.0.0.1:{probe.getsockname()[1]}"}
    secret = str(tmp_path / "secret")
    raftmap.new_secret(secret)
    with Programs(tmp_path) as programs:
        programs.call(member, members, secret).wait_for_lines(1)
        with raftmap.connect(members, identity=secret, timeout=PATIENCE) as m:
            m["key"] = "value"
            for call in (lambda: m["key"], lambda: m.incr("n")):
                wait_for(lambda call=call: hardly_wakes("self", "raftmap-io", call), "its thread to sleep on")
