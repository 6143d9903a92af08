"""Where a map is. A place is plain data, from which a forked or spawned process connects again."""

import os
from collections.abc import Hashable
from dataclasses import dataclass, replace

from . import _native
from ._errors import NotDone
from ._values import Seconds


@dataclass(frozen=True)
class Directory:
    """A map that the processes of one machine share."""

    path: str
    memory: int
    may_create: bool
    timeout: Seconds | None

    def connect(self, connector: _native.Connector) -> _native.Connection:
        return connector.open(self.path, self.memory, self.may_create, self.timeout).wait()

    def sharing_key(self) -> Hashable | None:
        """Returns what the handles that share a connection have in common."""
        return _directory_at(self.path)


@dataclass(frozen=True)
class Servers:
    """A cluster that runs in other processes."""

    addresses: tuple[str, ...]
    identity: str | None

    def connect(self, connector: _native.Connector) -> _native.Connection:
        return connector.connect(list(self.addresses), self.identity).wait()

    def sharing_key(self) -> Hashable | None:
        return frozenset(self.addresses), self.identity


@dataclass(frozen=True)
class Member:
    """A cluster of which this machine runs one member, in one of the processes that have started it."""

    path: str
    id: int
    members: dict[int, str]
    identity: str
    memory: int
    listen: str | None
    allow_ephemeral_storage: bool
    may_create: bool = True

    def connect(self, connector: _native.Connector) -> _native.Connection:
        if not self.may_create and map_in(self.path) is None:
            raise NotDone(f"{self.path} no longer holds member {self.id}: check the path and its volume")
        settings = self.memory, self.listen, self.allow_ephemeral_storage
        return connector.start(self.path, self.id, self.members, self.identity, *settings).wait()

    def sharing_key(self) -> Hashable | None:
        directory = _directory_at(self.path)
        options = self.id, frozenset(self.members.items()), self.identity, self.memory, self.listen
        return directory and (directory, options, self.allow_ephemeral_storage)

    def as_servers(self) -> Servers:
        """Returns the cluster for a mere client. Weaker reads go to the first server that it reaches."""
        ids = sorted(self.members, key=lambda id: id != self.id)
        return Servers(tuple(self.members[id] for id in ids), self.identity)


Place = Directory | Servers | Member


def _directory_at(path: str) -> tuple[int, int] | None:
    """Identifies the directory that `path` leads to now. A path may get another directory."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_dev, status.st_ino


def map_in(path: str) -> tuple[int, int] | None:
    """Identifies the map that the directory `path` holds now, by the file that is written when a map is made."""
    try:
        status = os.stat(os.path.join(path, "NODE"))
    except FileNotFoundError:
        return None
    except OSError:
        # The process may have changed its user, and still has its connection.
        return 0, 0
    return status.st_ino, status.st_mtime_ns


def once_opened(place: Place) -> Place:
    """Returns how a forked child reaches the same map. If the files have gone by then, it must not make new ones."""
    if isinstance(place, Servers) or (isinstance(place, Member) and map_in(place.path) is None):
        return place
    return replace(place, may_create=False)


def for_pickle(place: Place) -> Place:
    """Returns how any process reaches the same map. It may be on another machine, so it creates no files."""
    return place.as_servers() if isinstance(place, Member) else once_opened(place)
