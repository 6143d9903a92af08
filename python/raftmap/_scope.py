"""What the blocking and the asyncio face of a map have in common."""

import importlib
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextvars import ContextVar
from types import ModuleType
from typing import TYPE_CHECKING, Any, Generic, NamedTuple

from . import _native
from ._client import Client
from ._errors import BadValue, NotDone, PartlyDone, ReadOnly, partly_done
from ._values import JSON, Codec, Seconds, V, ValuesName, encoding_for

if TYPE_CHECKING:
    from _typeshed import SupportsKeysAndGetItem

    Rows = SupportsKeysAndGetItem[str, V] | Iterable[tuple[str, V]]

Wait = Callable[["_native.Call[Any]"], Awaitable[Any]]

# The default of an argument for which `None` is a value.
MISSING: Any = object()
# `update` encodes and checks this much of an iterator before it stores any of it.
_BATCH_ROWS = 16_384
_BATCH_BYTES = 8 << 20

running_attempts: ContextVar[tuple[_native.Attempt, ...]] = ContextVar("running_attempts", default=())
"""The transactions whose bodies this thread or task is in."""


class Backup(NamedTuple):
    """What `backup` has written."""

    version: int
    """The backup has every change up to this version."""
    pairs: int
    bytes: int


class Quota(NamedTuple):
    """The result of `quota`, in bytes."""

    used: int
    """The size of the whole map: its keys and values, and an overhead for each pair and each TTL."""
    limit: int | None
    """The size at which a write that grows the map raises `Full`, or `None` if there is none."""


class _ModuleByName:
    """Comes out of a pickle as a module, which cannot go into one itself."""

    def __init__(self, module: ModuleType) -> None:
        self._name = module.__name__

    def __reduce__(self) -> tuple[object, ...]:
        return importlib.import_module, (self._name,)


