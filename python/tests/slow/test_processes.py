"""The tests of several processes that take long: they wait for a warning, or repeat a race many times."""

import asyncio
import contextlib
import contextvars
import logging
import random
import signal
import sys
import threading
import time
from contextlib import nullcontext

import pytest
from programs import LONG_TTL, Program, hosting, is_free, pause, run, say, wait_until
from test_exit import exit_while_busy
from test_forks import fork_while_busy

import raftmap


@pytest.mark.parametrize("face", ["blocking", "asyncio"])
def test_a_call_on_a_stopped_host_warns_with_its_pid_and_ends_when_it_continues(tmp_path, face):
    def program(path, face):
        m = raftmap.open(path)
        say("open")
        pause()

        def report(record):
            if record.getMessage().startswith("a call has waited"):
                say([record.levelname, record.getMessage(), time.monotonic() - began])

        began = time.monotonic()
        logging.getLogger("raftmap").addFilter(report)
        assert (m.incr("n") if face == "blocking" else asyncio.run(m.aio.incr("n"))) == 1

    with hosting(tmp_path) as host, Program(program, tmp_path, face) as guest:
        assert guest.hear() == "open"
        host.stop()
        guest.proceed()

        level, message, seconds = guest.hear()
        assert level == "WARNING"
        assert f"process {host.pid}," in message
        assert seconds >= 5

        host.resume()
        guest.finish()


@pytest.mark.parametrize("role", ["host", "guest"])
def test_a_hundred_children_of_a_busy_parent_make_every_kind_of_call(tmp_path, role):
    with (
        raftmap.open(tmp_path) if role == "guest" else nullcontext(),
        Program(fork_while_busy, tmp_path, 100) as parent,
    ):
        assert [parent.hear() for _ in range(100)] == list(range(1, 101))
        parent.finish()


@pytest.mark.parametrize("role", ["host", "guest"])
def test_twenty_exits_while_daemon_threads_are_calling_print_nothing(tmp_path, role):
    with raftmap.open(tmp_path) if role == "guest" else nullcontext():
        for _ in range(20):
            run(exit_while_busy, tmp_path)


@pytest.mark.parametrize("role", ["host", "guest"])
def test_ctrl_c_at_random_moments_leaves_no_lock_held_and_no_transaction_in_part(tmp_path, role):
    def program(path, interrupts):
        m = raftmap.open(path)
        m.update(a=0, b=0)
        acknowledged = 0

        def add_to_both(t):
            t["a"] += 1
            t["b"] += 1

        # The timer's signal has the handler of Ctrl-C.
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        for _ in range(interrupts):
            with contextlib.suppress(KeyboardInterrupt):
                signal.setitimer(signal.ITIMER_REAL, random.uniform(0.0001, 0.02))
                while True:
                    with m.lock("job", ttl=LONG_TTL) as lock:
                        m.transact(add_to_both, holding=lock)
                        acknowledged += 1
            wait_until(lambda: is_free(m, "job"))
            say("free")

        found = m.get_many(["a", "b"])
        assert found["a"] == found["b"]
        assert acknowledged <= found["a"] <= acknowledged + interrupts

    with (
        raftmap.open(tmp_path) if role == "guest" else nullcontext(),
        Program(program, tmp_path, 300) as running,
    ):
        assert [running.hear() for _ in range(300)] == ["free"] * 300
        running.finish()


def test_ctrl_c_at_each_function_of_a_lock_and_a_transaction_is_raised_and_frees_the_lock(tmp_path):
    def program(path):
        m = raftmap.open(path)

        def interrupt(number):
            """Presses Ctrl-C at that call of a Python function, and returns its name if there are so many."""
            calls = []

            # CPython looks for signals at the beginning of each function.
            def on_event(frame, event, _):
                if event == "call":
                    calls.append(frame.f_code.co_name)
                    if len(calls) == number:
                        signal.raise_signal(signal.SIGINT)

            try:
                sys.setprofile(on_event)
                with m.lock("job", ttl=LONG_TTL) as lock:
                    m.transact(lambda t: t.set("a", 1), holding=lock)
            except KeyboardInterrupt:
                pass
            else:
                assert len(calls) < number, f"Ctrl-C was lost in {calls[number - 1]}"
                return None
            finally:
                sys.setprofile(None)

            wait_until(lambda: is_free(m, "job"))
            return calls[-1]

        # A new context lets each round make the same calls.
        for number in range(1, 1000):
            say(function := contextvars.Context().run(interrupt, number))
            if function is None:
                break

    with Program(program, tmp_path) as running:
        assert {"__enter__", "transact", "__exit__"} <= set(iter(running.hear, None))
        running.finish()


def test_logging_that_is_stuck_holds_up_neither_calls_nor_the_exit(tmp_path):
    def program(path):
        is_stuck = threading.Event()

        def get_stuck(record):
            is_stuck.set()
            threading.Event().wait()

        logging.getLogger("raftmap").setLevel(logging.INFO)
        logging.getLogger("raftmap").addFilter(get_stuck)
        m = raftmap.open(path)
        is_stuck.wait()

        with m.lock("job", ttl=LONG_TTL):
            assert m.incr("n") == 1

    run(program, tmp_path)
