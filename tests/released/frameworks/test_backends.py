"""The maps that the releases since 0.7.0 wrote through their backends, read through those of this package.

Nothing here may be changed for a change elsewhere: that change would end the sessions and reset the limits of
applications too. These tests need Django and `limits`, and fail without them.
"""

import hashlib
import pickle
import re
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache, caches
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings

import raftmap
from backends import (
    CENTURY,
    CLIENTS,
    FIXTURES,
    HITS,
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
)
from raftmap.django import Cache

pytestmark = pytest.mark.filterwarnings(f"ignore:{LONG_KEY_WARNING}")


def unpack(archive: Path, folder: Path) -> Path:
    subprocess.run(["tar", "-xf", archive, "-C", folder], check=True)
    return folder / "map"


@pytest.fixture(params=["v0_7", "v0_8", "v0_9"])
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    return unpack(FIXTURES / request.param / "frameworks.tar", tmp_path)


# These releases kept their entries among the program's own keys.
with_old_keys = pytest.mark.parametrize("stored", ["v0_7", "v0_8"], indirect=True)


def test_the_released_cache_has_its_values_with_their_types_and_versions(stored: Path) -> None:
    with django_on(stored):
        found = cache.get_many(VALUES)
        assert found == VALUES and all(type(found[key]) is type(VALUES[key]) for key in VALUES)
        assert cache.get("text", version=2) == "of version 2" and not cache.add("none", 1)


def test_the_released_counter_goes_on_and_keeps_its_timeout(stored: Path) -> None:
    with django_on(stored):
        assert (cache.incr("hits"), cache.decr("negative")) == (42, -8)
        assert cache.get("hits") == 42 and 0 < cache.ttl("hits") <= CENTURY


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


@pytest.mark.parametrize("release", ["v0_8", "v0_9"])
def test_a_tagged_long_key_is_found_by_a_pattern_and_cleared_with_its_cache(
    release: str, tmp_path: Path
) -> None:
    archive = FIXTURES / release / "frameworks.tar"
    with django_on(unpack(archive, tmp_path)):
        assert cache.delete_pattern("long-*") == 1 and cache.get(LONG_KEY) is None

    (tmp_path / "again").mkdir()
    with django_on(unpack(archive, tmp_path / "again")):
        cache.clear()
        assert cache.get_many(VALUES) == {}


@with_old_keys
def test_the_released_keys_leave_the_dict_once_and_the_programs_own_keys_stay(stored: Path) -> None:
    own = {"django/theme": b"1", "limits/max": b"5"}
    with django_on(stored), raftmap.open(stored, values="bytes") as raw:
        raw.update(own)
        old_session = dict(raw.items("django/shop:1:django.contrib.sessions"))
        assert cache.keys("hit?") == ["hits"]
        SessionStore(SESSION_KEY).flush()
        limiter_on(stored, "fixed-window").test(LIMIT, CLIENTS[0])
        assert dict(raw) == own and len(old_session) == 1

        # Other options stand for another process, which must not bring back what a late worker has written.
        raw.update(old_session)
        late = Cache(stored, {"KEY_PREFIX": "shop", "OPTIONS": {"timeout": 99}})
        assert late.keys("django.contrib.*") == []


def set_quota(path: Path, size: int) -> None:
    subprocess.run([sys.executable, "-m", "raftmap", "quota", str(size), "--dir", str(path)], check=True)


def hashed(key: str, prefix: str, version: object) -> str:
    return hashlib.sha256(f"{prefix}:{version}:{key}".encode()).hexdigest()


def test_each_cache_finds_its_old_entries_and_a_full_map_gives_up_only_pages(tmp_path: Path) -> None:
    path, page = tmp_path / "map", pickle.dumps("x" * 1000, protocol=5)
    backend = {"BACKEND": "raftmap.django.Cache", "LOCATION": str(path)}
    configured = {
        "default": {**backend, "KEY_PREFIX": "shop:2"},
        "sessions": {**backend, "KEY_PREFIX": "logins", "KEY_FUNCTION": hashed},
    }
    logins = {f"django.contrib.sessions.cache{number:032}": SESSION for number in range(100)}
    with raftmap.open(path, values="bytes") as raw:
        old = raw.within("django/")
        old.update({hashed(key, "logins", 1): pickle.dumps(SESSION, protocol=5) for key in logins})
        old.update({f"shop:2:1:page{number}": page for number in range(500)} | {"shop:2:1:tries": b"4"})
        set_quota(path, raw.quota().used)

        with django_on(path), override_settings(CACHES=configured, SESSION_CACHE_ALIAS="sessions"):
            assert cache.keys("trie?") == ["tries"]
            for number in range(1000):
                assert cache.set(f"new{number}", "x" * 1000)
            assert (caches["sessions"].get_many(logins), cache.incr("tries")) == (logins, 5)
        assert not raw


