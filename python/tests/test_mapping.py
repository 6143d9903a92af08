"""The calls of the mapping, through both faces: on a path, on a member of a cluster, and on its client."""

import inspect
import os
import pickle
import random
import shutil
import time
from collections.abc import MutableMapping
from contextlib import suppress
from datetime import timedelta

import pytest
from conftest import LONG, MIB, PATIENCE, in_thread, in_threads, started_members, wait_until

import raftmap

# Some keys are prefixes of others, and the letters take one to four bytes.
LETTERS = ["a", "b", "/", "\0", "é", "\uffff", "\U0010ffff"]


def run_beside_a_dict(tested, rounds):
    """Makes each kind of write `rounds` times at random, on an empty map and a dict. RAFTMAP_SEED repeats a run."""
    seed = int(os.environ.get("RAFTMAP_SEED", random.randrange(1 << 32)))
    print(f"RAFTMAP_SEED={seed}")
    rng = random.Random(seed)
    model, expiring = {}, set()

    def text(*lengths):
        return "".join(rng.choices(LETTERS, k=rng.choice(lengths)))

    def stored(key, value, ttl=None):
        model[key] = value
        (expiring.add if ttl else expiring.discard)(key)

    for step, kind in enumerate(rng.sample(range(10), counts=[rounds] * 10, k=10 * rounds)):
        key = rng.choice(sorted(model)) if model and rng.random() < 0.5 else text(1, 2, 3)
        value = rng.choice([step, step, None, False, "", text(3), [step, {"a": 1.5}]])
        ttl, prefix = rng.choice([None, LONG]), text(0, 1, 1, 1, 2)

        match kind:
            case 0:
                tested.set(key, value, ttl=ttl)
                stored(key, value, ttl)
            case 1:
                rows = {text(1, 2, 3): value for _ in range(rng.randrange(8))}
                tested.update(rows, ttl=ttl)
                for row in rows:
                    stored(row, value, ttl)
            case 2 if key not in model:
                assert tested.incr(key, -step, ttl=ttl) == -step
                stored(key, -step, ttl)
            case 2 if type(model[key]) is int:
                model[key] += step
                assert tested.incr(key, step, ttl=ttl) == model[key]
            case 3:
                assert tested.touch(key, ttl) is (key in model)
                if key in model:
                    stored(key, model[key], ttl)
            case 4:
                assert tested.delete(key) is (key in model)
                model.pop(key, None)
            case 5:
                assert tested.pop(key, "absent") == model.pop(key, "absent")
            case 6 if model:
                lowest = min(model)
                assert tested.popitem() == (lowest, model.pop(lowest))
            case 7:
                if key not in model:
                    stored(key, value)
                assert tested.setdefault(key, value) == model[key]
            case 8:
                tested.clear(prefix)
                model = {key: value for key, value in model.items() if not key.startswith(prefix)}
            case _:
                tested.transact(lambda t, key=key, value=value, ttl=ttl: t.set(key, value, ttl=ttl))
                stored(key, value, ttl)

        assert tested.get(key, "absent") == model.get(key, "absent")
        assert (key in tested) is (key in model)
        assert key not in model or (tested.ttl(key) is not None) is (key in expiring)
        assert len(tested) == len(model)

        under = {key: model[key] for key in sorted(model) if key.startswith(prefix)}
        assert list(tested.items(prefix)) == list(under.items())
        assert list(tested.keys(prefix)) == list(under)
        assert list(tested.values(prefix)) == list(under.values())
        assert tested.get_many([*model, "absent"]) == model
    return model


def test_random_calls_agree_with_a_dict(either):
    run_beside_a_dict(either, 5)


def test_random_calls_within_a_prefix_agree_with_a_dict_and_spare_its_neighbours(m, either):
    neighbours = {"a": 1, "a/": 2, "a/b": 3, "a/b.": 4, "a/b0": 5, "b": 6}
    m.update(neighbours)

    model = run_beside_a_dict(either.within("a/").within("b/"), 3)
    assert m == neighbours | {f"a/b/{key}": value for key, value in model.items()}


