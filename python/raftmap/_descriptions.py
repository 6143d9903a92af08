"""Describes what a memoized call depends on: its arguments, and its function's code and closure.

A *description* consists of tuples and of Python's plain values. Two values have the same one only if they have
the same classes and the same contents in the same order. So `1`, `1.0` and `True` differ, as do `0.0` and `-0.0`.
"""

import enum
import functools
import hashlib
import inspect
import logging
import marshal
from collections.abc import Iterator
from types import CodeType, FunctionType
from typing import Any

from ._function_names import class_name, module_name, source_of
from ._scope import Scope
from ._tallies import tallies_of

# The attribute by which a result of `memoize` is known.
MEMO_ATTRIBUTE = "_raftmap_memo"

_PLAIN = frozenset([type(None), bool, int, float, complex, str, bytes])
_DATA = int, float, str, bytes, list, tuple, dict


class Indescribable(Exception):
    """A value has state that cannot be seen, or that an argument may not have. The message names the value."""


def _serialized(description: Any) -> bytes:
    # Later versions of the format also record which equal strings are the same object.
    return marshal.dumps(description, 2)


def digest(description: object) -> str:
    return hashlib.sha256(_serialized(description)).hexdigest()[:32]


def outline(value: Any) -> object:
    """Describes an argument roughly, without the order of dicts and the exact classes. `forget` goes by this."""
    if type(value) in _PLAIN:
        return value
    if isinstance(value, dict):
        return sorted([(outline(key), outline(item)) for key, item in value.items()], key=_serialized)
    if isinstance(value, (list, tuple)):
        return tuple(map(outline, value))
    if isinstance(value, _DATA):
        return _content(value)
    if isinstance(value, enum.Enum):
        return value.name
    if inspect.isclass(value):
        return value.__qualname__
    return type(value).__qualname__, outline(value.__reduce_ex__(2)[2:3])


def _content(value: Any) -> object:
    """Returns the plain value in an object whose class derives from a plain one, and otherwise `None`."""
    if isinstance(value, dict):
        return dict(dict.items(value))
    for base in list, tuple:
        if isinstance(value, base):
            return list(base.__iter__(value))  # type: ignore[arg-type]
    for scalar in int, float, str, bytes:
        if isinstance(value, scalar):
            return scalar.__getnewargs__(value)[0]  # type: ignore[arg-type]
    return None


class Describer:
    """Describes data: plain values, lists, tuples and dicts, their subclasses, enums, and classes."""

    def __init__(self) -> None:
        # By its id, the number of each object so far, and the object, so that its id is not used again.
        self._seen: dict[int, tuple[int, object]] = {}

    def describe(self, value: Any, is_receiver: bool = False) -> object:
        """The receiver of a method, its `self`, may be any object that consists of data."""
        kind = type(value)
        if kind in _PLAIN:
            return value
        if kind is list or kind is tuple:
            return kind.__name__, *map(self.describe, value)
        if kind is dict:
            return "dict", *map(self.describe, value), *map(self.describe, value.values())
        if isinstance(value, enum.Enum):
            # A combination of flags may have no name.
            return "enum", class_name(kind), value.name, _content(value.value) if value.name is None else None
        if inspect.isclass(value):
            return "class", class_name(value)
        if is_receiver or isinstance(value, _DATA):
            return self._describe_object(value)
        return self._describe_other(value)

    def _describe_object(self, value: Any) -> object:
        """Describes any object by its class and its state."""
        if earlier := self._again(value):
            return earlier
        try:
            # This has all that a pickle would keep, also of slots, and raises if some state is hidden.
            reduced = value.__reduce_ex__(2)
        except Exception:  # noqa: BLE001 - A class may refuse with any exception.
            return self._describe_opaque(value)

        state: list[object]
        if isinstance(reduced, str):
            state = [module_name(getattr(value, "__module__", None)), reduced]
        else:
            state = [*reduced[1:3], *[list(items) for items in reduced[3:5] if items]]

        # A class may leave attributes out of its pickle.
        attributes = getattr(value, "__dict__", None)
        if attributes and not any(part is attributes for part in state):
            state.append(dict(attributes))
        return "object", class_name(type(value)), self.describe(_content(value)), self.describe(state)

    def _again(self, value: object) -> object:
        """Returns a reference to `value` if it has been described before, which ends a cycle."""
        if id(value) in self._seen:
            return "again", self._seen[id(value)][0]
        self._seen[id(value)] = len(self._seen), value
        return None

    def _describe_other(self, value: Any) -> object:
        return self._describe_opaque(value)

    def _describe_opaque(self, value: Any) -> object:
        raise Indescribable(f"an object of the type {type(value).__name__}")


