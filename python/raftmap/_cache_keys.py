"""Which of the keys under `django/` belong to one Django cache.

Django begins each key with the cache's `KEY_PREFIX`, so that is the answer for most keys. But a long key is stored under
its hash, which shows no prefix. Such an entry has a *tag*: an empty entry with the same TTL, whose key is the beginning
of the long key and then the hash. Whatever removes the tag also removes the entry.
"""

import fnmatch
import os
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from django.core.cache.backends.base import default_key_func

import raftmap

_TAG_SEPARATOR = "\0hash:"
# The characters of a long key that its tag keeps. Each has up to four bytes.
_TAG_CHARACTERS = 480
_TAG = re.compile(_TAG_SEPARATOR + r"([0-9a-f]{64})\Z")
_HASH = re.compile(r"[0-9a-f]{64}")
# The other engine, `cached_db`, has its sessions in the database too.
_SESSION = re.compile(r"django\.contrib\.sessions\.cache(?!d_db)")


def is_session(key: object) -> bool:
    """Returns whether `key`, as Django gives it to the cache, is that of a session."""
    return isinstance(key, str) and _SESSION.match(key) is not None


def tag_for(key: str, hashed: str) -> str:
    return key[:_TAG_CHARACTERS] + _TAG_SEPARATOR + hashed


def is_tag(key: str) -> bool:
    return _TAG_SEPARATOR in key


def with_tagged_entries(keys: list[str]) -> list[str]:
    """Returns `keys`, after the keys of the entries whose tags are among them."""
    return [tag[1] for key in keys if (tag := _TAG.search(key))] + keys


class OwnKeys:
    """The keys that `key_function` makes for one prefix. That function may depend on the request, as on its tenant."""

    def __init__(self, key_function: Callable[[str, str, Any], str], prefix: str, version: Any) -> None:
        self.head = os.path.commonprefix([key_function(str(nth), prefix, nth) for nth in range(1, 10)])
        """What all of the keys begin with. It is empty if `key_function` hides the prefix."""

        # The prefix `shop` must not own the keys of `shop:pages`, so a version has to follow. Where that is a name, such
        # as a commit's, earlier deploys have left entries under other names.
        self._is_default = key_function is default_key_func
        is_number = self._is_default and isinstance(version, int)
        versions = r"-?\d+:" if is_number else "[^:]*:" if self._is_default else ""
        self._pattern = re.compile(re.escape(self.head) + versions)
        self._after_head = "-0123456789" if is_number else [""]

    def is_session(self, stored: str) -> bool:
        """Returns whether one of the cache's keys is that of a session. A key function may hide that."""
        if self._is_default and (head := self._pattern.match(stored)):
            return is_session(stored[head.end() :])
        return _SESSION.search(stored) is not None

    def may_exceed(self, entries: raftmap.Map[Any], bound: int) -> bool:
        """Returns false if the cache has no more than `bound` keys. The map counts them, and none is read."""
        if len(entries.keys(self.head)) <= bound:
            return False
        return sum(len(entries.keys(self.head + first)) for first in self._after_head) > bound

    def among(self, entries: raftmap.Map[Any]) -> Iterator[str]:
        """Yields the cache's keys, with its tags in place of its hashes."""
        return filter(self._pattern.match, entries.keys(self.head))

    def with_hashes(self, entries: raftmap.Map[Any]) -> Iterator[str]:
        """Yields the cache's keys, and each hash that no other cache has tagged. Hashes that release 0.7.0 stored have no tag."""
        hashes: set[str] = set()
        of_others: set[str] = set()
        for key in entries:
            if self._pattern.match(key):
                yield key
            elif _HASH.fullmatch(key):
                hashes.add(key)
            elif tag := _TAG.search(key):
                of_others.add(tag[1])
        yield from hashes - of_others


def matching(entries: raftmap.Map[Any], glob: str) -> Iterable[str]:
    """Returns the keys that match a pattern in Redis's syntax: `*`, `?`, `[a-c]`, `[^a]`, and `\\` before any of those."""
    literal = re.split(r"[*?\[\\]", glob)[0]

    def for_fnmatch(special: re.Match[str]) -> str:
        if special[1] is None:
            return "[!"
        return f"[{special[1]}]" if special[1] in "*?[" else special[1]

    pattern = re.compile(fnmatch.translate(re.sub(r"\\(.)|\[\^", for_fnmatch, glob, flags=re.DOTALL)))
    return filter(pattern.match, entries.keys(literal))


def escape_glob(text: str) -> str:
    return re.sub(r"([*?\[\\])", r"\\\1", text)
