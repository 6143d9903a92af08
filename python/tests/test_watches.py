"""Watches: which changes they report, in which order, and how they end."""

import threading
from contextlib import suppress
from itertools import islice

import pytest
from conftest import MIB, PATIENCE, in_thread, in_threads

import raftmap


def taken(changes, count):
    return [changes.next(PATIENCE) for _ in range(count)]


def test_a_watch_reports_the_later_changes_of_its_prefix_in_order(m, either):
    m["p/before"] = 0
    with either.watch("p/") as changes:
        m["p/a"] = {"b": 1}
        m["p"] = m["q"] = "outside"
        m["p/a"] = None
        del m["p/a"]
        m.incr("p/n")
        seen = taken(changes, 4)
        assert changes.next(timeout=0.01) is None

    assert [(change.key, change.value, change.deleted, change.expired) for change in seen] == [
        ("p/a", {"b": 1}, False, False),
        ("p/a", None, False, False),
        ("p/a", None, True, False),
        ("p/n", 1, False, False),
    ]
    assert isinstance(seen[0], raftmap.Change)
    assert seen[0].version < seen[1].version < seen[2].version < seen[3].version


def test_a_watch_within_a_prefix_shows_keys_without_it(m, either):
    with either.within("p/").watch("a") as changes:
        m.update({"a": 1, "p/b": 2})
        m["p/ab"] = 3
        assert changes.next(PATIENCE).key == "ab"


def test_the_changes_of_a_transaction_have_one_version(m, either):
    with either.watch() as changes:
        m.transact(lambda t: (t.set("a", 1), t.set("b", 2)))
        first, second = taken(changes, 2)
    assert {first.key, second.key} == {"a", "b"} and first.version == second.version


def test_an_expiry_is_told_from_a_clear(m):
    with m.watch() as changes:
        m["cleared"] = 1
        m.clear()
        m.set("expired", 1, ttl=0.01)
        ends = [(change.key, change.expired) for change in taken(changes, 4) if change.deleted]
    assert ends == [("cleared", False), ("expired", True)]


def test_a_watch_is_an_iterator_that_loses_nothing_of_a_bulk_load(m):
    rows = {f"{number:04}": number for number in range(1100)}
    with m.watch() as changes:
        reader = in_thread(lambda: {change.key: change.value for change in islice(changes, len(rows))})
        m.update(rows)
        assert reader() == rows


def test_each_watch_gets_every_change_and_threads_that_share_one_get_each_once(m):
    with m.watch() as shared, m.watch() as other:
        m.update({str(number): number for number in range(12)})
        parts = in_threads(4, lambda _: taken(shared, 3))
        assert sorted(change.value for part in parts for change in part) == list(range(12))
        assert sorted(change.value for change in taken(other, 12)) == list(range(12))


def test_a_watch_goes_on_after_a_timeout_and_after_a_value_that_does_not_fit(m, either, open_handle):
    with either.watch() as changes:
        assert changes.next(0) is None
        with pytest.raises(ValueError, match="0 seconds or more"):
            changes.next(-1)

        open_handle(values="bytes")["bad"] = b"\xff"
        m["good"] = 1
        with pytest.raises(raftmap.BadValue, match="'bad'"):
            changes.next(PATIENCE)
        assert changes.next(PATIENCE).key == "good"


def test_a_watch_that_was_left_or_whose_map_was_closed_reports_nothing(m, either):
    with either.watch() as left:
        m["a"] = 1
    assert left.next(PATIENCE) is None and list(left) == []
    left.close()

    with either.watch() as changes:
        m["a"] = 2
        m.close()
        assert changes.next(PATIENCE) is None and list(changes) == []


@pytest.mark.parametrize("closed", ["watch", "map"])
def test_a_close_ends_the_loop_of_another_thread(m, closed):
    changes, has_begun = m.watch(), threading.Event()
    reader = in_thread(lambda: [has_begun.set() for _ in changes])
    m["a"] = 1
    assert has_begun.wait(PATIENCE)

    (changes if closed == "watch" else m).close()
    assert len(reader()) == 1


def test_a_watch_that_falls_behind_says_so_and_goes_on(tmp_path):
    # With this memory the map keeps 4 MiB of changes, and the watch itself reads about 9 MiB ahead.
    with raftmap.open(tmp_path, values="bytes", memory=128 * MIB) as m, m.watch() as changes:
        for _ in range(16):
            m["large"] = bytes(MIB)
        with pytest.raises(raftmap.ChangesMissed, match="read the keys again"):
            taken(changes, 16)

        m["later"] = b""
        key = None
        while key != "later":
            with suppress(raftmap.ChangesMissed):
                key = changes.next(PATIENCE).key
