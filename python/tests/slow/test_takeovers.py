"""Processes of one member that differ: in their limits, in their user, or in being forked."""

import os
import resource
import sys
import time
from contextlib import ExitStack

import pytest
from support import PATIENCE, Programs, host_of, wait_for
from test_cluster import free_addresses

import raftmap

NOBODY = 65534


def start(address):
    return raftmap.start("data", id=1, members={1: address}, identity="secret", timeout=PATIENCE)


def begin(address):
    m = start(address)
    raftmap.init({1: address}, identity="secret", timeout=PATIENCE)
    return m


def start_late(address):
    time.sleep(2)
    start(address)
    sys.stdin.read()


@pytest.fixture
def address(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    raftmap.new_secret("secret")
    return free_addresses()[1]


@pytest.fixture
def programs(tmp_path):
    with Programs(tmp_path) as programs:
        yield programs


def run_out_of_descriptors(address):
    m = start(address)
    m.incr("hits")
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
    with ExitStack() as files, pytest.raises(OSError, match="Too many"):
        try:
            while True:
                files.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        finally:
            time.sleep(2)
    assert (m.incr("hits"), m.stop_reason(2)) == (2, None)


def test_a_client_outlasts_a_lack_of_descriptors(address, programs):
    with begin(address):
        programs.call(run_out_of_descriptors, address).finish()


def fail_to_write(address):
    m = begin(address)
    m.incr("hits")
    print("running", flush=True)
    wait_for(lambda: os.path.exists("go"), "the other process")

    # The node stops when a file cannot be written at all.
    for name in os.listdir("/proc/self/fd"):
        path = f"/proc/self/fd/{name}"
        if os.path.exists(path) and os.readlink(path).endswith(".wal"):
            os.dup2(os.open(os.devnull, os.O_RDONLY), int(name))
    assert m.incr("hits") == 2
    assert m.stop_reason(3) is None and not m.status().runs_here
    assert m.incr("hits") == 3
    m.close()


def test_a_process_whose_node_has_failed_goes_on_while_another_runs_the_member(address, programs, tmp_path):
    failing = programs.call(fail_to_write, address)
    failing.wait_for_lines(1)
    with start(address) as m:
        (tmp_path / "go").touch()
        failing.finish()
        assert m.status().runs_here


def fork_and_close(address):
    m = begin(address)
    has_called, tell = os.pipe()
    if os.fork() == 0:
        m.incr("hits")
        os.write(tell, b".")
        wait_for(lambda: m.status().runs_here, "the takeover")
        os._exit(m.incr("hits"))
    os.read(has_called, 1)
    m.close()
    assert os.waitstatus_to_exitcode(os.wait()[1]) == 2


def test_a_forked_child_takes_the_member_over(address, programs):
    programs.call(fork_and_close, address).finish()


def fork_as_another_user(address):
    m = begin(address)
    os.chmod("data", 0o700)
    if os.fork() == 0:
        os.setuid(NOBODY)
        m.wait_ready(PATIENCE)
        os._exit(int(m.status().runs_here or m.incr("hits") != 1))
    assert os.wait()[1] == 0


@pytest.mark.skipif(os.getuid() != 0, reason="only root can change its user")
def test_a_child_that_may_not_use_the_directory_still_observes_the_member(address, programs, tmp_path):
    for folder in tmp_path.parents[1], tmp_path.parent, tmp_path:
        folder.chmod(0o711)
    for path in tmp_path / "secret", *(tmp_path / "secret").iterdir():
        os.chown(path, NOBODY, NOBODY)
    programs.call(fork_as_another_user, address).finish()


def test_the_wait_for_a_lock_may_begin_in_an_outage(address, programs, tmp_path):
    begin(address).close()
    with raftmap.connect([address], identity="secret", timeout=0.2) as m:
        programs.call(start_late, address)
        with m.lock("job", timeout=PATIENCE):
            assert host_of(tmp_path / "data") != os.getpid()
