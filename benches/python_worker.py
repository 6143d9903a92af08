"""One process of benches/python.py: it opens a store in its current directory, and does what it is told.

Each line of the input names a method of `Worker` with its arguments, and each line of the output is the result.
Every store has its own loop of gets, so that none pays for a wrapper that its users would not write.
"""

import hashlib
import itertools
import json
import random
import re
import select
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from importlib import import_module
from pathlib import Path
from typing import Any, NoReturn

KEY_BYTES, VALUE_BYTES = 16, 256
# A relative path stays within the length that the address of a Unix socket may have.
REDIS_SOCKET = "redis.sock"
# These two are raftmap's defaults: the pairs in a batch of `update`, and `memory`.
BATCH_PAIRS, CACHE_BYTES = 16_384, 256 << 20
BUSY_SECONDS = 600
LOCK_SECONDS = 30

# The key is a `str` or `bytes`, whichever the store takes without a conversion.
Pair = tuple[Any, bytes]


def batches(pairs: Iterable[Pair], size: int = BATCH_PAIRS) -> Iterator[list[Pair]]:
    rest = iter(pairs)
    while batch := list(itertools.islice(rest, size)):
        yield batch


def wrong(key: object) -> NoReturn:
    raise SystemExit(f"the store has a wrong value for {key!r}")


class Store(ABC):
    """An engine that syncs every write. It imports its library itself, so that a process holds no other."""

    has_bytes_keys = False
    cache_bytes = CACHE_BYTES
    handle: Any

    @abstractmethod
    def load(self, pairs: Iterable[Pair]) -> None: ...

    def set(self, key: Any, value: bytes) -> None:
        self.handle.set(key, value)

    def check(self, pairs: Iterable[Pair]) -> None:
        """Gets each key, and compares its value."""
        get = self.handle.get
        for key, value in pairs:
            if get(key) != value:
                wrong(key)

    def get_all(self, keys: Iterable[Any]) -> None:
        """Gets each key, which must exist."""
        get = self.handle.get
        for key in keys:
            if len(get(key)) != VALUE_BYTES:
                wrong(key)

    def view_reads(self) -> int:
        return 0

    def calls(self) -> dict[str, Callable[[], object]]:
        """Returns single calls that write, by name."""
        return {}


class Raftmap(Store):
    def __init__(self) -> None:
        self.handle = import_module("raftmap").open("map", values="bytes", memory=self.cache_bytes)

    def load(self, pairs: Iterable[Pair]) -> None:
        self.handle.update(pairs)

    def view_reads(self) -> int:
        return int(self.handle._client.handle.view_reads())

    def calls(self) -> dict[str, Callable[[], object]]:
        numbers = import_module("raftmap").open("map", memory=self.cache_bytes)
        value = random.randbytes(VALUE_BYTES)

        def lock() -> None:
            with numbers.lock("lock", ttl=LOCK_SECONDS):
                pass

        def transfer(transaction: Any) -> None:
            found = transaction.get_many(["from", "to"])
            transaction["from"] = found.get("from", 0) - 1
            transaction["to"] = found.get("to", 0) + 1

        return {
            "set": lambda: self.handle.set("key", value),
            "incr": lambda: numbers.incr("counter"),
            "lock": lock,
            "transaction": lambda: numbers.transact(transfer),
        }


class Lmdb(Store):
    has_bytes_keys = True

    def __init__(self) -> None:
        self.handle = import_module("lmdb").open("lmdb", map_size=1 << 36)

    def load(self, pairs: Iterable[Pair]) -> None:
        with self.handle.begin(write=True) as transaction:
            transaction.cursor().putmulti(pairs)

    def set(self, key: Any, value: bytes) -> None:
        with self.handle.begin(write=True) as transaction:
            transaction.put(key, value)

    def check(self, pairs: Iterable[Pair]) -> None:
        # Only a new transaction sees the writes of other processes. It ends with its last reference.
        begin = self.handle.begin
        for key, value in pairs:
            if begin().get(key) != value:
                wrong(key)


class Sqlite(Store):
    UPSERT = "INSERT INTO pairs VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET value = excluded.value"

    def __init__(self) -> None:
        self.handle = import_module("sqlite3").connect("sqlite", timeout=BUSY_SECONDS, isolation_level=None)
        self.cursor = self.handle.cursor()
        self.cursor.executescript(f"""
            PRAGMA journal_mode = WAL;
            PRAGMA synchronous = FULL;
            PRAGMA cache_size = -{self.cache_bytes >> 10};
            CREATE TABLE IF NOT EXISTS pairs (key TEXT PRIMARY KEY, value BLOB) WITHOUT ROWID;
        """)

    def load(self, pairs: Iterable[Pair]) -> None:
        for batch in batches(pairs):
            self.cursor.execute("BEGIN IMMEDIATE")
            self.cursor.executemany(self.UPSERT, batch)
            self.cursor.execute("COMMIT")

    def set(self, key: Any, value: bytes) -> None:
        self.cursor.execute(self.UPSERT, (key, value))

    def check(self, pairs: Iterable[Pair]) -> None:
        execute = self.cursor.execute
        for key, value in pairs:
            if execute("SELECT value FROM pairs WHERE key = ?", (key,)).fetchone()[0] != value:
                wrong(key)

    def get_all(self, keys: Iterable[Any]) -> None:
        execute = self.cursor.execute
        for key in keys:
            if len(execute("SELECT value FROM pairs WHERE key = ?", (key,)).fetchone()[0]) != VALUE_BYTES:
                wrong(key)


