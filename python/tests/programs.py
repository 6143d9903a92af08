"""Runs small programs in fresh interpreters, for the tests of forks, signals and the exit.

A program is a function in a test file. `Program` copies its source into a script, so the function sees only its
arguments, the modules that its file imports, and the names of this module. It reports to its test with `say`,
waits for it with `pause`, and may use `assert`:

    def program(path):
        say(raftmap.open(path).incr("n"))

    with Program(program, tmp_path) as running:
        assert running.hear() == 1
        running.finish()

The programs import this module too, so it does not import pytest, which is slow to load.
"""

import inspect
import itertools
import json
import logging
import os
import re
import select
import signal
import subprocess
import sys
import tempfile
import textwrap
import threading
import time
import traceback
from contextlib import contextmanager, suppress
from pathlib import Path

import raftmap

PATIENCE = 60
"""The seconds after which a wait fails its test."""
LONG_TTL = 3600
"""The TTL of what must not expire during a test."""


def wait_until(condition):
    """Calls `condition` until its result is true, and returns that result."""
    end = time.monotonic() + PATIENCE
    while not (result := condition()):
        assert time.monotonic() < end, f"this never came true: {inspect.getsource(condition).strip()}"
        time.sleep(0.005)
    return result


# What a test uses.


class Program:
    """A running program. The end of its `with` block kills what is left of it, with its children."""

    def __init__(self, function, *arguments):
        self._directory = tempfile.TemporaryDirectory(prefix="raftmap-program-")
        self._errors = Path(self._directory.name, "stderr")
        script = Path(self._directory.name, "program.py")
        script.write_text(_script(function, arguments))

        # The program gets the same raftmap as its test. The manual explains CPython's warning at a fork.
        search_path = os.pathsep.join([str(Path(raftmap.__file__).parents[1]), str(Path(__file__).parent)])
        with self._errors.open("wb") as errors:
            self._process = subprocess.Popen(
                [sys.executable, "-W", "ignore:This process:DeprecationWarning", script],
                env={**os.environ, "PYTHONPATH": search_path},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                bufsize=0,
            )
        self.pid = self._process.pid

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._process.kill()
        with suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self._process.communicate()

        # pytest shows this if the test has failed.
        sys.stderr.write(self._errors.read_text())
        self._directory.cleanup()

    def hear(self):
        """Returns the next value that the program says."""
        is_readable = select.select([self._process.stdout], [], [], PATIENCE)[0]
        assert is_readable, f"the program says nothing:\n{self._errors.read_text()}"

        line = self._process.stdout.readline()
        assert line, f"the program has ended:\n{self._errors.read_text()}"
        return json.loads(line)

    def proceed(self):
        """Ends the program's current or next `pause`."""
        self._process.stdin.write(b"\n")

    def finish(self, status=0):
        """Waits for the program's exit, and checks its status and that it has printed no error."""
        ended = self._process.wait(PATIENCE)
        errors = self._errors.read_text()
        assert (ended, errors) == (status, ""), f"the program has ended with the status {ended}:\n{errors}"

    def kill(self, number=signal.SIGKILL):
        """Sends a signal, and checks that the program dies of it. Its children live on."""
        self._process.send_signal(number)
        self.finish(-number)

    def stop(self):
        """Stops the program as Ctrl-Z does, and returns once none of its threads runs."""
        os.kill(self.pid, signal.SIGSTOP)
        wait_until(self.is_stopped)

    def is_stopped(self):
        return all(status["State"].startswith("T") for status in threads_of(self.pid).values())

    def resume(self):
        os.kill(self.pid, signal.SIGCONT)


def _script(function, arguments):
    """Returns a script that imports what `function` names, and calls it. A path arrives as a `str`."""
    source = textwrap.dedent(inspect.getsource(function))

    imports = ["import programs"]
    for name in sorted(set(re.findall(r"\b[A-Za-z]\w*", source)) & set(function.__globals__)):
        if inspect.ismodule(function.__globals__[name]):
            imports.append(f"import {name}")
        elif name in globals():
            imports.append(f"from programs import {name}")

    # A worker that `multiprocessing` spawns imports the script, and must not run the program again.
    plain = [str(argument) if isinstance(argument, Path) else argument for argument in arguments]
    main = f"if __name__ == '__main__':\n    programs.prepare()\n    {function.__name__}(*{plain!r})\n"
    return "\n".join([*imports, source, main])


