"""Work queues. The library does the work, and this module encodes the values and ends the jobs of `with` blocks."""

import traceback
import warnings
from collections.abc import Coroutine, Generator
from contextlib import suppress
from datetime import datetime, timezone
from typing import Any, Generic, NamedTuple, TypeVar

from . import _native
from ._errors import BadValue, Empty, Error
from ._scope import Scope
from ._values import Seconds, V
from ._wait import block, finish

J = TypeVar("J", bound="BaseJob[Any]")


def _reason(why: object) -> str:
    """Returns the text that a job keeps of an exception or a message."""
    if isinstance(why, BaseException):
        why = "".join(traceback.format_exception_only(type(why), why)).strip()
    return str(why).encode(errors="backslashreplace").decode()


class Counts(NamedTuple):
    """The numbers of a queue's jobs at one moment."""

    waiting: int
    """The jobs that no worker holds, whether or not they are due."""
    running: int
    failed: int


class BaseQueue(Generic[V]):
    """What the blocking and the asyncio face of a queue have in common."""

    def __init__(self, scope: Scope[V], name: str, ttl: Seconds, attempts: int) -> None:
        if not isinstance(name, str):
            raise TypeError(f"a queue's name must be a str, not {type(name).__name__}")
        if not isinstance(attempts, int) or not 1 <= attempts < 2**32:
            raise ValueError(f"attempts must be a whole number from 1 on, not {attempts!r}")
        self._scope, self._name, self._ttl, self._attempts = scope, name, ttl, attempts
        self._opened: tuple[_native.Handle | None, _native.Queue] | None = None

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self._scope, self._name, self._ttl, self._attempts)

    def __repr__(self) -> str:
        return f"<raftmap.{type(self).__name__} {self._name!r} of {self._scope!r}>"

    def _handle(self) -> _native.Queue:
        # A forked child has another connection.
        handle, opened = self._scope._handle(), self._opened
        if opened is None or opened[0] is not self._scope._client.handle:
            opened = self._opened = (
                self._scope._client.handle,
                handle.queue(self._name, self._ttl, self._attempts),
            )
        return opened[1]

    def _reader(self) -> _native.Queue:
        self._scope._reader()
        return self._handle()

    def _writer(self) -> _native.Queue:
        self._scope._writer()
        return self._handle()

    def _encode(self, value: V) -> bytes:
        return self._scope._encoding.dumps(value)

    def _decode(self, data: bytes) -> V:
        try:
            value: V = self._scope._encoding.loads(data)
        except Exception as error:
            kind = self._scope._encoding.name
            raise BadValue(
                f"cannot decode a job of {self._name!r} as {kind}: values='bytes' reads any"
            ) from error
        return value

    def _job_of(self, kind: type[J], taken: _native.Job | None, timeout: Seconds | None) -> J:
        if taken is None:
            raise Empty(f"the queue {self._name!r} had no job that was due, within timeout={timeout}")
        try:
            value = self._decode(taken.value)
        except BadValue as error:
            taken.pass_on(_reason(error.__cause__))
            raise
        return kind(self, taken, value)

    def _next_job(self, kind: type[J], taken: _native.Job | None) -> J | None:
        # An exception would seem to concern the job that is done.
        with suppress(BadValue, Empty):
            return self._job_of(kind, taken, 0)
        return None


class BaseJob(Generic[V]):
    """What the blocking and the asyncio face of a job have in common."""

    def __init__(self, queue: BaseQueue[V], taken: _native.Job, value: V) -> None:
        self._queue = queue
        self._scope = queue._scope
        self._taken = taken
        # What the end of a block need not raise, because a transaction has raised it.
        self._reported: tuple[type[Error], ...] = ()
        self.value = value
        """The value that was pushed."""
        self.attempts = taken.attempts
        """The number of this attempt, from 1."""
        taken.begin()

    def __del__(self) -> None:
        if self.held:
            text = "a job was dropped unfinished, and will run again: call `done()`, or take it in a `with` block"
            warnings.warn(text, RuntimeWarning, stacklevel=2)

    def __repr__(self) -> str:
        return f"<raftmap.{type(self).__name__} {self.value!r}, attempt {self.attempts}>"

    @property
    def held(self) -> bool:
        """Whether this worker still seems to hold the job. Only `done` is sure of that."""
        return self._taken.is_held()

    def _writer(self) -> _native.Job:
        self._scope._writer()
        return self._taken


