"""How values become bytes and back. Nothing is unpickled unless the program has asked for that."""

import json
import pickle
import re
from collections.abc import Callable
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol, TypeVar

if TYPE_CHECKING:
    import typing_extensions

    V = typing_extensions.TypeVar("V", default=Any)
else:
    V = TypeVar("V")


class Codec(Protocol[V]):
    """An encoding of the program's own, such as the module `msgpack`."""

    def dumps(self, value: V, /) -> bytes | str: ...
    def loads(self, data: bytes, /) -> V: ...


ValuesName = Literal["json", "bytes", "str", "pickle"]
Seconds = float | timedelta


class Encoding(NamedTuple):
    name: str
    dumps: Callable[[Any], bytes]
    loads: Callable[[bytes], Any]


def _dump_bytes(value: object) -> bytes:
    if not isinstance(value, (bytes, bytearray, memoryview)):
        raise TypeError(f"a value of this map must be bytes, not {type(value).__name__}")
    return bytes(value)


def _dump_str(value: object) -> bytes:
    if not isinstance(value, str):
        raise TypeError(f"a value of this map must be a str, not {type(value).__name__}")
    return value.encode()


# NaN and the infinities are refused: they are not JSON, so no other program could read them.
_to_json = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode
_from_json = json.JSONDecoder().decode
# What JSON makes of a key that is a number, a bool or `None`. Only a value with such a key needs a closer look.
_find_doubtful_key = re.compile(r'"(?:-?[0-9][-+.e0-9]*|true|false|null)":').search


def _dump_json(value: object) -> bytes:
    advice = 'the map has values="json", and values="pickle" takes any object'
    try:
        text = _to_json(value)
        data = text.encode()
    except UnicodeEncodeError as error:
        error.reason += f": {advice}"
        raise
    except (TypeError, ValueError) as error:
        error.args = (f"{error}: {advice}",)
        raise

    if _find_doubtful_key(text):
        _check_keys(value)
    return data


def _check_keys(value: object) -> None:
    """Refuses a dict in `value` with a key that is no `str`, because it would come back with another key."""
    unseen = [value]
    while unseen:
        value = unseen.pop()
        if isinstance(value, (list, tuple)):
            unseen += value
        elif isinstance(value, dict):
            for key, item in value.items():
                if not isinstance(key, str):
                    raise TypeError(
                        f"JSON would turn the dict key {key!r} into a str: use str keys, or open the map with "
                        'values="pickle"'
                    )
                unseen.append(item)


JSON = Encoding("json", _dump_json, lambda data: _from_json(data.decode()))
_BY_NAME = {
    "json": JSON,
    "bytes": Encoding("bytes", _dump_bytes, bytes),
    "str": Encoding("str", _dump_str, bytes.decode),
    # A fixed protocol keeps the values readable for workers with an older Python.
    "pickle": Encoding("pickle", lambda value: pickle.dumps(value, protocol=5), pickle.loads),
}


def encoding_for(values: ValuesName | Codec[Any]) -> Encoding:
    """Returns the encoding that the option `values` names."""
    if isinstance(values, str):
        if values not in _BY_NAME:
            raise ValueError(f"values must be one of {list(_BY_NAME)} or a codec, not {values!r}")
        return _BY_NAME[values]

    if not (hasattr(values, "dumps") and hasattr(values, "loads")):
        raise TypeError(f"values must be one of {list(_BY_NAME)} or have dumps and loads, not {values!r}")

    def dumps(value: object) -> bytes:
        data = values.dumps(value)
        return data.encode() if isinstance(data, str) else _dump_bytes(data)

    return Encoding(repr(values), dumps, values.loads)
