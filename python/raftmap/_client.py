"""Connections, and what becomes of them at a close, at a fork and at the exit.

Each call of `open`, `start` or `connect` makes a `Client`. The clients of one map in one process share a
`Connection`, which closes with the last of them. A member is the exception: other machines depend on it, so
the garbage collector never closes it. A forked child has none of its parent's threads, so it forgets all
connections, and each client connects again at its first use. A server may fork from C and run none of Python's
hooks, so `_notice_fork` asks the native module before anything here is used.
"""

import atexit
import logging
import math
import os
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import TypeVar

from . import _errors, _gevent, _native
from ._places import Directory, Member, Place, for_pickle, map_in, once_opened
from ._values import Seconds
from ._wording import with_python_names

T = TypeVar("T")

log = logging.getLogger("raftmap")

# How long a close waits for the release of locks, which a stopped host would delay for ever.
_RELEASE_SECONDS = 5.0
# How long the exit, or the garbage collector, waits for a release and a close. No write depends on either.
_EXIT_SECONDS = 1.0
# A fault must reach the thread that causes it. All other signals belong to the program's own threads.
_FAULTS = {signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGSEGV, signal.SIGTRAP}
_PROGRAMS_SIGNALS = signal.valid_signals() - _FAULTS

# Guards the variables below, and each connection's `clients`. Nothing waits while it is held. The
# garbage collector may close a client at any point, so the lock is reentrant.
_registry_lock = threading.RLock()
_connections: "weakref.WeakValueDictionary[Hashable, Connection]" = weakref.WeakValueDictionary()
_clients: "weakref.WeakSet[Client]" = weakref.WeakSet()
# For each cluster or member, the lock of the thread that is finding or making its connection.
_turns: "weakref.WeakValueDictionary[Hashable, threading.RLock]" = weakref.WeakValueDictionary()
# The connections of members, each with its place, until the program closes them.
_members: "dict[Connection, Member]" = {}
# The locks that are held, each with its client. This keeps both alive, whatever the program keeps.
held_locks: "dict[object, Client]" = {}
# How many connections to clusters this process has made. Each knows only of its own writes, and any two may lead
# to the same cluster. So from the second on, `reads="own"` is served as "newest".
_cluster_connections = 0

# The process to which all of the above belongs, and by process id a lock that no lost thread can hold.
_origin = _native.Origin()
_fork_locks: "dict[int, threading.RLock]" = {}


def listen_addresses(members: Mapping[int, str]) -> dict[int, str]:
    """Returns where those of `members` listen that this process has started with an address of their own."""
    _notice_fork()
    with _registry_lock:
        places = list(_members.values())
    return {
        place.id: place.listen
        for place in places
        if place.listen and members.get(place.id) == place.members[place.id]
    }


