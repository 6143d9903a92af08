"""`memoize`: when a function runs, and what is stored. test_memoize_keys.py has which calls are the same."""

import asyncio
import collections
import dataclasses
import enum
import functools
import inspect
import itertools
import json
import pickle
import sys
import threading
import time
from datetime import timedelta

import pytest
from conftest import LONG, MIB, PATIENCE, in_thread, in_threads, wait_until
from programs import Program, holders_and_waiters, interrupt_at, pause, say

import raftmap

Point = collections.namedtuple("Point", "x y")
Level = enum.IntEnum("Level", "LOW")


@dataclasses.dataclass
class Parcel:
    grams: object


@pytest.fixture(autouse=True)
def no_results(m):
    m._reader().hidden().clear("").wait()


@pytest.fixture
def endless_rounds(monkeypatch):
    """Makes a test fail if a call ends only because it has stopped waiting."""
    monkeypatch.setattr("raftmap._miss._ROUND_SECONDS", 4 * PATIENCE)


def results(m, prefix=""):
    """Returns the hidden keys that hold a result."""
    listing, has_more, pairs = m._reader().hidden().listing(prefix + "memoize/", True), True, []
    while has_more:
        page, has_more = listing.next_page().wait()
        pairs += page
    return [key for key, data in pairs if not raftmap._results.is_ticket(data)]


def counted(decorator, result=lambda *args: list(args)):
    """Returns a decorated function, and the list of the arguments that it has run with."""
    runs = []

    def function(a, b=2):
        """The documentation."""
        runs.append((a, b))
        return result(a, b)

    return decorator(function), runs


def test_a_function_runs_once_for_the_same_arguments_however_they_are_passed(m):
    function, runs = counted(m.memoize(ttl=LONG))
    assert function(1) == function(1, 2) == function(b=2, a=1) == [1, 2]
    assert function({"x": 1, "y": 2}) == function(a={"x": 1, "y": 2})
    assert len(runs) == 2


def test_arguments_that_only_look_alike_have_their_own_results(m):
    function, runs = counted(m.memoize(LONG))
    for argument in 1, 1.0, True, "1", [1], None:
        assert repr(function(argument)) == repr([argument, 2])
    assert function(2, 1) == [2, 1] and len(runs) == 7


def test_none_is_kept(m):
    nothing, runs = counted(m.memoize(LONG, name="nothing"), lambda a, b: None)
    assert nothing(1) is nothing(1) is None and len(runs) == 1


def test_a_function_keeps_its_name_documentation_and_signature(m):
    function, _ = counted(m.memoize(LONG))
    assert (function.__name__, function.__doc__) == ("function", "The documentation.")
    assert str(inspect.signature(function)) == "(a, b=2)"


def test_handles_share_results_that_the_mapping_neither_lists_nor_clears(m, open_handle):
    first, _ = counted(m.memoize(LONG))
    second, runs = counted(open_handle().aio.memoize(LONG))
    assert first(1) == second(1) and not runs

    (key,) = results(m)
    assert 0 < m._reader().hidden().ttl(key).wait()[1] <= LONG
    assert not m and len(m) == 0 and list(m) == []
    m.clear()
    assert second(1) and not runs


def test_a_name_a_prefix_or_an_encoding_keeps_results_apart(m, open_handle):
    for handle, name in (m, "a"), (m, "b"), (m.within("p/"), "a"), (open_handle(values="str"), "a"):
        function, runs = counted(handle.memoize(LONG, name=name), lambda a, b: "1")
        assert function(1) == function(1) == "1" and len(runs) == 1
    assert (len(results(m)), len(results(m, "p/"))) == (3, 1)


def test_a_function_runs_again_after_the_ttl(m):
    function, runs = counted(m.memoize(0.01))
    wait_until(lambda: function(1) and len(runs) == 2)


def test_an_exception_is_not_kept(m):
    function, runs = counted(m.memoize(LONG), lambda a, b: b / a)
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            function(0)
    assert len(runs) == 2 and not results(m) and not m.forget(function, 0)