@pytest.mark.parametrize("unknown", [{"KEY_PREFIX": "shop:eu"}, {"KEY_FUNCTION": hashed}])
def test_the_logins_of_a_cache_that_a_worker_does_not_know_wait_for_one_that_does(
    tmp_path: Path, unknown: dict[str, object]
) -> None:
    path, key = tmp_path / "map", f"django.contrib.sessions.cache{SESSION_KEY}"
    login, configured = {"_auth_user_id": "7"}, {"BACKEND": "raftmap.django.Cache", "LOCATION": str(path)}
    with raftmap.open(path, values="bytes") as raw, django_on(path):
        raw[f"django/{Cache(path, unknown).make_key(key)}"] = pickle.dumps(login, protocol=5)
        with pytest.raises(ImproperlyConfigured, match="with that cache in CACHES"):
            cache.get("page")

        with override_settings(CACHES={"default": configured | unknown}):
            assert cache.get(key) == login
        assert cache.get("page") is None and not raw


def test_a_map_that_is_full_of_logins_names_the_quota_that_lets_them_move(tmp_path: Path) -> None:
    path, logins = tmp_path / "map", {f"django.contrib.sessions.cache{it:032}": SESSION for it in range(400)}
    with raftmap.open(path, values="bytes") as raw, django_on(path):
        raw.update({f"django/shop:1:{key}": pickle.dumps(SESSION, protocol=5) for key in logins}, ttl=CENTURY)
        set_quota(path, raw.quota().used + 1000)

        for _ in range(2):
            with pytest.raises(raftmap.Full, match="needs a quota of") as raised:
                cache.get_many(logins)
        set_quota(path, int(re.findall(r"(\d+) bytes", str(raised.value))[0]))
        assert cache.get_many(logins) == logins and not raw


@with_old_keys
def test_a_read_only_backend_asks_for_the_move_instead_of_missing_old_entries(
    stored: Path, tmp_path: Path
) -> None:
    settings = {"KEY_PREFIX": "shop", "OPTIONS": {"read_only": True}}
    with django_on(stored), raftmap.open(tmp_path / "new"):
        assert Cache(tmp_path / "new", settings).get("hits") is None

        reader = Cache(stored, settings)
        with pytest.raises(raftmap.ReadOnly, match="one call without read_only"):
            reader.get("hits")
        assert cache.get("hits") == reader.get("hits") == 41


@pytest.mark.parametrize("layout", [b"2 announced", b"2 moving"])
@with_old_keys
def test_a_move_that_the_last_release_has_begun_goes_on(stored: Path, layout: bytes) -> None:
    with django_on(stored):
        cache._location.map("bytes")["layout"] = layout
        assert cache.get_many(VALUES) == VALUES


@with_old_keys
def test_a_site_with_a_key_function_moves_the_entries_of_another_site_too(stored: Path) -> None:
    other = {"BACKEND": "raftmap.django.Cache", "LOCATION": str(stored), "KEY_FUNCTION": hashed}
    with django_on(stored):
        with override_settings(CACHES={"default": other}):
            cache.keys("*")
        assert SessionStore(SESSION_KEY).get("user") == "ada"


@with_old_keys
def test_a_move_that_was_interrupted_goes_on(stored: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with django_on(stored):
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(raftmap.Map, "delete_many", mock.Mock(side_effect=KeyboardInterrupt))
            cache.keys("*")
        assert cache.get_many(VALUES) == VALUES


def test_the_hidden_keys_and_values_have_their_golden_bytes(tmp_path: Path) -> None:
    with django_on(tmp_path / "map"):
        cache.set("page", None)
        cache.add("job", None)
        cache.add("tries", -7)
        cache.add("large", bytes(512))
        cache.set(LONG_KEY, None)
        cache.set(f"django.contrib.sessions.cache{SESSION_KEY}", None)
        cache.lock("lock").acquire(token="t")
        limiter = limiter_on(tmp_path / "map", "fixed-window")
        limiter.hit(LIMIT, "ada")

        none, name = b"\x80\x05N.", f"shop:1:{LONG_KEY}".encode()
        assert dict(cache._location.map("bytes")) == {
            "layout": b"2",
            "of/4:shop/shop:1:page": b"c0:" + none,
            "of/4:shop/shop:1:job": b"a0:" + none,
            "of/4:shop/shop:1:tries": b"-7",
            "of/4:shop/shop:1:large": b"b0:" + pickle.dumps(bytes(512), protocol=5),
            f"of/4:shop#{hashlib.sha256(name).hexdigest()}": b"c3012:" + name + none,
            f"of/4:shop/shop:1:django.contrib.sessions.cache{SESSION_KEY}": b"s0:" + none,
            "of/4:shop/shop:1:lock": b"l0:" + pickle.dumps("raftmap lock b't'", protocol=5),
        }
        counts = dict(limiter.storage._location.map("bytes"))
        assert counts == {"layout": b"2", f"fixed/{LIMIT.key_for('ada')}": b"1"}
