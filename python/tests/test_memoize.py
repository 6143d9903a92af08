"""`memoize`: when a function runs, and under which key its result is kept."""

import asyncio
import dataclasses
import functools
import inspect
import subprocess
import sys
import threading
import time
import warnings
from datetime import timedelta

import pytest
from conftest import LONG, MIB, PATIENCE, in_threads, wait_until
from programs import Program, holders_and_waiters, pause, say

import raftmap


def counted(decorator, result=lambda *args: list(args), is_first=True):
    """Returns a decorated function, and the list of the arguments that it has run with."""
    runs = []

    def function(a, b=2):
        """The documentation."""
        runs.append((a, b))
        return result(a, b)

    # It stands for a function at the top of a module, in a process of its own.
    function.__qualname__ = "function"
    if is_first:
        raftmap._function_names._first_with_name.clear()
    return decorator(function), runs


def test_a_function_runs_once_for_the_same_arguments_however_they_are_passed(m):
    function, runs = counted(m.memoize(ttl=LONG))
    assert function(1) == function(1, 2) == function(b=2, a=1) == [1, 2]
    assert function({"x": 1, "y": 2}) == function({"y": 2, "x": 1})
    assert len(runs) == 2


def test_arguments_that_only_look_alike_have_their_own_results(m):
    function, runs = counted(m.memoize(LONG))
    for argument in 1, 1.0, True, "1", [1], None:
        assert repr(function(argument)) == repr([argument, 2])
    assert function(2, 1) == [2, 1] and len(runs) == 7


def test_a_miss_returns_what_a_hit_returns_and_none_is_kept(m):
    pair, _ = counted(m.memoize(LONG, name="pair"), lambda a, b: (a, b))
    assert pair(1) == pair(1) == [1, 2]

    nothing, runs = counted(m.memoize(LONG, name="nothing"), lambda a, b: None)
    assert nothing(1) is nothing(1) is None and len(runs) == 1


def test_a_function_keeps_its_name_documentation_and_signature(m):
    function, _ = counted(m.memoize(LONG))
    assert (function.__name__, function.__doc__) == ("function", "The documentation.")
    assert str(inspect.signature(function)) == "(a, b=2)"


def test_handles_share_results_under_the_qualified_name_until_it_is_cleared(m, open_handle):
    first, _ = counted(m.memoize(LONG))
    second, runs = counted(open_handle().aio.memoize(LONG))
    assert first(1) == second(1) and not runs

    prefix = f"memoize/{__name__}.function/"
    (key,) = m.keys(prefix)
    assert 0 < m.ttl(key) <= LONG

    m.clear(prefix)
    second(1)
    assert len(runs) == 1


def test_a_name_or_a_prefix_keeps_results_apart(m):
    for handle, name in (m, "a"), (m, "b"), (m.within("p/"), "a"):
        function, runs = counted(handle.memoize(LONG, name=name))
        function(1)
        assert runs
    assert [key.rpartition("/")[0] for key in m] == ["memoize/a", "memoize/b", "p/memoize/a"]


def test_a_function_runs_again_after_the_ttl(m):
    function, runs = counted(m.memoize(0.01))
    wait_until(lambda: function(1) and len(runs) == 2)


def test_an_exception_is_not_kept(m):
    function, runs = counted(m.memoize(LONG), lambda a, b: b / a)
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            function(0)
    assert len(runs) == 2 and not m


def test_arguments_must_be_json_and_a_result_must_fit_the_values(m, open_handle):
    function, runs = counted(m.memoize(LONG), lambda a, b: {a})
    # JSON would turn the key 1 into "1", and so mix up two calls.
    for argument in object(), [{"a": {1: 2}}]:
        with pytest.raises(TypeError, match="arguments of .*function as JSON"):
            function(argument)
    assert not runs
    with pytest.raises(TypeError, match="not JSON serializable"):
        function(1)
    assert not m

    function, runs = counted(open_handle(values="pickle").memoize(LONG), lambda a, b: {a})
    assert function(1) == function(1) == {1} and len(runs) == 1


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
    with pytest.warns(RuntimeWarning, match="memoize/large was not stored") as warnings:
        assert len(function(MIB)) == MIB
    assert warnings[0].filename == __file__ and not m


def test_a_read_only_handle_and_a_transaction_use_results_but_store_none(m, open_handle):
    function, _ = counted(m.memoize(LONG))
    function(1)

    reading, runs = counted(open_handle(read_only=True).memoize(LONG))
    assert (reading(1), reading(3), runs) == ([1, 2], [3, 2], [(3, 2)])
    assert m.transact(lambda _: function(4)) == [4, 2]
    assert len(m) == 1


def test_a_result_that_does_not_fit_is_not_unpickled(m, open_handle):
    counted(open_handle(values="pickle").memoize(LONG))[0](1)
    with pytest.raises(raftmap.BadValue):
        counted(m.memoize(LONG))[0](1)


async def test_an_async_function_stays_one_and_follows_the_same_rules(m, open_handle):
    runs = []

    async def repeat(count):
        runs.append(count)
        return ("x" * count,)

    function = m.memoize(LONG, name="repeat")(repeat)
    assert inspect.iscoroutinefunction(function)
    assert await function(1) == await function(count=1) == ["x"] and runs == [1]

    with pytest.warns(RuntimeWarning, match="was not stored"):
        assert await function(MIB) == ["x" * MIB]
    assert await open_handle(read_only=True).aio.memoize(LONG, name="repeat")(repeat)(2) == ["xx"]
    (key,) = m
    assert 0 < m.ttl(key) <= LONG


