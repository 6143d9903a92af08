"""Transactions with a plain body, through both faces. test_asyncio.py has those with an `async def` body."""

import asyncio
from contextlib import suppress

import pytest
from conftest import LONG, MIB, PATIENCE, in_thread, in_threads, started_members

import raftmap


def test_the_writes_appear_together_after_the_body_and_its_result_is_returned(m, either):
    m.update(alice=100, bob=0)

    def transfer(t):
        t["alice"] -= 10
        t["bob"] += 10
        assert in_thread(m.get_many, ["alice", "bob"])() == {"alice": 100, "bob": 0}
        return t["bob"]

    assert either.transact(transfer) == 10
    assert m == {"alice": 90, "bob": 10}


def test_a_body_sees_its_own_writes_and_only_its_prefix(m, either):
    m.update({"a": 0, "p/a": 1, "p/b": 2, "p/c": None, "p/d": 4, "q": 0})

    def body(t):
        assert isinstance(t, raftmap.Transaction)
        assert (t["c"], t.get("q"), t.get("q", 5), "c" in t, "q" in t) == (None, None, 5, True, False)

        del t["a"]
        t.delete("absent")
        t.set("e/1", 5, ttl=LONG)
        assert (t.setdefault("b", 0), t.setdefault("e/2", 6)) == (2, 6)
        assert (t.pop("c", 0), t.pop("c", 0), t.popitem()) == (None, 0, ("b", 2))

        assert t.items() == [("d", 4), ("e/1", 5), ("e/2", 6)]
        assert t.items("e/", limit=1) == [("e/1", 5)]
        assert t.items(limit=0) == []

    either.within("p/").transact(body)
    assert m == {"a": 0, "p/d": 4, "p/e/1": 5, "p/e/2": 6, "q": 0}
    assert m.ttl("p/e/1") is not None and m.ttl("p/e/2") is None


def test_an_absent_key_raises_as_in_a_dict(m):
    for body in lambda t: t["a"], lambda t: t.__delitem__("a"), lambda t: t.pop("a"), lambda t: t.popitem():
        with pytest.raises(KeyError):
            m.transact(body)
    with pytest.raises(TypeError, match="not iterable"):
        m.transact(list)


def test_a_body_that_raises_writes_nothing(m, either):
    error = LookupError("mine")

    def body(t):
        t["a"] = 1
        raise error

    with pytest.raises(LookupError) as raised:
        either.transact(body)
    assert raised.value is error
    assert not m


@pytest.mark.parametrize(
    "read", [lambda t: t.get("k/a", 0), lambda t: sum(dict(t.items("k/")).values())], ids=["key", "range"]
)
def test_a_body_runs_again_if_what_it_read_has_changed(m, either, read):
    seen = []

    def body(t):
        seen.append(read(t))
        t[f"saw {seen[-1]}"] = True
        if len(seen) == 1:
            in_thread(m.set, "k/a", 5)()
        return seen[-1]

    assert either.transact(body) == 5
    assert seen == [0, 5]
    assert m == {"k/a": 5, "saw 5": True}


def test_a_body_that_failed_after_a_conflict_runs_again(m, either):
    runs = []

    def body(t):
        runs.append(t.get("a"))
        if len(runs) == 1:
            in_thread(m.set, "a", 1)()
            with suppress(raftmap.NotDone):
                t.get("b")
            raise LookupError
        return "result"

    assert either.transact(body) == "result"
    assert runs == [None, 1]


def test_a_body_never_sees_two_states(m, either):
    m.update(a=0, b=0)
    seen = []

    def body(t):
        a = t["a"]
        if a == 0:
            in_thread(m.update, {"a": 1, "b": 1})()
        seen.append((a, t["b"]))

    either.transact(body)
    assert seen[-1] == (1, 1) and (0, 1) not in seen


def test_an_exception_that_is_no_exception_drops_the_call_despite_a_conflict(m, either):
    class Interrupt(BaseException):
        pass

    runs = []

    def body(t):
        runs.append(t.get("a"))
        t["b"] = 1
        if len(runs) == 1:
            in_thread(m.set, "a", 1)()
            with suppress(raftmap.NotDone):
                t.get("c")
        raise Interrupt

    with pytest.raises(Interrupt):
        either.transact(body)
    assert runs == [None]

    m["c"] = 1
    assert m == {"a": 1, "c": 1}