def test_the_operators_work_as_on_a_dict(m):
    assert isinstance(m, MutableMapping)
    assert not m

    m["b"], m["a"] = None, 1
    assert m and m == {"a": 1, "b": None} and m != {"a": 1}
    assert (list(m), m["a"], m["b"]) == (["a", "b"], 1, None)

    del m["a"]
    with pytest.raises(KeyError, match="'a'"):
        m["a"]
    with pytest.raises(KeyError, match="'a'"):
        del m["a"]


def test_an_absent_key_gives_the_default_or_a_key_error(either):
    assert either.get("a") is None
    assert either.pop("a", None) is None
    assert either.get_many([]) == {}
    for call in lambda: either.pop("a"), lambda: either.ttl("a"), either.popitem:
        with pytest.raises(KeyError):
            call()

    assert either.setdefault("a") is None
    assert "a" in either


def test_views_of_a_prefix_have_a_length_and_members_and_follow_the_map(m):
    keys, items, values = m.keys("a/"), m.items(prefix="a/"), m.values("a/")
    m.update({"a/1": 1, "a/2": 2, "b": 3})

    assert len(keys) == len(items) == len(values) == 2
    assert "a/1" in keys and "b" not in keys and "a/3" not in keys and 1 not in keys
    assert ("a/1", 1) in items and ("a/1", 2) not in items and ("b", 3) not in items
    assert 2 in values and 3 not in values
    assert keys & {"a/2", "b"} == {"a/2"}


def test_update_takes_what_a_dict_takes(m, either):
    class OnlyKeys:
        def keys(self):
            return ["d"]

        def __getitem__(self, key):
            return 4

    either.update()
    either.update({"a": 1}, rows=2)
    either.update(pair for pair in [("c", 0), ("c", 3)])
    either.update(OnlyKeys())
    assert m == {"a": 1, "rows": 2, "c": 3, "d": 4}

    either.within("copy/").update(m.within("r"))
    assert m["copy/ows"] == 2


def test_thousands_of_keys_are_read_and_cleared_across_pages(m, either):
    rows = {f"k/{number:04}": number for number in range(2 * 1024 + 1)}
    either.update(rows, before=0, last=0)

    assert len(either) == len(rows) + 2
    assert list(either.keys("k/")) == list(rows)
    assert list(either.within("k/").items()) == [(key[2:], value) for key, value in rows.items()]
    assert either.get_many([*rows, "absent"]) == rows

    either.clear("k/")
    assert list(m) == ["before", "last"]


