"""Signals belong to the program: Ctrl-C ends every wait, and no thread of raftmap takes a signal."""

import asyncio
import contextlib
import gc
import os
import signal
import threading

import pytest
from programs import (
    LONG_TTL,
    Program,
    ctrl_c_in,
    holders_and_waiters,
    host_of,
    hosting,
    is_free,
    pause,
    raises,
    run,
    say,
    signal_in,
    threads_of,
    wait_until,
)

import raftmap


def run_while_host_is_stopped(program, path):
    """Runs a guest, and stops its host from when it says "stop" until it says "resume"."""
    with hosting(path) as host, Program(program, path) as guest:
        assert guest.hear() == "stop"
        host.stop()
        guest.proceed()

        assert guest.hear() == "resume"
        assert host.is_stopped()
        host.resume()
        guest.finish()


def test_ctrl_c_ends_an_open_that_waits_and_the_next_open_works(tmp_path):
    def program(path):
        say("stop")
        pause()
        with ctrl_c_in("open"):
            raftmap.open(path)
        say("resume")

        with raftmap.open(path) as m:
            assert m.incr("n") == 1

        # The interrupted open ends in the background, and leaves nothing behind once its traceback is gone.
        gc.collect()
        wait_until(lambda: len(threads_of("self")) == 1)

    run_while_host_is_stopped(program, tmp_path)


def test_ctrl_c_ends_each_call_on_a_stopped_host_and_a_write_counts_at_most_once(tmp_path):
    def program(path):
        m = raftmap.open(path)
        m["n"] = 0
        say("stop")
        pause()

        def read():
            return m["n"]

        with ctrl_c_in("read"):
            read()
        with ctrl_c_in("incr"):
            m.incr("n")
        with ctrl_c_in("__len__"):
            len(m)
        with ctrl_c_in("_pairs"):
            next(iter(m.items()))
        with ctrl_c_in("watch"):
            m.watch()
        with ctrl_c_in("__enter__"), m.lock("job", ttl=LONG_TTL):
            pass
        with ctrl_c_in("backup"):
            m.backup(f"{path}/../backup")
        say("resume")

        assert m.incr("n", 10) in (10, 11)
        wait_until(lambda: is_free(m, "job"))

    run_while_host_is_stopped(program, tmp_path / "map")


def test_ctrl_c_ends_a_bulk_load_that_waits_and_the_load_can_be_repeated(tmp_path):
    def program(path):
        m = raftmap.open(path)
        m.update(first=0)
        rows = {f"row/{number:04}": number for number in range(2000)}
        say("stop")
        pause()

        with ctrl_c_in("update"):
            m.update(rows)
        say("resume")

        assert dict(m.items("row/")).items() <= rows.items()
        m.update(rows)
        assert dict(m.items("row/")) == rows

    run_while_host_is_stopped(program, tmp_path)


def test_ctrl_c_ends_a_transactions_commit_or_read_and_it_applies_whole_or_not_at_all(tmp_path):
    def program(path):
        m = raftmap.open(path)

        def write_pair(t):
            t["a"] = t["b"] = t.get("a", 0) + 1

        def write_then_read(t):
            t["never"] = 1
            t.get("a")

        def stop_host_before_commit(t):
            write_pair(t)
            say("stop")
            pause()
            stack.enter_context(ctrl_c_in("transact"))

        with contextlib.ExitStack() as stack:
            m.transact(stop_host_before_commit)
        with ctrl_c_in("get"):
            m.transact(write_then_read)
        say("resume")

        m.transact(write_pair)
        assert dict(m.items()) in ({"a": 1, "b": 1}, {"a": 2, "b": 2})

    run_while_host_is_stopped(program, tmp_path)


def test_ctrl_c_in_a_transactions_body_writes_nothing_and_is_not_retried_after_a_conflict(tmp_path):
    def program(path):
        m = raftmap.open(path)
        runs = []

        def body(t):
            runs.append(t.get("read"))
            t["written"] = 1

            # The next read finds this conflict, after which an ordinary exception would run the body again.
            writer = threading.Thread(target=m.set, args=["read", 1])
            writer.start()
            writer.join()
            try:
                t.get("other")
            except raftmap.Error:
                signal.raise_signal(signal.SIGINT)

        with raises(KeyboardInterrupt):
            m.transact(body)

        assert runs == [None]
        assert m.incr("written") == 1

    run(program, tmp_path)


