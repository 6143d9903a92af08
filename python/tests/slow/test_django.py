"""The Django backend when its map is full or down, beside other caches, and in management commands."""

import asyncio
import functools
import hashlib
import logging
import operator
import os
import pickle
import random
import signal
import subprocess
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace
from unittest import mock

import pytest
from conftest import free_ports
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings
from support import LONG_TTL, PATIENCE, Programs, command, wait_for

import raftmap
import raftmap.limits
from raftmap.django import Cache

if not settings.configured:
    settings.configure(SECRET_KEY="of a test")

pytestmark = pytest.mark.filterwarnings("ignore:Cache key ")

QUOTA = 2 << 20
PAGE = "x" * 20_000
LONG_KEY = "long-" + "x" * 3000


def session(number):
    return f"django.contrib.sessions.cache{number:032}"


@pytest.fixture
def path(tmp_path):
    return tmp_path / "map"


@pytest.fixture
def cache_with(path):
    """A function that returns a cache on the test's map. However slow the machine is, it waits for its evictions."""
    return lambda prefix="", **options: Cache(
        path, {"KEY_PREFIX": prefix, "OPTIONS": {"timeout": PATIENCE, **options}}
    )


@pytest.fixture
def small(cache_with, path):
    """A cache whose map has a small quota."""
    cache = cache_with()
    cache.get("first")
    command("quota", str(QUOTA), "--dir", path)
    return cache


def fill(path):
    """Fills the map to its quota with the program's own keys, and returns those."""
    with raftmap.open(path) as own:
        for size in 20_000, 1_000, 1:
            with suppress(raftmap.Full):
                while True:
                    own[f"own/{uuid.uuid4()}"] = "x" * size
        return set(own.keys("own/"))


