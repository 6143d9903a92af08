"""`memoize`: which calls are the same. No call may get the result of another."""

import collections
import dataclasses
import enum
import functools
import importlib
import subprocess
import sys
import threading
import types
import warnings

import pytest
from conftest import LONG
from test_memoize import counted, no_results, results  # noqa: F401 - pytest finds the fixture.

Role = enum.IntEnum("Role", "ADMIN")
Plan = enum.IntEnum("Plan", "FREE")
Color = enum.Enum("Color", "RED GREEN")


class Text(str):
    pass


class Items(list):
    pass


class Account:
    def __init__(self, state):
        self.state = state

    def __getstate__(self):
        return {}


def with_language(language):
    text = Text("1")
    text.language = language
    return text


LOOKALIKES = [
    *(1, 1.0, True, "1", b"1", 0.0, -0.0, 0, False, None, 10**5000, "\udc80"),
    *(Role.ADMIN, Plan.FREE, enum.IntEnum("Role", "ADMIN").ADMIN, Color.RED, Color.GREEN),
    *(Text("1"), Text("2"), with_language("de"), with_language("en")),
    *([1, 2], (1, 2), Items([1, 2]), collections.namedtuple("P", "x y")(1, 2), ["list", 1, 2], [[1], 2]),
    *({"a": 1, "b": 2}, {"b": 2, "a": 1}, collections.OrderedDict(a=1, b=2), {1: 1}, {"1": 1}, {True: 1}),
    *(collections.defaultdict(int), collections.defaultdict(list)),
]


@pytest.mark.parametrize("place", ["argument", "self", "key", "closure"])
def test_values_that_only_look_alike_have_their_own_keys_wherever_they_are(m, place):
    def key_of(value):
        def function(self):
            return value if place == "closure" else None

        options = (
            {}
            if place == "closure"
            else {"name": "f", "key": (lambda self: value) if place == "key" else None}
        )
        argument = {"argument": [value], "self": Account(value)}.get(place)
        return m.memoize(LONG, **options)(function)._raftmap_memo.keys.key_for([argument], {})

    keys = list(map(key_of, LOOKALIKES))
    assert len(set(keys)) == len(keys) and keys == list(map(key_of, LOOKALIKES))


def test_the_order_of_keywords_counts_only_where_the_function_sees_it(m):
    listing = m.memoize(LONG, name="listing")(lambda a=0, b=0, **order: list(order))
    assert [listing(x=1, y=1), listing(y=1, x=1)] == [["x", "y"], ["y", "x"]]
    assert listing(b=0, a=0, x=1, y=1) and len(results(m)) == 2


def test_an_argument_that_cannot_be_compared_is_refused_by_name(m):
    function, runs = counted(m.memoize(LONG))
    cycle = []
    cycle.append(cycle)
    for argument in object(), [{"a": {1}}], cycle, with_language(threading.Lock()):
        with pytest.raises(TypeError, match="the argument 'b' of .*function.*pass key="):
            function(1, argument)
    assert not runs


def test_forget_reaches_equal_arguments_of_any_class_and_order_and_no_others(m):
    function, _ = counted(m.memoize(LONG), lambda a, b: None)
    for argument in {"a": Role.ADMIN, "b": (Text("x"),)}, {"b": ["x"], "a": 1}, {"a": 2, "b": ["x"]}:
        function(argument)
    assert m.forget(function, {"a": 1, "b": ["x"]}) and len(results(m)) == 1


def test_a_decorator_below_may_have_other_defaults_and_arguments(m):
    def in_german(function):
        @functools.wraps(function)
        def wrapper(*args, **kwargs):
            return function("hello", *args, **{"language": "de", **kwargs})

        return wrapper

    @m.memoize(LONG)
    @in_german
    def greet(word, name="", *, language="en"):
        return language

    assert [greet("ada"), greet("ada", language="en"), greet(), greet()] == ["de", "en", "de", "de"]


