"""What the backends for frameworks share: the map that a setting names, and keys of any length."""

import hashlib
import os
import re
from collections.abc import Iterable, Mapping
from typing import Any

import raftmap

_SERVERS = re.compile(r"[^/,]+:\d+(,[^/,]+:\d+)*/?")
# A map's keys have up to 4,096 bytes, with their prefix.
_KEY_BYTES_MAX = 2048

# Frameworks make a backend for each thread or request, and the last handle would close the map.
_maps: dict[str, raftmap.Map[Any]] = {}


def open_location(
    location: str | os.PathLike[str] | Iterable[str], options: Mapping[str, Any]
) -> raftmap.Map[Any]:
    """Opens a path, or connects to `HOST:PORT,…`. With the option `members`, starts a member on the path."""
    if not isinstance(location, (str, os.PathLike)):
        location = ",".join(location)
    place = os.fspath(location).removeprefix("raftmap://")

    settings = repr([place, sorted(options.items())])
    if settings not in _maps:
        if _SERVERS.fullmatch(place):
            _maps[settings] = raftmap.connect(place.rstrip("/").split(","), **options)
        else:
            _maps[settings] = (raftmap.start if "members" in options else raftmap.open)(place, **options)
    return _maps[settings]


def storable(key: str) -> str:
    """Returns `key`, or its hash if it is too long. A request may have chosen it."""
    data = key.encode(errors="surrogatepass")
    return key if len(data) <= _KEY_BYTES_MAX else hashlib.sha256(data).hexdigest()