def test_several_mebibytes_are_read_across_pages(open_handle, face):
    either = face(open_handle(values="bytes"))
    rows = {f"k/{number}": bytes([number]) * (MIB // 3) for number in range(7)}
    either.update(rows)

    assert list(either.items()) == list(rows.items())
    assert list(either.within("k/").values()) == list(rows.values())
    assert either.get_many(rows) == rows


def test_a_load_of_several_batches_stores_every_row(m, either, monkeypatch):
    monkeypatch.setattr("raftmap._scope._BATCH_ROWS", 3)

    def rows():
        yield from ((str(number), number) for number in range(7))
        assert len(m) == 6, "the earlier batches are stored before the rows end"

    either.update(rows())
    assert m == {str(number): number for number in range(7)}


def test_a_dict_is_checked_whole_before_any_of_it_is_stored(m, either, monkeypatch):
    monkeypatch.setattr("raftmap._scope._BATCH_ROWS", 3)
    rows = dict.fromkeys("abcdefg", 1)

    with pytest.raises(TypeError):
        either.update(rows | {"last": object()})
    with pytest.raises(raftmap.TooLarge):
        either.update([*rows.items(), ("", 1)])
    assert not m


def test_keys_may_be_deleted_during_an_iteration(m):
    m.update(a=1, b=2, c=3)
    assert [m.pop(key) for key in m] == [1, 2, 3]
    assert not m


@pytest.mark.parametrize("stored", [b"a/\x80", b"a/b\xff", b"a/\xff"])
def test_a_key_that_is_not_utf8_is_listed_and_cleared_with_its_prefix(m, stored):
    key = stored.decode(errors="surrogateescape")
    m[key] = 1
    assert list(m) == list(m.keys("a/")) == [key]

    m.clear("a/")
    assert not m


def test_a_ttl_is_given_in_seconds_and_only_touch_or_a_new_value_changes_it(either):
    began = time.monotonic()

    def has_ttl(seconds):
        return seconds - (time.monotonic() - began) - 1 <= either.ttl("a") <= seconds + 1

    either.incr("a", ttl=LONG)
    assert has_ttl(LONG)
    either.incr("a", ttl=9 * LONG)
    assert has_ttl(LONG)
    either.touch("a", 2 * LONG)
    assert has_ttl(2 * LONG)
    either.set("a", 1, ttl=3 * LONG)
    assert has_ttl(3 * LONG)
    either.update({"a": 1}, ttl=4 * LONG)
    assert has_ttl(4 * LONG)
    either.set("a", 1)
    assert either.ttl("a") is None


def test_keys_expire_and_never_early(m):
    m.update(kept=1, touched=1)
    began = time.monotonic()
    m.set("set", 1, ttl=0.2)
    m.incr("added", ttl=0.2)
    m.update({"loaded": 1}, ttl=0.2)
    m.touch("touched", 0.2)

    wait_until(lambda: len(m) < 5)
    assert time.monotonic() - began >= 0.2
    wait_until(lambda: list(m) == ["kept"])


def test_a_map_that_is_opened_again_has_its_pairs_and_its_ttls_have_run_on(tmp_path):
    with raftmap.open(tmp_path / "new" / "map") as m:
        m.set("a", [1], ttl=LONG)
        stored_at = time.monotonic()
    time.sleep(0.5)

    with raftmap.open(str(tmp_path / "new" / "map")) as m:
        assert m == {"a": [1]}
        # If the time without a host did not count, no wait would make up for it.
        wait_until(lambda: time.monotonic() - stored_at + m.ttl("a") < LONG + 0.25)


def test_threads_get_each_sum_once(m):
    sums = in_threads(8, lambda _: [m.incr("n") for _ in range(10)])
    assert sorted(one for of_thread in sums for one in of_thread) == list(range(1, 81))


def test_threads_agree_on_the_winner_of_setdefault(m):
    for key in "abc":
        assert in_threads(6, lambda number, key=key: m.setdefault(key, number)) == [m[key]] * 6


def test_only_one_thread_pops_each_pair(m):
    m.update({str(number): number for number in range(7)})
    assert [value for value in in_threads(6, lambda _: m.pop("6", None)) if value] == [6]
    assert sorted(in_threads(6, lambda _: m.popitem()[1])) == list(range(6))


def test_handles_of_one_directory_share_a_connection_that_ends_with_the_last(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    first = raftmap.open("map")
    os.symlink("map", "link")
    second = raftmap.open("link")
    assert first._client.connection() is second._client.connection()

    def is_open():
        files = [os.path.realpath(f"/proc/self/fd/{name}") for name in os.listdir("/proc/self/fd")]
        return any(file.startswith(os.path.realpath(tmp_path)) for file in files)

    first["a"] = 1
    first.close()
    assert second["a"] == 1 and is_open()

    # Dropping a handle closes it too.
    del second
    wait_until(lambda: not is_open())


def test_a_path_that_got_a_new_directory_opens_a_new_map(tmp_path):
    with raftmap.open(tmp_path / "map") as old:
        old["a"] = 1
        shutil.move(tmp_path / "map", tmp_path / "moved")
        with raftmap.open(tmp_path / "map") as new:
            assert not new


def test_a_handle_pickles_with_its_options_and_its_prefix(m, open_handle):
    m["a/b"] = 1
    pickled = pickle.dumps(open_handle(values="str", read_only=True).within("a/"))

    with pickle.loads(pickled) as copy:
        assert copy == {"b": "1"}
        with pytest.raises(raftmap.ReadOnly):
            copy["b"] = "2"


def test_memory_is_256_mebibytes_by_default_and_a_path_has_no_timeout():
    def default(function, option):
        return inspect.signature(function).parameters[option].default

    assert default(raftmap.open, "memory") == default(raftmap.start, "memory") == 256 * MIB
    assert default(raftmap.open, "timeout") is None
    assert default(raftmap.start, "timeout") == default(raftmap.connect, "timeout") == 5


def test_a_map_may_be_larger_than_its_memory(tmp_path):
    rows = {str(number): bytes([number]) * 50_000 for number in range(25)}
    with raftmap.open(tmp_path, values="bytes", memory=MIB) as m:
        m.update(rows)
        assert m == rows


def test_a_backup_has_the_whole_map_and_reports_its_size(m, either, tmp_path, monkeypatch):
    with m.watch() as changes:
        m.update(a=1, b=2)
        version = changes.next(PATIENCE).version

    monkeypatch.chdir(tmp_path)
    backup = either.within("a").backup("file")
    assert isinstance(backup, raftmap.Backup)
    assert (backup.pairs, backup.bytes) == (2, (tmp_path / "file").stat().st_size)
    assert backup.version >= version


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """The addresses, the secret and the handles of three members."""
    with started_members(tmp_path_factory.mktemp("cluster"), 3, timeout=PATIENCE) as started:
        members, secret, _ = started
        assert raftmap.init(members, identity=secret) is True
        yield started


@pytest.fixture
def replicated(request, cluster):
    """An empty map on a "member" or on a "client", as the test asks."""
    members, secret, running = cluster
    running[0].clear()
    if request.param == "member":
        yield running[0]
        return

    with raftmap.connect(members.values(), identity=secret, timeout=PATIENCE) as client:
        yield client


# A call on a cluster is slow without optimisation, so these two tests share the pairs of place and face.
@pytest.mark.parametrize(
    ("replicated", "face"), [("member", "blocking"), ("client", "asyncio")], indirect=True
)
def test_random_calls_on_a_cluster_agree_with_a_dict_on_every_member(cluster, replicated, face):
    either = face(replicated)
    either.wait_serving()
    either.wait_ready()

    model = run_beside_a_dict(either, 1)
    assert all(member == model for member in cluster[2])


@pytest.mark.parametrize(
    ("replicated", "face"), [("member", "asyncio"), ("client", "blocking")], indirect=True
)
def test_a_cluster_has_locks_watches_and_backups(cluster, replicated, face, tmp_path):
    either, other = face(replicated), cluster[2][1]
    with either.watch("a") as changes, either.lock("job", ttl=LONG) as lock:
        with pytest.raises(raftmap.Timeout), other.lock("job", ttl=LONG, timeout=0):
            pass
        either.transact(lambda t: t.set("a", 1), holding=lock)
        assert changes.next(PATIENCE).value == 1

    assert either.backup(tmp_path / "file").bytes == (tmp_path / "file").stat().st_size


def test_connect_takes_one_address_or_the_members_and_weaker_reads(cluster):
    members, secret, running = cluster
    for number, (servers, reads) in enumerate([(members[2], "own"), (members, 0.5)]):
        running[0]["a"] = number
        with raftmap.connect(servers, identity=secret, reads=reads, timeout=PATIENCE) as client:
            wait_until(lambda number=number, client=client: client.get("a") == number)


def test_a_client_has_the_options_values_and_read_only(cluster):
    members, secret, running = cluster
    running[0]["a"] = 1

    with raftmap.connect(members, identity=secret, values="str", read_only=True, timeout=PATIENCE) as client:
        assert client["a"] == "1"
        with pytest.raises(raftmap.ReadOnly):
            client["a"] = "2"


def test_a_pickled_member_is_a_client_of_its_cluster(cluster):
    running = cluster[2]
    with pickle.loads(pickle.dumps(running[0])) as copy:
        copy["a"] = "from the copy"
    assert running[0]["a"] == "from the copy"


def test_a_second_init_keeps_the_data_and_says_that_the_cluster_is_not_new(cluster):
    members, secret, running = cluster
    running[0]["a"] = 1
    assert raftmap.init(members, identity=secret) is False
    assert running[2]["a"] == 1


# This test stops the file's cluster, so it is the last.
def test_without_a_majority_only_weak_reads_are_answered(cluster):
    members, secret, running = cluster
    running[0]["a"] = "last"

    with raftmap.connect(members[1], identity=secret, reads="any", timeout=PATIENCE) as weak:
        wait_until(lambda: weak.get("a") == "last")
        in_threads(2, lambda number: running[number + 1].close())
        assert weak["a"] == "last" and len(weak) > 0

    # A leader may still answer for a moment after its followers have gone.
    with raftmap.connect(members[1], identity=secret, timeout=0.2) as strict, pytest.raises(raftmap.Timeout):
        wait_until(lambda: strict["a"] != "last")


@pytest.mark.parametrize("count", [3, 2 * 1024 + 1])
def test_a_loop_that_renames_keys_meets_none_of_its_writes(m, count):
    rows = {f"{number:04}": number for number in range(count)}
    m.update(rows)
    seen = []
    for key in m:
        # New keys go between the old ones and behind them, and a later old key changes.
        if not seen:
            m.update({new: 0 for old in rows for new in (f"{old}+", f"z{old}")} | {max(rows): -1})
        seen.append(key)
    assert seen == list(rows)


async def test_an_iteration_of_pairs_sees_no_later_write(m):
    m.update({key: "x" * (MIB // 2) for key in "acegik"})
    seen = {}
    async for key, value in m.aio.items():
        if not seen:
            m.update(h=0, i="new", z=0)
            del m["k"]
        seen[key] = value[:3]
    assert seen == dict.fromkeys("acegik", "xxx")


def test_the_first_item_reads_only_a_few_pairs(m):
    m.update({f"{number:04}": number for number in range(1_000)})
    page, has_more = m._reader().listing("", True).next_page().wait()
    assert len(page) == 16 and has_more


def test_add_stores_only_an_absent_key_and_keep_ttl_only_the_value(either):
    assert either.add("a", 1, ttl=timedelta(hours=1)) and not either.add("a", 2)
    assert (either.setdefault("a", 3, ttl=1), either.setdefault("b", 3, ttl=LONG)) == (1, 3)

    either.set("a", 4, keep_ttl=True)
    either.transact(lambda t: t.set("b", t["b"] + 1, keep_ttl=True))
    either.set("new", 4, keep_ttl=True)
    assert either.get_many(["a", "b", "new"]) == {"a": 4, "b": 4, "new": 4}
    assert either.ttl("a") > 60 and either.ttl("b") > 60 and either.ttl("new") is None
    with pytest.raises(TypeError, match="either ttl or keep_ttl"):
        either.set("a", 5, ttl=1, keep_ttl=True)


def test_delete_many_takes_any_number_of_keys_of_any_length(m, either):
    keys = [f"{number:04}".ljust(4000 if number < 300 else 0) for number in range(1100)]
    m.update(dict.fromkeys([*keys, "stays"], 0))
    with pytest.raises(raftmap.TooLarge):
        either.delete_many(["stays", ""])
    either.delete_many([*keys, "absent"])
    either.delete_many([])
    assert list(m) == ["stays"]


def test_every_time_may_be_a_timedelta(open_handle, face):
    hour = timedelta(hours=1)
    either = face(open_handle(timeout=hour, reads=hour))
    either.update({"a": 1}, ttl=hour)
    either.incr("b", ttl=hour)
    either.transact(lambda t: t.set("c", 1, ttl=hour))
    assert either.touch("a", 2 * hour) and [round(either.ttl(key) / 3600) for key in "abc"] == [2, 1, 1]
    with either.watch() as changes:
        assert changes.next(timedelta()) is None
    with pytest.raises(ValueError, match="0 seconds or more"):
        either.set("a", 1, ttl=-hour)


@pytest.mark.parametrize("has_noticed", [False, True])
def test_a_new_open_of_an_emptied_directory_gets_a_new_map(tmp_path, has_noticed):
    old = raftmap.open(tmp_path)
    old["old"] = 1
    # The map may create a file meanwhile.
    while files := list(tmp_path.iterdir()):
        for file in files:
            file.unlink(missing_ok=True)
    if has_noticed:
        with suppress(raftmap.Error):
            old["old"] = 2

    with raftmap.open(tmp_path) as new:
        new["new"] = 1
        assert new == {"new": 1}
    with suppress(raftmap.Error):
        old.close()


def test_get_with_ttl_returns_the_keys_that_exist_however_large_they_are_together(m, either):
    large = "x" * (MIB - 2)
    m.update(dict.fromkeys("abc", large), ttl=LONG)
    m["kept"] = 1
    found = either.get_with_ttl(["kept", "absent", *"abc"])
    assert found.pop("kept") == (1, None) and list(found) == list("abc")
    assert all(value == large and 0 < ttl <= LONG for value, ttl in found.values())


@pytest.mark.parametrize("read", ["get_many", "get_with_ttl"])
def test_a_read_of_more_keys_than_one_request_holds_shows_one_moment(m, read):
    def move():
        while not is_over:
            m.transact(lambda t: t.set("z" if "a" in t else "a", t.pop("a" if "a" in t else "z"), ttl=LONG))

    m.set("a", 1, ttl=LONG)
    keys, is_over = ["a", *map(str, range(3000)), "z"], False
    mover = in_thread(move)
    try:
        assert {len(getattr(m, read)(keys)) for _ in range(40)} == {1}
    finally:
        is_over = True
        mover()


def test_incr_without_create_needs_the_key_and_keeps_its_ttl(m, either):
    with pytest.raises(KeyError):
        either.incr("n", create=False)
    assert not m
    m.set("n", 1, ttl=LONG)
    assert either.incr("n", 2, create=False) == 3 and m.ttl("n")


@pytest.mark.parametrize("prefix", ["", "b"])
def test_iterators_take_a_range_of_keys_and_run_backwards(open_handle, face, prefix):
    outer = open_handle()
    outer.update({"in": 0, "io": 0})
    m = outer.within("in/")
    keys = ["", "a", "b", *(f"b{number:03}" for number in range(300)), "bé", "c", "\U0010ffff"]
    m.update({key: key for key in keys})

    for start, end in (
        (None, None),
        ("b010", "b290"),
        ("a", None),
        (None, "b"),
        ("c", "a"),
        ("", ""),
        ("d", None),
    ):
        covered = [key for key in keys if key.startswith(prefix) and (start or "") <= key]
        covered = [key for key in covered if end is None or key < end]
        for reverse in False, True:
            expected, bounds = (
                covered[:: -1 if reverse else 1],
                {"start": start, "end": end, "reverse": reverse},
            )
            assert list(face(m).keys(prefix, **bounds)) == list(face(m).values(prefix, **bounds)) == expected
            assert list(face(m).items(prefix, **bounds)) == [(key, key) for key in expected]

            view = m.keys(prefix, **bounds)
            assert (len(view), list(reversed(view))) == (len(expected), expected[::-1])
            assert [key for key in keys if key in view] == covered
    assert list(reversed(m)) == keys[::-1]
