"""Where a map is. A place is plain data, from which a forked or spawned process connects again."""

import os
from collections.abc import Hashable
from dataclasses import dataclass

from . import _native


@dataclass(frozen=True)
class Directory:
    """A map that the processes of one machine share."""

    path: str
    memory: int
    may_create: bool
    timeout: float | None

    def connect(self, connector: _native.Connector) -> _native.Connection:
        return connector.open(self.path, self.memory, self.may_create, self.timeout).wait()

    def sharing_key(self) -> Hashable | None:
        """Returns what the handles that share a connection have in common. A path may get another directory."""
        try:
            status = os.stat(self.path)
        except OSError:
            return None
        return status.st_dev, status.st_ino


@dataclass(frozen=True)
class Servers:
    """A cluster that runs in other processes."""

    addresses: tuple[str, ...]
    identity: str | None

    def connect(self, connector: _native.Connector) -> _native.Connection:
        return connector.connect(list(self.addresses), self.identity).wait()

    def sharing_key(self) -> Hashable | None:
        return self


@dataclass(frozen=True)
class Member:
    """A cluster of which this process runs one member."""

    path: str
    id: int
    members: dict[int, str]
    identity: str
    memory: int

    def connect(self, connector: _native.Connector) -> _native.Connection:
        return connector.start(self.path, self.id, self.members, self.identity, self.memory).wait()

    def sharing_key(self) -> Hashable | None:
        return None


Place = Directory | Servers | Member


def for_other_process(place: Place) -> Place:
    """Returns how another process reaches the same map. Only one process runs a member, so others are clients."""
    return Servers(tuple(place.members.values()), place.identity) if isinstance(place, Member) else place