class Diskcache(Store):
    def __init__(self) -> None:
        # It evicts nothing, like the others, which spares each set a search for victims.
        self.handle = import_module("diskcache").Cache(
            "cache", timeout=BUSY_SECONDS, sqlite_synchronous=2, eviction_policy="none", cull_limit=0
        )

    def load(self, pairs: Iterable[Pair]) -> None:
        with self.handle.transact():
            for key, value in pairs:
                self.handle.set(key, value)


class Redis(Store):
    has_bytes_keys = True

    def __init__(self) -> None:
        # A connection of its own spares each call the pool.
        self.handle = import_module("redis").Redis(
            unix_socket_path=REDIS_SOCKET, single_connection_client=True, socket_timeout=None
        )

    def load(self, pairs: Iterable[Pair]) -> None:
        for batch in batches(pairs):
            self.handle.mset(dict(batch))

    def calls(self) -> dict[str, Callable[[], object]]:
        value = random.randbytes(VALUE_BYTES)

        def lock() -> None:
            with self.handle.lock("lock", timeout=LOCK_SECONDS):
                pass

        def transfer(pipeline: Any) -> None:
            source, target = pipeline.mget("from", "to")
            pipeline.multi()
            pipeline.mset({"from": int(source or 0) - 1, "to": int(target or 0) + 1})

        return {
            "set": lambda: self.handle.set(b"key", value),
            "incr": lambda: self.handle.incr(b"counter"),
            "lock": lock,
            "transaction": lambda: self.handle.transaction(transfer, "from", "to"),
        }


STORES: dict[str, type[Store]] = {
    "raftmap": Raftmap,
    "py-lmdb": Lmdb,
    "sqlite3": Sqlite,
    "diskcache": Diskcache,
    "redis-py": Redis,
}


class Worker:
    """The steps of the benchmarks. A `prepare_` step makes the pairs, so that the measured step only uses them."""

    store: Store
    prepared: list[Pair]
    gets: Iterator[list[Pair]]
    # Runs of keys to get, or to set if the run has values.
    steps: list[tuple[list[str], list[bytes]]]
    calls: dict[str, Callable[[], object]] | None = None

    def pairs(self, numbers: Iterable[int], version: bytes = b"") -> Iterator[Pair]:
        """Generates pairs whose values follow from their keys, and do not compress."""
        for number in numbers:
            key = b"%0*d" % (KEY_BYTES, number)
            value = hashlib.shake_128(key + version).digest(VALUE_BYTES)
            yield key if self.store.has_bytes_keys else key.decode(), value

    def import_from(self, folder: str) -> None:
        sys.path.insert(0, folder)

    def set_cache_bytes(self, count: int) -> None:
        Store.cache_bytes = count

    def open(self, engine: str) -> None:
        self.store = STORES[engine]()

    def close(self) -> None:
        self.store.handle.close()

    def fill(self, count: int) -> None:
        self.store.load(self.pairs(range(count)))

    def prepare_load(self, count: int) -> None:
        self.prepared = list(self.pairs(range(count)))

    def load(self) -> None:
        self.store.load(self.prepared)

    def prepare_gets(self, count: int) -> None:
        shuffled = random.Random(0).sample(range(count), count)
        self.gets = itertools.cycle(list(batches(self.pairs(shuffled), 500)))

    def get_for(self, seconds: float) -> int:
        """Returns the number of gets."""
        count, end = 0, time.monotonic() + seconds
        while not count or time.monotonic() < end:
            batch = next(self.gets)
            self.store.check(batch)
            count += len(batch)
        return count

    def prepare_sets(self, numbers: list[int]) -> None:
        # The values are new, because SQLite skips the write of an equal one.
        self.prepared = list(self.pairs(numbers, b"new"))

    def set(self) -> float:
        """Returns the seconds of the longest set."""
        longest = 0.0
        for key, value in self.prepared:
            start = time.perf_counter()
            self.store.set(key, value)
            longest = max(longest, time.perf_counter() - start)
        return longest

    def set_steadily(self, keys: int, per_second: int) -> None:
        """Overwrites random keys at this pace, until the next step arrives."""
        due = time.monotonic()
        while not select.select([sys.stdin], [], [], max(0, due - time.monotonic()))[0]:
            self.prepare_steps([(True, random.randrange(keys))])
            self.take_steps()
            due += 1 / per_second

    def prepare_steps(self, steps: list[tuple[bool, int]]) -> None:
        self.steps = []
        for writes, run in itertools.groupby(steps, key=lambda step: step[0]):
            keys = [f"{number:0{KEY_BYTES}}" for _, number in run]
            self.steps.append((keys, [random.randbytes(VALUE_BYTES) for _ in keys if writes]))

    def take_steps(self) -> None:
        for keys, values in self.steps:
            if values:
                for key, value in zip(keys, values, strict=True):
                    self.store.set(key, value)
            else:
                self.store.get_all(keys)

    def view_reads(self) -> int:
        return self.store.view_reads()

    def call(self, name: str, count: int) -> None:
        self.calls = self.calls or self.store.calls()
        call = self.calls[name]
        for _ in range(count):
            call()

    def check_prepared(self) -> None:
        self.store.check(self.prepared)

    def check_at_random(self, count: int) -> None:
        """Gets as many pairs as the store has, and keeps none in memory."""
        choose = random.Random(0).randrange
        self.store.check(self.pairs(choose(count) for _ in range(count)))

    def peak_bytes(self) -> int:
        (kib,) = re.findall(r"^VmHWM:\s*(\d+) kB", Path("/proc/self/status").read_text(), re.MULTILINE)
        return int(kib) << 10


def main() -> None:
    worker = Worker()
    for line in sys.stdin:
        step, *arguments = json.loads(line)
        print(json.dumps(getattr(worker, step)(*arguments)), flush=True)


if __name__ == "__main__":
    main()