def test_ctrl_c_ends_the_wait_for_a_lock_and_gives_up_the_waiters_place(tmp_path):
    def program(path):
        m = raftmap.open(path)
        with raises(KeyboardInterrupt), m.lock("job", ttl=LONG_TTL):
            raise AssertionError("the test holds this lock")
        say("interrupted")
        pause()

        with m.lock("job", ttl=LONG_TTL):
            pass

    with raftmap.open(tmp_path) as m, contextlib.ExitStack() as stack:
        with m.lock("job", ttl=LONG_TTL):
            waiter = stack.enter_context(Program(program, tmp_path))
            wait_until(lambda: holders_and_waiters(m) == 2)
            os.kill(waiter.pid, signal.SIGINT)
            assert waiter.hear() == "interrupted"

        wait_until(lambda: is_free(m, "job"))
        waiter.proceed()
        waiter.finish()


def test_ctrl_c_ends_the_release_of_a_lock_and_the_lock_still_becomes_free(tmp_path):
    def program(path):
        m = raftmap.open(path)
        with ctrl_c_in("__exit__"), m.lock("job", ttl=LONG_TTL):
            say("stop")
            pause()
        say("resume")

        wait_until(lambda: is_free(m, "job"))

    run_while_host_is_stopped(program, tmp_path)


def test_ctrl_c_ends_the_wait_for_a_change_and_the_watch_goes_on(tmp_path):
    def program(path):
        m = raftmap.open(path)
        with m.watch() as changes:
            with ctrl_c_in("next"):
                next(changes)

            m["after"] = 1
            assert next(changes).key == "after"

    run(program, tmp_path)


def test_ctrl_c_ends_an_event_loop_that_waits_and_its_lock_becomes_free(tmp_path):
    def program(path):
        m = raftmap.open(path)

        async def main():
            async with m.aio.lock("job", ttl=LONG_TTL), m.aio.watch() as changes:
                asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGINT)
                await changes.next()

        with raises(KeyboardInterrupt):
            asyncio.run(main())

        wait_until(lambda: is_free(m, "job"))
        assert asyncio.run(m.aio.incr("n")) == 1

    run(program, tmp_path)


def test_a_signal_handler_may_use_the_map_and_the_interrupted_wait_goes_on(tmp_path):
    def program(path):
        m = raftmap.open(path)
        signal.signal(signal.SIGUSR1, lambda *_: m.set("by", "the handler"))

        with m.watch() as changes, signal_in("next", signal.SIGUSR1):
            assert next(changes).value == "the handler"

    run(program, tmp_path)


@pytest.mark.parametrize("role", ["host", "successor"])
def test_sigterm_reaches_a_program_that_blocks_it_after_the_open_and_calls_sigwait(tmp_path, role):
    def program(path):
        # The mask is inherited, and a profiler that runs the tests leaves a signal in it.
        signal.pthread_sigmask(signal.SIG_SETMASK, [])
        m = raftmap.open(path)
        assert not signal.pthread_sigmask(signal.SIG_BLOCK, []), "the open has left signals blocked"
        say("open")
        pause()

        # A takeover, a lock and a backup may start further threads.
        with m.lock("job", ttl=LONG_TTL):
            m.backup(f"{path}/../backup")
            assert host_of(path) == os.getpid()

            # No thread waits for the signal yet, so any thread that does not block it would die of it.
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
            os.kill(os.getpid(), signal.SIGTERM)
            assert signal.sigwait([signal.SIGTERM]) == signal.SIGTERM
        assert m.incr("n") == 1

    path = tmp_path / "map"
    with contextlib.ExitStack() as stack:
        predecessor = stack.enter_context(raftmap.open(path)) if role == "successor" else None
        running = stack.enter_context(Program(program, path))
        assert running.hear() == "open"

        if predecessor is not None:
            predecessor.close()
        running.proceed()
        running.finish()
