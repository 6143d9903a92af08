"""The Django backend against django-redis on a real Redis, in random sequences of calls. `.ci/full frameworks` runs this.

`ALLOWED` lists where the two may differ. The tests need django-redis and redis-server.
"""

import asyncio
import hashlib
import inspect
import pickle
import random
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple

import pytest
import redis
from django.conf import settings
from django_redis.cache import RedisCache
from support import PATIENCE, Programs, command, wait_for

import raftmap
from raftmap.django import Cache

pytestmark = pytest.mark.filterwarnings("ignore:Cache key")

SEEDS, CALLS = range(60), 200
# Each timeout is close to a whole number of hours, and TTLs are compared in hours. So no result depends on time.
HOUR = 3600
DEFAULT_HOURS = 9
NOW = int(time.time())

# Each reason has a test of a `Case`, which also says what this backend must do instead.
ALLOWED = {
    "set_many returns the keys that failed, as Django specifies; django-redis returns None": lambda c: (
        c.name == "set_many" and c.results == ([], None) and c.has_same_effect
    ),
    "adelete_many returns what delete_many does; django-redis inherits one that returns None": lambda c: (
        c.name == "adelete_many" and c.results == (len(c.before), None) and c.has_same_effect
    ),
    "delete_many of no keys returns None, as Django's tests demand; django-redis returns 0": lambda c: (
        c.name == "delete_many" and c.results == (None, 0) and not c.call.subject
    ),
    "touch(None) finds a key that has no timeout, as Django specifies; Redis's PERSIST does not": lambda c: (
        c.name in ("touch", "atouch")
        and c.options.get("timeout", CACHES[c.call.cache].get("TIMEOUT", 0)) is None
        and c.old.hours is None
        and c.results == (True, False)
        and c.has_same_effect
    ),
    "aincr and aincr_version keep the timeout, as their twins do; django-redis resets it": lambda c: (
        c.name in ("aincr", "adecr", "aincr_version", "adecr_version")
        and same(*c.results)
        and same(c.ours.after, {at: Stored(it.value, c.old.hours) for at, it in c.theirs.after.items()})
    ),
    "incr returns the exact sum; Redis's Lua rounds it beyond 53 bits": lambda c: (
        c.name in ("incr", "decr")
        and type(c.ours.result) is int
        and abs(c.ours.result) > 2**53
        and c.ours.result == c.new.value
        and c.has_same_effect
    ),
    "ignore_key_check starts at 0 for any number; django-redis fails beyond integers of 64 bits": lambda c: (
        c.options.get("ignore_key_check")
        and not c.before
        and c.results == (c.options["delta"], TypeError)
        and c.new == (c.options["delta"], None)
    ),
    "incr by None fails as in Django's own backends; redis-py refuses to send it": lambda c: (
        c.name == "incr"
        and c.options.get("delta", 1) is None
        and c.results
        == (TypeError if c.before or c.options.get("ignore_key_check") else ValueError, redis.DataError)
        and c.has_same_effect
    ),
    "incr_version moves a cached None; django-redis takes it for a miss": lambda c: (
        c.name in ("incr_version", "decr_version")
        and c.old.value is None
        and c.theirs.result is ValueError
        and c.ours.after == {(*c.slot[:2], c.ours.result): c.old}
    ),
    "expire takes None and fractions, as touch does; Redis refuses them": lambda c: (
        c.name in ("expire", "pexpire")
        and c.results in [(bool(c.before), redis.DataError), (bool(c.before), redis.ResponseError)]
        and (not c.before or c.new.hours == (c.options["timeout"] and FRACTION_HOURS))
    ),
    "set takes a timedelta, as expire does; django-redis fails": lambda c: (
        c.name in ("set", "aset")
        and isinstance(c.options.get("timeout"), timedelta)
        and c.results == (True, TypeError)
        and same(c.new, Stored(c.options["value"], c.options["timeout"] // timedelta(hours=1)))
    ),
    "a pattern's version '*' means all versions; django-redis escapes it, and finds nothing": lambda c: (
        c.name == "delete_pattern"
        and c.options.get("version") == "*"
        and c.results == (len(c.before) - len(c.ours.after), 0)
        and c.ours.after.keys() == {slot for slot in c.before if slot[0] != c.call.cache}
    ),
    "keys returns whole keys if KEY_PREFIX has a colon; django-redis cuts at the second colon": lambda c: (
        c.name in ("keys", "iter_keys")
        and c.call.cache == "shop:2"
        and [f"{c.options.get('version', 1)}:{key}" for key in c.ours.result] == c.theirs.result
    ),
    "keys returns a hashed key as it is; django-redis fails to find colons in it": lambda c: (
        c.name in ("keys", "iter_keys")
        and c.call.cache == "hashed"
        and c.results == ([hashed(c.call.subject, "hashed", c.options.get("version", 1))], IndexError)
    ),
    "a value above 1 MiB is dropped, with the old one, as memcached does: a map holds none": lambda c: (
        c.name == "set" and c.options["value"] is HUGE and c.results == (False, True) and not c.ours.after
    ),
    "get of a lock returns a text; django-redis fails to unpickle the token": lambda c: (
        c.name == "get"
        and c.call.subject in LOCKS
        and isinstance(c.ours.result, str)
        and c.theirs.result is pickle.UnpicklingError
    ),
}


def hashed(key, prefix, version):
    return hashlib.sha256(f"{prefix}:{version}:{key}".encode()).hexdigest()


# By their KEY_PREFIX. The name of "1:a" in version 2 of "shop" is that of "a" in version 1 of "shop:2".
CACHES = {
    "": {"VERSION": 2},
    "shop": {},
    "shop:2": {},
    "s[h]*": {"TIMEOUT": None},
    "hashed": {"KEY_FUNCTION": hashed},
}
LONG = "long:" + "x" * 2100
SESSION = "django.contrib.sessions.cache"
KEYS = [
    *("b", "ab", "user:1", "user:22", "", " ", "a b", "a\nb", "a\0b", "a/b", "#a", 7, f"{SESSION}abc"),
    *("é", "ключ", "🔑", "*", "a*", "a?", "[a]", "a\\b", "^", "a-c"),
    *(LONG, f"{LONG}y", "é" * 1100, "x" * 2030, "x" * 2041, "x" * 2048),
]
PATTERNS = [
    *("*", "*", "*", "a*", "?", "??", "*b", "user:*", "user:?", "*:*", "a", "", "* *", "é*", "*ю*", "[é]*"),
    *(
        "[ab]",
        "[^a]*",
        "[a-c]*",
        "[c-a]",
        "[!a]",
        "[a",
        "[]",
        "\\*",
        "a\\?",
        "\\[a\\]",
        "a\\\\b",
        "a\\",
        "a[*?]",
    ),
    *("long:*", "*y", "x*", LONG, f"{LONG}*", "lock*"),
]
LOCKS = ["lock", f"lock {LONG}"]
NUMBERS = [
    0,
    1,
    -1,
    41,
    2**53,
    2**63 - 1,
    -(2**63),
    2**63,
    10**30,
    1.5,
    -0.0,
    float("inf"),
    Decimal("1.10"),
    True,
]
VALUES = [
    *(
        None,
        False,
        "",
        "text",
        "12",
        "é\0\ud800",
        b"",
        b"12",
        b"c0:",
        b"\x80\x05",
        "x" * 70_000,
        HTTPStatus.OK,
    ),
    *(
        [],
        [1, [2]],
        (1, 2),
        {"a": None},
        frozenset([1]),
        float("nan"),
        datetime(2020, 1, 2, tzinfo=timezone.utc),
    ),
]
HUGE = b"x" * (2 << 20)
DELTAS = [1, 1, 1, 0, -3, 100, 2**53 + 1, 2**63 - 1, -(2**63), 2**64, 0.25, "x", None]
FRACTION_HOURS = 3
FRACTION = FRACTION_HOURS * HOUR + 0.5
TIMEOUTS = [None, None, 0, -1, HOUR, 2 * HOUR, FRACTION, 24 * 365 * HOUR]
TOKENS = ["one", b"one", "twö", b"\xff"]
# The `timeout` of each lock object that a sequence has for a name.
HOLDERS = [HOUR, 2 * HOUR, None]
VERSIONS = 0, 1, 2


class Call(NamedTuple):
    cache: str
    name: str
    # The first argument, or the name of the lock.
    subject: object
    options: dict
    holder: int | None = None

    def __str__(self):
        arguments = [f"{name}={brief(value)}" for name, value in self.options.items()]
        on = f"caches[{self.cache!r}]"
        if self.holder is not None:
            on += f".lock({brief(self.subject)}, timeout={HOLDERS[self.holder]})"
        elif self.subject is not None:
            arguments.insert(0, brief(self.subject))
        return f"{on}.{self.name}({', '.join(arguments)})"


def brief(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{brief(key)}: {brief(it)}" for key, it in value.items()) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(brief, value))}]"
    text = repr(value)
    return text if len(text) < 200 else f"{text[:30]}...{len(text)} characters...{text[-30:]}"


def random_calls(seed):
    """Returns a sequence on few caches and keys, so that its calls meet."""
    chance = random.Random(seed)
    pick = chance.choice
    caches = ["shop", "shop:2"] if seed % 4 == 0 else chance.sample(list(CACHES), 2)
    keys, lock = ["a", "1:a", *chance.sample(KEYS, 3)], pick(LOCKS)

    def maybe(share, **choices):
        return {name: pick(values) for name, values in choices.items() if chance.random() < share}

    def value():
        return pick(pick([NUMBERS, VALUES]))

    def some_keys():
        return chance.choices(keys, k=chance.randrange(5))

    def on_lock(cache):
        name, options = pick(
            [
                *3 * [("acquire", {"blocking": False, **maybe(0.7, token=TOKENS)})],
                ("acquire", {"blocking_timeout": 0}),
                ("do_release", {"expected_token": pick(TOKENS)}),
                *2
                * [("extend", {"additional_time": pick([HOUR, 5 * HOUR]), **maybe(0.5, replace_ttl=[True])})],
                *((name, {}) for name in ("release", "release", "reacquire", "locked", "owned", "with")),
            ]
        )
        if chance.random() < 0.15:
            return Call(cache, pick(["get", "has_key", "ttl", "delete", "delete"]), lock, {})
        return Call(cache, name, lock, options, chance.randrange(len(HOLDERS)))

    def on_cache(cache):
        key, timeout, delta = pick(keys), maybe(0.7, timeout=TIMEOUTS), {"delta": pick(DELTAS)}
        moment = NOW + pick([-HOUR, 4 * HOUR])
        date, span = datetime.fromtimestamp(moment, timezone.utc), timedelta(hours=5)
        pattern = pick([*PATTERNS, *5 * ["a"]])
        weights, calls = zip(
            (10, ("set", key, {"value": value(), **timeout})),
            (4, ("set", key, {"value": value(), **timeout, pick(["nx", "xx"]): True})),
            (0.2, ("set", "a", {"value": HUGE})),
            (0.3, ("set", key, {"value": value(), "timeout": span})),
            (5, ("add", key, {"value": value(), **timeout})),
            (3, ("get_or_set", key, {"default": pick([value(), value(), dict]), **timeout})),
            (4, ("set_many", {key: value() for key in some_keys()}, timeout)),
            (4, ("get", key, maybe(0.5, default=["missing"]))),
            (4, (pick(["get_many", "get_many", "delete_many"]), some_keys(), {})),
            (8, (pick(["delete", "has_key", "ttl", "pttl", "persist"]), key, {})),
            (8, (pick(["incr", "decr"]), key, pick([delta, delta, {}]))),
            (3, ("incr", key, {**delta, "ignore_key_check": True})),
            (0.3, ("incr", "hits", {"delta": "5", "ignore_key_check": True})),
            (3, ("touch", key, timeout)),
            (1, ("expire", key, {"timeout": pick([*TIMEOUTS, span])})),
            (1, ("pexpire", key, {"timeout": pick([None, 0, -1, 2000 * HOUR, span])})),
            (1, ("expire_at", key, {"when": pick([moment, date])})),
            (1, ("pexpire_at", key, {"when": pick([1000 * moment, date])})),
            (3, (pick(["incr_version", "decr_version"]), key, maybe(0.2, delta=[2, 0]))),
            (7, (pick(["keys", "keys", "iter_keys", "delete_pattern"]), pattern, {})),
            (0.2 * (cache != "hashed"), ("delete_pattern", "*", {"version": "*"})),
            (0.3, ("clear", None, {})),
            strict=True,
        )
        [(name, subject, options)] = chance.choices(calls, weights)
        if name != "clear":
            options = {**maybe(0.25, version=VERSIONS), **options}
        is_plain = not options.keys() & {"nx", "xx", "ignore_key_check"} and options.get("value") is not HUGE
        if is_plain and hasattr(RedisCache, f"a{name}") and chance.random() < 0.25:
            name = f"a{name}"
        return Call(cache, name, subject, options)

    calls = [(on_lock if chance.random() < 0.15 else on_cache)(pick(caches)) for _ in range(CALLS - 1)]
    return [*calls, Call(caches[0], "close", None, {})]


def slots_of(call):
    """Returns the cache, key and version of each entry that `call` names."""
    if call.name.endswith(("keys", "pattern", "clear", "close")):
        return []
    version = call.options.get("version", CACHES[call.cache].get("VERSION", 1))
    if call.name.endswith("_version"):
        other = version + call.options.get("delta", 1) * (1 if "incr" in call.name else -1)
        return [(call.cache, call.subject, version), (call.cache, call.subject, other)]
    return [(call.cache, key, version) for key in (call.subject if "many" in call.name else [call.subject])]


class Stored(NamedTuple):
    value: object
    hours: int | None


class Outcome(NamedTuple):
    # An exception is given by its class.
    result: object
    after: dict


def in_hours(ttl, unit):
    """Leaves `None` and 0 as they are, and makes no other TTL equal to them."""
    return ttl and (round(ttl / unit / HOUR) or 0.5)


def same(one, other):
    """Unlike `==`, this tells 1 from `True` and 1.0, and takes NaN for itself."""
    return repr(one) == repr(other)


class Side:
    """The caches of one backend."""

    def __init__(self, make, loop):
        self.caches = {
            prefix: make(number, {"KEY_PREFIX": prefix, "TIMEOUT": DEFAULT_HOURS * HOUR, **params})
            for number, (prefix, params) in enumerate(CACHES.items())
        }
        self._loop = loop
        self._locks = {}

    def result_of(self, call):
        try:
            result = self._run(call)
        except Exception as error:  # noqa: BLE001 - The other side must raise it too.
            # The errors of a lock are raftmap's and redis-py's at once.
            return next(
                (it for it in type(error).__mro__ if it.__module__ == "redis.exceptions"), type(error)
            )
        if call.name in ("ttl", "pttl"):
            return in_hours(result, 1 if call.name == "ttl" else 1000)
        if call.name.endswith("get_many"):
            return dict(sorted(result.items(), key=repr))
        return sorted(result) if call.name.endswith("keys") else result

    def _run(self, call):
        cache = self.caches[call.cache]
        if call.holder is not None:
            new = cache.lock(call.subject, timeout=HOLDERS[call.holder], blocking_timeout=0)
            lock = self._locks.setdefault((call.cache, call.subject, call.holder), new)
            if call.name == "with":
                with lock:
                    return lock.owned()
            return getattr(lock, call.name)(**call.options)

        result = getattr(cache, call.name)(*[] if call.subject is None else [call.subject], **call.options)
        if inspect.isawaitable(result):
            return self._loop.run_until_complete(result)
        return list(result) if isinstance(result, Iterator) else result

    def read(self, slots):
        found = {}
        for slot in slots:
            cache, key, version = self.caches[slot[0]], *slot[1:]
            if (hours := in_hours(cache.pttl(key, version=version), 1000)) != 0:
                found[slot] = Stored("a lock" if key in LOCKS else cache.get(key, version=version), hours)
        return found

    def forget(self, slots):
        for prefix, key, version in slots:
            self.caches[prefix].delete(key, version=version)
            self._locks = {at: lock for at, lock in self._locks.items() if at[:2] != (prefix, key)}

    def reset(self):
        self._locks.clear()
        for cache in self.caches.values():
            cache.clear()


class Case:
    """One call on both sides, with the entries that it concerns before and after it."""

    def __init__(self, call, slots, before, sides):
        self.call, self.name, self.options, self.before = call, call.name, call.options, before
        self.ours, self.theirs = (Outcome(side.result_of(call), side.read(slots)) for side in sides)
        self.results = self.ours.result, self.theirs.result
        self.has_same_effect = same(self.ours.after, self.theirs.after)
        # The first entry that the call names.
        self.slot = next(iter(slots), None)
        self.old, self.new = (it.get(self.slot, Stored("absent", 0)) for it in (before, self.ours.after))

    @property
    def kind(self):
        """What the cases of one fault probably share."""
        return self.name, self.has_same_effect, *(it if isinstance(it, type) else None for it in self.results)

    def _unlike(self, outcome):
        """Describes the entries in which the sides differ."""
        ours, theirs = self.ours.after, self.theirs.after
        slots = [slot for slot in ours | theirs if not same(ours.get(slot), theirs.get(slot))]
        return ", ".join(f"{brief(slot)}: {brief(outcome.after.get(slot))}" for slot in slots)

    def __str__(self):
        lines = [("raftmap", self.ours), ("django-redis", self.theirs)]
        return "\n".join(
            f"  {who}: {brief(it.result)}" + ("" if self.has_same_effect else f", leaving {self._unlike(it)}")
            for who, it in lines
        )


def differences(calls, sides):
    """Runs `calls` on empty caches. Yields the index, the case and the reason, or `None`, of each difference."""
    for side in sides:
        side.reset()
    live = {}
    for index, call in enumerate(calls):
        slots = list(dict.fromkeys(slots_of(call)))
        # After these, all entries of all caches are compared.
        if call.name.endswith(("pattern", "clear", "close")):
            slots = list(live)
        case = Case(call, slots, {slot: live[slot] for slot in slots if slot in live}, sides)
        live = {slot: it for slot, it in live.items() if slot not in slots} | case.theirs.after
        if same(case.ours, case.theirs):
            continue

        reason = next((reason for reason, test in ALLOWED.items() if holds(test, case)), None)
        yield index, case, reason
        if not case.has_same_effect or not reason:
            for side in sides:
                side.forget(slots)
            live = {slot: it for slot, it in live.items() if slot not in slots}


def holds(test, case):
    # A wrong result may have any type.
    with suppress(TypeError):
        return test(case)


def shortened(calls, case, sides):
    """Leaves out the calls that the last one does not need for its fault."""
    size = len(calls)
    while size := size // 2:
        for end in range(len(calls) - 1, 0, -size):
            fewer = calls[: max(0, end - size)] + calls[end:]
            for index, found, reason in differences(fewer, sides):
                if index == len(fewer) - 1 and not reason and found.kind == case.kind:
                    calls, case = fewer, found
    return "\n".join([*(f"  {call}" for call in calls), str(case)])


@pytest.fixture
def server(tmp_path):
    """The socket of a new Redis. A path below `tmp_path` may be too long for one."""
    if not settings.configured:
        settings.configure()
    with tempfile.TemporaryDirectory() as directory, Programs(tmp_path) as programs:
        path = Path(directory) / "redis"
        options = (
            "--port",
            "0",
            "--save",
            "",
            "--maxmemory-policy",
            "allkeys-lru",
            "--maxmemory-samples",
            "64",
        )
        programs.start("redis-server", "--unixsocket", path, *options)

        def answers():
            with suppress(redis.ConnectionError), redis.Redis(unix_socket_path=str(path)) as client:
                return client.ping()

        wait_for(answers, "Redis")
        yield path


@pytest.fixture
def sides(server, tmp_path):
    """Our caches, which share a map, and theirs, which have a database each."""
    loop = asyncio.new_event_loop()
    yield (
        Side(lambda _, params: Cache(tmp_path / "map", {**params, "OPTIONS": {"timeout": PATIENCE}}), loop),
        Side(lambda number, params: RedisCache(f"unix://{server}?db={number}", params), loop),
    )
    loop.close()


def test_random_calls_differ_only_as_allowed(sides, caplog):
    caplog.set_level("ERROR", "raftmap")
    seen, faults = Counter(), {}
    for seed in SEEDS:
        calls = random_calls(seed)
        for index, case, reason in differences(calls, sides):
            seen[reason] += 1
            if not reason:
                faults.setdefault(case.kind, (seed, calls[: index + 1], case))
    print(f"{len(SEEDS) * CALLS} calls compared", *(f"{seen[it]:5} {it}" for it in ALLOWED), sep="\n")

    report = [
        f"seed {seed}, call {len(calls)}, shortened:\n{shortened(calls, case, sides)}"
        for seed, calls, case in list(faults.values())[:10]
    ]
    report += [f"this difference is allowed, but has not occurred: {it}" for it in ALLOWED if not seen[it]]
    if report:
        pytest.fail("\n\n".join([f"{seen[None]} calls differ without a reason", *report]), pytrace=False)


FULL_SEED = 1
QUOTA = 8 << 20
# A round writes about a quarter of what a cache holds.
ROUNDS, VISITS = 14, 300
PAGE_BYTES = 1_000, 20_000
# A cache holds about 500 pages.
RECENT_PAGES, POPULAR_PAGES = 400, 10


class Site:
    """Uses one side's caches as a site does, and judges each result by what it has written."""

    def __init__(self, name, side):
        self._name, self._side = name, side
        self._chance = random.Random(FULL_SEED)
        self.calls = []
        # The value of each page, or `None` if it was deleted.
        self._pages = {}
        self._sessions = {f"{SESSION}{number:032}": {"user": number} for number in range(10)}
        self._counters = dict.fromkeys(["add", "set", "get_or_set", "incr"], 1)
        self.recent, self.old = [], []

        for key, session in self._sessions.items():
            self._expect([True], "shop", "add", key, value=session)
        for key in "add", "set":
            self._expect([True], "shop", key, key, value=0)
        self._expect([0], "shop", "get_or_set", "get_or_set", default=0)
        for key in self._counters:
            self._expect([1], "shop", "incr", key, ignore_key_check=key == "incr")
        self._expect([True], "shop", "add", "mutex", value="mine")
        self._expect([True], "shop", "acquire", "lock", holder=0)

    def _expect(self, results, cache, name, subject, holder=None, **options):
        self.calls.append(call := Call(cache, name, subject, options, holder))
        result = self._side.result_of(call)
        if result not in results:
            calls = "\n".join(f"  {it}" for it in self.calls if {*slots_of(it)} & {*slots_of(call)})
            pytest.fail(
                f"{self._name}, seed {FULL_SEED}: call {len(self.calls)} gave {brief(result)}, "
                f"not one of {brief(results)}. The calls on its key:\n{calls}",
                pytrace=False,
            )
        return result

    def use_state(self):
        for key, session in self._sessions.items():
            self._expect([session], "shop", "get", key)
            if session["user"] % 2:
                self._sessions[key] = {**session, "seen": len(self.calls)}
                self._expect([True], "shop", "set", key, value=self._sessions[key])
        for key in self._counters:
            self._counters[key] += 1
            self._expect([self._counters[key]], "shop", "incr", key)
        self._expect([False], "shop", "add", "mutex", value="another's")
        self._expect(["mine"], "shop", "get", "mutex")
        self._expect([True], "shop", "owned", "lock", holder=0)

    def visit(self):
        """Makes the same choices on both sides, whatever they have kept."""
        chance, pages = self._chance, list(self._pages)
        action = chance.choices(
            ["new", "recent", "popular", "old", "change", "delete"], [40, 25, 15, 5, 10, 5]
        )[0]
        if action == "new" or not pages:
            page = chance.choice(list(CACHES)), f"{chance.choice(['page', 'page', 'é *', LONG])}{len(pages)}"
            self._store(page, chance.choice(["set", "set_many", "get_or_set"]))
            return

        if action == "popular":
            # Redis keeps what is read often. The map evicts it in its turn, which costs one miss.
            key = f"popular{chance.randrange(POPULAR_PAGES)}"
            self.recent.append(self._expect([True, False], "shop", "has_key", key))
            self._expect([key * 1000], "shop", "get_or_set", key, default=key * 1000)
            return

        page = chance.choice(pages if action == "old" else pages[-RECENT_PAGES:])
        if action == "change":
            self._store(page, chance.choice(["set", "set_many"]))
        elif action == "delete":
            self._expect([True, False], page[0], "delete", page[1])
            self._pages[page] = None
        else:
            found = self._expect([self._pages[page], None], page[0], "get", page[1])
            if self._pages[page]:
                (self.old if action == "old" else self.recent).append(found is not None)

    def _store(self, page, name):
        cache, key = page
        value = self._pages[page] = self._chance.randbytes(self._chance.randint(*PAGE_BYTES))
        timeout = self._chance.choice([None, HOUR, 24 * HOUR])
        if name == "set":
            self._expect([True], cache, name, key, value=value, timeout=timeout)
        elif name == "set_many":
            self._expect([[], None], cache, name, {key: value}, timeout=timeout)
        else:
            self._expect([value], cache, name, key, default=value, timeout=timeout)


def test_a_full_cache_keeps_what_redis_keeps(sides, server, tmp_path):
    with raftmap.open(tmp_path / "map") as own, redis.Redis(unix_socket_path=str(server)) as client:
        command("quota", str(QUOTA), "--dir", tmp_path / "map")
        sites = Site("raftmap", sides[0]), Site("django-redis", sides[1])
        # Redis gets the space that the map's cache has on average.
        client.config_set("maxmemory", client.info("memory")["used_memory"] + int(0.7 * QUOTA))

        for number in range(ROUNDS):
            # Redis tells the age of keys in whole seconds, so each round needs a new one.
            clock = client.info("server")["lru_clock"]
            wait_for(lambda clock=clock: client.info("server")["lru_clock"] != clock, "Redis's clock")
            for site in sites:
                site.use_state()
            for _ in range(VISITS):
                for site in sites:
                    site.visit()
                assert own.quota().used < 0.8 * QUOTA, f"seed {FULL_SEED}, round {number}"

    for site in sites:
        site.use_state()
        assert not all(site.old), "the cache was never full"
    our_rate, their_rate = (sum(site.recent) / len(site.recent) for site in sites)
    print(
        f"{len(sites[0].calls)} calls each; hits of recent pages: {our_rate:.1%}, in Redis {their_rate:.1%}"
    )
    assert our_rate > their_rate - 0.05, f"seed {FULL_SEED}"
