"""`memoize`: when a function runs, and under which key its result is kept."""

import functools
import inspect

import pytest
from conftest import LONG, MIB, wait_until

import raftmap


def counted(decorator, result=lambda *args: list(args)):
    """Returns a decorated function, and the list of the arguments that it has run with."""
    runs = []

    @decorator
    def function(a, b=2):
        """The documentation."""
        runs.append((a, b))
        return result(a, b)

    return function, runs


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

    prefix = f"memoize/{__name__}.counted.<locals>.function/"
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

    for nameless in lambda a: a, functools.partial(lambda a, b: a * b, 1), Shop().price:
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

    function = m.memoize(LONG)(repeat)
    assert inspect.iscoroutinefunction(function)
    assert await function(1) == await function(count=1) == ["x"] and runs == [1]

    with pytest.warns(RuntimeWarning, match="was not stored"):
        assert await function(MIB) == ["x" * MIB]
    assert await open_handle(read_only=True).aio.memoize(LONG)(repeat)(2) == ["xx"]
    (key,) = m
    assert 0 < m.ttl(key) <= LONG