def run(function, *arguments):
    """Runs a program to its end, which must be a success."""
    with Program(function, *arguments) as program:
        program.finish()


@contextmanager
def hosting(path):
    """Runs a program that hosts the map in `path`, and does nothing else."""

    def host(path):
        with raftmap.open(path):
            say("hosting")
            pause()

    with Program(host, path) as program:
        assert program.hear() == "hosting"
        assert host_of(path) == program.pid
        yield program


# What a program uses.


def prepare():
    """Runs before each program."""
    # A group of its own lets the test end the program's children too.
    os.setpgid(0, 0)
    # A shell starts its background jobs with Ctrl-C ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # Without a handler, `logging` prints warnings, and an overloaded machine causes some.
    logging.getLogger("raftmap").addHandler(logging.NullHandler())


def say(value):
    """Sends a JSON value to the test's `hear`."""
    os.write(1, json.dumps(value).encode() + b"\n")


def pause():
    """Waits for the test's `proceed`."""
    assert os.read(0, 1), "the test has ended"


def join_child():
    """Waits for a forked child, which must end with success."""
    status = os.waitstatus_to_exitcode(os.wait()[1])
    assert status == 0, f"the child has ended with the status {status}"


@contextmanager
def raises(expected, text=""):
    """Does for a program what `pytest.raises` does for a test."""
    try:
        yield
    except expected as error:
        assert text in str(error), error
    else:
        raise AssertionError(f"{expected.__name__} was not raised")


@contextmanager
def signal_in(function, number):
    """Sends the signal `number` to this process once the main thread waits in raftmap's `function`.

    `m[key]` is native and has no frame. For that read, `function` is the program's own, and does nothing else.
    """

    def is_waiting():
        stack = traceback.extract_stack(sys._current_frames()[threading.main_thread().ident])
        within = [frame.name for frame in stack if Path(frame.filename).parent.name == "raftmap"]
        if not within:
            return stack[-1].name == function
        return function in within and re.search(r"\.wait\(\)|\.get_blocking\(", stack[-1].line)

    def send():
        wait_until(is_waiting)
        os.kill(os.getpid(), number)

    # With such an interval the sender only runs, and so only sees the main thread, while that thread waits.
    interval = sys.getswitchinterval()
    sys.setswitchinterval(LONG_TTL)
    sender = threading.Thread(target=send, daemon=True)
    sender.start()
    try:
        yield
    finally:
        sys.setswitchinterval(interval)
    sender.join()


@contextmanager
def ctrl_c_in(function):
    """Presses Ctrl-C once the block waits in raftmap's `function`, and checks that this ends the block."""
    with signal_in(function, signal.SIGINT), raises(KeyboardInterrupt):
        yield


# What both can observe.


def host_of(path):
    """Returns the pid of the process that hosts the map in `path`, or did so last."""
    return int(Path(path, "LOCK").read_text() or 0)


def threads_of(pid):
    """Returns the fields of each thread's status in /proc, by the thread's id."""
    threads = {}
    for directory in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            fields = re.findall(r"(\w+):\s*(.*)", (directory / "status").read_text())
            threads[int(directory.name)] = dict(fields)
    return threads


def interrupt_at(step, *modules):
    """Returns a trace function that raises as Ctrl-C does, at one of the calls and lines of `modules`."""
    steps = itertools.count()

    def trace(frame, event, _):
        if frame.f_globals["__name__"] not in modules:
            return None
        # A coroutine that resumes is reported as a call too, but Python handles no signal there.
        is_step = event == "line" or (event == "call" and frame.f_trace is None)
        if is_step and next(steps) == step:
            raise KeyboardInterrupt
        return trace

    return trace


def is_free(m, name):
    """Returns whether the lock `name` has no holder and no waiter."""
    with suppress(raftmap.Timeout), m.lock(name, ttl=LONG_TTL, timeout=0):
        return True
    return False


def holders_and_waiters(m):
    """Counts the holders and waiters of all locks. Each has an internal key, which only a backup shows."""
    with tempfile.TemporaryDirectory() as directory:
        backup = Path(directory, "backup")
        m.backup(backup)
        return len(set(re.findall(rb"(?s)\xff\xffraftmap\xc1l.*?/0000[0-9a-f]{15}", backup.read_bytes())))
