"""How the entries of a Django cache are stored. An entry's *name* is its key after Django's key function.

These are the hidden keys under `django/` of a cache with the `KEY_PREFIX` "shop". Its length ends the prefix for sure.

    of/4:shop/NAME      an entry
    of/4:shop#HASH      an entry whose name is too long for a key

A counter's value is its digits, so that the map can add to it. Any other value is its *kind*, the length of a long
name or 0, a colon, that name, and a pickle: `c0:PICKLE`.
"""

import pickle
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

import raftmap

from . import _native
from ._backends import Location, hash_if_long
from ._sessions import is_only_copy

ALL_CACHES = "of/"
# The kinds: what can be computed again; what `add` has written, if it is large; what `add` or `incr` has written, such as
# a count or the name of a lock's holder; a session that is nowhere else; a lock. The leader evicts the first two by these
# very bytes (src/kv/disposable.rs).
COMPUTED, BULKY, ADDED, SESSION, LOCK = b"c", b"b", b"a", b"s", b"l"
_BULKY_BYTES = 512


def head_of(key_prefix: str) -> str:
    """Returns what the keys of one cache begin with, and those of no other."""
    return f"{ALL_CACHES}{len(key_prefix)}:{key_prefix}"


def is_counter(value: object) -> bool:
    return type(value) is int and value.bit_length() < 64


def framed(kind: bytes, long_name: str, pickled: bytes) -> bytes:
    name = long_name.encode(errors="surrogatepass")
    return b"%b%d:%b%b" % (kind, len(name), name, pickled)


def _name_bounds(data: bytes) -> tuple[int, int]:
    colon = data.index(b":")
    return colon + 1, colon + 1 + int(data[1:colon])


def unpack(data: bytes) -> Any:
    """Returns the value of an entry."""
    if data[:1].isalpha():
        return pickle.loads(memoryview(data)[_name_bounds(data)[1] :])
    return int(data)


def kind_of(data: bytes) -> bytes:
    return data[:1] if data[:1].isalpha() else ADDED


def kind_for(key: object, usual: bytes) -> bytes:
    """Returns the kind of a new entry, by the key that Django's caller has given."""
    is_only = is_only_copy(key)
    return usual if is_only is None else SESSION if is_only else COMPUTED


class Entry(NamedTuple):
    """The place of one entry."""

    entries: "Entries"
    key: str
    long_name: str = ""

    @property
    def map(self) -> raftmap.Map[bytes]:
        return self.entries.map()

    def pack(self, kind: bytes, value: object) -> bytes:
        if is_counter(value) and kind == ADDED and not self.long_name:
            return b"%d" % value  # type: ignore[str-format]
        pickled = pickle.dumps(value, protocol=5)
        kind = BULKY if kind == ADDED and len(pickled) > _BULKY_BYTES else kind
        return framed(kind, self.long_name, pickled)


class Entries:
    """The entries of one cache."""

    def __init__(self, location: Location, key_prefix: str) -> None:
        self._location = location
        self.head = head_of(key_prefix)

    def map(self, values: str = "bytes", reads: str | None = None) -> raftmap.Map[Any]:
        return self._location.map(values, reads)

    def entry(self, name: str) -> Entry:
        hashed = hash_if_long(name)
        return Entry(self, f"{self.head}#{hashed}", name) if hashed else Entry(self, f"{self.head}/{name}")

    def matching(self, pattern: str) -> Iterator[tuple[str, str]]:
        """Yields the key and the name of each entry whose name matches a pattern in Redis's syntax."""
        literal = re.split(r"[*?\[\\]", pattern)[0]
        for key in () if hash_if_long(literal) else self.map().keys(f"{self.head}/{literal}"):
            if _native.glob_matches(pattern, name := key[len(self.head) + 1 :]):
                yield key, name
        for key, data in self.map().items(f"{self.head}#"):
            name = data[slice(*_name_bounds(data))].decode(errors="replace")
            if _native.glob_matches(pattern, name):
                yield key, name
