"""What the backends for frameworks share: the map that a setting names, and keys of any length."""

import functools
import hashlib
import inspect
import logging
import os
import re
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from typing import Any, TypeVar, cast

import raftmap

from ._commands import is_in_command
from ._outage import Outage

F = TypeVar("F", bound=Callable[..., Any])

log = logging.getLogger("raftmap")

_SERVERS = re.compile(r"[^/,]+:\d+(,[^/,]+:\d+)*/?")
_URL = re.compile(r"([a-z][a-z0-9+.-]*)://|(unix):/", re.IGNORECASE)
# The options of `start` that `connect` lacks.
_MEMBER_OPTIONS = "id", "members", "listen", "memory", "allow_ephemeral_storage"
# A map's keys have up to 4,096 bytes, with their prefix.
_KEY_BYTES_MAX = 2048
# The seconds that a call may spend on making space, if the map has no timeout.
_PATIENCE_SECONDS = 5.0

# Frameworks make a backend for each thread or request, and the last handle would close the map.
_locations: "dict[str, Location]" = {}


class Location:
    """The keys under `prefix` in a map: on a path, at `HOST:PORT,…`, or with the option `members` of a member."""

    def __init__(self, place: str, options: Mapping[str, Any], prefix: str, is_for_command: bool) -> None:
        self.place = place
        self.is_for_command = is_for_command
        self.is_path = not _SERVERS.fullmatch(place)
        # Each handle is opened at its first use, by when the process may have changed its directory.
        self._path = os.path.abspath(place)
        self.outage = Outage(lambda: "probe" in self.map("bytes", reads="newest"))
        # `timeout` is to bound a whole call.
        self._options = {"resolve_timeout": 0, **options}
        self._prefix = prefix
        self._maps: dict[object, raftmap.Map[Any]] = {}

        if url := _URL.match(place):
            # The rest of the URL may hold a password.
            raise ValueError(
                f"the location begins with {url[0]!r}: give a directory, or the 'host:port' of raftmap's members"
            )
        if not place:
            raise ValueError(
                "the location is empty: give a directory, or the 'host:port' of raftmap's members"
            )
        # A wrong option is found even if the map is never opened.
        inspect.signature(self._opener()).bind(place, **self._options)

    @property
    def has_weak_reads(self) -> bool:
        return bool(self._options.get("reads", "newest") != "newest")

    @property
    def patience(self) -> float:
        """The seconds that one call may take."""
        timeout = self._options.get("timeout") or _PATIENCE_SECONDS
        return min(timeout.total_seconds() if isinstance(timeout, timedelta) else float(timeout), 3600)

    def map(self, values: Any, reads: str | None = None) -> raftmap.Map[Any]:
        """Returns a handle with these options. The first one opens the map."""
        if (values, reads) not in self._maps:
            options = {**self._options, "values": values, **({"reads": reads} if reads else {})}
            self._maps[values, reads] = self._open(options).within(self._prefix)
        return self._maps[values, reads]

    def _opener(self) -> Callable[..., raftmap.Map[Any]]:
        if not self.is_path:
            return raftmap.connect
        return raftmap.start if "members" in self._options else raftmap.open

    def _open(self, options: dict[str, Any]) -> raftmap.Map[Any]:
        if not self.is_path:
            return raftmap.connect(self.place.rstrip("/").split(","), **options)

        # Each map has this file. Without it, the command would start an empty member under the real one's id.
        if self.is_for_command and "members" in options and not os.path.exists(f"{self._path}/NODE"):
            if not self._maps:
                log.warning(
                    "%s has no member's data, so this command is a mere client of the cluster", self.place
                )
            own = {name: value for name, value in options.items() if name not in _MEMBER_OPTIONS}
            return raftmap.connect(options["members"], **own)
        return self._opener()(self._path, **options)


def find_location(
    location: str | os.PathLike[str] | Iterable[str], options: Mapping[str, Any], prefix: str
) -> Location:
    """Returns the process's `Location` for these settings. Raises `ValueError` or `TypeError` if they are wrong."""
    if not isinstance(location, (str, os.PathLike)):
        location = ",".join(location)
    place = os.fspath(location).removeprefix("raftmap://")

    is_for_command = is_in_command()
    settings = repr([place, sorted(options.items()), prefix, is_for_command])
    if settings not in _locations:
        _locations.setdefault(settings, Location(place, options, prefix, is_for_command))
    return _locations[settings]


def failing_fast(method: F, *, is_read: bool = False) -> F:
    """Lets a method of a backend, whose `_location` is its map, take part in noticing an `Outage`."""

    @functools.wraps(method)
    def call(self: Any, *arguments: Any, **named: Any) -> Any:
        location: Location = self._location
        # A weaker read may need no leader.
        if location.outage.cause is not None and not (is_read and location.has_weak_reads):
            location.outage.check()
        try:
            return method(self, *arguments, **named)
        except raftmap.Error as error:
            location.outage.note(error)
            raise

    return cast(F, call)


def storable(key: str) -> str:
    """Returns `key`, or its hash if it is too long. A request may have chosen it."""
    data = key.encode(errors="surrogatepass")
    return key if len(data) <= _KEY_BYTES_MAX else hashlib.sha256(data).hexdigest()
