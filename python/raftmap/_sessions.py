"""Tells the keys of sessions from others, by the prefix that their engine gives them."""

import sys
from typing import Any, NoReturn

from django.conf import settings

_IN_CACHE = "django.contrib.sessions.cache"
_IN_DATABASE = "django.contrib.sessions.cached_db"


def session_prefixes() -> dict[str, bool]:
    """Returns the prefixes of sessions, the longer first, each with whether the cache has the only copy."""
    prefixes = {_IN_DATABASE: False, _IN_CACHE: True}
    # An engine that is not imported has made no key.
    store = (
        getattr(sys.modules.get(settings.SESSION_ENGINE), "SessionStore", None)
        if settings.configured
        else None
    )
    own = getattr(store, "cache_key_prefix", None)
    if own and isinstance(own, str) and own not in prefixes:
        prefixes[own] = not hasattr(store, "get_model_class")
    return prefixes


def is_only_copy(key: object) -> bool | None:
    """Returns whether the cache has the only copy of the session at `key`, or `None` if that is no session's key."""
    if isinstance(key, str):
        for prefix, is_only in session_prefixes().items():
            if key.startswith(prefix):
                return is_only
    return None


def is_session(key: object) -> bool:
    return is_only_copy(key) is not None


class UnreadSession:
    """Stands for a session that could not be read, and raises the read's error at every use.

    Django takes an exception of the read for an ended session. It would delete the cookie, and let a logout
    succeed without ending anything.
    """

    def __init__(self, error: Exception) -> None:
        self._error = error

    def _fail(self, *_: Any) -> NoReturn:
        raise self._error

    __getattr__ = __getitem__ = __setitem__ = __delitem__ = _fail
    __contains__ = __iter__ = __len__ = __reduce_ex__ = _fail