def test_a_closed_over_variable_counts_with_its_value_at_each_call(m):
    rate, table, settings = 1, {"fee": 0}, types.SimpleNamespace(bonus=0)

    def bonus():
        return settings.bonus

    @m.memoize(LONG)
    def price(net):
        return net * rate + table["fee"] + bonus()

    prices = [price(10)]
    rate = 2
    prices.append(price(10))
    table["fee"] = 1
    prices.append(price(10))
    settings.bonus = 1
    assert [*prices, price(10), price(10)] == [10, 20, 21, 22, 22] and len(results(m)) == 4
    assert m.forget(price, 10) and not results(m)


def test_a_run_during_which_a_variable_or_an_argument_changes_stores_nothing(m):
    rates = [1, 2]

    @m.memoize(LONG)
    def rate():
        return rates.pop()

    with pytest.warns(RuntimeWarning, match="changed while it ran"):
        assert rate() == m.memoize(LONG, name="pop")(lambda items: items.pop())([2])
    assert not results(m)


def test_a_variable_that_only_counts_the_runs_is_no_input(m):
    runs, log, tally, stats = 0, [], [0], types.SimpleNamespace(runs=0)

    @m.memoize(LONG)
    def fibonacci(n):
        nonlocal runs
        runs += 1
        log.append(n)
        tally[0] += 1
        stats.runs += 1
        return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)

    assert fibonacci(4) == fibonacci(4) == 3 and runs == 5

    @m.memoize(LONG)
    def next_number():
        nonlocal runs
        runs += 1
        return runs

    with pytest.warns(RuntimeWarning, match="changed while it ran"):
        assert [next_number(), next_number()] == [6, 7]


def test_copies_of_a_module_in_other_files_or_with_other_text_share_nothing_but_forget(
    m, tmp_path, monkeypatch
):
    def load(folder, constant, rate):
        """The function's own code is always the same."""
        (tmp_path / folder).mkdir(exist_ok=True)
        (tmp_path / folder / "pricing.py").write_text(f"NET = {constant}\ndef price(): return NET * RATE")
        monkeypatch.syspath_prepend(tmp_path / folder)
        module = importlib.import_module("pricing")
        del sys.modules["pricing"]
        module.RATE = rate
        return m.memoize(LONG)(module.price)

    assert [load("shop", 1, 1)(), load("billing", 1, 2)(), load("shop", 30, 1)()] == [1, 2, 30]
    assert load("shop", 30, "shared")() == 30
    assert m.forget(load("other", 1, 1)) and not results(m)


def without_wraps(function):
    def wrapper(*arguments):
        return function(*arguments)

    return wrapper


def test_functions_of_one_name_are_told_apart_by_their_code_and_their_constants(m):
    def scale(factor):
        return m.memoize(LONG)(without_wraps(lambda number: number * factor))

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert [scale(2)(5), scale(3)(5), scale(2)(5)] == [10, 15, 10] and len(results(m)) == 2
        yes, no = map(m.memoize(LONG), map(without_wraps, [lambda: True, lambda: False]))
        assert (yes(), no()) == (True, False)


def test_a_nested_function_that_closes_over_hidden_state_warns_at_its_line_and_always_runs(m):
    numbers = (number for number in (1, 2))

    @m.memoize(LONG)
    def take():
        return next(numbers)

    with pytest.warns(RuntimeWarning, match="closes over .* generator.*pass name=") as caught:
        assert (take(), take(), caught[0].filename) == (1, 2, __file__)


def unchanged(number):
    return number


def test_a_decorator_of_a_top_level_function_may_hold_a_lock_unless_another_has_the_same_name(m):
    def scaled(settings, lock):
        @m.memoize(LONG)
        @functools.wraps(unchanged)
        def wrapper(number):
            with lock:
                return unchanged(number) * settings["factor"]

        return wrapper

    first = scaled(settings := {"factor": 2}, threading.Lock())
    assert first(5) == first(5) == 10 and len(results(m)) == 1
    settings["factor"] = 3
    assert first(5) == 15

    with pytest.warns(RuntimeWarning, match="another function of its name"):
        assert scaled(settings, threading.Lock())(1) == 3 and len(results(m)) == 2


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
    assert len(results(m)) == 3 and m.forget(Shop(3).price, net=5) and len(results(m)) == 2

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
