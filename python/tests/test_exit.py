"""The end of a process, by an exit or a signal, and what becomes of its threads, locks and TTLs."""

import asyncio
import atexit
import logging
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import nullcontext

import pytest
from programs import (
    LONG_TTL,
    PATIENCE,
    Program,
    holders_and_waiters,
    host_of,
    hosting,
    is_free,
    pause,
    raises,
    run,
    say,
    wait_until,
)

import raftmap


def exit_while_busy(path):
    """A program that exits while its daemon threads make every kind of call."""
    m = raftmap.open(path)
    name = f"of {os.getpid()}"
    has_run = set()

    def lock():
        with m.lock(name, ttl=LONG_TTL):
            m.get("n")

    def watch():
        with m.watch("n") as changes:
            changes.next()

    calls = [
        lambda: m.get("n"),
        lambda: m.incr("n"),
        lambda: m.update({"a": 1, "b": 2}),
        lambda: m.transact(lambda t: t.set("copy", t.get("a"))),
        lambda: list(m.items()),
        lambda: asyncio.run(m.aio.incr("n")),
        lambda: raftmap.open(path).close(),
        lock,
        lock,
        watch,
    ]

    def repeat(call):
        while True:
            call()
            has_run.add(threading.get_ident())

    for call in calls:
        threading.Thread(target=repeat, args=[call], daemon=True).start()
    wait_until(lambda: len(has_run) == len(calls))

    # From the exit on, a warning is printed, as in a program that has not set up `logging`.
    atexit.register(logging.getLogger("raftmap").handlers.clear)


def test_an_exit_while_daemon_threads_are_calling_prints_nothing(tmp_path):
    run(exit_while_busy, tmp_path)


def test_an_exit_while_a_daemon_thread_decodes_a_value_does_not_crash(tmp_path):
    def program(path):
        m = raftmap.open(path)
        m["key"] = 1
        is_decoding = threading.Event()

        def decode_until_the_exit(*_):
            is_decoding.set()
            raftmap._errors.exiting.wait()
            time.sleep(0.1)

        class SlowToFree:
            def __del__(self, sleep=time.sleep):
                sleep(0.3)

        # The interpreter frees this once it ends every thread that asks for the GIL.
        sys.modules["slow to free"] = SlowToFree()
        raftmap.Map._decode = decode_until_the_exit
        threading.Thread(target=m.get, args=["key"], daemon=True).start()
        is_decoding.wait()

    run(program, tmp_path)


def test_a_daemon_thread_that_leaves_a_locks_block_during_the_exit_prints_nothing(tmp_path):
    def program(path):
        m = raftmap.open(path)
        is_holding, is_closed = threading.Event(), threading.Event()

        def job():
            with m.lock("job", ttl=LONG_TTL):
                is_holding.set()
                is_closed.wait()

        def later_exit_handler():
            is_closed.set()
            thread.join()

        thread = threading.Thread(target=job, daemon=True)
        thread.start()
        is_holding.wait()

        # The handlers run in reverse order, so this one is as if it had been registered before the import.
        atexit.unregister(raftmap._client._close_all)
        atexit.register(later_exit_handler)
        atexit.register(raftmap._client._close_all)

    run(program, tmp_path)


