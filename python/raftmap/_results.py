"""The bytes under the key of a memoized call: a result, or the ticket of a run that may store one."""

import dataclasses
import uuid
from collections.abc import Iterator
from typing import Any

from ._scope import MISSING
from ._values import Encoding

# The leader evicts a result by this byte (src/kv/disposable.rs).
_RESULT = b"r"
_TICKET = b"t"


def new_ticket() -> bytes:
    return _TICKET + uuid.uuid4().bytes


def is_ticket(data: bytes) -> bool:
    return data.startswith(_TICKET)


def decode(encoding: Encoding, data: bytes | None) -> Any:
    """Returns the result in `data`, or `MISSING` if there is none that this process can read."""
    if data is None or is_ticket(data):
        return MISSING
    try:
        return encoding.loads(data[1:])
    except Exception:  # noqa: BLE001 - A deploy may have moved the class of a pickle.
        return MISSING


def encode(encoding: Encoding, result: object) -> bytes:
    """Returns the bytes for `result`. Raises unless `decode` makes the same of them again."""
    # An encoding might use an iterator up.
    if isinstance(result, Iterator):
        raise TypeError("it is an iterator: return a list")

    data = encoding.dumps(result)
    if changed := _first_change(result, encoding.loads(data)):
        advice = "" if encoding.name == "pickle" else ': return plain values, or use values="pickle"'
        raise TypeError(f"its {changed} would not come back the same from {encoding.name}{advice}")
    return _RESULT + data


def _first_change(value: Any, copy: Any) -> str | None:
    """Returns the type of the first part of `value` that `copy` has with another type, content or order."""
    kind = type(value)
    if kind is not type(copy):
        return kind.__name__
    if isinstance(value, dict):
        if _first_change(list(value), list(copy)):
            return kind.__name__
        return _first_change(list(value.values()), list(copy.values()))
    if isinstance(value, (list, tuple)) and len(value) == len(copy):
        return next(filter(None, map(_first_change, value, copy)), None)
    if dataclasses.is_dataclass(value) and hasattr(value, "__dict__"):
        return _first_change(*(sorted(vars(it).items()) for it in (value, copy)))
    return None if _is_equal(value, copy) else kind.__name__


def _is_equal(value: Any, copy: Any) -> bool:
    if isinstance(value, (float, complex)):
        return repr(value) == repr(copy)

    # Where `==` has no answer, the class's own way to be encoded decides. A bare object is only its identity.
    kind: Any = type(value)
    if kind.__eq__ is object.__eq__:
        return kind is not object
    try:
        return bool(value == copy)
    except (TypeError, ValueError, RuntimeError):
        return True
