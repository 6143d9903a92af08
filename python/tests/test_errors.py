"""What a wrong call raises, that its message helps a Python programmer, and that it writes nothing."""

import datetime
import math
import pickle
import re
import subprocess
import sys
from contextlib import suppress

import pytest
from conftest import LONG, PATIENCE, free_ports, started_members
from programs import wait_until

import raftmap


def enter(context):
    with context:
        pass


WRITES_OF_A_KEY = [
    lambda m, key: m.set(key, 1),
    lambda m, key: m.incr(key),
    lambda m, key: m.touch(key, LONG),
    lambda m, key: m.touch(key, None),
    lambda m, key: m.delete(key),
    lambda m, key: m.setdefault(key, 1),
    lambda m, key: m.update([("good", 1), (key, 1)]),
    lambda m, key: m.transact(lambda t: (t.set("good", 1), t.set(key, 1))),
]
OTHER_USES_OF_A_KEY = [
    lambda m, key: m.get(key),
    lambda m, key: key in m,
    lambda m, key: m.get_many([key]),
    lambda m, key: m.ttl(key),
    lambda m, key: m.pop(key, None),
    lambda m, key: list(m.keys(key)),
    lambda m, key: list(m.items(key)),
    lambda m, key: m.clear(key),
    lambda m, key: m.within(key).get("a"),
    lambda m, key: enter(m.lock(key)),
    lambda m, key: enter(m.watch(key)),
]
USES_OF_A_TTL = [
    lambda m, ttl: m.set("new", 1, ttl=ttl),
    lambda m, ttl: m.incr("new", ttl=ttl),
    lambda m, ttl: m.touch("old", ttl),
    lambda m, ttl: m.update({"new": 1}, ttl=ttl),
    lambda m, ttl: m.transact(lambda t: t.set("new", 1, ttl=ttl)),
    lambda m, ttl: enter(m.lock("job", ttl=ttl)),
    lambda m, ttl: m.memoize(ttl),
]


def test_each_exception_has_its_documented_bases_and_survives_a_pickle():
    bases = {
        "Error": (Exception,),
        "NotDone": (raftmap.Error,),
        "UnknownOutcome": (raftmap.Error,),
        "PartlyDone": (raftmap.Error,),
        "LockLost": (raftmap.Error,),
        "ChangesMissed": (raftmap.Error,),
        "BadValue": (raftmap.Error, ValueError),
        "TooLarge": (raftmap.NotDone, ValueError),
        "Full": (raftmap.NotDone,),
        "HistoryLost": (raftmap.NotDone,),
        "Timeout": (raftmap.NotDone, TimeoutError),
        "ReadOnly": (raftmap.NotDone,),
    }
    for name, expected in bases.items():
        kind = getattr(raftmap, name)
        assert (kind.__bases__, kind.__module__) == (expected, "raftmap")

        # A pool of processes passes its workers' exceptions on in this way.
        error = kind("message")
        error.retryable = True
        copy = pickle.loads(pickle.dumps(error))
        assert (type(copy), str(copy), copy.retryable) == (kind, "message", True)


@pytest.mark.parametrize("key", [1, b"a"])
def test_a_key_that_is_no_str_is_refused(m, either, key):
    m["a"] = 1
    for use in WRITES_OF_A_KEY + OTHER_USES_OF_A_KEY:
        with pytest.raises(TypeError, match=f"must be a str, not {type(key).__name__}"):
            use(either, key)
    assert m == {"a": 1}


@pytest.mark.parametrize(("key", "message"), [("", "empty|has 0 bytes"), ("é" * 2049, "4098")], ids=[0, 4098])
def test_an_empty_or_too_long_key_is_refused(m, either, key, message):
    for write in WRITES_OF_A_KEY:
        with pytest.raises(raftmap.TooLarge, match=message) as raised:
            write(either, key)
        assert raised.value.retryable is False
    assert not m


def test_no_key_reaches_the_reserved_ones(m, either):
    for use in WRITES_OF_A_KEY + OTHER_USES_OF_A_KEY:
        with pytest.raises(ValueError, match="reserved for raftmap"):
            use(either, "\udcffjob")
    assert not m


def test_a_ttl_must_be_a_finite_number_above_zero(m, either):
    m["old"] = 1
    for use in USES_OF_A_TTL:
        for ttl in 0, -1, math.nan, math.inf:
            with pytest.raises(ValueError, match="seconds"):
                use(either, ttl)
        for ttl in "1", datetime.date.today():
            with pytest.raises(TypeError, match="seconds"):
                use(either, ttl)
    assert m == {"old": 1} and m.ttl("old") is None


def test_get_many_refuses_one_str(either):
    with pytest.raises(TypeError, match=r"pass \['ab'\]"):
        either.get_many("ab")


def test_update_refuses_a_ttl_among_keys_that_are_keyword_arguments(m, either):
    with pytest.raises(TypeError, match="pass the keys in a dict"):
        either.update(size=1, ttl=LONG)
    assert not m