def test_a_transaction_that_has_ended_refuses_every_call(m, either):
    ended = either.transact(lambda t: t)
    for use in lambda: ended.get("a"), ended.items, lambda: ended.set("a", 1), lambda: ended.delete("a"):
        with pytest.raises(RuntimeError, match="this transaction has ended"):
            use()
    assert not m


def test_a_body_may_not_write_through_any_handle_of_its_map(m, either, open_handle):
    other = open_handle()
    m["old"] = 1
    writes = [
        lambda: m.set("a", 1),
        lambda: m.incr("a"),
        lambda: m.touch("old", LONG),
        lambda: m.delete("old"),
        lambda: m.update(a=1),
        m.clear,
        lambda: m.pop("old"),
        lambda: m.transact(lambda t: t.set("a", 1)),
        m.lock("job").__enter__,
        lambda: m.within("p/").set("a", 1),
        lambda: other.set("a", 1),
    ]

    for write in writes:
        with pytest.raises(RuntimeError, match="must read and write through the transaction"):
            either.transact(lambda _, write=write: write())
    assert m == {"old": 1}


def test_a_body_may_not_read_through_any_handle_of_its_map(m, either, open_handle):
    reads = [
        lambda m: m["a"],
        lambda m: m.get("a"),
        lambda m: "a" in m,
        lambda m: m.get_many(["a"]),
        lambda m: m.get_with_ttl(["a"]),
        lambda m: list(m.items()),
        lambda m: m.queue("jobs").counts(),
        lambda m: asyncio.run(m.aio.get("a")),
        len,
    ]
    for handle in m, m.within("p/"), open_handle(values="bytes"):
        for read in reads:
            with pytest.raises(RuntimeError, match="must read and write through the transaction"):
                either.transact(lambda _, read=read, handle=handle: read(handle))


def test_a_body_may_not_use_another_connection_to_its_cluster(tmp_path):
    with started_members(tmp_path, 1, timeout=PATIENCE) as (members, secret, [member]):
        raftmap.init(members, identity=secret)
        with raftmap.connect(list(members.values()), identity=secret, timeout=PATIENCE) as client:
            # The client knows its cluster only from its first call on.
            for _ in range(2):
                with pytest.raises(RuntimeError, match="through the transaction"):
                    member.transact(lambda t: t.set("a", client.get("a", 0) + 1))
            assert not member


def test_a_body_may_write_to_another_map(m, tmp_path):
    with raftmap.open(tmp_path) as other:
        m.transact(lambda _: other.set("a", 1))
        assert other == {"a": 1} and not m


def test_a_body_that_returns_a_coroutine_is_refused(m, either):
    async def body(t):
        t["a"] = 1

    with pytest.raises(TypeError, match=r"m\.aio\.transact"):
        m.transact(body)
    with pytest.raises(TypeError, match="async def"):
        either.transact(lambda t: body(t))
    assert not m


def test_a_transaction_that_is_too_large_writes_nothing(m, either):
    with pytest.raises(raftmap.TooLarge, match="split it"):
        either.transact(lambda t: [t.set(key, "x" * (MIB // 2)) for key in "abc"])
    assert not m


def test_a_limit_reads_more_than_1024_pairs(m):
    rows = [(f"{number:04}", number) for number in range(1026)]
    m.update(rows)

    assert m.transact(lambda t: t.items(limit=1025)) == rows[:1025]
    with pytest.raises(raftmap.TooLarge, match="1024"):
        m.transact(lambda t: t.items())


def test_transfers_of_many_threads_are_neither_lost_nor_seen_in_part(m):
    m.update(alice=100, bob=0)

    def transfer(t):
        t["alice"] -= 1
        t["bob"] += 1
        return t["bob"]

    def work(_):
        results = []
        for _ in range(5):
            results.append(m.transact(transfer))
            assert sum(m.get_many(["alice", "bob"]).values()) == 100
        return results

    with m.watch("bob") as changes:
        assert sorted(one for results in in_threads(4, work) for one in results) == list(range(1, 21))
        assert [changes.next(PATIENCE).value for _ in range(20)] == list(range(1, 21))
    assert m == {"alice": 80, "bob": 20}