class Job(BaseJob[V]):
    """A job that this process holds, until it ends the job, drops it or closes the map. A forked child cannot use it.

    A `with` block marks the job as done, or retries it if the block raises, unless the block has done either
    itself. Ctrl-C, `SystemExit` and a cancellation release the job instead.
    To store the job's result exactly once, call `t.done(job)` in the transaction that stores it.
    """

    def done(self) -> None:
        """Removes the job from its queue. Raises `JobLost` if it is no longer this worker's."""
        block(self._writer().done())

    def done_and_take(self) -> "Job[V] | None":
        """As `done`, but the same write takes the next job. Returns `None` if it gets none at once: go on with `take`."""
        return self._queue._next_job(Job, block(self._writer().done_and_take()))

    def retry(self, delay: Seconds | None = None, *, reason: object = "") -> None:
        """Reports a failed attempt. After its last one, the job is set aside with `reason`.

        Otherwise it comes back after `delay`. The default is about a second, and doubles with each attempt up to an hour.
        """
        block(self._writer().retry(delay, _reason(reason)))

    def release(self) -> None:
        """Gives the job back in its old place, because this worker stops. That uses no attempt."""
        block(self._writer().release())

    def fail(self, reason: object) -> None:
        """Sets the job aside without further attempts. `reason` is a text or an exception."""
        block(self._writer().fail(_reason(reason)))

    def __enter__(self) -> "Job[V]":
        self._taken.check_open()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: object, *_: object) -> None:
        try:
            if kind is None and not self._taken.was_ended():
                with suppress(*self._reported):
                    self.done()
            elif kind and issubclass(kind, Exception) and self.held:
                # The job comes back after a failed retry too, and the block's exception says more.
                with suppress(Error):
                    self.retry(reason=error)
        finally:
            self._taken.abandon(_reason(error) if isinstance(error, Exception) else None)


class AsyncJob(BaseJob[V]):
    """A `Job` for asyncio and `async with`."""

    async def done(self) -> None:
        await finish(self._writer().done())

    async def done_and_take(self) -> "AsyncJob[V] | None":
        return self._queue._next_job(AsyncJob, await finish(self._writer().done_and_take()))

    async def retry(self, delay: Seconds | None = None, *, reason: object = "") -> None:
        await finish(self._writer().retry(delay, _reason(reason)))

    async def release(self) -> None:
        await finish(self._writer().release())

    async def fail(self, reason: object) -> None:
        await finish(self._writer().fail(_reason(reason)))

    async def __aenter__(self) -> "AsyncJob[V]":
        self._taken.check_open()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: object, *_: object) -> None:
        try:
            if kind is None and not self._taken.was_ended():
                with suppress(*self._reported):
                    await self.done()
            elif kind and issubclass(kind, Exception) and self.held:
                with suppress(Error):
                    await self.retry(reason=error)
        finally:
            self._taken.abandon(_reason(error) if isinstance(error, Exception) else None)