def test_incr_changes_nothing_unless_the_sum_is_an_integer_of_64_bits(m, either):
    rows = {"text": "1", "float": 1.5, "bool": True, "highest": 2**63 - 1}
    m.update(rows)

    for key in rows:
        with pytest.raises(raftmap.NotDone, match=f'cannot add to "{key}".*64-bit integer') as raised:
            either.incr(key)
        assert raised.value.retryable is False
    with pytest.raises(TypeError, match="integer"):
        either.incr("new", 1.5)
    with pytest.raises(OverflowError):
        either.incr("new", 2**63)
    assert m == rows


def test_a_read_only_handle_reads_and_watches_but_refuses_every_write(m, open_handle, face, tmp_path):
    reader = face(open_handle(read_only=True))
    with reader.watch() as changes:
        m["a"] = 1
        assert changes.next(PATIENCE).value == 1
    assert reader.get("a") == reader.transact(lambda t: t["a"]) == reader.backup(tmp_path / "file").pairs == 1

    writes = [
        *WRITES_OF_A_KEY,
        lambda m, _: m.pop("a"),
        lambda m, _: m.popitem(),
        lambda m, _: m.clear(),
        lambda m, key: m.within("p/").set(key, 1),
        lambda m, key: enter(m.lock(key)),
    ]
    for write in writes:
        with pytest.raises(raftmap.ReadOnly, match="read_only=True") as raised:
            write(reader, "new")
        assert raised.value.retryable is False
    assert m == {"a": 1}


@pytest.mark.parametrize("read_only", [False, True])
def test_an_unfinished_restore_is_named(tmp_path, read_only):
    (tmp_path / "RAFTMAP-RESTORING").touch()
    with pytest.raises(raftmap.NotDone, match="a restore into it has not finished"):
        raftmap.open(tmp_path, read_only=read_only)


def test_read_only_creates_no_map_but_may_host_one(tmp_path):
    for path in tmp_path, tmp_path / "absent":
        with pytest.raises(raftmap.NotDone, match="there is no map in"):
            raftmap.open(path, read_only=True)
    assert not list(tmp_path.iterdir())

    raftmap.open(tmp_path).close()
    with raftmap.open(tmp_path, read_only=True) as reader, raftmap.open(tmp_path) as writer:
        writer["a"] = 1
        assert reader["a"] == 1


def test_a_closed_handle_refuses_every_call_and_may_be_closed_again(m, either, open_handle):
    part = either.within("p/")
    part.close()
    either.close()

    for closed in either, part:
        for use in [*WRITES_OF_A_KEY, *OTHER_USES_OF_A_KEY, lambda m, _: m.wait_ready()]:
            with pytest.raises(raftmap.NotDone, match="the map is closed"):
                use(closed, "a")
    assert not open_handle()


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"values": "yaml"}, ValueError, "values must be one of"),
        ({"values": bytes}, TypeError, "have dumps and loads"),
        ({"memory": 256}, raftmap.NotDone, "minimum of 1 MiB"),
        ({"timeout": -1}, ValueError, "0 seconds or more"),
        ({"timeout": "5"}, TypeError, "number of seconds"),
        ({"reads": "all"}, ValueError, "reads must be"),
    ],
)
def test_open_refuses_a_wrong_option_and_creates_no_map(tmp_path, options, error, message):
    with pytest.raises(error, match=message):
        raftmap.open(tmp_path / "map", **options)
    assert not (tmp_path / "map").exists()