def test_a_map_that_an_exit_handler_imports_and_opens_is_closed_without_a_crash(tmp_path):
    handler = "import raftmap, sys; sys.kept = raftmap.open(sys.argv[1]); sys.kept['a'] = 1"
    program = f"import atexit; atexit.register(exec, {handler!r}, {{}})"
    modules = {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
    subprocess.run([sys.executable, "-c", program, tmp_path], env=os.environ | modules, check=True)
    with raftmap.open(tmp_path) as m:
        assert m["a"] == 1


def test_an_exit_with_an_open_map_ends_without_using_up_its_patience(tmp_path):
    def program(path):
        # An exit that waits until its limit would now outlast the test.
        raftmap._client._EXIT_SECONDS *= LONG_TTL

        global left_open
        left_open = raftmap.open(path)
        left_open["a"] = 1

    run(program, tmp_path)


def test_a_thread_that_outlives_the_main_thread_keeps_the_map(tmp_path):
    def program(path):
        m = raftmap.open(path)

        def work():
            threading.main_thread().join()
            say(m.incr("n"))

        threading.Thread(target=work).start()

    with Program(program, tmp_path) as running:
        assert running.hear() == 1
        running.finish()


@pytest.mark.parametrize("role", ["host", "guest"])
def test_the_exit_releases_a_held_lock_and_a_waiters_place(tmp_path, role):
    def program(path):
        # The exit gives up after a second, which an overloaded machine may need for the release.
        raftmap._client._EXIT_SECONDS *= PATIENCE
        m = raftmap.open(path)
        say("open")
        pause()

        def hold():
            with m.lock("held", ttl=LONG_TTL), m.lock("awaited", ttl=LONG_TTL / 2):
                raise AssertionError("the test holds this lock")

        threading.Thread(target=hold, daemon=True).start()
        pause()

    with raftmap.open(tmp_path) if role == "guest" else nullcontext(), Program(program, tmp_path) as running:
        assert running.hear() == "open"

        with raftmap.open(tmp_path) as m:
            assert (host_of(tmp_path) == running.pid) == (role == "host")
            with m.lock("awaited", ttl=LONG_TTL):
                running.proceed()
                wait_until(lambda: holders_and_waiters(m) == 3)
                assert not is_free(m, "held")

                running.proceed()
                running.finish()

            assert is_free(m, "held")
            assert is_free(m, "awaited")


def test_a_stopped_host_does_not_hold_the_exit_of_a_guest_with_a_lock(tmp_path):
    def program(path):
        m = raftmap.open(path)

        def hold():
            with m.lock("job", ttl=LONG_TTL):
                say("holding")
                while True:
                    m.incr("n")

        threading.Thread(target=hold, daemon=True).start()
        pause()

    with hosting(tmp_path) as host, Program(program, tmp_path) as guest:
        assert guest.hear() == "holding"
        host.stop()

        guest.proceed()
        guest.finish()
        assert host.is_stopped()


def hold_lock(path, ttl):
    """A program that says the token of the lock `job`, and leaves by `os._exit` when it may proceed."""
    with raftmap.open(path).lock("job", ttl=ttl) as lock:
        say(lock.token)
        pause()
        os._exit(0)


@pytest.mark.parametrize("end", ["SIGTERM", "os._exit"])
def test_a_lock_outlives_a_holder_that_ends_without_exit_handlers(tmp_path, end):
    with raftmap.open(tmp_path) as m, Program(hold_lock, tmp_path, LONG_TTL) as holder:
        holder.hear()
        if end == "SIGTERM":
            holder.kill(signal.SIGTERM)
        else:
            holder.proceed()
            holder.finish()

        assert not is_free(m, "job")


def test_a_killed_holders_lock_passes_on_after_its_ttl_with_a_higher_token(tmp_path):
    with raftmap.open(tmp_path) as m, Program(hold_lock, tmp_path, 1) as holder:
        token = holder.hear()
        holder.kill()

        with m.lock("job", ttl=LONG_TTL, timeout=PATIENCE) as lock:
            assert lock.token > token


def test_a_paused_holder_loses_its_lock_and_cannot_write_under_it(tmp_path):
    def program(path):
        m = raftmap.open(path)
        with raises(raftmap.LockLost, "during the block"), m.lock("job", ttl=1) as lock:
            say("holding")
            pause()

            with raises(raftmap.LockLost, "nothing was written"):
                m.transact(lambda t: t.set("by", "the paused holder"), holding=lock)
            assert not lock.held

    with raftmap.open(tmp_path) as m, Program(program, tmp_path) as holder:
        assert holder.hear() == "holding"
        holder.stop()

        with m.lock("job", ttl=LONG_TTL, timeout=PATIENCE) as lock:
            holder.resume()
            holder.proceed()
            holder.finish()

            assert "by" not in m
            m.transact(lambda t: t.set("by", "the new holder"), holding=lock)


@pytest.mark.parametrize("end", ["exit", "kill"])
def test_ttls_run_on_while_no_process_has_the_map_open(tmp_path, end):
    def program(path):
        m = raftmap.open(path)
        m.set("long", 1, ttl=LONG_TTL)
        m.set("short", 1, ttl=0.3)
        say("stored")
        pause()

    began = time.monotonic()
    with Program(program, tmp_path) as running:
        assert running.hear() == "stored"
        if end == "kill":
            running.kill()
        else:
            running.proceed()
            running.finish()

    # A stall only lengthens this time, and both bounds below still hold then.
    time.sleep(0.6)
    with raftmap.open(tmp_path) as m:
        left = m.ttl("long")
        assert LONG_TTL - (time.monotonic() - began) <= left <= LONG_TTL - 0.4
        wait_until(lambda: "short" not in m)


def test_a_map_opens_where_python_starts_no_thread_as_in_an_exit_handler_of_3_12_1(tmp_path):
    def program(path):
        def refuse(_thread):
            raise RuntimeError("can't create new thread at interpreter shutdown")

        def count():
            threading.Thread.start = refuse
            with raftmap.open(path) as m, m.lock("job"):
                say(m.memoize(60, name="count")(lambda: m.incr("n"))())

        atexit.register(count)

    with Program(program, tmp_path) as running:
        assert running.hear() == 1
        running.finish()