def without_wraps(function):
    def wrapper(*arguments):
        return function(*arguments)

    return wrapper


def test_functions_of_one_name_are_told_apart_by_their_code_and_their_constants(m):
    def scale(factor):
        return m.memoize(LONG)(without_wraps(lambda number: number * factor))

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert [scale(2)(5), scale(3)(5), scale(2)(5)] == [10, 15, 10] and len(m) == 2
        yes, no = map(m.memoize(LONG), map(without_wraps, [lambda: True, lambda: False]))
        assert (yes(), no()) == (True, False)


def test_a_function_that_cannot_be_told_apart_warns_at_its_line_and_shares_nothing(m):
    def look_up_in(table):
        @m.memoize(LONG)
        def look_up(key):
            return table[key]

        return look_up

    with pytest.warns(RuntimeWarning, match="closes over .* dict.*pass name=") as caught:
        first, second = look_up_in({"a": 1}), look_up_in({"a": 2})
    assert (first("a"), second("a"), caught[0].filename) == (1, 2, __file__)


def test_a_second_function_with_a_taken_name_shares_nothing(m):
    first, _ = counted(m.memoize(LONG), lambda a, b: "first")
    with pytest.warns(RuntimeWarning, match="another function has the same name"):
        second, _ = counted(m.memoize(LONG), lambda a, b: "second", is_first=False)
    assert (first(1), second(1)) == ("first", "second")


def test_a_script_shares_with_its_own_runs_only(map_of_file, m, tmp_path):
    code = "import raftmap, os, sys\nm = raftmap.open(sys.argv[1])\n"
    code += "@m.memoize(3600)\ndef fetch(): return os.getpid()\nprint(fetch())"
    for name in "users.py", "orders.py":
        (tmp_path / name).write_text(code)

    def run(*program):
        return subprocess.run([sys.executable, *program, map_of_file[0]], capture_output=True, check=True)

    users, orders, again = (run(tmp_path / name).stdout for name in ("users.py", "orders.py", "users.py"))
    assert users == again != orders
    assert b"it is in no file" in run("-c", code).stderr


def test_key_decides_which_calls_are_the_same(m):
    function, runs = counted(m.memoize(timedelta(hours=1), key=lambda a, b: a.real), lambda a, b: b)
    assert [function(1j), function(2j, b=3), function(1 + 0j, 4)] == [2, 2, 4] and len(runs) == 2

    function, _ = counted(m.memoize(LONG, name="wrong", key=lambda a, b: {a}))
    with pytest.raises(TypeError, match="key function of wrong must return JSON"):
        function(1)


def test_a_method_goes_by_the_class_and_the_attributes_of_its_object(m):
    @dataclasses.dataclass(slots=True)
    class Shop:
        rate: object

        @m.memoize(LONG)
        def price(self, net):
            return [type(self).__name__, self.rate * net]

        @m.memoize(LONG)
        @classmethod
        def kind(cls):
            return cls.__name__

    class Branch(Shop):
        pass

    shops = Shop(2), Shop(3), Branch(2), Shop(2)
    assert [shop.price(5) for shop in shops] == [["Shop", 10], ["Shop", 15], ["Branch", 10], ["Shop", 10]]
    assert len(m) == 3 and m.forget(Shop(3).price, net=5) and len(m) == 2

    class Rates(dict):
        @m.memoize(LONG)
        def unit(self):
            return self.currency

    for currency in "EUR", "USD":
        rates = Rates()
        rates.currency = currency
        assert rates.unit() == currency
    assert (Shop.kind(), Branch.kind()) == ("Shop", "Branch")
    with pytest.raises(TypeError, match="pass key="):
        Shop(threading.Lock()).price(5)


def test_one_result_or_all_are_forgotten(m, either):
    function, runs = counted(m.memoize(LONG))
    m["other"] = [function(1), function(2)]
    assert either.forget(function, b=2, a=1) and not either.forget(function, 1)
    assert [function(1), function(2)] and len(runs) == 3

    either.forget_all(function)
    assert list(m) == ["other"]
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


def test_another_caller_runs_the_function_if_the_first_dies(map_of_file, m):
    def program(path):
        raftmap._memoize._LOCK_TTL = 1
        raftmap.open(path).memoize(60, name="job")(lambda: [say("running"), pause()])()

    with Program(program, map_of_file[0]) as first:
        first.hear()
        first.kill()
        began = time.monotonic()
        assert m.memoize(LONG, name="job")(lambda: "second")() == "second"
        assert time.monotonic() - began < 4 * PATIENCE, "the wait has ended at its limit"


def test_what_a_factory_binds_late_or_puts_into_a_class_tells_its_functions_apart(m):
    def binding_late(value):
        bound = None
        function = m.memoize(LONG)(without_wraps(lambda: bound))
        bound = value
        return function

    def with_class(value):
        class Settings:
            rate = value

        return m.memoize(LONG)(without_wraps(lambda: Settings.rate))

    for factory in binding_late, with_class:
        assert [factory(1)(), factory(2)()] == [1, 2]


def test_callers_that_have_waited_for_a_failure_run_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr("raftmap._memoize._LOCK_TTL", LONG)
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
        function, runs = counted(m.memoize(LONG), fail)
        in_threads(3, call)
