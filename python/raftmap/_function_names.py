"""Tells functions apart across processes, so that `memoize` never gives one the result of another.

A qualified name is enough for a function at the top of a module. It is not enough for one of a script, because
every script is `__main__`, nor for one within another function, which may make any number of them. Those also
get a *distinction*: a text that is equal in two processes exactly if the functions do the same.
"""

import enum
import inspect
import os
import uuid
from collections.abc import Callable
from contextlib import suppress
from types import CodeType, FunctionType
from typing import Any
from weakref import WeakKeyDictionary

from ._scope import Scope

# A spawned worker imports the main module under another name.
_MAIN = "__main__", "__mp_main__"

# The attribute by which a result of `memoize` is known.
MEMO_ATTRIBUTE = "_raftmap_memo"

# The function that has first had each name in this process.
_first_with_name: dict[tuple[str, str], Callable[..., Any]] = {}
_names_of_local_classes: WeakKeyDictionary[type, str] = WeakKeyDictionary()


class Indistinct(Exception):
    """A function cannot be told from others. The message says why."""


def name_of(function: Callable[..., Any]) -> str:
    qualified = getattr(function, "__qualname__", "<lambda>")
    owner = getattr(function, "__self__", None)
    if qualified.endswith("<lambda>") or not (owner is None or inspect.ismodule(owner)):
        raise TypeError("a lambda, a partial or a bound method has no name of its own: pass name= to memoize")
    return f"{'__main__' if function.__module__ in _MAIN else function.__module__}.{qualified}"


def is_local(defined: Any) -> bool:
    return "<locals>" in defined.__qualname__


def class_name(kind: type) -> str:
    """Returns a name that no other class has. That of a class within a function holds for this process only."""
    if is_local(kind):
        return _names_of_local_classes.setdefault(kind, uuid.uuid4().hex)
    return f"{kind.__module__}.{kind.__qualname__}"


def distinction_of(function: Callable[..., Any]) -> str:
    """Returns what tells `function` from others of its name. Raises `Indistinct` if nothing does."""
    if is_local(function):
        return repr(_Describer().describe(function))

    distinction = _script_of(inspect.unwrap(function)) if function.__module__ in _MAIN else ""
    first = _first_with_name.setdefault((name_of(function), distinction), function)
    with suppress(Indistinct):
        if first is function or _Describer().describe(first) == _Describer().describe(function):
            return distinction
    raise Indistinct("another function has the same name")


def _script_of(function: Callable[..., Any]) -> str:
    path = getattr(function, "__globals__", {}).get("__file__")
    if not (isinstance(path, str) and os.path.isfile(path)):
        raise Indistinct("it is in no file")
    return os.path.realpath(path)


class _Describer:
    """Describes a function by its code and by the constants and functions that it closes over."""

    def __init__(self) -> None:
        self._functions: list[FunctionType] = []

    def describe(self, value: Any) -> object:
        if value is None or value is ... or type(value) in (bool, int, float, complex, str, bytes, slice):
            return repr(value)
        if isinstance(value, (enum.Enum, Scope)):
            return repr(value)
        if type(value) is tuple:
            return list(map(self.describe, value))
        if type(value) is frozenset:
            return sorted(repr(self.describe(item)) for item in value)
        if isinstance(value, CodeType):
            return [value.co_code.hex(), value.co_names, self.describe(value.co_consts)]
        if isinstance(value, FunctionType) and not hasattr(value, MEMO_ATTRIBUTE):
            return self._describe_function(value)
        if inspect.ismodule(value):
            return value.__name__
        if inspect.isclass(value):
            return class_name(value)
        if inspect.isbuiltin(value) and inspect.ismodule(value.__self__):
            return [value.__module__, value.__qualname__]
        if "__wrapped__" in getattr(value, "__dict__", ()):
            # A decorator has made this object, which may keep its parameters.
            names = sorted(name for name in vars(value) if not name.startswith(("__", MEMO_ATTRIBUTE)))
            return self.describe((type(value), value.__wrapped__, *(vars(value)[name] for name in names)))
        raise Indistinct(f"it closes over an object of the type {type(value).__name__}")

    def _describe_function(self, function: FunctionType) -> object:
        if function in self._functions:
            return self._functions.index(function)
        self._functions.append(function)

        module = function.__globals__.get("__name__")
        code = function.__code__
        parts = [_script_of(function) if module in _MAIN else module, code.co_name, self.describe(code)]
        parts += map(
            self.describe, (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
        )
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            try:
                parts.append(self.describe(cell.cell_contents))
            except ValueError:
                # A function that calls itself, or a method that uses `super`, is decorated before it has a name.
                if name not in (code.co_name, "__class__"):
                    raise Indistinct(f"it closes over {name}, which has no value yet") from None
        return parts
