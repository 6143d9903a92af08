"""Locks that hold across all processes of a map.

Ctrl-C may strike before the first line of `__exit__`, so no Python code can promise a release. But a `with`
statement looks its `__exit__` up before it begins, and drops it when it is over, however it ends. So each statement
gets an `__exit__` of its own, and a weak reference to that calls native code, which releases what is still held.
`async with` drops its `__aexit__` before it awaits the coroutine, so the weak reference moves on to that.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import WeakValueDictionary, ref

from . import _native
from ._client import held_locks
from ._errors import from_rust
from ._scope import MISSING, Scope
from ._values import Seconds
from ._wait import block, finish

T = TypeVar("T")

# The longest that a release waits, whatever the timeouts are. It then goes on in the background. A block that was
# interrupted must end soon even if the host is stopped.
_RELEASE_SECONDS = 30.0
_RELEASE_SECONDS_AFTER_INTERRUPT = 1.0

# The locks that the caller may hold; some have been released since. A web framework may begin a block on a
# thread of its pool and then give that thread to another request, so a thread's locks go by the context.
_taken_in_context: ContextVar[tuple["ref[Lock]", ...]] = ContextVar("taken_locks", default=())
_taken_by_tasks: "WeakValueDictionary[object, Lock]" = WeakValueDictionary()

# What a program gets that calls these methods itself.
_DIRECT_METHODS = {
    "__enter__": "_enter_and_keep",
    "__aenter__": "_aenter_and_keep",
    "__exit__": "_exit",
    "__aexit__": "_aexit",
}

# Its `exit` refers weakly to the `__exit__` of the `with` statement that is about to call `__enter__`.
_beginning_statement = threading.local()


class _ExitOfStatement:
    """Gives each `with` statement an `__exit__` of its own, which no traceback keeps alive."""

    def __init__(self, of_class: Callable[..., object], of_statement: Callable[..., object]) -> None:
        self._of_class = of_class
        self._of_statement = of_statement

    def __get__(self, locking: "Locking | None", _class: object = None) -> Callable[..., object]:
        if locking is None:
            return self._of_class
        own = partial(self._of_statement, locking)
        _beginning_statement.exit = ref(own)
        return own


def _current_task() -> object:
    with suppress(RuntimeError):
        return asyncio.current_task()
    return None


def _held_in_context() -> list["Lock"]:
    return [lock for taken in _taken_in_context.get() if (lock := taken()) and lock.held]


class Lock:
    """One hold of a lock. It lasts until it is released or lost, or until its map is closed."""

    def __init__(self, locking: "Locking", token: int) -> None:
        self._locking = ref(locking)
        self._identity = locking._identity()
        self._origin = _native.Origin()
        self._thread = threading.get_ident()
        self._task = _current_task()
        # The weak reference that releases the lock once its `with` statement is over.
        self._statement: object = None
        self.token = token
        """A number that is higher for each later holder. Other systems can refuse a stale holder by it."""

    @property
    def held(self) -> bool:
        """Whether the lock still seems to be held. Only `transact(..., holding=lock)` is sure of that."""
        native = self._native_lock()
        return native is not None and native.is_held()

    def _native_lock(self) -> _native.Lock | None:
        """Returns the native lock, or `None` once it has been released."""
        locking = self._locking()
        return locking._holds.get(self) if locking else None

    def _is_callers(self) -> bool:
        # A task that has ended, such as that of a `wait_for`, has taken the lock for another.
        has_no_task = not isinstance(self._task, asyncio.Task) or self._task.done()
        return self._thread == threading.get_ident() and (has_no_task or self._task is _current_task())

    def _would_wait_for_caller(self, blocks_thread: bool) -> bool:
        """Returns whether this lock cannot be released while the caller waits."""
        if not self.held or self._thread != threading.get_ident():
            return False
        # Another task of this thread can still release the lock, if the wait lets that task run.
        return blocks_thread or self._task in (None, _current_task())


class Locking:
    """The result of `lock`: for `with` and `async with`, or for `acquire` and `release`.

    It may be used any number of times, also by several threads or tasks at once. It is not reentrant.
    `held`, `token` and `transact(holding=...)` refer to the calling thread or task.

    During an outage, or while the host is suspended, these limits apply:

    - A wait raises `Timeout` at its `timeout`. A very short wait gets a second, or the map's `timeout` if
      that is less. A wait of zero gets the map's `timeout`, or five seconds if the map has none.
    - A wait without a `timeout` outlasts the outage. But it fails if the client has never reached its
      cluster, because the addresses may be wrong.
    - A wait that fails may take another second to leave the queue.
    - A release waits for the lock's or the map's `timeout`, whichever is shorter, and for at least a second.
      The release then continues in the background.

    In the host itself, a slow disk is waited for until the map's `timeout`, even if the lock's is shorter.

    Ctrl-C at any point of a `with` or `async with` statement releases the lock. As with a lock of `threading`,
    Ctrl-C just before `release` leaves the lock held.
    """

    def __init__(self, scope: Scope[Any], name: str, ttl: Seconds, timeout: Seconds | None) -> None:
        self._scope = scope
        self._name = name
        self._ttl = ttl
        self._timeout = timeout
        self._full_name = scope._longer_prefix(name)
        # The holds that await their release. There are several only if the earlier ones have been lost.
        # Dropping this object releases them.
        self._holds: dict[Lock, _native.Lock] = {}
        self._was_taken = False

    if not TYPE_CHECKING:

        def __getattribute__(self, name: str) -> Any:
            # A program that calls `__enter__` itself may drop this object, so its lock is kept as by `acquire`.
            # A `with` statement finds `__enter__` on the class, and does not come here.
            return object.__getattribute__(self, _DIRECT_METHODS.get(name, name))

    def acquire(self, blocking: bool = True, timeout: Seconds | None = MISSING) -> bool:
        """Takes the lock, or returns `False` if it is not free: at once, or else within `timeout`.

        `timeout` is by default the one that `lock` was given. The lock is held until `release`.
        """
        return self._take(self._request(blocking, timeout, blocks_thread=True), self._keep)

    def release(self) -> None:
        """Releases the lock. Raises `LockLost` if it has ended earlier, and `RuntimeError` if it was not taken."""
        self._exit(None)

    @property
    def held(self) -> bool:
        """Whether this thread or task has taken the lock through this object, and still seems to hold it."""
        lock = self._callers_hold()
        return lock is not None and lock.held

    @property
    def token(self) -> int | None:
        """The `Lock.token` of this thread's or task's hold, or `None` if it has none."""
        lock = self._callers_hold()
        return lock.token if lock else None

    def __enter__(self) -> Lock:
        statement = vars(_beginning_statement).pop("exit", None)
        return self._take(self._request(True, MISSING, blocks_thread=True), self._or_timeout, statement)

    async def __aenter__(self) -> Lock:
        statement = vars(_beginning_statement).pop("exit", None)
        request = self._request(True, MISSING, blocks_thread=False)
        return await self._take_async(request, self._or_timeout, statement)

    def _enter_and_keep(self) -> Lock:
        self._keep(lock := Locking.__enter__(self))
        return lock

    async def _aenter_and_keep(self) -> Lock:
        self._keep(lock := await Locking.__aenter__(self))
        return lock

    def __exit__(self, raised: type[BaseException] | None, *_: object) -> None:
        # While a traceback keeps this frame and its `release`, it also keeps the lock's weak reference.
        lock = self._hold_to_release()
        if release := self._release(lock, raised):
            self._report(block(release), raised)

    async def __aexit__(self, raised: type[BaseException] | None, *_: object) -> None:
        await self._release_async(self._hold_to_release(), raised)

    def _aexit_of_statement(self, raised: type[BaseException] | None, *_: object) -> Awaitable[None]:
        lock = self._hold_to_release()
        native, releasing = self._holds[lock], None
        try:
            releasing = self._release_async(lock, raised)
            lock._statement = ref(releasing, native.abandon)
            return releasing
        except BaseException:
            native.abandon(None)
            if releasing:
                releasing.close()
            raise

    async def _release_async(self, lock: Lock, raised: type[BaseException] | None) -> None:
        if release := self._release(lock, raised):
            self._report(await finish(release), raised)

    _exit, _aexit = __exit__, __aexit__
    if not TYPE_CHECKING:
        __exit__ = _ExitOfStatement(_exit, _exit)
        __aexit__ = _ExitOfStatement(_aexit, _aexit_of_statement)

    def _callers_hold(self) -> Lock | None:
        return next(filter(Lock._is_callers, [*self._holds][::-1]), None)

    def _identity(self) -> object:
        return id(self._scope._client.connection()), self._full_name

    def _request(
        self, waits: bool, timeout: Seconds | None, blocks_thread: bool
    ) -> "_native.Call[_native.Lock | None]":
        handle = self._scope._writer()
        if not waits:
            return handle.lock(self._name, self._ttl, 0)

        identity = self._identity()
        taken = [lock for lock in _held_in_context() if lock._identity == identity]
        if of_task := _taken_by_tasks.get(identity):
            taken.append(of_task)
        if any(lock._would_wait_for_caller(blocks_thread) for lock in taken):
            raise RuntimeError(
                f"this thread or task holds the lock {self._full_name!r}, and would wait for itself"
            )
        # As for a lock of `threading`, -1 means no limit.
        limit = self._timeout if timeout is MISSING else None if timeout == -1 else timeout
        return handle.lock(self._name, self._ttl, limit)

    def _take(
        self,
        request: "_native.Call[_native.Lock | None]",
        result_of: Callable[[Lock | None], T],
        statement: "ref[object] | None" = None,
    ) -> T:
        """Waits for the lock, and returns `result_of` it. A caller that gets an exception does not hold it."""
        native = None
        try:
            native = block(request)
            return result_of(self._hold(native, statement))
        except BaseException:
            if native:
                native.abandon(None)
            raise

    async def _take_async(
        self,
        request: "_native.Call[_native.Lock | None]",
        result_of: Callable[[Lock | None], T],
        statement: "ref[object] | None" = None,
    ) -> T:
        native = None
        try:
            native = await finish(request)
            return result_of(self._hold(native, statement))
        except BaseException:
            if native:
                native.abandon(None)
            raise

    def _hold(self, native: _native.Lock | None, statement: "ref[object] | None") -> Lock | None:
        if native is None:
            return None

        lock = Lock(self, native.token)
        # A variable would let a traceback keep the statement's `__exit__` alive.
        if statement and statement():
            lock._statement = ref(statement(), native.abandon)
        if lock._task:
            _taken_by_tasks[lock._identity] = lock
        else:
            _taken_in_context.set(tuple(map(ref, [*_held_in_context(), lock])))
        self._was_taken = True
        self._holds[lock] = native
        return lock

    def _keep(self, lock: Lock | None) -> bool:
        """Keeps `lock` held, whatever the program keeps."""
        if lock:
            held_locks[self, lock] = self._scope._client
        return lock is not None

    def _or_timeout(self, lock: Lock | None) -> Lock:
        if lock is None:
            unit = "s" if isinstance(self._timeout, (int, float)) else ""
            raise from_rust(
                "Timeout", f'the lock "{self._full_name}" was not free within {self._timeout}{unit}', True
            )
        return lock

    def _hold_to_release(self) -> Lock:
        # A lock may be released by another thread than the one that took it.
        lock = self._callers_hold() or next(iter([*self._holds][::-1]), None)
        if lock is None:
            raise RuntimeError(f"the lock {self._full_name!r} has not been acquired through this object")
        return lock

    def _release(self, lock: Lock, raised: type[BaseException] | None) -> "_native.Call[bool] | None":
        """Returns the call that releases `lock`, or `None` in a forked child, where the lock is the parent's."""
        native = self._holds.pop(lock, None)
        held_locks.pop((self, lock), None)
        if native is None or lock._origin.is_ancestor():
            return None

        is_interrupt = raised is not None and not issubclass(raised, Exception)
        return native.release(_RELEASE_SECONDS_AFTER_INTERRUPT if is_interrupt else _RELEASE_SECONDS)

    def _report(self, was_held: bool, raised: type[BaseException] | None) -> None:
        if not was_held and raised is None:
            message = (
                f"the lock {self._full_name!r} was lost during the block, as by a pause longer than its ttl or "
                "a close of the map: another process may have run meanwhile"
            )
            raise from_rust("LockLost", message, False)


class AsyncLocking(Locking):
    """The result of `AsyncMap.lock`, whose `acquire` and `release` are awaited."""

    async def acquire(  # type: ignore[override]
        self, blocking: bool = True, timeout: Seconds | None = MISSING
    ) -> bool:
        return await self._take_async(self._request(blocking, timeout, blocks_thread=False), self._keep)

    async def release(self) -> None:  # type: ignore[override]
        await self.__aexit__(None)


# What `transact` takes as `holding`.
Holding = Lock | Locking | None