def with_signals_blocked(start_threads: Callable[[], T]) -> T:
    """Calls `start_threads` so that its threads take no signals: a thread inherits its creator's mask."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, _PROGRAMS_SIGNALS)
        return start_threads()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _forward_logs(reader: _native.LogReader) -> None:
    while record := reader.next():
        log.log(record[0], "%s", with_python_names(record[1]))


def _start_forwarding_logs(reader: _native.LogReader) -> Callable[[float], object]:
    """Returns a function that waits some seconds for the last record, once `reader` has been stopped."""
    try:
        return with_signals_blocked(
            lambda: _gevent.start_thread("raftmap-logs", lambda: _forward_logs(reader))
        )
    except RuntimeError:
        # Python 3.12.1 starts no thread in an exit handler. The records then wait until the close.
        return lambda _seconds: _forward_logs(reader)


class Connection:
    """An open map, and the thread that passes its log to `logging`."""

    def __init__(self, place: Place) -> None:
        self.clients: weakref.WeakSet[Client] = weakref.WeakSet()
        self.is_closing = False

        reader = _native.LogReader()
        self._stop_logs = reader.stop
        weakref.finalize(self, reader.stop).atexit = False
        self._await_logs = _start_forwarding_logs(reader)

        shared_dir = place.path if isinstance(place, Directory) else None
        try:
            self.native = place.connect(with_signals_blocked(lambda: _native.Connector(shared_dir)))
        except BaseException:
            self._end_logs()
            raise
        self._map = map_in(shared_dir) if shared_dir else None

    def serves(self, place: Place) -> bool:
        """Returns whether a new handle may join. Another `open` or `start` is the way to replace a dead map."""
        if not isinstance(place, Directory):
            return not self.native.has_stopped()

        found = map_in(place.path)
        if found is None:
            # The files were deleted. This process may not have noticed, and would keep the directory locked.
            with suppress(_errors.Error):
                self.close(_RELEASE_SECONDS)
        return found is not None and found == self._map and not self.native.has_stopped()

    def close(self, patience: float) -> None:
        with _registry_lock:
            _members.pop(self, None)
        try:
            self.native.close(patience).wait()
        finally:
            self._end_logs()

    def _end_logs(self) -> None:
        self._stop_logs()
        self._await_logs(_EXIT_SECONDS)


class Client:
    """The options of one `open`, `start` or `connect`, and its share of a connection."""

    def __init__(
        self,
        place: Place,
        timeout: Seconds | None,
        reads: str | Seconds,
        read_only: bool,
        resolve_timeout: Seconds | None = None,
    ) -> None:
        self.disconnect()
        _notice_fork()
        self._options = _native.Options(timeout, resolve_timeout, reads)
        self.place = place
        self.timeout = timeout
        self.resolve_timeout = resolve_timeout
        self.reads = reads
        self.read_only = read_only
        self.is_closed = False
        with _registry_lock:
            _clients.add(self)

    def disconnect(self) -> None:
        self.handle: _native.Handle | None = None
        # `handle`, and the one that it has replaced, which may still have locks and watches.
        self._handles: list[_native.Handle] = []
        self._connection: Connection | None = None
        self._connecting = threading.RLock()

    def __reduce__(self) -> tuple[object, ...]:
        return Client, (
            for_pickle(self.place),
            self.timeout,
            self.reads,
            self.read_only,
            self.resolve_timeout,
        )

    def connection(self) -> Connection:
        """Returns the connection, which the first call in each process finds or makes."""
        _notice_fork()
        with self._connecting:
            if _errors.exiting.is_set():
                advice = "register an `atexit` handler that needs it after `import raftmap`"
                raise _errors.from_rust("NotDone", f"the exit has closed the map: {advice}", False)
            if self.is_closed:
                raise _errors.from_rust("NotDone", "the map is closed: open it again", False)
            if self._connection is None:
                with _turn_to_connect(self.place):
                    self._connection = self._join_connection()
                self.place = once_opened(self.place)
            return self._connection

    def connect(self) -> _native.Handle:
        """Returns `handle`, after connecting if there is none."""
        _notice_fork()
        with self._connecting:
            native = self.connection().native
            with _registry_lock:
                handle = self.handle
                if not handle:
                    options = self._options
                    if self._reads_own_of_cluster() and _cluster_connections > 1:
                        options = _native.Options(self.timeout, self.resolve_timeout, "newest")
                    handle = self.handle = native.handle(options)
                    self._handles.append(handle)
                return handle

    def _reads_own_of_cluster(self) -> bool:
        return self.reads == "own" and not isinstance(self.place, Directory)

    def _join_connection(self) -> Connection:
        key = self.place.sharing_key()
        connection = _connections.get(key)
        if connection and connection.serves(self.place):
            with _registry_lock:
                # Join first, because the garbage collector may close the connection's last client at any point.
                connection.clients.add(self)
                if not connection.is_closing:
                    return connection

        connection = Connection(self.place)
        key = self.place.sharing_key()
        with _registry_lock:
            connection.clients.add(self)
            if key is not None:
                _connections[key] = connection
            if isinstance(self.place, Member):
                _forget_stopped_members()
                _members[connection] = self.place
            if not isinstance(self.place, Directory):
                _count_cluster_connection()
        return connection

    def release(self, patience: float) -> None:
        """Refuses further calls, ends the watches, and releases the locks."""
        _notice_fork()
        self.is_closed = True
        handles, self._handles, self.handle = self._handles, [], None
        for lock in [lock for lock, client in held_locks.copy().items() if client is self]:
            held_locks.pop(lock, None)
        for handle in handles:
            handle.close(patience / len(handles)).wait()

    def close(self, patience: float = math.inf, keeps_member: bool = False) -> None:
        try:
            self.release(min(patience, _RELEASE_SECONDS))
        finally:
            with _registry_lock:
                connection, self._connection = self._connection, None
                if connection:
                    connection.clients.discard(self)
                    is_kept = keeps_member and connection in _members
                    connection.is_closing = not connection.clients and not is_kept
            if connection and connection.is_closing:
                connection.close(patience)

    def close_unasked(self, patience: float) -> None:
        """Closes the client for a program that has not done so, and so cannot catch an error."""
        with _logging_errors():
            self.close(patience, keeps_member=True)

    def __del__(self) -> None:
        if self._connection:
            self.close_unasked(_EXIT_SECONDS)


def _count_cluster_connection() -> None:
    global _cluster_connections
    _cluster_connections += 1
    if _cluster_connections == 2:
        for client in filter(Client._reads_own_of_cluster, list(_clients)):
            client.handle = None


def _turn_to_connect(place: Place) -> AbstractContextManager[object]:
    """Keeps two threads from making two connections to a cluster: `reads="own"` is fast only with one."""
    # All reads of a map on a path see all writes, and each `open` may wait only as long as its own timeout.
    if isinstance(place, Directory):
        return nullcontext()

    # A member has no sharing key until its directory exists.
    key = place.path if isinstance(place, Member) else place.sharing_key()
    with _registry_lock:
        return _turns.setdefault(key, threading.RLock())


@contextmanager
def _logging_errors() -> Iterator[None]:
    try:
        yield
    except _errors.Error as error:
        log.warning("%s", error)


def _forget_stopped_members() -> None:
    for connection in [connection for connection in _members if connection.native.has_stopped()]:
        del _members[connection]


def _notice_fork() -> None:
    """Forgets all that belongs to the parent, if this process is a fork."""
    global _origin, _registry_lock, _cluster_connections
    if not _origin.is_ancestor():
        return

    with _fork_locks.setdefault(os.getpid(), threading.RLock()):
        if _origin.is_ancestor():
            _registry_lock = threading.RLock()
            _cluster_connections = 0
            for collection in _connections, _turns, _members, held_locks:
                collection.clear()
            for client in list(_clients):
                client.disconnect()
            _origin = _native.Origin()


def _close_all() -> None:
    _notice_fork()
    _errors.exiting.set()
    end = time.monotonic() + _EXIT_SECONDS
    with _registry_lock:
        clients = list(_clients)

    # Other processes may be waiting for the locks, so those come first.
    for client in clients:
        client.release(max(0.0, end - time.monotonic()))
    for client in clients:
        client.close_unasked(max(0.0, end - time.monotonic()))
    for connection in list(_members):
        with _logging_errors():
            connection.close(max(0.0, end - time.monotonic()))


class _AfterExitHandlers:
    """Acts when `atexit` drops its handlers, after the last has run. A handler may join a daemon thread."""

    def __call__(self) -> None:
        pass

    def __del__(self) -> None:
        # If an exit handler was the first to import this module, Python has not run `_close_all`. Only the
        # interpreter's own exit drops the handlers without a calling frame.
        if sys._getframe().f_back is None and not _errors.exiting.is_set():
            _close_all()

        # A child of `multiprocessing` drops the handlers without exiting.
        if _errors.exiting.is_set():
            _native.hold_other_threads()


atexit.register(_AfterExitHandlers())
atexit.register(_close_all)