@pytest.mark.parametrize(
    ("values", "result"),
    [
        *[("json", odd) for odd in [(1, 2), [{"a": (1,)}], {7: 1}, Point(1, 2), [Level.LOW], {1}]],
        ("json", collections.Counter("ab")),
        (json, {7: 1}),
        ("bytes", bytearray(b"a")),
        ("pickle", [object()]),
        ("pickle", Parcel(object())),
        ("pickle", threading.Lock()),
        ("pickle", iter([1])),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_result_that_would_come_back_changed_is_returned_as_it_is_and_not_stored(
    open_handle, values, result
):
    function, runs = counted(open_handle(values=values).memoize(LONG, name="odd"), lambda a, b: result)
    with pytest.warns(RuntimeWarning, match="memoize/odd was not stored"):
        assert function(1) is function(1) is result and len(runs) == 2


def test_a_pickle_keeps_any_result_that_comes_back_the_same(open_handle):
    result = [{1}, (1, 2), {7: Point(-0.0, float("nan"))}, Level.LOW, Parcel(1), ValueError("no ==")]
    function, runs = counted(open_handle(values="pickle").memoize(LONG, name="any"), lambda a, b: result)
    assert repr(function(1)) == repr(function(1)) == repr(result) and len(runs) == 1


def test_a_generator_gives_all_its_items_at_every_call(open_handle):
    class Listing:
        loads = staticmethod(json.loads)

        def dumps(self, value):
            return json.dumps(list(value))

    @open_handle(values=Listing()).memoize(LONG)
    def numbers():
        yield from (1, 2)

    with pytest.warns(RuntimeWarning, match="it is an iterator"):
        assert list(numbers()) == list(numbers()) == [1, 2]


def test_a_result_that_no_longer_decodes_is_computed_again(open_handle, monkeypatch):
    kinds = [Parcel]
    memoize = open_handle(values="pickle").memoize(LONG, name="parcel")
    function, runs = counted(memoize, lambda a, b: kinds[-1](a))
    function(1)

    monkeypatch.delattr(sys.modules[__name__], "Parcel")
    kinds.append(str)
    assert function(1) == function(1) == "1" and len(runs) == 2


def test_a_missing_ttl_is_refused(m):
    for wrong in None, len:
        with pytest.raises(TypeError, match=r"write @m\.memoize\(ttl=300\)"):
            m.memoize(wrong)


def test_a_function_without_a_name_of_its_own_needs_one(m):
    class Shop:
        def price(self, a):
            return a

    for nameless in lambda a: a, functools.partial(lambda a, b: a * b, 1), Shop().price, {3: 3}.get:
        with pytest.raises(TypeError, match="pass name="):
            m.memoize(LONG)(nameless)
        assert m.memoize(LONG, name="named")(nameless)(3) == 3


def test_too_large_a_result_is_returned_with_a_warning_at_the_caller(m):
    function, _ = counted(m.memoize(LONG, name="large"), lambda a, b: "x" * a)
    with pytest.warns(RuntimeWarning, match="memoize/large was not stored") as caught:
        assert len(function(MIB)) == MIB
    assert caught[0].filename == __file__ and not results(m)


def test_a_read_only_handle_and_a_transaction_use_results_but_store_none(m, open_handle):
    function, _ = counted(m.memoize(LONG))
    function(1)

    reading, runs = counted(open_handle(read_only=True).memoize(LONG))
    assert (reading(1), reading(3), runs) == ([1, 2], [3, 2], [(3, 2)])
    assert m.transact(lambda _: function(4)) == [4, 2]
    assert len(results(m)) == 1


def test_a_result_of_another_encoding_is_not_unpickled(m, open_handle, monkeypatch):
    counted(open_handle(values="pickle").memoize(LONG))[0](1)
    monkeypatch.delattr(pickle, "loads")
    function, runs = counted(m.memoize(LONG))
    assert function(1) == [1, 2] and runs


async def test_an_async_function_stays_one_and_follows_the_same_rules(m, open_handle):
    runs = []

    async def repeat(count):
        runs.append(count)
        return ["x" * count]

    function = m.memoize(LONG, name="repeat")(repeat)
    assert inspect.iscoroutinefunction(function)
    assert await function(1) == await function(count=1) == ["x"] and runs == [1]

    with pytest.warns(RuntimeWarning, match="was not stored"):
        assert await function(MIB) == ["x" * MIB]
    assert await open_handle(read_only=True).aio.memoize(LONG, name="repeat")(repeat)(2) == ["xx"]
    assert len(results(m)) == 1


def test_key_decides_which_calls_are_the_same(m):
    function, runs = counted(m.memoize(timedelta(hours=1), key=lambda a, b: a.real), lambda a, b: b)
    assert [function(1j), function(2j, b=3), function(1 + 0j, 4)] == [2, 2, 4] and len(runs) == 2

    function, _ = counted(m.memoize(LONG, name="wrong", key=lambda a, b: {a}))
    with pytest.raises(TypeError, match="key function of wrong must return JSON"):
        function(1)


def test_one_result_or_all_are_forgotten(m, either):
    function, runs = counted(m.memoize(LONG))
    m["other"] = [function(1), function(2)]
    assert either.forget(function, b=2, a=1) and not either.forget(function, 1)
    assert [function(1), function(2)] and len(runs) == 3

    either.forget_all(function)
    assert list(m) == ["other"] and not results(m)
    with pytest.raises(TypeError, match="no result of memoize"):
        either.forget_all(len)


def test_callers_that_miss_together_cause_one_run(m):
    function, runs = counted(m.memoize(LONG), lambda a, b: time.sleep(0.2))
    in_threads(4, lambda _: function(1))
    assert len(runs) == 1


async def test_tasks_that_miss_together_cause_one_run(m):
    runs = []

    @m.memoize(LONG, name="slow")
    async def slow():
        runs.append(await asyncio.sleep(0.2))

    await asyncio.gather(slow(), slow(), slow())
    assert len(runs) == 1


def test_another_caller_runs_the_function_if_the_first_dies(map_of_file, m, endless_rounds):
    def program(path):
        raftmap._miss._LOCK_TTL = 1
        raftmap.open(path).memoize(60, name="job")(lambda: [say("running"), pause()])()

    with Program(program, map_of_file[0]) as first:
        first.hear()
        first.kill()
        assert in_thread(m.memoize(LONG, name="job")(lambda: "second"))() == "second"


def test_callers_that_have_waited_for_a_failure_run_at_once(tmp_path, monkeypatch, endless_rounds):
    monkeypatch.setattr("raftmap._miss._LOCK_TTL", LONG)
    others = threading.Barrier(2)

    def fail(a, b):
        if len(runs) == 1:
            wait_until(lambda: holders_and_waiters(m) == 3)
        else:
            others.wait(PATIENCE)
        raise LookupError

    def call(_):
        with pytest.raises(LookupError):
            function(1)

    with raftmap.open(tmp_path) as m:
        function, runs = counted(m.memoize(LONG, name="fail"), fail)
        in_threads(3, call)


@pytest.mark.parametrize("how", ["forget", "forget_all"])
def test_a_run_that_began_before_a_forget_stores_nothing(m, either, how):
    prices, has_read, may_return = {"tea": 4}, threading.Event(), threading.Event()

    @m.memoize(LONG, name="price")
    def price(item):
        found = prices[item]
        has_read.set()
        assert may_return.wait(PATIENCE)
        return found

    slow = in_thread(price, "tea")
    assert has_read.wait(PATIENCE)
    prices["tea"] = 5
    assert not (either.forget(price, "tea") if how == "forget" else either.forget_all(price))
    may_return.set()
    assert (slow(), price("tea")) == (4, 5)


def test_a_run_does_not_take_the_ticket_of_a_run_that_began_after_a_forget(m):
    def result(a, b):
        if len(runs) == 1:
            m.forget(function, a)
            with pytest.raises(LookupError):
                function(a)
        elif len(runs) == 2:
            raise LookupError
        return len(runs)

    function, runs = counted(m.memoize(LONG, name="again"), result)
    assert [function(1), function(1)] == [2, 3]


async def test_a_call_does_not_wait_for_the_run_that_started_its_task_or_thread(m, endless_rounds):
    runs = []

    @m.memoize(LONG, name="flag")
    async def flag():
        runs.append(None)
        if len(runs) == 1:
            await asyncio.gather(flag())
        return True

    function, calls = counted(m.memoize(LONG, name="plain"), lambda a, b: len(calls) > 1 or function(a))
    assert await flag() and await asyncio.to_thread(function, 1)


def test_two_calls_that_need_each_other_do_not_both_wait(m, endless_rounds):
    both_run = threading.Barrier(2)

    def result(a, b):
        if len(runs) <= 2:
            both_run.wait(PATIENCE)
            function(1 - a)
        return a

    function, runs = counted(m.memoize(LONG, name="cycle"), result)
    assert in_threads(2, function) == [0, 1]


def test_calls_within_other_runs_still_cause_one_run(tmp_path, endless_rounds):
    with raftmap.open(tmp_path) as m:
        inner, runs = counted(
            m.memoize(LONG, name="inner"), lambda a, b: wait_until(lambda: holders_and_waiters(m) == 4)
        )
        in_threads(2, m.memoize(LONG, name="outer")(lambda number: inner(0)))
    assert len(runs) == 1


def test_a_run_that_waits_for_a_thread_with_the_same_call_ends(m, monkeypatch):
    monkeypatch.setattr("raftmap._miss._ROUND_SECONDS", 0.01)
    monkeypatch.setattr("raftmap._miss._ROUNDS", 10**9)
    function, runs = counted(
        m.memoize(LONG, name="thread"), lambda a, b: len(runs) > 2 or in_thread(function, a)()
    )
    assert function(1) and len(runs) == 3


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_ctrl_c_at_any_step_of_a_miss_releases_its_lock_although_the_traceback_lives(m):
    function, kept, earlier_trace = m.memoize(LONG, name="step")(lambda step: step), [], sys.gettrace()
    for step in itertools.count():
        sys.settrace(interrupt_at(step, "raftmap._memoize"))
        try:
            function(step)
        except KeyboardInterrupt as interrupt:
            kept.append(interrupt)
        else:
            break
        finally:
            sys.settrace(earlier_trace)
    wait_until(lambda: holders_and_waiters(m) == 0)
    assert len(kept) > 20


class Plain:
    pass


@dataclasses.dataclass
class Holder:
    held: object


def test_a_dataclass_that_holds_an_object_without_equality_is_stored(tmp_path):
    with raftmap.open(tmp_path / "map", values="pickle") as m:
        runs = []

        @m.memoize(ttl=3600)
        def make():
            runs.append(1)
            return Holder(Plain())

        assert type(make().held) is type(make().held) is Plain and runs == [1]


def test_an_interrupted_run_leaves_nothing_for_long(m):
    @m.memoize(ttl=1)
    def interrupted():
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    hidden = m._reader().hidden()
    keys = [key for key, _ in hidden.listing("memoize/", False).next_page().wait()[0]]
    assert [0 < ttl <= 600 for _, ttl in hidden.get_with_ttl(keys).wait()] == [True]