class _Failed(Generic[V]):
    def __init__(self, queue: BaseQueue[V], failed: _native.FailedJob) -> None:
        self._queue = queue
        self._failed = failed
        self.attempts = failed.attempts
        """The attempts that the job has used."""
        self.reason = failed.reason
        """The exception or the reason of its last attempt, or else how that has ended."""
        self.failed_at = (
            None if failed.failed_at is None else datetime.fromtimestamp(failed.failed_at, timezone.utc)
        )
        """When the job was set aside, unless release 0.9.0 did that."""

    def __repr__(self) -> str:
        try:
            shown = repr(self.value)
        except BadValue:
            shown = repr(self._failed.value)
        return f"<raftmap.{type(self).__name__} {shown}, after {self.attempts} attempts: {self.reason!r}>"

    @property
    def value(self) -> V:
        """The value that was pushed. Raises `BadValue` if it cannot be decoded."""
        return self._queue._decode(self._failed.value)

    def _writer(self) -> _native.FailedJob:
        self._queue._writer()
        return self._failed


class FailedJob(_Failed[V]):
    """A job that was set aside after its last attempt. It stays until it is pushed again or discarded."""

    def push_again(self) -> bool:
        """Moves the job to the end of its queue. Returns `False` if it was pushed again or discarded before."""
        return block(self._writer().push_again())

    def discard(self) -> bool:
        """Removes the job for good. Returns `False` if it was pushed again or discarded before."""
        return block(self._writer().discard())


class AsyncFailedJob(_Failed[V]):
    """A `FailedJob` for asyncio."""

    async def push_again(self) -> bool:
        return await finish(self._writer().push_again())

    async def discard(self) -> bool:
        return await finish(self._writer().discard())


class Queue(BaseQueue[V]):
    """A work queue, which `Map.queue` returns. Each job goes to one worker, and comes back if that fails."""

    def push(self, value: V, *, delay: Seconds = 0) -> None:
        """Adds a job behind all others. No worker gets it before `delay` has passed."""
        block(self._writer().push(self._encode(value), delay))

    def take(self, timeout: Seconds | None = None) -> Job[V]:
        """Waits for the first job that is due. Raises `Empty` after `timeout`, which may be 0.

        A job that cannot be decoded raises `BadValue`. It uses no attempt, and comes back after a pause.
        """
        return self._job_of(Job, block(self._writer().take(timeout)), timeout)

    def counts(self) -> Counts:
        """Returns the numbers of waiting, running and failed jobs."""
        return Counts(*block(self._reader().counts()))

    def failed(self, limit: int = 1000) -> list[FailedJob[V]]:
        """Returns up to `limit` of the jobs that were set aside."""
        return [FailedJob(self, failed) for failed in block(self._reader().failed(limit))]


class AsyncQueue(BaseQueue[V]):
    """The calls of `Queue`, which documents them, for asyncio. A cancelled `take` loses no job."""

    async def push(self, value: V, *, delay: Seconds = 0) -> None:
        await finish(self._writer().push(self._encode(value), delay))

    def take(self, timeout: Seconds | None = None) -> "_Taking[V]":
        """Await the result, or use it in `async with`."""
        return _Taking(self._take(timeout))

    async def _take(self, timeout: Seconds | None) -> AsyncJob[V]:
        return self._job_of(AsyncJob, await finish(self._writer().take(timeout)), timeout)

    async def counts(self) -> Counts:
        return Counts(*await finish(self._reader().counts()))

    async def failed(self, limit: int = 1000) -> list[AsyncFailedJob[V]]:
        return [AsyncFailedJob(self, failed) for failed in await finish(self._reader().failed(limit))]


class _Taking(Coroutine[Any, Any, AsyncJob[V]]):
    """The coroutine of a `take`, which also enters its job in `async with`."""

    def __init__(self, take: Coroutine[Any, Any, AsyncJob[V]]) -> None:
        self._take = take

    def __await__(self) -> Generator[Any, None, AsyncJob[V]]:
        return self._take.__await__()

    def send(self, value: Any) -> Any:
        return self._take.send(value)

    def throw(self, *error: Any) -> Any:
        return self._take.throw(*error)

    def close(self) -> None:
        self._take.close()

    async def __aenter__(self) -> AsyncJob[V]:
        self._job = await self._take
        return self._job

    async def __aexit__(self, kind: type[BaseException] | None, *rest: object) -> None:
        await self._job.__aexit__(kind, *rest)
