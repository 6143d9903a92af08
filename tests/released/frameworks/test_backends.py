"""The maps that 0.7.0 and 0.8.0 wrote through their backends, read through those of this package.

Nothing here may be changed for a change elsewhere: that change would end the sessions and reset the limits of
applications too. These tests need Django and `limits`, and fail without them.
"""

import pickle
import subprocess
from pathlib import Path

import pytest
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache

import raftmap
from backends import (
    CENTURY,
    CLIENTS,
    FIXTURES,
    HITS,
    LAST_ARCHIVE,
    LIMIT,
    LONG_KEY,
    LONG_KEY_WARNING,
    SESSION,
    SESSION_KEY,
    VALUES,
    WINDOW,
    clock_at,
    django_on,
    limiter_on,
    write,
)

pytestmark = pytest.mark.filterwarnings(f"ignore:{LONG_KEY_WARNING}")


def unpack(archive: Path, folder: Path) -> Path:
    subprocess.run(["tar", "-xf", archive, "-C", folder], check=True)
    return folder / "map"


@pytest.fixture(params=["v0_7", "v0_8"])
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    return unpack(FIXTURES / request.param / "frameworks.tar", tmp_path)


def test_the_released_cache_has_its_values_with_their_types_and_versions(stored: Path) -> None:
    with django_on(stored):
        found = cache.get_many(VALUES)
        assert found == VALUES and all(type(found[key]) is type(VALUES[key]) for key in VALUES)
        assert cache.get("text", version=2) == "of version 2" and not cache.add("none", 1)


def test_the_released_counter_goes_on_and_keeps_its_timeout(stored: Path) -> None:
    with django_on(stored), raftmap.open(stored) as m:
        assert (cache.incr("hits"), cache.decr("negative")) == (42, -8)
        assert m["django/shop:1:hits"] == 42 and 0 < (m.ttl("django/shop:1:hits") or 0) <= CENTURY


def test_the_released_session_is_loaded_and_can_be_ended(stored: Path) -> None:
    with django_on(stored):
        session = SessionStore(SESSION_KEY)
        assert {key: session.get(key) for key in SESSION} == SESSION and session.get_expiry_age() == CENTURY
        session.flush()
        assert not session.exists(SESSION_KEY)


@pytest.mark.parametrize(
    ("strategy", "windows", "remaining"),
    [
        # The window ends by its TTL, which the limiter's clock does not change.
        ("fixed-window", 2.5, 3),
        ("moving-window", 2.5, 3),
        # The first hit has left the window.
        ("moving-window", 3, 7),
        # The 4 of the previous period count by half, and the 3 of this one whole.
        ("sliding-window-counter", 2.5, 5),
        ("sliding-window-counter", 3, 7),
    ],
)
def test_a_released_limit_allows_exactly_its_remaining_hits(
    stored: Path, strategy: str, windows: float, remaining: int
) -> None:
    limiter = limiter_on(stored, strategy)
    with clock_at(windows * WINDOW):
        for client in CLIENTS:
            assert limiter.get_window_stats(LIMIT, client).remaining == remaining
            assert limiter.hit(LIMIT, client, cost=remaining) and not limiter.hit(LIMIT, client)


def test_a_released_moving_window_opens_again_by_the_time_of_its_oldest_hit(stored: Path) -> None:
    with clock_at(2.5 * WINDOW):
        stats = limiter_on(stored, "moving-window").get_window_stats(LIMIT, CLIENTS[0])
    assert stats.reset_time == HITS[0][0] + WINDOW


def test_a_tagged_long_key_is_found_by_a_pattern_and_cleared_with_its_cache(tmp_path: Path) -> None:
    stored = unpack(LAST_ARCHIVE, tmp_path)
    with django_on(stored), raftmap.open(stored, values="bytes") as raw:
        assert len(list(raw.keys(prefix="django/shop:1:long-"))) == 1
        assert cache.delete_pattern("long-*") == 1 and cache.get(LONG_KEY) is None

    (tmp_path / "again").mkdir()
    stored = unpack(LAST_ARCHIVE, tmp_path / "again")
    with django_on(stored), raftmap.open(stored, values="bytes") as raw:
        cache.clear()
        assert list(raw.keys(prefix="django/")) == []


def test_the_backends_store_the_keys_and_bytes_of_the_last_release(tmp_path: Path) -> None:
    """So the release's workers can read what the new ones beside them write."""

    def read(path: Path) -> dict[str, object]:
        with raftmap.open(path, values="bytes") as raw:
            return {key: (comparable(data), raw.ttl(key) is None) for key, data in raw.items()}

    # A pickle's bytes depend on the interpreter, except for its protocol.
    def comparable(data: bytes) -> object:
        return (data[:2], pickle.loads(data)) if data.startswith(pickle.PROTO) else data

    write(tmp_path / "new")
    assert read(tmp_path / "new") == read(unpack(LAST_ARCHIVE, tmp_path))
