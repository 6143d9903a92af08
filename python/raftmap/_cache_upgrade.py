"""Finds the cache and the kind of each entry that 0.7.0 and 0.8.0 stored under `django/`.

Their key is the entry's name, and their value is a pickle or digits. A long name was replaced by its hash. For that,
0.8.0 added a *tag*: an entry whose key is the beginning of the name, and then the hash.
"""

import os
import pickle
import re
from collections.abc import Callable

from django.conf import settings
from django.core.cache.backends.base import default_key_func, get_key_func
from django.core.exceptions import ImproperlyConfigured

from ._backends import place_of
from ._cache_layout import ADDED, ALL_CACHES, COMPUTED, LOCK, SESSION, framed, head_of
from ._cache_lock import VALUE_PREFIX
from ._sessions import session_prefixes
from ._upgrade import Bytes, OldKeys
from ._wait import block

_TAG = re.compile(r"(.*)\0hash:([0-9a-f]{64})", re.DOTALL)
_HASH = re.compile(r"[0-9a-f]{64}")
_NUMBERED_NAME = re.compile(r"[^:]*:-?\d+:")
_DIGITS = re.compile(rb"-?\d+")
_PICKLED_DICT = re.compile(rb"\x80\x05(\x95.{8})?}", re.DOTALL)
# A pickle has fewer bytes than this before the end of a lock's `VALUE_PREFIX`.
_LOCK_HEAD_BYTES = 40


class OldEntries(OldKeys):
    prefix = "django/"

    def converter(self, old: Bytes) -> Callable[[str, bytes], dict[str, bytes] | None]:
        caches = self._caches()
        beginnings = {tag[2]: tag[1] for key in old if (tag := _TAG.fullmatch(key))}

        def convert(key: str, data: bytes) -> dict[str, bytes] | None:
            name, is_hash = beginnings.get(key, key), _HASH.fullmatch(key)
            # Each cache that may have made the name gets a copy. Another site or deploy has another prefix.
            owners = [
                it for it in caches if not it[1] or name.startswith(f"{it[0]}:") or (is_hash and name == key)
            ]
            may_be_plain = _NUMBERED_NAME.match(name) if owners else name.count(":") > 1
            if may_be_plain and not any(it[1] for it in owners):
                owners.insert(0, (name.partition(":")[0], True, False))
            if _TAG.fullmatch(key):
                return {}
            if not owners or not (_DIGITS.fullmatch(data) or data.startswith(pickle.PROTO)):
                return None

            pairs = {}
            for prefix, is_plain, hides_sessions in owners:
                kind = _kind_of(name, data, hides_sessions)
                # A key function of the site's own may have made what looks like a hash.
                if is_hash and (is_plain or name != key):
                    pickled = pickle.dumps(int(data), protocol=5) if kind == ADDED else data
                    pairs[f"{head_of(prefix)}#{key}"] = framed(kind, name, pickled)
                else:
                    pairs[f"{head_of(prefix)}/{key}"] = data if kind == ADDED else framed(kind, "", data)
            return pairs

        return convert

    def check(self, old: Bytes) -> None:
        caches = self._caches()
        if any(hides_sessions and not is_plain for _, is_plain, hides_sessions in caches):
            return
        for key, data in old.items():
            if _is_login_of_unknown_cache(key, data, [prefix for prefix, is_plain, _ in caches if is_plain]):
                raise ImproperlyConfigured(
                    f"{self.place} has sessions that raftmap 0.8.0 stored for a cache with a KEY_FUNCTION, or with "
                    "a colon in its KEY_PREFIX, and only a process with that cache can move them: make one call "
                    "with that cache in CACHES and as SESSION_CACHE_ALIAS, or end those sessions by deleting "
                    f"their keys under {self.prefix!r}"
                )

    def _caches(self) -> list[tuple[str, bool, bool]]:
        """Returns each cache's prefix, whether it has Django's key function, and whether it may hide sessions."""
        caches = []
        for alias, cache in settings.CACHES.items() if settings.configured else ():
            place = place_of(cache.get("LOCATION", ""))
            if self.place in (place.rstrip("/"), os.path.abspath(place)):
                is_plain = get_key_func(cache.get("KEY_FUNCTION")) is default_key_func
                is_usual = is_plain and settings.SESSION_ENGINE.startswith("django.")
                hides_sessions = alias == settings.SESSION_CACHE_ALIAS and not is_usual
                caches.append((str(cache.get("KEY_PREFIX", "")), is_plain, hides_sessions))
        # Of two caches with one prefix, the later decides.
        return sorted(caches, key=lambda it: it[2])

    def make_space(self, old: Bytes, hidden: Bytes) -> None:
        convert = self.converter(old)
        old.delete_many(
            key
            for key, data in old.items()
            if (pairs := convert(key, data)) and all(new.startswith(COMPUTED) for new in pairs.values())
        )
        block(hidden._reader().cull(ALL_CACHES, COMPUTED, 0, 1, 0))


def _is_login_of_unknown_cache(name: str, data: bytes, prefixes: list[str]) -> bool:
    """Returns whether an entry is a session whose cache neither its name nor one of the known `prefixes` tells."""
    if not _PICKLED_DICT.match(data):
        return False
    for engines_prefix, is_only_copy in session_prefixes().items():
        if engines_prefix in name:
            prefix, *version_and_end = name.partition(engines_prefix)[0].rsplit(":", 2)
            is_known = len(version_and_end) == 2 and (prefix in prefixes or ":" not in prefix)
            return is_only_copy and not is_known
    return b"_auth_user_id" in data and name.count(":") < 2


def _kind_of(name: str, data: bytes, hides_sessions: bool) -> bytes:
    if not data.startswith(pickle.PROTO):
        return ADDED
    if VALUE_PREFIX.encode() in data[:_LOCK_HEAD_BYTES]:
        return LOCK
    for prefix, is_only_copy in session_prefixes().items():
        if prefix in name:
            return SESSION if is_only_copy else COMPUTED
    return SESSION if hides_sessions and _PICKLED_DICT.match(data) else COMPUTED
