"""What the slow tests share: other processes, waits for a condition, and the judge of a counter.

The tests need the packages that .ci/python installs, curl, setpriv, the command `raftmap` at the path in the variable RAFTMAP, and the
binary of examples/beside_python.rs at the path in BESIDE_PYTHON.
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

import raftmap

EXAMPLES = Path(__file__).resolve().parents[3] / "examples"
# The seconds after which a wait fails. A process on a busy machine can stall for several.
PATIENCE = 60
# A TTL that does not end during a test.
LONG_TTL = 3600


def wait_for(condition, what):
    """Returns the first true result of `condition`."""
    end = time.monotonic() + PATIENCE
    while not (result := condition()):
        assert time.monotonic() < end, f"waited in vain for {what}"
        time.sleep(0.05)
    return result


def path_in(variable):
    assert variable in os.environ, f"set {variable}, as {__file__} says"
    return os.path.abspath(os.environ[variable])


def command(*arguments, codes=(0,)):
    """Runs the command `raftmap`, which must exit with one of `codes`, and returns the ended process."""
    ended = subprocess.run(
        [path_in("RAFTMAP"), *arguments], check=False, capture_output=True, text=True, timeout=2 * PATIENCE
    )
    assert ended.returncode in codes, f"raftmap {arguments} exited with {ended.returncode}: {ended.stderr}"
    return ended


def restored(backup, directory):
    """Restores `backup` with the command, and opens the result. Nothing listens at the required address."""
    place = "--dir", directory, "--id", "1", "--listen", "127.0.0.1:7001"
    command("restore", "--from", backup, *place, "--accept-lost-writes")
    return raftmap.open(directory)


def host_of(directory):
    """Returns the pid of the latest host of the map in `directory`, or `None` if it names none."""
    with suppress(FileNotFoundError, ValueError):
        return int((directory / "LOCK").read_text())
    return None


def assert_exact(sums, final, in_doubt=0):
    """Judges a counter that ended at `final`, by the acknowledged `sums` of its increments by one.

    An increment that is lost lets a later one return the same sum, or leaves `final` too low. One that is
    applied twice leaves a sum that nobody got, as only the increments `in_doubt` may.
    """
    twice = [value for value, times in Counter(sums).items() if times > 1]
    assert not twice, f"these sums came twice: {twice}"
    assert 1 <= min(sums) and max(sums) <= final, f"the counter is {final}, but {max(sums)} was acknowledged"
    assert final - len(sums) <= in_doubt, f"{len(sums)} sums and {in_doubt} doubts cannot explain {final}"


class Program(subprocess.Popen):
    """A process in a group of its own, whose output and errors go to files. It ends if pytest is killed."""

    def __init__(self, arguments, directory, name, **options):
        self._output = directory / f"{name}.out"
        self._errors = directory / f"{name}.err"

        # The process finds the same modules as this one, although it runs in another directory.
        modules = os.pathsep.join(os.path.abspath(path) for path in sys.path)
        with self._output.open("w") as output, self._errors.open("w") as errors:
            super().__init__(
                ["setpriv", "--pdeathsig", "KILL", *arguments],
                cwd=directory,
                env={**os.environ, "PYTHONPATH": modules},
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=errors,
                start_new_session=True,
                **options,
            )

    def lines(self):
        """Returns the whole lines that the process has printed so far."""
        return self._output.read_text().split("\n")[:-1]

    def log(self):
        return self._errors.read_text()

    def wait_for_lines(self, count):
        def has_printed():
            has_ended = self.poll() is not None
            is_enough = len(self.lines()) >= count
            assert is_enough or not has_ended, f"the process ended with {self.returncode}: {self.log()}"
            return is_enough

        wait_for(has_printed, f"{count} lines in {self._output}")

    def finish(self):
        """Closes the process's input, expects it to succeed, and returns its lines."""
        self.stdin.close()
        assert self.wait(PATIENCE) == 0, self.log()
        return self.lines()


class Programs:
    """Starts processes in one directory. Leaving its block kills all that are left, with their children."""

    def __init__(self, directory):
        self.directory = directory
        self._started = []

    def start(self, *arguments, **options):
        self._started.append(Program(arguments, self.directory, f"program-{len(self._started)}", **options))
        return self._started[-1]

    def call(self, function, *arguments):
        """Calls a test module's `function` in a new interpreter. The `repr` of each argument must be a literal."""
        module, name = function.__module__, function.__name__
        return self.start(sys.executable, "-u", "-c", f"from {module} import {name}; {name}(*{arguments!r})")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for program in self._started:
            # The id of a process that has been waited for may be another one's by now.
            if program.returncode is None:
                os.killpg(program.pid, signal.SIGKILL)
                program.wait()
            program.stdin.close()

            # pytest shows this if the test has failed.
            print(f"{program.args} ended with {program.returncode}:\n{program.log()[-2000:]}")


def status(*place):
    """Returns the command's report on a map or a cluster, which is empty if no node answers."""
    ended = command("status", "--json", *place, codes=(0, 4))
    return json.loads(ended.stdout) if ended.returncode == 0 else {}
