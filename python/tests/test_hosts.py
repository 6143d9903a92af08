"""What servers that are written in C do to Python: a fork without its hooks, and an exit from an exit handler.

The last test has a limit that the operator of such a server may set.
"""

import ctypes
import os
import subprocess
import sys
import threading
import time
from contextlib import nullcontext
from itertools import count

import pytest
from conftest import PATIENCE
from programs import LONG_TTL, is_free, run

import raftmap


def test_a_child_that_c_has_forked_connects_again_whatever_its_first_call(tmp_path):
    def program(path):
        import asyncio

        m = raftmap.open(path)
        loop = asyncio.new_event_loop()
        loop.run_until_complete(m.aio.set("n", 0))
        calls = [
            lambda: m["n"],
            lambda: m.incr("n"),
            lambda: m.lock("job", ttl=LONG_TTL).acquire(),
            lambda: asyncio.run(m.aio.incr("n")),
            lambda: raftmap.open(path).incr("n"),
            m.close,
        ]
        # A fork from C must not find another thread waiting for the interpreter.
        sys.setswitchinterval(LONG_TTL)
        for call in calls:
            time.sleep(0.05)
            if ctypes.PyDLL(None).fork() == 0:
                call()
                sys.exit()
            assert os.wait()[1] == 0
        assert m["n"] == 3

    run(program, tmp_path)


def test_an_exit_from_c_releases_the_locks_quietly(tmp_path):
    def program(path):
        m = raftmap.open(path)
        raftmap._client._EXIT_SECONDS *= LONG_TTL
        c = ctypes.PyDLL(None)
        c["__cxa_atexit"](ctypes.pythonapi.Py_Finalize, None, None)
        with m.lock("job", ttl=LONG_TTL):
            c.exit(0)

    with raftmap.open(tmp_path) as m:
        run(program, tmp_path)
        assert is_free(m, "job")


@pytest.mark.skipif(sys.version_info >= (3, 12), reason="a later CPython collects no garbage in native code")
def test_the_exit_outlasts_a_finalizer_within_a_daemon_threads_call(tmp_path):
    def program(path):
        m = raftmap.open(path)
        m.update({f"k{number}": number for number in range(1000)})
        is_finalizing = threading.Event()

        class Slow:
            def __del__(self, sleep=time.sleep):
                is_finalizing.set()
                sleep(0.2)

        def read():
            import gc

            listing = m._reader().listing("", True)
            while len(listing.next_page().wait()[0]) < 128:
                pass
            reading = listing.next_page()
            gc.collect()
            garbage = Slow()
            garbage.cycle = garbage
            del garbage
            # The page's tuples start the collector, before any other code does.
            gc.set_threshold(100)
            reading.wait()

        threading.Thread(target=read, daemon=True).start()
        is_finalizing.wait()
        sys.kept_to_the_end = [Slow(), Slow()]

    run(program, tmp_path)


@pytest.mark.parametrize("is_guest", [False, True])
def test_an_open_without_the_space_for_its_threads_names_the_limit(tmp_path, is_guest):
    # The stacks are so large that only they can reach the limit.
    program = """if True:
        import raftmap, re, resource, sys
        used = int(re.search(r"VmSize:\\s*(\\d+)", open("/proc/self/status").read())[1]) << 10
        resource.setrlimit(resource.RLIMIT_AS, (used + (int(sys.argv[2]) << 27) + (100 << 20),) * 2)
        try:
            raftmap.open(sys.argv[1])["a"] = 1
        except raftmap.Error as error:
            print(error)
    """
    environment = os.environ | {"RUST_MIN_STACK": str(1 << 27)}
    with raftmap.open(tmp_path) if is_guest else nullcontext():
        for stacks in count():
            command = [sys.executable, "-c", program, tmp_path, str(stacks)]
            run = subprocess.run(
                command, env=environment, capture_output=True, text=True, timeout=PATIENCE, check=True
            )
            assert "panicked" not in run.stderr
            if not run.stdout:
                break
            assert "`ulimit -v`" in run.stdout
    assert stacks > 1