def test_a_wrong_path_is_named_and_left_as_it_is(m, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    file = tmp_path / "notes"
    file.write_text("mine")

    with pytest.raises(ValueError, match="the path is empty"):
        raftmap.open("")
    with pytest.raises(raftmap.NotDone, match="notes"):
        raftmap.open(file)
    with pytest.raises(raftmap.NotDone, match="absent"):
        m.backup("absent/file")
    assert list(tmp_path.iterdir()) == [file] and file.read_text() == "mine"


def test_wrong_arguments_of_a_cluster_are_named(tmp_path):
    secret, members = tmp_path / "secret", {1: f"127.0.0.1:{free_ports(1)[0]}"}
    raftmap.new_secret(secret)

    with pytest.raises(raftmap.NotDone, match="exists already"):
        raftmap.new_secret(secret)
    with pytest.raises(raftmap.NotDone, match=r"id 2 is not among \[1\]"):
        raftmap.start(tmp_path / "map", id=2, members=members, identity=secret)
    with pytest.raises(raftmap.NotDone, match="cannot read the identity in .*absent"):
        raftmap.start(tmp_path / "map", id=1, members=members, identity=tmp_path / "absent")
    with pytest.raises(raftmap.NotDone, match="at least one address"):
        raftmap.connect([], identity=secret)
    with pytest.raises(ValueError, match="is not a 'host:port'"):
        raftmap.connect(["127.0.0.1"], identity=secret)
    with pytest.raises(ValueError, match="is not a 'host:port'"):
        raftmap.init({1: "127.0.0.1"}, identity=secret)


@pytest.fixture(scope="module")
def unbegun(tmp_path_factory):
    """The handle of a member whose cluster has had no `init`."""
    with started_members(tmp_path_factory.mktemp("cluster"), 1, timeout=0.05) as (_, _, running):
        yield running[0]


def test_a_call_before_init_times_out_and_may_be_retried(unbegun, face):
    with pytest.raises(raftmap.Timeout) as raised:
        face(unbegun).get("a")
    assert raised.value.retryable is True


def test_wait_ready_before_init_names_that_call_once(unbegun, face):
    def answer():
        with pytest.raises(raftmap.NotDone) as raised:
            face(unbegun).wait_ready(0.05)
        # On a busy machine, the member may not answer so soon.
        return None if "no answer within" in str(raised.value) else raised.value

    error = wait_until(answer)
    assert error.retryable is True
    assert str(error).count("`raftmap.init`") == 1, error


def unknown_outcome(hasty, key):
    """Adds to `key` until an outcome is unknown. Returns that exception, and the number of sums that came."""
    sums = 0
    for _ in range(1000):
        try:
            hasty.incr(key)
            sums += 1
        except raftmap.Timeout:
            pass
        except raftmap.UnknownOutcome as error:
            return error, sums
    pytest.fail("no write outlasted a timeout of zero")


def test_a_write_that_outlasts_its_timeout_is_applied_at_most_once_and_blocks_no_other(m, open_handle, face):
    _kept, sums = unknown_outcome(face(open_handle(timeout=0)), "n")
    assert m.incr("n") in (sums + 1, sums + 2)


def test_resolve_timeout_is_the_time_in_which_a_late_write_learns_its_outcome(m, open_handle):
    patient = pickle.loads(pickle.dumps(open_handle(timeout=0, resolve_timeout=PATIENCE)))
    with patient:
        sums = 0
        for _ in range(1000):
            # Some writes time out before they are sent.
            with suppress(raftmap.Timeout):
                sums = patient.incr("n")
            if sums == 10:
                break
    assert m.get("n", 0) == sums > 0


def test_a_write_beyond_the_quota_raises_full(tmp_path, face):
    with raftmap.open(tmp_path) as m:
        command = sys.executable, "-m", "raftmap", "quota", "64KiB", "--dir", tmp_path
        subprocess.run(command, check=True, capture_output=True)
        m["a"] = "x" * 1000
        with pytest.raises(raftmap.Full, match="quota"):
            face(m).set("b", "x" * 70_000)
        quota = face(m).quota()
        assert 1000 < quota.used < 2000 and quota.limit == 64 << 10


RUST_NAMES = re.compile(r"::|Pending|`first`|`last`")


def test_an_unknown_outcome_advises_nothing_that_only_rust_has(m, open_handle):
    error, _ = unknown_outcome(open_handle(timeout=0), "n")
    m.delete("n")
    assert not RUST_NAMES.search(str(error)), error


def test_too_long_a_range_in_a_transaction_advises_nothing_that_only_rust_has(m):
    m.update((str(number), 0) for number in range(4097))
    for limit in None, 4097:
        with pytest.raises(raftmap.TooLarge) as raised:
            m.transact(lambda t, limit=limit: t.items(limit=limit))
        assert not RUST_NAMES.search(str(raised.value)), raised.value


def test_a_bulk_write_at_the_quota_does_nothing_or_says_how_much_it_has_done(tmp_path, face):
    with raftmap.open(tmp_path) as m:
        m["order"] = "open"
        subprocess.run([sys.executable, "-m", "raftmap", "quota", "200KiB", "--dir", tmp_path], check=True)
        for count in 1, 4000:
            with pytest.raises(raftmap.Full):
                face(m).update(
                    {"order": "paid", "receipt": "r" * 300_000} | dict.fromkeys(map(str, range(count)))
                )
            assert m == {"order": "open"}

        with pytest.raises(raftmap.PartlyDone, match="quota") as raised:
            face(m).update({f"{number:04}": 0 for number in range(5000)})
        assert isinstance(raised.value.__cause__, raftmap.Full)
        assert list(m) == [*(f"{number:04}" for number in range(raised.value.done)), "order"]


def test_an_update_counts_its_earlier_batches_when_a_later_one_is_refused(m, either, monkeypatch):
    def rows_of_a_closed_map():
        yield from dict.fromkeys("abc").items()
        raise raftmap.NotDone("the map is closed")

    with_empty_key = ((key, None) for key in ["a", "b", "c", ""])
    monkeypatch.setattr("raftmap._scope._BATCH_ROWS", 2)
    for rows, cause in (with_empty_key, raftmap.TooLarge), (rows_of_a_closed_map(), raftmap.NotDone):
        with pytest.raises(raftmap.PartlyDone) as raised:
            either.update(rows)
        assert (raised.value.done, type(raised.value.__cause__), list(m)) == (2, cause, ["a", "b"])


def test_a_delete_many_that_fits_into_a_transaction_is_one(m, either):
    keys = [*map(str, range(300)), "k" * 4000]
    m.update(dict.fromkeys(keys))
    with m.watch() as changes:
        either.delete_many(keys)
        assert len({changes.next(PATIENCE).version for _ in keys}) == 1
