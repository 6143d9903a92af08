"""A durable dict that all workers of a machine share, and that three machines can replicate.

    m = raftmap.open("data/map")        # in any number of processes
    m["user/ada"] = {"role": "admin"}   # on disk when it returns
    m.incr("hits/ada", ttl=60)          # exactly once

`open`, `start` and `connect` return a `Map`. They have these options:

- `values`: "json", "bytes", "str", "pickle", or an object with `dumps` and `loads`. Only "pickle" unpickles.
  Use the same in every process: a value that cannot be decoded raises `BadValue`. `incr` needs "json".
  With JSON, a tuple comes back as a list, and a dict with a key that is not a `str` raises `TypeError`.
- `memory`: the bytes that the map may use in this process. A larger map goes on in files.
- `timeout`: the seconds after which a call raises `Timeout`, or a write perhaps `UnknownOutcome`.
- `resolve_timeout`: the seconds beyond `timeout` for which a write tries to learn its outcome. The default is 30
  in a cluster, and 0 on a path.
- `read_only`: writes raise `ReadOnly`, and no map is created. The process may still become the host.
- `reads`: in a cluster, "newest" sees every acknowledged write, "own" at least this process's, a number all
  that are older than so many seconds, and "any" works without a majority.

One process, the host, runs a map on a path, and serves the other processes. At exit, a process releases its
locks and closes its maps, and waits at most a second for that.

A suspended host, for example after Ctrl-Z, blocks the other processes' calls until their `timeout`. Monitoring
calls, such as `status`, ignore the timeout. After five seconds, the processes log the host's process id to the
`raftmap` logger. A host that waits at a `pdb` breakpoint or holds the GIL blocks nobody.

A forked child, or a `multiprocessing` worker that was passed a map, connects at its first call. If the map's
directory has gone by then, that call raises `NotDone`.

CPython 3.12 and later warn when a process with threads forks. raftmap's threads are safe in a fork. uWSGI and
gevent need no settings. Under gevent, other greenlets run during every wait, except during `open`, `close` and
the read of a single key.
"""

import os
from collections.abc import Iterable, Mapping
from typing import Literal

from . import _native
from ._aio import AsyncMap
from ._client import Client, listen_addresses, with_signals_blocked
from ._errors import (
    BadValue,
    ChangesMissed,
    Empty,
    Error,
    Full,
    HistoryLost,
    JobLost,
    LockLost,
    NotDone,
    PartlyDone,
    ReadOnly,
    Timeout,
    TooLarge,
    UnknownOutcome,
)
from ._lock import AsyncLocking, Lock, Locking
from ._map import Map
from ._member import MemberStatus, Readiness, Status
from ._places import Directory, Member, Servers
from ._queue import AsyncFailedJob, AsyncJob, AsyncQueue, Counts, FailedJob, Job, Queue
from ._scope import Backup, Quota
from ._transaction import AsyncTransaction, Transaction
from ._values import Codec, Seconds, V, ValuesName
from ._wait import block
from ._watch import AsyncWatch, Change, Watch

# `open` is left out, so that `from raftmap import *` does not hide the builtin.
__all__ = [
    "AsyncFailedJob", "AsyncJob", "AsyncLocking", "AsyncMap", "AsyncQueue", "AsyncTransaction", "AsyncWatch",
    "Backup", "BadValue", "Change", "ChangesMissed", "Codec", "Counts", "Empty", "Error", "FailedJob", "Full",
    "HistoryLost", "Job", "JobLost", "Lock", "LockLost", "Locking", "Map", "MemberStatus", "NotDone",
    "PartlyDone", "Queue", "Quota", "ReadOnly", "Readiness", "Status", "Timeout", "TooLarge", "Transaction",
    "UnknownOutcome", "Watch", "connect", "init", "new_secret", "start",
]  # fmt: skip
__version__: str = _native.VERSION

_Path = str | os.PathLike[str]
_Reads = Literal["newest", "own", "any"] | Seconds

# Any worker may become the host, so a modest default keeps a large map from taking the application's memory.
_MEMORY = 256 << 20

# A traceback names each exception as a program imports it.
for _error in (
    BadValue,
    ChangesMissed,
    Empty,
    Error,
    Full,
    HistoryLost,
    JobLost,
    LockLost,
    NotDone,
    PartlyDone,
    ReadOnly,
    Timeout,
    TooLarge,
    UnknownOutcome,
):
    _error.__module__ = __name__