class FunctionDescriber(Describer):
    """Describes a function by its file, its code and all that it closes over, which may be any object.

    With `allows_gaps`, an object whose state is hidden goes by its type alone, and the attributes of functions are
    left out. `gaps` then lists those objects and functions.
    """

    def __init__(self, allows_gaps: bool) -> None:
        super().__init__()
        self._allows_gaps = allows_gaps
        self.gaps: list[object] = []

    def _describe_other(self, value: Any) -> object:
        if isinstance(value, FunctionType):
            return self._again(value) or (self._describe_attributes(value), self._describe_function(value))
        if isinstance(value, CodeType):
            return "code", _digest_of_code(value)
        if type(value) in (set, frozenset):
            return type(value).__name__, *sorted(map(self.describe, value), key=_serialized)
        if inspect.ismodule(value):
            return "module", module_name(value.__name__), source_of(vars(value))
        if isinstance(value, Scope):
            return "map", repr(value), value._encoding.name
        if isinstance(value, logging.Logger):
            return "logger", value.name
        if type(value) is object or isinstance(value, Iterator):
            return self._describe_opaque(value)
        if "__wrapped__" in getattr(value, "__dict__", ()):
            # A decorator has made this object, which may keep its parameters.
            parts = type(value), value.__wrapped__, _own_attributes(value)
            return self._again(value) or ("wrapper", self.describe(parts))
        return self._describe_object(value)

    def _describe_opaque(self, value: Any) -> object:
        if not self._allows_gaps:
            return super()._describe_opaque(value)
        self.gaps.append(value)
        return "opaque", type(value).__qualname__

    def _describe_attributes(self, function: FunctionType) -> object:
        attributes = _own_attributes(function)
        if attributes and self._allows_gaps:
            self.gaps.append(function)
            return None
        return self.describe(attributes)

    def _describe_function(self, function: FunctionType) -> object:
        if function.__globals__.get("__name__") == "raftmap._memoize" and hasattr(function, MEMO_ATTRIBUTE):
            return self.describe(vars(function)["__wrapped__"])

        code = function.__code__
        parts = [source_of(function.__globals__), _digest_of_code(code)]
        defaults = function.__defaults__, function.__kwdefaults__
        return "function", *parts, self.describe(defaults), *self._describe_closure(function)

    def _describe_closure(self, function: FunctionType) -> Iterator[object]:
        code = function.__code__
        counters, lists = tallies_of(code)
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            try:
                value = cell.cell_contents
            except ValueError:
                yield ("unbound",)
                continue
            is_tally = name in counters or (name in lists and type(value) is list)
            yield ("tally",) if is_tally else self.describe(value)

    def describe_callee(self, function: Any) -> object:
        """Describes the function that is memoized. Its own attributes count only if its closure leads to it."""
        is_plain = isinstance(function, FunctionType)
        return self._describe_function(function) if is_plain else self.describe(function)


def _own_attributes(wrapper: object) -> dict[str, object]:
    return {
        name: value for name, value in vars(wrapper).items() if not name.startswith(("__", MEMO_ATTRIBUTE))
    }


@functools.lru_cache(maxsize=1024)
def _digest_of_code(code: CodeType) -> str:
    constants = FunctionDescriber(allows_gaps=False).describe(code.co_consts)
    names = code.co_name, code.co_names, code.co_varnames, code.co_freevars
    shape = code.co_argcount, code.co_kwonlyargcount, code.co_flags, getattr(code, "co_exceptiontable", b"")
    return digest((code.co_code, constants, names, shape))
