"""The blocking face of a map."""

import os
from collections.abc import Callable, ItemsView, Iterable, Iterator, KeysView, MutableMapping, ValuesView
from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

from ._aio import AsyncMap
from ._lock import Lock, Locking
from ._member import Readiness, Status, to_reason, to_status
from ._memoize import F, memoize
from ._native import Getter
from ._scope import KEYS_PER_PAGE, MISSING, Backup, Scope, list_of_keys, remaining_ttl
from ._transaction import Transaction, transact
from ._values import V
from ._watch import Watch

if TYPE_CHECKING:
    from ._scope import Rows

T = TypeVar("T")


class Map(Scope[V], Getter[V], MutableMapping[str, V]):
    """A durable dict, ordered by key, that threads and processes share. Times are seconds.

    Each call is atomic, except `update`, `clear` and iteration. `m[k] += 1` is two calls, so it races: use
    `incr` or `transact`. A value is a copy, so changing it stores nothing.
    """

    @property
    def aio(self) -> AsyncMap[V]:
        """The same map for asyncio."""
        return AsyncMap(self._client, self._values, self._prefix)

    def within(self, prefix: str) -> "Map[V]":
        """Returns the keys and locks under `prefix` as a map of their own. Closing either map closes both."""
        return Map(self._client, self._values, self._longer_prefix(prefix))

    def __contains__(self, key: Any) -> bool:
        return self._reader().get_blocking(key) is not None

    def get_many(self, keys: Iterable[str]) -> dict[str, V]:
        """Returns those of `keys` that exist, with their values at one point in time."""
        keys = list_of_keys(keys)
        return self._decode_found(keys, self._reader().get_many(keys).wait())

    def ttl(self, key: str) -> float | None:
        """Returns the time until `key` expires, or `None` if it never does. Raises `KeyError` if it is absent."""
        return remaining_ttl(key, self._reader().ttl(key).wait())

    def __len__(self) -> int:
        return self._reader().count("").wait()

    def __bool__(self) -> bool:
        return bool(self._reader().keys("", None, 1).wait())

    def __iter__(self) -> Iterator[str]:
        return iter(self.keys())

    def keys(self, prefix: str = "") -> KeysView[str]:
        """Returns the keys that begin with `prefix`. The map may change during an iteration."""
        return _Keys(self, prefix)

    def items(self, prefix: str = "") -> ItemsView[str, V]:
        """Returns the pairs whose keys begin with `prefix`, which an iteration reads page by page."""
        return _Items(self, prefix)

    def values(self, prefix: str = "") -> ValuesView[V]:
        return _Values(self, prefix)

    def set(self, key: str, value: V, *, ttl: float | None = None) -> None:
        """Stores `value`, and returns once it is on disk. The key expires after `ttl`, or else never."""
        self._writer().set(key, self._encoding.dumps(value), ttl).wait()

    def __setitem__(self, key: str, value: V) -> None:
        self.set(key, value)

    def incr(self, key: str, by: int = 1, *, ttl: float | None = None) -> int:
        """Adds to an integer exactly once, and returns the sum. `ttl` counts only if the key is new."""
        return self._counter().incr(key, by, ttl).wait()

    def touch(self, key: str, ttl: float | None) -> bool:
        """Lets `key` expire `ttl` from now, or with `None` never. Returns whether the key exists."""
        return self._writer().touch(key, ttl).wait()

    def delete(self, key: str) -> bool:
        """Removes `key`, and returns whether it existed."""
        return self._writer().delete(key).wait()

    def __delitem__(self, key: str) -> None:
        if not self.delete(key):
            raise KeyError(key)

    def update(  # type: ignore[override]  # For a dict, `ttl` would be a key.
        self, rows: "Rows[V]" = (), /, *, ttl: float | None = None, **named: V
    ) -> None:
        """Stores any number of pairs. Others may see a part of them, and a failure may leave a part.

        A dict or a list is checked whole before any of it is stored. An iterator is read in constant memory,
        and is checked some thousand rows at a time.
        """
        for batch in self._batches(rows, named, ttl):
            self._writer().load(batch, ttl).wait()

    def clear(self, prefix: str = "") -> None:
        """Removes the keys that begin with `prefix`, in batches. Locks stay held."""
        self._writer().clear(prefix).wait()

    def setdefault(self, key: str, default: Any = None) -> V:
        return self.transact(lambda transaction: transaction.setdefault(key, default))

    @overload
    def pop(self, key: str) -> V: ...
    @overload
    def pop(self, key: str, default: T) -> V | T: ...
    def pop(self, key: str, default: object = MISSING) -> object:
        return self.transact(lambda transaction: transaction.pop(key, default))

    def popitem(self) -> tuple[str, V]:
        """Removes and returns the pair with the lowest key."""
        return self.transact(Transaction.popitem)

    def transact(self, body: Callable[[Transaction[V]], T], *, holding: Lock | None = None) -> T:
        """Calls `body` with a transaction, commits its writes atomically, and returns its result.

        `body` runs again if what it read has changed. If it raises, nothing is written. With `holding`,
        nothing is written and `LockLost` is raised unless that lock is still held at the commit.
        """
        return transact(self, body, holding)

    def lock(self, name: str, *, ttl: float = 10, timeout: float | None = None) -> Locking:
        """Returns a context manager that waits for the lock `name`, and raises `Timeout` after `timeout`.

        The lock is renewed in the background. It ends `ttl` after its process is killed or paused, and leaving
        the block then raises `LockLost`.
        """
        return Locking(self, name, ttl, timeout)

    def watch(self, prefix: str = "") -> Watch[V]:
        """Returns the changes of the keys that begin with `prefix`, from now on."""
        return Watch(self, prefix)

    def memoize(self, ttl: float, *, name: str | None = None) -> Callable[[F], F]:
        """Returns a decorator that keeps a function's results for `ttl`, under `memoize/NAME/`.

        The function may be `async`. Its arguments must be JSON. `name` is by default its qualified name,
        so closures of one factory each need their own.
        """
        return memoize(self, ttl, name)

    def backup(self, file: str | os.PathLike[str]) -> Backup:
        """Writes the whole map, as of one moment, to a file that `raftmap restore` reads. Writes go on."""
        return Backup(*self._reader().backup(os.path.abspath(file)).wait())

    def wait_ready(self, timeout: float = 60) -> None:
        """Waits until the cluster serves, and after `start` until this machine's member votes and has caught up.

        The next machine may then be stopped or replaced. The exception says what is missing.
        """
        self._client.connection().native.wait_ready(timeout).wait()

    def readiness(self) -> Readiness:
        """Checks once what `wait_ready` waits for. This takes a second or more if the member is not ready."""
        return Readiness(to_reason(self._observer().why_not_ready().wait()))

    def status(self) -> Status:
        """Returns the leader, the members and the warnings of this machine's member, also without a majority."""
        return to_status(self._observer().status().wait())

    def stop_reason(self, timeout: float | None = 0) -> str | None:
        """Returns why the member has stopped for good, or `None` if it has not done so within `timeout`.

        A member whose stop a restart mends is restarted, and has no such reason.
        """
        return to_reason(self._observer().stop_reason(timeout).wait())

    def metrics(self) -> dict[str, int]:
        """Returns the member's counters since its start. The names of gauges end in `_now`."""
        return self._observer().metrics().wait()

    def metrics_text(self) -> str:
        """Returns the member's metrics for Prometheus. Only the process that runs it has the histograms."""
        return self._observer().metrics_text().wait()

    def remove_member(self, id: int) -> None:
        """Takes member `id` out of the cluster, unless the others would be no majority. The call may be repeated."""
        self._writer().remove_member(id).wait()

    def allow_member(self, id: int) -> None:
        """Lets a removed `id` join again, with a new directory."""
        self._writer().allow_member(id).wait()

    def close(self) -> None:
        """Releases this handle's locks and ends its watches. The process's last handle closes the map."""
        self._client.close()

    def __enter__(self) -> "Map[V]":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _View(Generic[V]):
    """The part of a map under a prefix, with whole keys."""

    def __init__(self, mapping: Map[V], prefix: str) -> None:
        self._mapping = mapping
        self._prefix = prefix

    def __len__(self) -> int:
        return self._mapping._reader().count(self._prefix).wait()

    def _pairs(self) -> Iterator[tuple[str, V]]:
        after, has_more = None, True
        while has_more:
            page, has_more = self._mapping._reader().items(self._prefix, after).wait()
            after = page[-1][0] if page else after
            yield from self._mapping._decode_pairs(page)


class _Keys(_View[Any], KeysView[str]):
    def __contains__(self, key: object) -> bool:
        return isinstance(key, str) and key.startswith(self._prefix) and key in self._mapping

    def __iter__(self) -> Iterator[str]:
        after = None
        while page := self._mapping._reader().keys(self._prefix, after, KEYS_PER_PAGE).wait():
            after = page[-1]
            yield from page


class _Items(_View[V], ItemsView[str, V]):
    def __contains__(self, pair: Any) -> bool:
        return isinstance(pair[0], str) and pair[0].startswith(self._prefix) and super().__contains__(pair)

    def __iter__(self) -> Iterator[tuple[str, V]]:
        return self._pairs()


class _Values(_View[V], ValuesView[V]):
    def __contains__(self, value: object) -> bool:
        return any(found == value for found in self)

    def __iter__(self) -> Iterator[V]:
        return (value for _, value in self._pairs())