class Scope(Generic[V]):
    """The keys under one prefix of a client's map, and the encoding of their values."""

    def __init__(self, client: Client, values: ValuesName | Codec[V], prefix: str = "") -> None:
        self._client = client
        self._values = values
        self._prefix = prefix
        self._encoding = encoding_for(values)
        self._has_bytes = values == "bytes"

    def __reduce__(self) -> tuple[object, ...]:
        values = _ModuleByName(self._values) if isinstance(self._values, ModuleType) else self._values
        return type(self), (self._client, values, self._prefix)

    def __repr__(self) -> str:
        return f"<raftmap.{type(self).__name__} of {self._client.place!r}, prefix={self._prefix!r}>"

    def _handle(self) -> _native.Handle:
        """As `_reader`, but also in the body of a transaction."""
        return (self._client.handle or self._client.connect()).within(self._prefix)

    def _reader(self) -> _native.Handle:
        if running_attempts.get() and self._is_within_transaction():
            raise RuntimeError(
                "the body of a transaction must read and write through the transaction that it was given, and "
                "not through the map: pass the transaction on, or make this call before or after it"
            )
        handle = self._client.handle or self._client.connect()
        return handle.within(self._prefix) if self._prefix else handle

    def _writer(self) -> _native.Handle:
        self._refuse_if_read_only()
        return self._reader()

    def _observer(self) -> _native.Observer:
        observer = self._client.connection().native.observer(self._client.timeout)
        if observer is None:
            raise NotDone(
                "this map is a mere client, as after `connect` or a pickle: ask one from `raftmap.start`"
            )
        return observer

    def _refuse_if_read_only(self) -> None:
        if self._client.read_only:
            raise ReadOnly("this map was opened with read_only=True: open it without that to write")

    def _is_within_transaction(self) -> bool:
        return any(attempt.forbids(self._handle()) for attempt in running_attempts.get())

    def _counter(self) -> _native.Handle:
        if self._encoding is not JSON:
            raise TypeError(
                f"incr needs values='json', not {self._encoding.name}: open the map once more for it"
            )
        return self._writer()

    def _set(self, key: str, value: V, ttl: Seconds | None, keep_ttl: bool) -> "_native.Call[object]":
        check_one_ttl(ttl, keep_ttl)
        handle, data = self._writer(), self._encoding.dumps(value)
        return handle.replace(key, data) if keep_ttl else handle.set(key, data, ttl)

    def _next_page(self, listing: _native.Listing) -> "_native.Call[tuple[list[tuple[str, bytes]], bool]]":
        # This raises if the map has been closed meanwhile.
        self._handle()
        return listing.next_page()

    def _longer_prefix(self, prefix: str) -> str:
        if not isinstance(prefix, str):
            raise TypeError(f"a prefix must be a str, not {type(prefix).__name__}")
        return self._prefix + prefix

    def _decode(self, key: str, data: bytes) -> V:
        try:
            value: V = self._encoding.loads(data)
        except Exception as error:
            message = f"cannot decode the value of {key!r} as {self._encoding.name}: values='bytes' reads any"
            if self._encoding is JSON:
                message += ", and `raftmap import --json-values` stores JSON"
            raise BadValue(message) from error
        return value

    def _decode_pairs(self, pairs: list[tuple[str, bytes]]) -> Iterator[tuple[str, V]]:
        return ((key, self._decode(key, data)) for key, data in pairs)

    def _decode_found(self, keys: list[str], found: list[bytes | None]) -> dict[str, V]:
        return {
            key: self._decode(key, data) for key, data in zip(keys, found, strict=True) if data is not None
        }

    def _decode_with_ttl(
        self, keys: list[str], found: list[tuple[bytes, float | None] | None]
    ) -> dict[str, tuple[V, float | None]]:
        entries = zip(keys, found, strict=True)
        return {key: (self._decode(key, entry[0]), entry[1]) for key, entry in entries if entry}

    async def _update(self, rows: "Rows[V]", named: dict[str, V], ttl: Seconds | None, wait: Wait) -> None:
        done = 0
        try:
            for batch in self._batches(rows, named, ttl):
                await wait(self._writer().load(batch, ttl))
                done += len(batch)
        except (NotDone, PartlyDone) as error:
            if not done:
                raise
            raise partly_done(done, error)

    def _batches(
        self, rows: "Rows[V]", named: dict[str, V], ttl: Seconds | None
    ) -> Iterator[list[tuple[str, bytes]]]:
        """Encodes the arguments of `update`."""
        # `update(**settings)` must not make the keys expire because one setting is called ttl.
        if named and ttl is not None:
            raise TypeError("update takes either ttl or keys as keyword arguments: pass the keys in a dict")

        is_in_memory = isinstance(rows, (dict, list, tuple))
        batch, size, dumps = [], 0, self._encoding.dumps
        for pairs in _pairs_of(rows), named.items():
            for key, value in pairs:
                data = dumps(value)
                batch.append((key, data))
                size += len(data)
                if not is_in_memory and (size >= _BATCH_BYTES or len(batch) >= _BATCH_ROWS):
                    yield batch
                    batch, size = [], 0
        if batch:
            yield batch


def _pairs_of(rows: Any) -> Any:
    """Returns the pairs in anything that `dict.update` takes."""
    if not hasattr(rows, "keys"):
        return rows
    keys = rows.keys()
    return rows.items() if hasattr(rows, "items") else ((key, rows[key]) for key in keys)


def list_of_keys(keys: Iterable[str]) -> list[str]:
    if isinstance(keys, str):
        raise TypeError(f"this call takes several keys, not one str: pass [{keys!r}]")
    return list(keys)


def remaining_ttl(key: str, found: tuple[bool, float | None]) -> float | None:
    exists, seconds = found
    if not exists:
        raise KeyError(key)
    return seconds


def sum_of(key: str, added: int | None) -> int:
    if added is None:
        raise KeyError(key)
    return added


def check_one_ttl(ttl: Seconds | None, keep_ttl: bool) -> None:
    if keep_ttl and ttl is not None:
        raise TypeError("set takes either ttl or keep_ttl")
