"""The exceptions. Their class says what the caller may assume, and their message what to do."""

import threading


class Error(Exception):
    """The base of raftmap's exceptions."""


class NotDone(Error):
    """The call had no effect. But `update` and `clear` write in batches, and those before the failure stay."""

    retryable: bool = False
    """Whether the same call may succeed after a pause."""


class UnknownOutcome(Error):
    """The write may have been applied, or may be applied later. Read the data before you repeat it."""


class TooLarge(NotDone, ValueError):
    """A key is empty, or a key, a value or a transaction is over its limit."""


class Timeout(NotDone, TimeoutError):
    """No answer came in time, or a lock was not free in time."""


class ReadOnly(NotDone):
    """The map was opened with `read_only=True`, or this process may not write its files."""


class LockLost(Error):
    """A lock ended before its block did, so another process may have held it meanwhile."""


class ChangesMissed(Error):
    """A watch has missed changes. Read the keys again; the watch goes on with later changes."""


class BadValue(Error, ValueError):
    """A stored value cannot be decoded with this handle's `values`."""


exiting = threading.Event()
"""Set once the interpreter's exit has begun to close the maps."""

# Rust's names in messages, and what a Python program has in their place.
_PYTHON_NAMES = {
    "open it without `OpenOptions::read_only` to change it, in": "change it in",
    "resolve its Pending to learn the outcome": "read the data before you repeat the write",
    "`OpenOptions::shared`": "`raftmap.open`",
    "`NodeOptions::shared`": "`raftmap.start`",
    "on 0.0.0.0 with `NodeOptions::listen`, and keep that address as the one that others call": (
        'with `listen="0.0.0.0:PORT"`, and keep that address in `members`'
    ),
    "`Clerk::remove_member`": "`Map.remove_member`",
    "`Clerk::allow_member`": "`Map.allow_member`",
    ", and with `NodeOptions::join`": "",
    "`Node::wait_ready`": "`Map.wait_ready`",
    "`Lease::release_all` was called": "the map was closed",
    "`init_cluster` (or `admin::init`)": "`raftmap.init`",
    "read the ends of a long range with `first` or `last`": "give `items` a `limit`",
    "ask `first` or `last` for fewer": "give `items` a lower `limit`",
    "`admin::init`": "`raftmap.init`",
    "`Clerk::set_quota`": "`raftmap quota`",
    "`set_quota`": "`raftmap quota`",
    "`identity::show`": "`raftmap cert show`",
    "`backup::check`": "`raftmap backup --check`",
    "`raftmap::restore`": "`raftmap restore`",
    "`restore::Found::restore_alone`": "`raftmap restore`",
    "`ConnectOptions::identity`": "`identity`",
}


def with_python_names(message: str) -> str:
    for rust, python in _PYTHON_NAMES.items():
        message = message.replace(rust, python)
    return message


def from_rust(class_name: str, message: str, retryable: bool) -> BaseException:
    """Returns the exception to raise for a failure, which the exit may have caused by closing the map."""
    # A daemon thread still runs while the exit closes its map. It ends quietly, without a traceback.
    if exiting.is_set() and threading.current_thread().daemon:
        return SystemExit()

    error: Error = globals()[class_name](with_python_names(message))
    if isinstance(error, NotDone):
        error.retryable = retryable
    return error
