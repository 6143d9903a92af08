"""What the backends for frameworks share: the map that a setting names, and the guard around each call."""

import functools
import hashlib
import inspect
import os
import re
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from typing import Any, TypeVar, cast

import raftmap

from . import _native
from ._client import log
from ._outage import Outage, is_outage
from ._upgrade import OldKeys, Upgrade

F = TypeVar("F", bound=Callable[..., Any])

_SERVERS = re.compile(r"[^/,@]+:\d+(,[^/,@]+:\d+)*/?")
_URL = re.compile(r"[a-z][a-z0-9+.-]*://|unix:/", re.IGNORECASE)
# The options of `start` that `connect` lacks.
_MEMBER_OPTIONS = "id", "members", "listen", "memory", "allow_ephemeral_storage"
# A map's keys have up to 4,096 bytes, with their prefix.
_KEY_BYTES_MAX = 2048
# The seconds that a call may take, if the map has no timeout.
_PATIENCE_SECONDS = 5.0

# Frameworks make a backend for each thread or request, and the last handle would close the map.
_locations: "dict[str, Location]" = {}


class _HiddenMap(raftmap.Map[Any]):
    """Keys that the program's own dict neither lists nor clears."""

    def _reader(self) -> _native.Handle:
        return super()._reader().hidden()


class Location:
    """A backend's keys in a map: on a path, at `HOST:PORT,…`, or with the option `members` of a member.

    `starter` names the call that creates a member. A location itself runs one only on a directory that holds one,
    because a job may have the site's settings but not its volume, and would take the real member's id.
    """

    def __init__(self, place: str, options: Mapping[str, Any], old: type[OldKeys], starter: str) -> None:
        self.is_path = not _SERVERS.fullmatch(place)
        self.is_member = self.is_path and "members" in options
        # Each handle is opened at its first use, by when the process may have changed its directory.
        self.place = os.path.abspath(place) if self.is_path else place.rstrip("/")
        self.outage = Outage(lambda: self.map("bytes", "newest").get_many(["probe"]))
        self.upgrade = Upgrade(old(self.place))
        # Why this process is a mere client although it has the options of a member.
        self.lack: str | None = None
        self._starter = starter
        # `timeout` is to bound a whole call.
        self._options = {"resolve_timeout": 0, **options}
        self._prefix = old.prefix
        self._maps: dict[object, raftmap.Map[Any]] = {}

        # A wrong option is found even if the map is never opened.
        opener = raftmap.start if self.is_member else raftmap.open if self.is_path else raftmap.connect
        inspect.signature(opener).bind(place, **self._options)
        if "values" in options:
            raise TypeError("the backend chooses the option 'values' itself: remove it")

    @property
    def has_weak_reads(self) -> bool:
        return bool(self._options.get("reads", "newest") != "newest")

    @property
    def patience(self) -> float:
        """The seconds that one call may take."""
        timeout = self._options.get("timeout") or _PATIENCE_SECONDS
        return min(timeout.total_seconds() if isinstance(timeout, timedelta) else float(timeout), 3600)

    def map(self, values: Any, reads: str | None = None) -> raftmap.Map[Any]:
        """Returns a handle for the hidden keys, with these options. The first one opens the map."""
        key = values, reads
        if (found := self._maps.get(key)) is None:
            opened = self._open({**self._options, **({"reads": reads} if reads else {})})
            found = self._maps[key] = _HiddenMap(opened._client, values, self._prefix)
        return found

    def start_member(self) -> raftmap.Map[Any]:
        """Runs the member, even on an empty directory. Handles of a mere client are replaced."""
        member: raftmap.Map[Any] = raftmap.start(self.place, **self._options)
        self._maps, self.lack = {}, None
        return member

    def resume_member(self) -> None:
        """Runs the member if its directory holds one. The first call would raise a failure again."""
        if self.is_member and self._holds_member():
            try:
                self.map("bytes")
            except raftmap.Error as error:
                log.warning("the member in %s could not be started: %s", self.place, error)

    def _holds_member(self) -> bool:
        return os.path.exists(f"{self.place}/NODE")

    def _open(self, options: dict[str, Any]) -> raftmap.Map[Any]:
        if not self.is_path:
            return raftmap.connect(self.place.split(","), **options)
        if not self.is_member:
            return raftmap.open(self.place, **options)
        if self._holds_member():
            return raftmap.start(self.place, **options)

        if self.lack is None:
            self.lack = (
                f"{self.place} holds no member, so this process is a mere client: "
                f"the web server creates its member with {self._starter} in wsgi.py"
            )
            log.warning("%s", self.lack)
        own = {name: value for name, value in options.items() if name not in _MEMBER_OPTIONS}
        return raftmap.connect(options["members"], **own)


def place_of(location: str | os.PathLike[str] | Iterable[str]) -> str:
    """Returns the directory or the addresses that a setting names."""
    text = os.fspath(location) if isinstance(location, (str, os.PathLike)) else ",".join(location)
    return text.removeprefix("raftmap://")


def find_location(place: str, options: Mapping[str, Any], old: type[OldKeys], starter: str) -> Location:
    """Returns the process's `Location` for these settings. Raises `ValueError` or `TypeError` if they are wrong."""
    settings = repr([place, sorted(options.items()), old.prefix])
    if settings not in _locations:
        # The rest of a URL may hold a password.
        advice = "give a directory, or the 'host:port' of raftmap's members"
        if url := _URL.match(place):
            raise ValueError(f"the location begins with {url[0]!r}: {advice}")
        if not place:
            raise ValueError(f"the location is empty: {advice}")
        if ":" in place.partition("/")[0] and not _SERVERS.fullmatch(place):
            raise ValueError(f"the location has more than addresses, such as a database's number: {advice}")
        _locations.setdefault(settings, Location(place, options, old, starter)).resume_member()
    return _locations[settings]


def guarded(method: F, *, is_read: bool = False) -> F:
    """Lets a method of a backend, whose `_location` is its map, take part in an `Outage`, and wait for the `Upgrade`."""

    @functools.wraps(method)
    def call(self: Any, *arguments: Any, **named: Any) -> Any:
        location: Location = self._location
        # A weaker read may need no leader.
        if location.outage.cause is not None and not (is_read and location.has_weak_reads):
            location.outage.check()
        try:
            if not location.upgrade.is_done:
                location.upgrade.finish(functools.partial(location.map, "bytes"))
            return method(self, *arguments, **named)
        except raftmap.Error as error:
            if location.lack and is_outage(error) and location.lack not in str(error):
                error.args = (f"{error}; {location.lack}",)
            location.outage.note(error)
            raise

    return cast(F, call)


def hash_if_long(key: str) -> str | None:
    """Returns the hash of `key` if the key is too long for a map. A request may have chosen it."""
    data = key.encode(errors="surrogatepass")
    return None if len(data) <= _KEY_BYTES_MAX else hashlib.sha256(data).hexdigest()