def open(
    path: _Path,
    *,
    values: ValuesName | Codec[V] = "json",
    memory: int = _MEMORY,
    timeout: Seconds | None = None,
    resolve_timeout: Seconds | None = None,
    read_only: bool = False,
    reads: _Reads = "newest",
) -> Map[V]:
    """Opens or creates the map in the directory `path`, which any number of processes may have open.

    TTLs continue while the map is closed. They do not advance while a virtual
    machine is paused, such as that of a container on a sleeping laptop. A key may expire slightly late.

    A Rust program can share the map with `OpenOptions::new().shared()`, as
    examples/beside_python.rs shows. If root opens a map in another user's directory, that user owns the map's
    files. So if gunicorn starts as root with `--preload --user app`, put the map in a directory that `app`
    owns. A secret or a backup that root creates still belongs to root.
    """
    place = Directory(_absolute(path), memory, may_create=not read_only, timeout=timeout)
    return _connected(Map(Client(place, timeout, reads, read_only, resolve_timeout), values))


def start(
    path: _Path,
    *,
    id: int,
    members: Mapping[int, str],
    identity: _Path,
    listen: str | None = None,
    allow_ephemeral_storage: bool = False,
    values: ValuesName | Codec[V] = "json",
    memory: int = _MEMORY,
    timeout: Seconds | None = 5,
    resolve_timeout: Seconds | None = None,
    read_only: bool = False,
    reads: _Reads = "newest",
) -> Map[V]:
    """Starts member `id` of a cluster, with its data in `path`. Returns before the cluster serves.

    Any number of processes on a machine may make the same call. One runs the member, and another takes over
    when that one ends. The member stays until `close` or the exit, even if the result is not kept.

    `members` has each member's "host:port", and `identity` is the directory from `new_secret`. Behind a NAT,
    `listen` is the machine's own "IP:PORT", or ":PORT" for every interface.

    A member that listens beyond loopback refuses a `path` that can lose its data: in memory (tmpfs), in a
    container's writable layer or emptyDir, or on NFS. `allow_ephemeral_storage` accepts that loss.

    This works under gunicorn with or without `--preload`, under `uvicorn --workers`, and with reloaders. A
    forked child can take over once it has made its first call. A map that was pickled is only a client.
    Equal calls in one process share a connection.
    """
    place = Member(
        _absolute(path), id, dict(members), _absolute(identity), memory, listen, allow_ephemeral_storage
    )
    return _connected(Map(Client(place, timeout, reads, read_only, resolve_timeout), values))


def connect(
    servers: Iterable[str] | Mapping[int, str],
    *,
    identity: _Path | None = None,
    values: ValuesName | Codec[V] = "json",
    timeout: Seconds | None = 5,
    resolve_timeout: Seconds | None = None,
    read_only: bool = False,
    reads: _Reads = "newest",
) -> Map[V]:
    """Returns a client of the cluster with these "host:port" addresses. The first call connects.

    `identity` is the cluster's secret or a client's certificate. Without one, only loopback addresses work.

    Calls in one process share a connection if they have the same identity and the same addresses, in any
    order. Weaker reads try the servers in the order of the first call's list. Once a process has made a second
    connection, by `connect` or `start`, `reads="own"` works as "newest" does, so that it sees the writes of both.
    """
    if isinstance(servers, str):
        servers = [servers]
    addresses = tuple(servers.values() if isinstance(servers, Mapping) else servers)
    place = Servers(addresses, None if identity is None else _absolute(identity))
    return _connected(Map(Client(place, timeout, reads, read_only, resolve_timeout), values))


def new_secret(path: _Path) -> None:
    """Creates the secret of a new cluster in the directory `path`. Do that once, and copy it to each machine."""
    _native.new_secret(_absolute(path))


def init(members: Mapping[int, str], *, identity: _Path, timeout: Seconds = 60) -> bool:
    """Begins the cluster once all `members` run, and returns whether it is new.

    Call it once, and not at every start: if all disks were ever missing, it would begin an empty cluster.
    """
    connector = with_signals_blocked(lambda: _native.Connector(None))
    return block(connector.init(dict(members), listen_addresses(members), _absolute(identity), timeout))


def _absolute(path: _Path) -> str:
    """Returns a path that another process can use, whatever its current directory is."""
    if not os.fspath(path):
        raise ValueError("the path is empty: name a directory")
    return os.path.realpath(os.fsdecode(path))


def _connected(new: Map[V]) -> Map[V]:
    try:
        new._client.connect()
    except BaseException:
        new.close()
        raise
    return new
