"""What the releases wrote through their backends for Django and `limits`. This program writes the last fixture:

    tests/released/build
    PYTHONPATH=target/released/0.9/python unshare --time --boottime 1 \\
        python -B tests/released/frameworks/backends.py

That needs GNU tar, Django 5.2 and limits 5.8. Every TTL and every window lasts for centuries, and the limiters
see a clock that the program sets, so nothing depends on the date.
"""

import datetime
import decimal
import subprocess
import sys
import tempfile
import warnings
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any
from unittest import mock

from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache
from django.test import override_settings
from limits import RateLimitItemPerSecond
from limits.storage import storage_from_string
from limits.strategies import STRATEGIES

import raftmap
import raftmap.limits

FIXTURES = Path(__file__).parent.parent / "fixtures"
LAST_ARCHIVE = FIXTURES / "v0_9/frameworks.tar"
# Seconds.
CENTURY = 100 * 365 * 86_400
WINDOW = 2 * CENTURY

# The backends store a hash in place of this key.
LONG_KEY = "long-" + "ß" * 1500
LONG_KEY_WARNING = "Cache key will cause errors if used with memcached"
VALUES: dict[str, Any] = {
    "text": "naïve \U0001f600",
    "digits": "12",
    "bytes": bytes(range(256)),
    "none": None,
    "true": True,
    "negative": -7,
    "widest-counter": 2**63 - 1,
    "beyond-counters": 2**63,
    "größe": {"day": datetime.date(2027, 1, 4), "price": decimal.Decimal("4.50"), "tags": ("a", {1})},
    LONG_KEY: "hashed",
}
SESSION_KEY = "0123456789abcdefghijklmnopqrstuv"
SESSION = {"user": "ada", "cart": [("tea", 2)]}

LIMIT = RateLimitItemPerSecond(10, WINDOW)
CLIENTS = "192.0.2.7", LONG_KEY
# The time and the cost of each hit of each client. They fall into two periods of a sliding window counter.
HITS = (1.75 * WINDOW + 0.5, 4), (2.25 * WINDOW, 2), (2.25 * WINDOW + 1, 1)


def django_on(path: Path) -> AbstractContextManager[Any]:
    """Returns a context in which Django's cache and its sessions are on the map in `path`."""
    if not settings.configured:
        settings.configure(SECRET_KEY="of the fixture")
    backend = {"BACKEND": "raftmap.django.Cache", "LOCATION": str(path), "KEY_PREFIX": "shop"}
    context: AbstractContextManager[Any] = override_settings(CACHES={"default": backend})
    return context


def clock_at(seconds: float) -> AbstractContextManager[Any]:
    """Returns a context in which the limiters see this time. The TTLs still follow the real clock."""
    return mock.patch("time.time", return_value=seconds)


def limiter_on(path: Path, strategy: str) -> Any:
    return STRATEGIES[strategy](storage_from_string(f"raftmap://{path}"))


def write(path: Path) -> None:
    with django_on(path):
        cache.set_many(VALUES, timeout=None)
        cache.set("text", "of version 2", timeout=CENTURY, version=2)
        cache.add("hits", 40, timeout=CENTURY)
        cache.incr("hits")

        SessionStore(SESSION_KEY).save(must_create=True)
        session = SessionStore(SESSION_KEY)
        session.update(SESSION)
        session.set_expiry(CENTURY)
        session.save()

    for strategy in "fixed-window", "moving-window", "sliding-window-counter":
        limiter = limiter_on(path, strategy)
        for seconds, cost in HITS:
            with clock_at(seconds):
                accepted = [limiter.hit(LIMIT, client, cost=cost) for client in CLIENTS]
            assert all(accepted)


def save_fixture() -> None:
    assert raftmap.__version__ == "0.9.0", f"{raftmap.__file__} is not of the release"
    with tempfile.TemporaryDirectory() as folder:
        # The backends keep their map open until their process ends.
        subprocess.run([sys.executable, "-B", __file__, f"{folder}/map"], check=True)
        flags = ["--format=gnu", "--sparse", "--hole-detection=raw", "--sort=name", "--exclude=SOCKET"]
        flags += ["--owner=0", "--group=0", "--numeric-owner", "--mtime=@0"]
        subprocess.run(
            ["tar", "--create", *flags, "--file", LAST_ARCHIVE, "--directory", folder, "map"], check=True
        )


if __name__ == "__main__":
    if len(sys.argv) > 1:
        warnings.filterwarnings("ignore", LONG_KEY_WARNING)
        write(Path(sys.argv[1]))
    else:
        save_fixture()
