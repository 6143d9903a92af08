"""The blocking face of a map."""

import os
from collections.abc import Callable, ItemsView, Iterable, Iterator, KeysView, MutableMapping, ValuesView
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar, overload

from ._aio import AsyncMap
from ._call_keys import KeyFunction
from ._lock import Holding, Locking
from ._member import Readiness, Status, to_reason, to_status
from ._memoize import F, forget, forget_all, memoize
from ._miss import blocking, complete
from ._native import Getter
from ._queue import Queue
from ._scope import MISSING, Backup, Quota, Scope, list_of_keys, remaining_ttl, sum_of
from ._transaction import Transaction, transact
from ._values import Seconds, V
from ._wait import block
from ._watch import Watch

if TYPE_CHECKING:
    from ._scope import Rows

P = ParamSpec("P")
T = TypeVar("T")


class Map(Scope[V], Getter[V], MutableMapping[str, V]):
    """A durable dict, ordered by key, that threads and processes share. Times are seconds, or a `timedelta`.

    Each call is atomic, except a large `update`, `delete_many` or `clear`. `m[k] += 1` is two calls, so it
    races: use `incr` or `transact`. A value is a copy, so changing it stores nothing.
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
        return self._decode_found(keys, block(self._reader().get_many(keys)))

    def ttl(self, key: str) -> float | None:
        """Returns the time until `key` expires, or `None` if it never does. Raises `KeyError` if it is absent."""
        return remaining_ttl(key, block(self._reader().ttl(key)))

    def get_with_ttl(self, keys: Iterable[str]) -> dict[str, tuple[V, float | None]]:
        """Returns those of `keys` that exist, each with its value and its `ttl`, at one point in time."""
        keys = list_of_keys(keys)
        return self._decode_with_ttl(keys, block(self._reader().get_with_ttl(keys)))

    def quota(self) -> Quota:
        """Returns the size of the whole map, and its quota. `raftmap quota` changes that."""
        return Quota(*block(self._reader().quota()))

    def __len__(self) -> int:
        return block(self._reader().count(""))

    def __bool__(self) -> bool:
        return not block(self._reader().is_empty())

    def __iter__(self) -> Iterator[str]:
        return iter(self.keys())

    def __reversed__(self) -> Iterator[str]:
        return iter(self.keys(reverse=True))

    def keys(
        self, prefix: str = "", *, start: str | None = None, end: str | None = None, reverse: bool = False
    ) -> KeysView[str]:
        """Returns the keys that begin with `prefix`, from `start` on and before `end`.

        `start` and `end` are whole keys, with the prefix. `reverse` lists the same keys from the greatest down.

        An iteration sees the map as it is at the first item, so the loop may change the map. It raises
        `NotDone` if that state is lost and the keys have changed, for example after a pause of five minutes.
        """
        return _Keys(self, prefix, start, end, reverse)

    def items(
        self, prefix: str = "", *, start: str | None = None, end: str | None = None, reverse: bool = False
    ) -> ItemsView[str, V]:
        """Returns the pairs of the keys that `keys` returns. An iteration sees one moment too."""
        return _Items(self, prefix, start, end, reverse)

    def values(
        self, prefix: str = "", *, start: str | None = None, end: str | None = None, reverse: bool = False
    ) -> ValuesView[V]:
        return _Values(self, prefix, start, end, reverse)

    def set(self, key: str, value: V, *, ttl: Seconds | None = None, keep_ttl: bool = False) -> None:
        """Stores `value` on disk. The key expires after `ttl`, with `keep_ttl` when it would have, and else never."""
        block(self._set(key, value, ttl, keep_ttl))

    def add(self, key: str, value: V, *, ttl: Seconds | None = None) -> bool:
        """Stores `value` only if `key` is absent, and returns whether it has."""
        return block(self._writer().add(key, self._encoding.dumps(value), ttl))

    def __setitem__(self, key: str, value: V) -> None:
        self.set(key, value)

    def incr(self, key: str, by: int = 1, *, ttl: Seconds | None = None, create: bool = True) -> int:
        """Adds to an integer exactly once, and returns the sum. `ttl` counts only if the key is new.

        An absent key counts as 0, or with `create=False` raises `KeyError`.
        """
        return sum_of(key, block(self._counter().incr(key, by, ttl, create)))

    def touch(self, key: str, ttl: Seconds | None) -> bool:
        """Lets `key` expire `ttl` from now, or with `None` never. Returns whether the key exists."""
        return block(self._writer().touch(key, ttl))

    def delete(self, key: str) -> bool:
        """Removes `key`, and returns whether it existed."""
        return block(self._writer().delete(key))

    def delete_many(self, keys: Iterable[str]) -> None:
        """Removes those of `keys` that exist. The call is atomic if they fit into a transaction, as for `update`."""
        block(self._writer().delete_many(list_of_keys(keys)))

    def __delitem__(self, key: str) -> None:
        if not self.delete(key):
            raise KeyError(key)

    def update(  # type: ignore[override]  # For a dict, `ttl` would be a key.
        self, rows: "Rows[V]" = (), /, *, ttl: Seconds | None = None, **named: V
    ) -> None:
        """Stores any number of pairs, atomically if they fit into a transaction: 4,096 pairs and about 1 MiB.

        More take several transactions, so others may see a part of them, and a failure may be `PartlyDone`.

        A dict or a list is checked whole before any of it is stored. An iterator is read in constant memory,
        and is checked some thousand rows at a time.
        """
        complete(self._update(rows, named, ttl, blocking))

    def clear(self, prefix: str = "") -> None:
        """Removes the keys that begin with `prefix`, 1,024 at a time. Locks stay held."""
        block(self._writer().clear(prefix))

    def setdefault(self, key: str, default: Any = None, *, ttl: Seconds | None = None) -> V:
        """Returns the value of `key`, after storing `default` with `ttl` if the key is absent."""
        return self.transact(lambda transaction: transaction.setdefault(key, default, ttl=ttl))

    @overload
    def pop(self, key: str) -> V: ...
    @overload
    def pop(self, key: str, default: T) -> V | T: ...
    def pop(self, key: str, default: object = MISSING) -> object:
        """Removes `key`, and returns its value.

        If Ctrl-C interrupts this call or `popitem`, the pair may be gone. A `queue` loses no job.
        """
        return self.transact(lambda transaction: transaction.pop(key, default))

    def popitem(self) -> tuple[str, V]:
        """Removes and returns the pair with the lowest key."""
        return self.transact(Transaction.popitem)

    def transact(self, body: Callable[[Transaction[V]], T], *, holding: Holding = None) -> T:
        """Calls `body` with a transaction, commits its writes atomically, and returns its result.

        `body` runs again if what it read has changed. If it raises, nothing is written. With `holding`,
        nothing is written and `LockLost` is raised unless that lock is still held at the commit.

        `body` must use this map only through its transaction. Any other call raises `RuntimeError`.
        """
        return transact(self, body, holding)

    def lock(self, name: str, *, ttl: Seconds = 10, timeout: Seconds | None = None) -> Locking:
        """Returns the lock `name`, for `acquire` or for a `with` block, which raises `Timeout` after `timeout`.

        The lock is renewed in the background. It ends `ttl` after its process is killed or paused, and leaving
        the block then raises `LockLost`.

        `ttl` is between a second and a day. Unlike a file lock, the lock outlives `SIGTERM`, `os._exit` or a
        kill by `ttl`, unless no other process had the map open. Closing the map releases the lock.

        The lock is not in the mapping. It is the one that Rust and `raftmap lock` know by the same name.

        `help(raftmap.Locking)` describes timeouts during an outage, and Ctrl-C.
        """
        return Locking(self, name, ttl, timeout)

    def queue(self, name: str, *, ttl: Seconds = 10, attempts: int = 20) -> Queue[V]:
        """Returns the work queue `name`, whose jobs are values as this map's are. They are not in the mapping.

        A job comes back `ttl` after its worker is killed or paused. After `attempts` failures it is set aside.
        """
        return Queue(self, name, ttl, attempts)

    def watch(self, prefix: str = "") -> Watch[V]:
        """Returns the changes of the keys that begin with `prefix`, from now on."""
        return Watch(self, prefix)

    def memoize(self, ttl: Seconds, *, name: str | None = None, key: KeyFunction = None) -> Callable[[F], F]:
        """Returns a decorator that keeps a function's results for `ttl`. They are not in the mapping.

        The function may be `async`, or a method. Of callers that miss together, only one runs it.

        Two calls are the same if their arguments have the same types and contents, in the same order. An
        argument may consist of JSON values, tuples, bytes, their subclasses, and enums. `self` counts by its
        class and attributes. Any other argument raises `TypeError`, unless you pass `key`: a function of the
        same arguments that returns such values to go by.

        A function counts by its code, the path and text of its file, and the present values of the variables
        that it and its decorators close over. Global variables, attributes of classes and other files do not
        count: call `forget` when they change. A nested function that closes over hidden state, such as a
        connection, warns and runs at every call. One in no file, as in a notebook, warns and shares nothing.
        `name` replaces all of this: functions with the same `name` and `values` share their results.

        A result that would not come back equal and with the same types, such as a tuple from JSON, is returned
        with a warning, and not stored. A stored result that cannot be decoded is computed again.

        If the caller that runs the function dies, the next one runs it after five seconds. If the function
        raises, all waiting callers run it at once. A call does not wait for a run that has called it or started
        its task, nor in a cycle of memoized calls. A run may also be waiting for a thread or a program that
        makes the same call. So one more caller runs the function after 10 seconds, another after 20, after 40,
        and so on, and all do after five minutes.
        """
        return memoize(self, ttl, name, key)

    def forget(self, function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Removes the result that a memoized function has for these arguments. Returns whether there was one.

        A run that has already begun stores nothing. The results for equal arguments in another order or of a
        subclass are removed too, and so are those of other versions of the function.
        """
        return complete(forget(function, args, kwargs, blocking))

    def forget_all(self, function: Callable[..., object]) -> None:
        """Removes all results of a memoized function. The runs that have already begun store nothing."""
        complete(forget_all(function, blocking))

    def backup(self, file: str | os.PathLike[str]) -> Backup:
        """Writes the whole map, as of one moment, to a file that `raftmap restore` reads. Writes go on."""
        return Backup(*block(self._reader().backup(os.path.abspath(file))))

    def wait_serving(self, timeout: Seconds = 60) -> None:
        """Waits until calls work, even if this machine's own disk is full or new.

        Call it when the program starts. The exception says what is missing.
        """
        block(self._client.connection().native.wait_serving(timeout))

    def wait_ready(self, timeout: Seconds = 60) -> None:
        """Waits until calls work, and after `start` until the next machine may be stopped or replaced.

        This machine's member then votes and has caught up, and the cluster tolerates a failure, which two
        members never do. A sole member is exempt. The exception says what is missing.

        At the program's start, call `wait_serving` instead. This call fails while another member is down, and
        a program that then exits takes a second member out.
        """
        block(self._client.connection().native.wait_ready(timeout))

    def readiness(self) -> Readiness:
        """Checks once whether this machine's member has caught up. If not, this takes a second or more."""
        return Readiness(to_reason(block(self._observer().why_not_ready())))

    def status(self) -> Status:
        """Returns the leader, the members and the warnings of this machine's member, also without a majority."""
        return to_status(block(self._observer().status()))

    def stop_reason(self, timeout: Seconds | None = 0) -> str | None:
        """Returns why the member has stopped for good, or `None` if it has not done so within `timeout`.

        A member whose stop a restart mends is restarted, and has no such reason.
        """
        return to_reason(block(self._observer().stop_reason(timeout)))

    def metrics(self) -> dict[str, int]:
        """Returns the member's counters since its start. The names of gauges end in `_now`."""
        return block(self._observer().metrics())

    def metrics_text(self) -> str:
        """Returns the member's metrics for Prometheus. Only the process that runs a member has histograms."""
        return block(self._observer().metrics_text())

    def remove_member(self, id: int) -> None:
        """Takes member `id` out of the cluster, unless the others would be no majority. The call may be repeated."""
        block(self._writer().remove_member(id))

    def allow_member(self, id: int) -> None:
        """Lets a removed `id` join again, with a new directory."""
        block(self._writer().allow_member(id))

    def close(self) -> None:
        """Releases this handle's locks and jobs, and ends its watches. The process's last handle closes the map."""
        self._client.close()

    def __enter__(self) -> "Map[V]":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _View(Generic[V]):
    """The part of a map under a prefix and between two keys, with whole keys."""

    def __init__(
        self, mapping: Map[V], prefix: str, start: str | None, end: str | None, reverse: bool
    ) -> None:
        self._mapping = mapping
        self._prefix, self._start, self._end, self._reverse = prefix, start, end, reverse

    def __reversed__(self) -> Iterator[Any]:
        backwards: Any = type(self)(self._mapping, self._prefix, self._start, self._end, not self._reverse)
        yield from backwards

    def _covers(self, key: object) -> bool:
        return (
            isinstance(key, str)
            and key.startswith(self._prefix)
            and (self._start is None or self._start <= key)
            and (self._end is None or key < self._end)
        )

    def __len__(self) -> int:
        return block(self._mapping._reader().count(self._prefix, self._start, self._end))

    def _pages(self, has_values: bool) -> Iterator[list[tuple[str, bytes]]]:
        reader, has_more = self._mapping._reader(), True
        listing = reader.listing(self._prefix, has_values, self._start, self._end, self._reverse)
        while has_more:
            page, has_more = block(self._mapping._next_page(listing))
            yield page

    def _pairs(self) -> Iterator[tuple[str, V]]:
        for page in self._pages(has_values=True):
            yield from self._mapping._decode_pairs(page)


class _Keys(_View[Any], KeysView[str]):
    def __contains__(self, key: object) -> bool:
        return self._covers(key) and key in self._mapping

    def __iter__(self) -> Iterator[str]:
        return (key for page in self._pages(has_values=False) for key, _ in page)


class _Items(_View[V], ItemsView[str, V]):
    def __contains__(self, pair: Any) -> bool:
        return self._covers(pair[0]) and super().__contains__(pair)

    def __iter__(self) -> Iterator[tuple[str, V]]:
        return self._pairs()


class _Values(_View[V], ValuesView[V]):
    def __contains__(self, value: object) -> bool:
        return any(found == value for found in self)

    def __iter__(self) -> Iterator[V]:
        return (value for _, value in self._pairs())
