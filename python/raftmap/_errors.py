"""The exceptions. Their class says what the caller may assume, and their message what to do."""

import os
import queue
import sys
import threading
import warnings
from types import FrameType

from ._wording import with_python_names


class Error(Exception):
    """The base of raftmap's exceptions."""


class NotDone(Error):
    """The call had no effect."""

    retryable: bool = False
    """Whether the same call may succeed after a pause."""


class UnknownOutcome(Error):
    """The write may have been applied, or may be applied later. Read the data before you repeat it."""


class PartlyDone(Error):
    """`update`, `delete_many` or `clear` has failed after some of its writes, which stay. `__cause__` says why."""

    done: int = 0
    """How many of the call's first keys were stored or removed."""


class TooLarge(NotDone, ValueError):
    """A key is empty, or a key, a value or a transaction is over its limit."""


class Full(NotDone):
    """The map has reached its quota, or the disks lack the space for the write."""


class Timeout(NotDone, TimeoutError):
    """No answer came in time, or a lock was not free in time."""


class Empty(Timeout, queue.Empty):
    """A queue had no job that was due within the timeout of `take`."""

    retryable = True


class JobLost(NotDone):
    """A job has ended, or has gone back to its queue, so this worker can no longer finish it."""


class ReadOnly(NotDone):
    """The map was opened with `read_only=True`, or this process may not write its files."""


class HistoryLost(NotDone):
    """The servers lack what this handle has seen: they run on older data, or are another cluster. Connect anew."""


class LockLost(Error):
    """A lock ended before its block did, so another process may have held it meanwhile."""


class ChangesMissed(Error):
    """A watch has missed changes. Read the keys again; the watch goes on with later changes."""


class BadValue(Error, ValueError):
    """A stored value cannot be decoded with this handle's `values`."""


exiting = threading.Event()
"""Set once the interpreter's exit has begun to close the maps."""


def warn_caller(message: str) -> None:
    """Gives a `RuntimeWarning` at the line of the program that has called this package."""
    frame: FrameType | None = sys._getframe()
    level = 1
    while frame and os.path.dirname(frame.f_code.co_filename) == os.path.dirname(__file__):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, RuntimeWarning, stacklevel=level)


def from_rust(class_name: str, message: str, retryable: bool, done: int = 0) -> BaseException:
    """Returns the exception to raise for a failure, which the exit may have caused by closing the map."""
    # A daemon thread still runs while the exit closes its map. It ends quietly, without a traceback.
    if exiting.is_set() and threading.current_thread().daemon:
        return SystemExit()

    kind = RuntimeError if class_name == "RuntimeError" else globals()[class_name]
    error: Exception = kind(with_python_names(message))
    if isinstance(error, NotDone):
        error.retryable = retryable
    return partly_done(done, error) if done else error


def partly_done(done: int, error: BaseException) -> PartlyDone:
    """Returns the exception of a call that had changed `done` keys when one of its steps raised `error`."""
    if isinstance(error, PartlyDone) and error.__cause__:
        done, error = done + error.done, error.__cause__
    partly = PartlyDone(f"the call is partly done: it has changed {done} keys, and then failed: {error}")
    partly.done, partly.__cause__ = done, error
    return partly