def test_a_crawl_evicts_the_oldest_pages_of_all_caches_and_keeps_state_and_the_programs_keys(
    small, cache_with, path
):
    earlier, own = cache_with("earlier deploy"), raftmap.open(path)
    earlier.set("page", PAGE, None)
    own.set("own", 1, ttl=600)
    # All state ends before the pages do.
    small.set_many(state := {session(number): number for number in range(300)}, 600)
    for key, value in {"job": "owner", "tries": 0, LONG_KEY: 0}.items():
        assert small.add(key, value, 600)
        state[key] = value
    small.set_many({"sum": 1, "price": 1, "half": 0.5}, 600)
    state |= {"sum": small.incr("sum"), "half": small.incr("half")}
    small.get_or_set("computed", 1, 600)
    asyncio.run(small.aget_or_set("computed later", 1, 600))
    lock = small.lock("lock", timeout=600)
    assert lock.acquire()

    pages = [f"page{number}" for number in range(5 * QUOTA // len(PAGE))]
    for number, page in enumerate(pages):
        assert small.set(page, PAGE, 10 * LONG_TTL - number)
    left = list(small.get_many(pages))
    assert left == pages[-len(left) :] and len(left) > 40
    assert small.get_many([*state, "price", "computed", "computed later"]) == state
    assert (lock.owned(), earlier.get("page"), own["own"]) == (True, None, 1)


CACHERS = {
    "set": lambda cache, _: lambda n: cache.set(f"page{n}", PAGE),
    "add": lambda cache, _: lambda n: cache.add(f"page{n}", PAGE),
    "memoize": lambda _, own: own.memoize(LONG_TTL, name="page")(lambda n: PAGE),
}


@pytest.mark.parametrize("name", CACHERS)
def test_a_full_cache_gives_way_to_the_programs_own_data_and_keeps_its_state(small, path, name):
    own, lock = raftmap.open(path), small.lock("job")
    assert lock.acquire() and small.add(session(0), PAGE) and small.add("mutex", "owner")
    assert all(map(CACHERS[name](small, own), range(3 * QUOTA // len(PAGE) // 2)))
    assert own.quota().used > 0.65 * QUOTA

    own["large"] = "x" * (QUOTA // 3)
    own.update({f"order/{number}": PAGE for number in range(62)})
    assert (small.get(session(0)), small.get("mutex"), lock.owned()) == (PAGE, "owner", True)


def test_a_save_after_a_failed_read_does_not_bring_an_ended_session_back(cache_with, monkeypatch):
    cache = cache_with()
    with monkeypatch.context() as patch:
        patch.setattr(Cache, "_get", mock.Mock(side_effect=raftmap.Timeout("no answer")))
        assert cache.get(session(1)) is not None
    assert not cache.set(session(1), "ada") and cache.get(session(1)) is None


def test_a_session_in_the_database_is_read_without_its_cache_but_not_saved_or_ended(cache_with, monkeypatch):
    cache, key = cache_with(IGNORE_EXCEPTIONS=True), "django.contrib.sessions.cached_db1"
    cache.set(key, "ada")
    for name in "get", "set", "delete":
        monkeypatch.setattr(raftmap.Map, name, mock.Mock(side_effect=raftmap.NotDone("no answer")))
    monkeypatch.setattr(cache._location.map("bytes"), "get", raftmap.Map.get, raising=False)

    # Django refills the cache after a miss.
    assert (key in cache, cache.get(key), cache.set(key, "ada")) == (False, None, False)
    strict = cache_with().get(key)
    for call in lambda: cache.set(key, "changed"), lambda: cache.delete(key), lambda: strict["user"]:
        with pytest.raises(raftmap.NotDone):
            call()


def test_a_location_that_is_an_empty_file_is_told_to_be_a_directory(cache_with, path):
    path.touch()
    with pytest.raises(raftmap.Error, match="an empty file, and a map needs a directory"):
        cache_with().get("a")


def test_a_cache_is_read_and_emptied_in_a_map_that_the_program_has_filled(cache_with, path):
    raftmap.open(path)
    command("quota", "64KiB", "--dir", path)
    fill(path)
    cache = cache_with(None)
    assert (cache.get("a"), cache.set("a", PAGE), cache.delete(session(1))) == (None, False, False)


def test_sessions_push_out_the_pages_of_another_cache_and_are_then_refused(small, cache_with):
    small.set_many({f"page{number}": PAGE for number in range(70)})
    logins, stored = cache_with("sessions"), []
    assert logins.add("tries", 5)
    with pytest.raises(raftmap.Full, match="a session of"):
        for key in map(session, range(2 * QUOTA // len(PAGE))):
            assert logins.add(key, PAGE)
            stored.append(key)
    assert logins.keys("*") == [*stored, "tries"] and len(stored) > 100 and small.keys("*") == []


def test_incr_version_on_a_full_map_keeps_the_old_version(small):
    assert small.add("tries", "x" * 400)
    for size in (400, 1):
        number = 0
        while small.add(f"{size}/{number}", "x" * size):
            number += 1
    with pytest.raises(raftmap.Full, match="the old one stays"):
        small.incr_version("tries")
    assert small.get("tries") == "x" * 400


def hashed(key, prefix, version):
    return hashlib.md5(f"{prefix}:{version}:{key}".encode()).hexdigest()


def test_a_session_is_known_by_its_engine_whatever_the_key_function(small, path, monkeypatch):
    engine = SimpleNamespace(SessionStore=SimpleNamespace(cache_key_prefix="login/"))
    monkeypatch.setitem(sys.modules, "engine", engine)
    cache = Cache(path, {"KEY_FUNCTION": hashed, "OPTIONS": {"timeout": PATIENCE}})
    with override_settings(SESSION_ENGINE="engine"):
        cache.set_many({"login/ada": 1, session(1): 1, "django.contrib.sessions.cached_db1": 1})
    for number in range(2 * QUOTA // len(PAGE)):
        cache.set(f"page{number}", PAGE)
    assert list(cache.get_many(["login/ada", session(1), "django.contrib.sessions.cached_db1"])) == [
        "login/ada",
        session(1),
    ]


def test_a_crawl_leaves_space_for_the_program_and_for_another_cache(small, path):
    own, used = raftmap.open(path), []
    for number in range(3 * QUOTA // len(PAGE)):
        small.set(f"page{number}", PAGE)
        used.append(own.quota().used)
    assert 0.7 * QUOTA < max(used) < 0.82 * QUOTA


def test_a_small_cache_keeps_its_entries_while_others_take_most_of_the_quota(small, path):
    raftmap.open(path).update({f"own/{number}": PAGE for number in range(97)})
    small.set_many(tokens := {f"token{number}": number for number in range(20)})
    for number in range(200):
        small.set("often", number)
    assert small.get_many(tokens) == tokens and raftmap.open(path).quota().used > 0.9 * QUOTA


def test_a_refused_write_of_any_kind_evicts_and_succeeds(small, path):
    writes = {
        "set": lambda: small.set("set", PAGE),
        "add": lambda: small.add("add", PAGE),
        "set_many": lambda: small.set_many({"a": PAGE, "b": PAGE}) == [],
        "incr": lambda: small.incr("n" * 200, ignore_key_check=True) == 1,
        "session": lambda: small.set(session(1), PAGE),
    }
    small.set_many({f"page{number}": PAGE for number in range(40)}, LONG_TTL)
    for name, write in writes.items():
        command("quota", str(raftmap.open(path).quota().used), "--dir", path)
        assert write(), name


def test_with_nothing_to_evict_a_page_is_dropped_with_its_old_value_and_a_log_line(small, path, caplog):
    small.set(session(1), "ada")
    small.add("page", "old")
    fill(path)
    assert (small.set("page", PAGE), small.add("new", PAGE)) == (False, False)
    assert small.set_many({"many": PAGE}) == ["many"]
    assert small.get_many(["page", "new", "many", session(1)]) == {session(1): "ada"}
    assert sum("has dropped" in line for line in caplog.messages) == 3


def test_pages_make_space_for_a_session_under_a_lowered_quota(small, path):
    small.set_many({f"page{number}": PAGE for number in range(20)})
    command("quota", "256KiB", "--dir", path)
    assert small.add(session(99), PAGE) and len(small.keys("*")) >= 8


def test_writers_that_are_refused_together_all_get_their_space(small, path):
    with ThreadPoolExecutor(16) as pool:
        assert all(pool.map(lambda number: small.set(f"page{number}", PAGE * 10), range(100)))


@pytest.mark.skipif(os.getuid() != 0, reason="only root can mount a small disk")
@pytest.mark.parametrize("left", [4 << 20, 0])
def test_on_a_disk_that_another_program_has_filled_no_page_fails_and_no_login_is_lost(tmp_path, left):
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", tmp_path], check=True)
    try:
        cache = Cache(tmp_path / "map", {"OPTIONS": {"timeout": PATIENCE}})
        cache.set_many(logins := {session(number): number for number in range(50)}, LONG_TTL)
        cache.set_many({f"old{number}": os.urandom(100_000) for number in range(100)})
        with suppress(OSError), (tmp_path / "logs").open("wb", buffering=0) as logs:
            while True:
                logs.write(bytes(1 << 20))
        os.truncate(tmp_path / "logs", (tmp_path / "logs").stat().st_size - left)

        stored = [cache.set(f"page{number}", os.urandom(100_000)) for number in range(150)]
        assert cache.get_many(logins) == logins
        if left:
            assert all(stored) and cache.add(session(99), 1) and cache.get("old0") is None

        (tmp_path / "logs").unlink()
        wait_for(lambda: cache.set("after", 1), "a write after the cleanup")
    finally:
        subprocess.run(["umount", "--lazy", tmp_path], check=True)


def test_too_large_a_value_is_logged_but_too_large_a_session_raises_and_keeps_the_old_one(cache_with, caplog):
    cache, large = cache_with(IGNORE_EXCEPTIONS=True), "x" * (2 << 20)
    assert cache.set("sitemap", large) is False
    assert any("sitemap" in line and "2097" in line for line in caplog.messages)

    cache.set(session(1), "small")
    for write in lambda: cache.set(session(1), large), lambda: cache.add(session(2), large):
        with pytest.raises(raftmap.TooLarge, match=r"a session of 2097\d+ bytes"):
            write()
    assert cache.get(session(1)) == "small"


def test_a_batch_that_fits_in_part_names_the_rest(small, path):
    raftmap.open(path).update({f"own/{number}": PAGE for number in range(62)})
    assert small.set_many({"fits": PAGE * 30, "sitemap": PAGE * 45}) == ["sitemap"]


def test_max_entries_bounds_one_prefix_and_spares_its_sessions(cache_with):
    pages, other = cache_with("shop", MAX_ENTRIES=50), cache_with("shop:other")
    other.set_many(of_other := dict.fromkeys(map(str, range(100)), 1), 100)
    pages.set_many(sessions := {session(number): 1 for number in range(40)}, 100)
    for number in range(60):
        pages.set(f"page{number}", 1)
        assert min(number + 1, 34) <= len(pages.keys("page*")) <= 50 and pages.has_key(f"page{number}")
    assert (pages.get_many(sessions), other.get_many(of_other)) == (sessions, of_other)


def test_a_batch_outlives_its_own_eviction_and_only_djangos_keys_are_sessions(cache_with):
    cache = cache_with(MAX_ENTRIES=30)
    cache.set_many({f"search:{session(number)}": 1 for number in range(28)}, LONG_TTL)
    cache.set_many(batch := dict.fromkeys("abcde", 1), 100)
    assert cache.get_many(batch) == batch and len(cache.keys("*")) <= 30


def test_clear_removes_the_entries_of_earlier_named_versions_but_no_long_lock_or_counter_of_others(
    cache_with, path
):
    other = cache_with("other")
    lock = other.lock(LONG_KEY + "lock")
    assert lock.acquire() and other.incr(LONG_KEY, ignore_key_check=True) == 1
    old, new = (Cache(path, {"VERSION": version}) for version in ("abc", "def"))
    old.set("a", 1)
    new.clear()
    assert (old.get("a"), lock.owned(), other.get(LONG_KEY)) == (None, True, 1)


def test_a_view_that_seeds_random_neither_stops_the_eviction_nor_loses_numbers_to_it(cache_with):
    cache = cache_with(MAX_ENTRIES=1100)
    for number in range(1500):
        random.seed(20270105)
        cache.set(f"pick{number}", 1)
    assert len(cache.keys("*")) < 1300 and random.random() == random.Random(20270105).random()


def test_an_eviction_works_where_no_thread_can_be_started(cache_with, monkeypatch):
    def refuse(_thread):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    cache = cache_with(MAX_ENTRIES=3)
    cache.set("first", 1)
    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert all(cache.set(key, 1) for key in "abcd") and len(cache.keys("*")) <= 3


def test_a_large_bound_is_kept_although_few_writes_count_the_entries(cache_with, monkeypatch):
    cache, counts = cache_with(MAX_ENTRIES=20_000), []
    for first in range(0, 30_000, 500):
        cache.set_many(dict.fromkeys(map(str, range(first, first + 500)), 1))
    assert 10_000 < len(cache.keys("*")) <= 20_000

    keys = raftmap.Map.keys
    monkeypatch.setattr(raftmap.Map, "keys", lambda *arguments: counts.append(1) or keys(*arguments))
    for number in range(200):
        cache.set("0", number)
    # Two are expected.
    assert len(counts) < 30


@pytest.mark.parametrize("key_function", [None, hashed])
def test_clear_removes_all_versions_and_long_keys_of_its_own_prefix_alone(path, key_function):
    prefixes = "", "shop", "shop:7", "shop/", "shopping"
    caches = [Cache(path, {"KEY_PREFIX": prefix, "KEY_FUNCTION": key_function}) for prefix in prefixes]
    caches[0].get("first")
    before = raftmap.open(path).quota().used
    for cache in caches:
        cache.set(LONG_KEY, 1)
        cache.set_many({"short": 1, LONG_KEY + "2": 1}, version="blue")

    for cleared, cache in enumerate(caches, 1):
        cache.clear()
        left = [(it.get(LONG_KEY), len(it.get_many(["short", LONG_KEY + "2"], "blue"))) for it in caches]
        assert left == [(None, 0)] * cleared + [(1, 2)] * (len(caches) - cleared)
    assert raftmap.open(path).quota().used <= before


def test_long_keys_count_towards_the_bound_and_match_as_a_whole(cache_with, path):
    cache = cache_with(MAX_ENTRIES=10)
    cache.get("first")
    before = raftmap.open(path).quota().used
    for number in range(30):
        cache.set(f"{LONG_KEY}{number}", 1)
    assert 0 < len(cache.keys("long-*")) <= 10 and cache.incr(f"{LONG_KEY}29") == 2
    assert cache.keys("*x29") == cache.keys(f"{LONG_KEY}29") == [f"{LONG_KEY}29"]
    assert cache.delete(f"{LONG_KEY}29") and cache.delete_pattern("*x2?")
    assert raftmap.open(path).quota().used <= before


def test_the_dict_and_the_backends_do_not_see_each_others_keys(cache_with, path):
    mine = {"django/mine": 1, "limits/max": 5}
    m, cache, counts = raftmap.open(path), cache_with(), raftmap.limits.Storage(f"raftmap://{path}")
    m.update(mine)
    assert cache.add(session(1), "ada") and counts.incr("ada", LONG_TTL) == 1
    assert dict(m) == mine and len(m) == 2

    m.clear()
    assert (cache.get(session(1)), counts.get("ada")) == ("ada", 1)
    m.update(mine | {"django/:1:a": 1, "limits/fixed/a": 1})
    cache.clear()
    assert counts.reset() == 1 and len(m) == 4 and cache_with(timeout=99).get("a") is None


def test_a_key_with_a_space_warns_only_on_request(cache_with):
    code = f"""
import warnings, raftmap.django as it
it.Cache({cache_with()._location.place!r}, {{}}).get("red shoes")
with warnings.catch_warnings(record=True) as asked:
    warnings.simplefilter("default")
    it.Cache({cache_with()._location.place!r}, {{}}).get("red shoes")
assert len(asked) == 1 and not hasattr(it, "__warningregistry__")
"""
    ended = python("-c", code)
    assert (ended.returncode, ended.stderr) == (0, "")


class Unreadable:
    def __reduce__(self):
        return int, ("no number",)


def test_an_entry_that_cannot_be_unpickled_raises_the_unpicklers_error(cache_with):
    cache = cache_with(IGNORE_EXCEPTIONS=True)
    cache.set("entry", Unreadable())
    for read in lambda: cache.get("entry"), lambda: cache.get_many(["entry"]):
        with pytest.raises(ValueError, match="no number") as raised:
            read()
        assert not isinstance(raised.value, raftmap.Error)


@pytest.mark.parametrize(
    ("pattern", "found"),
    [
        ("a*", "a* a? a[ ab ac"),
        (r"a\*", "a*"),
        (r"a\[", "a["),
        ("a[b-c]", "ab ac"),
        ("?[^*?b[]", "ac"),
        ("*:*", "b:1"),
        ("a[!b]", "ab"),
        ("a[c-b]", "ab ac"),
        (r"a[b\-z]", "ab"),
    ],
)
def test_patterns_have_the_syntax_of_redis_also_under_a_prefix_with_wildcards(cache_with, pattern, found):
    cache = cache_with("p[*]:")
    cache.set_many(dict.fromkeys(["a*", "a?", "a[", "ab", "ac", "b:1"], 1))
    cache_with("p*:").set("ab", 1)
    assert cache.keys(pattern) == found.split()


def test_concurrent_increments_run_no_transaction_and_keep_the_timeout(cache_with, monkeypatch):
    cache = cache_with()
    cache.add("n", 0, LONG_TTL)
    monkeypatch.delattr(raftmap.Map, "transact")
    threads = [threading.Thread(target=lambda: [cache.incr("n") for _ in range(10)]) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert cache.get("n") == 80 and 0 < cache.ttl("n") <= LONG_TTL


def test_a_lock_that_was_deleted_releases_nobody_elses(cache_with):
    cache = cache_with()
    first, second = (cache.lock("job", timeout=LONG_TTL, blocking_timeout=0) for _ in range(2))
    with first:
        assert first.extend(LONG_TTL) and cache.ttl("job") > LONG_TTL
        with pytest.raises(raftmap.Timeout), second:
            pass

    assert first.acquire() and cache.delete("job") and second.acquire()
    with pytest.raises(raftmap.LockLost):
        first.release()
    assert second.owned() and not first.owned()


def test_a_lock_is_handed_over_by_its_token(cache_with):
    cache = cache_with()
    taken, other = cache.lock("job", timeout=LONG_TTL), cache.lock("job", timeout=LONG_TTL)
    assert taken.acquire() and other.local.token is None
    with pytest.raises(raftmap.LockLost):
        other.do_release("wrong")
    other.local.token = taken.local.token
    assert other.owned() and other.reacquire()
    other.release()

    assert taken.acquire(blocking=False, token="job-7")
    other.do_release(b"job-7")
    assert not taken.locked()


@pytest.mark.parametrize(
    ("location", "options", "message"),
    [
        ("redis://:secret@db:6379/1", {}, "begins with 'redis://'"),
        (["rediss://:secret@a", "rediss://b"], {}, "begins with 'rediss://'"),
        ("unix:/run/redis.sock", {}, "begins with 'unix:/'"),
        ("", {}, "is empty"),
        ("map", {"memroy": 1}, "memroy"),
        ("data/map", {}, "absolute"),
        ("raftmap://db:7001/0", {}, "more than addresses"),
        ("ada:secret@db:7001", {}, "more than addresses"),
        ("db:7001", {"SERIALIZER": "django_redis.serializers.json.JSONSerializer"}, "pickles all values"),
        ("db:7001", {"values": "json"}, "'values'"),
    ],
)
def test_a_wrong_setting_is_refused_and_makes_no_directory(tmp_path, monkeypatch, location, options, message):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ImproperlyConfigured, match=message) as raised:
        Cache(location, {"OPTIONS": options})
    assert "secret" not in str(raised.value) and not os.listdir()


def host(path):
    with raftmap.open(path):
        print("open")
        sys.stdin.read()


def test_in_an_outage_calls_are_not_sent_and_may_be_ignored_until_the_map_answers(
    tmp_path, path, cache_with, caplog
):
    with Programs(tmp_path) as programs:
        (stopped := programs.call(host, str(path))).wait_for_lines(1)
        patient = cache_with()
        strict, lenient = cache_with(timeout=3), cache_with(timeout=3, IGNORE_EXCEPTIONS=True)
        patient.set("n", 1)
        lock = strict.lock("job")
        assert lock.acquire()

        stopped.send_signal(signal.SIGSTOP)
        with pytest.raises((raftmap.UnknownOutcome, raftmap.Timeout)):
            strict.set("a", 1)
        with pytest.raises(raftmap.Timeout, match="was not sent"):
            strict.incr("n")
        with caplog.at_level(logging.WARNING):
            misses = (
                lenient.get("n", 7),
                lenient.get_many("n"),
                lenient.set("n", 9),
                lenient.set_many({"n": 9}),
            )
        assert misses == (7, {}, False, ["n"]) and sum("ignored" in line for line in caplog.messages) == 4
        unread = lenient.get(session(1))
        calls = [
            functools.partial(bool, unread),
            functools.partial(operator.getitem, unread, "user"),
            functools.partial(getattr, unread, "get"),
            functools.partial(pickle.dumps, unread),
            functools.partial(lenient.has_key, session(1)),
        ]
        for key in session(1), "django.contrib.sessions.cached_db1":
            calls += [
                functools.partial(lenient.add, key=key, value="ada"),
                functools.partial(lenient.set, key, "ada"),
                functools.partial(lenient.delete, key),
                functools.partial(lenient.delete_many, {key}),
            ]
        for call in calls:
            with pytest.raises(raftmap.Timeout):
                call()
        with pytest.raises(raftmap.Timeout):
            lock.release()
        # Each new thread or request constructs its cache, also for a page that does not use it.
        cache_with(timeout=3)

        stopped.send_signal(signal.SIGCONT)
        assert wait_for(lambda: lenient.get("n"), "the end of the outage") == 1
        lock.release()


SETTINGS = """
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF, WSGI_APPLICATION = "of a test", ["*"], "urls", "wsgi.application"
CACHES = {{"default": {{"BACKEND": "raftmap.django.Cache", "LOCATION": {location!r}, "OPTIONS": {options!r}}}}}
"""
WSGI = """
import raftmap.django
from django.core.wsgi import get_wsgi_application

application = get_wsgi_application()
raftmap.django.start_member()
"""
# The line that the manual of 0.8.0 gave.
OLD_WSGI = """
from django.core.cache import caches
from django.core.wsgi import get_wsgi_application

application = get_wsgi_application()
caches["default"]
"""
FLASK = """
import flask, flask_limiter, raftmap.limits
app = flask.Flask(__name__)
limiter = flask_limiter.Limiter(
    lambda: "", app=app, storage_uri="raftmap://{location}", storage_options={options!r}
)
"""
FLASK_WSGI = """
import raftmap
from app import app

raftmap.start({location!r}, **{options!r})
"""


@pytest.fixture
def project(tmp_path, path, monkeypatch):
    """A Django and a Flask project, whose one member has no data yet. Returns the member's options."""
    raftmap.new_secret(tmp_path / "secret")
    options = {"id": 1, "members": {1: f"127.0.0.1:{free_ports(1)[0]}"}, "identity": str(tmp_path / "secret")}
    files = {"settings": SETTINGS, "urls": "urlpatterns = []", "wsgi": WSGI, "old_wsgi": OLD_WSGI}
    files |= {"app": FLASK, "flask_wsgi": FLASK_WSGI}
    for name, code in files.items():
        (tmp_path / f"{name}.py").write_text(
            code.format(location=str(path), options=options | {"timeout": 1})
        )
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    monkeypatch.chdir(tmp_path)
    return options


def python(*arguments):
    modules = {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
    return subprocess.run(
        [sys.executable, *arguments], env=os.environ | modules, capture_output=True, text=True, check=False
    )


USE = "from django.core.cache import cache; cache.set('a', 1)"
JOBS = {
    "checks": (0, "-m", "django", "check", "--deploy"),
    "the old wsgi.py": (0, "-c", "import old_wsgi"),
    "Flask": (0, "-m", "flask", "--app", "app", "routes"),
    "a command's write": (1, "-m", "django", "shell", "-c", USE),
    "a script's write": (1, "-c", f"import django; django.setup(); {USE}"),
    "a limiter's write": (1, "-c", "import app; app.limiter.storage.incr('ada', 60)"),
}


@pytest.mark.parametrize("name", JOBS)
def test_a_job_starts_no_member_without_its_data_and_its_error_names_the_call_that_does(project, path, name):
    code, *arguments = JOBS[name]
    ended = python(*arguments)
    assert (ended.returncode, path.exists()) == (code, False), ended.stderr
    starter = "raftmap.start" if "limiter" in name else "raftmap.django.start_member()"
    assert not code or f"with {starter} in wsgi.py" in ended.stderr.splitlines()[-1]


def test_start_member_refuses_a_cache_that_describes_no_member(path):
    caches = {"default": {"BACKEND": "raftmap.django.Cache", "LOCATION": path}}
    with (
        override_settings(CACHES=caches),
        pytest.raises(ImproperlyConfigured, match="id, members and identity"),
    ):
        raftmap.django.start_member()


@pytest.mark.parametrize("site", ["old_wsgi", "app:app"])
def test_a_site_of_the_last_release_runs_its_member_without_a_change_or_a_request(
    project, path, tmp_path, site
):
    with raftmap.start(path, **project):
        raftmap.init(project["members"], identity=project["identity"], timeout=PATIENCE)
    client = raftmap.connect(project["members"], identity=project["identity"], timeout=PATIENCE)
    with Programs(tmp_path) as programs, client:
        programs.start(sys.executable, "-m", "gunicorn", "--bind=127.0.0.1:0", "--no-control-socket", site)
        assert client.incr("n") == 1


def test_a_command_starts_the_member_that_has_its_data(project, path, tmp_path):
    with raftmap.start(path, **project):
        raftmap.init(project["members"], identity=project["identity"], timeout=PATIENCE)
    # The project's timeout of a second may end before the member has elected itself.
    settings = SETTINGS.format(location=str(path), options=project | {"timeout": PATIENCE})
    (tmp_path / "settings.py").write_text(settings)

    ended = python("-m", "django", "shell", "-c", USE)
    assert ended.returncode == 0, ended.stderr


SERVERS = {
    "runserver": ("-m", "django", "runserver", "127.0.0.1:0"),
    "runserver without a reloader": ("-m", "django", "runserver", "--noreload", "127.0.0.1:0"),
    "gunicorn": ("-m", "gunicorn", "--bind=127.0.0.1:0", "--no-control-socket", "wsgi"),
    "Flask": ("-m", "flask", "--app", "flask_wsgi", "run", "--port=0"),
}


@pytest.mark.parametrize("name", SERVERS)
def test_a_server_starts_its_member_for_the_first_time_without_a_request(project, tmp_path, name):
    with Programs(tmp_path) as programs:
        programs.start(sys.executable, *SERVERS[name])
        assert raftmap.init(project["members"], identity=project["identity"], timeout=PATIENCE)


def test_the_checks_warn_of_foreign_options_and_open_no_map(project, tmp_path, path):
    (tmp_path / "settings.py").write_text(SETTINGS.format(location=str(path), options={"CLIENT_CLASS": ""}))
    ended = python("-m", "django", "check")
    assert ended.returncode == 0 and not path.exists() and "CLIENT_CLASS" in ended.stderr
