"""Waits for a native call: on a thread, in asyncio or in a greenlet.

In the last two, Rust wakes the event loop through a socket, and the waiting task or greenlet polls the call.
"""

import asyncio
import importlib
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from . import _gevent, _native
from ._errors import UnknownOutcome

T = TypeVar("T")

# The seconds after which the log names the process that a call waits for. python/src/runtime.rs has the same figure.
_SLOW_CALL = 5.0
# A read in the host ends without a wait. So that a loop of them starves no other task, one call in this many yields.
_CALLS_PER_YIELD = 64
# The seconds for which a cancellation waits for a commit, which a suspended host would delay for ever.
_CANCEL_DELAY_MAX = 5.0
# The event of a descriptor with data, for gevent and for `poll`.
_READABLE = 1


class _Waiters:
    """The calls that wait in one event loop. Each has a token, and a function that wakes its caller."""

    def __init__(self) -> None:
        self.wakeups = _native.Wakeups()
        self.wakers: dict[int, Callable[[], None]] = {}
        self.last_token = 0
        self.gevent_watcher: Any = None

    def next_token(self) -> int:
        self.last_token += 1
        return self.last_token

    def wake(self) -> None:
        for token in self.wakeups.take():
            if waker := self.wakers.get(token):
                waker()

    def __bool__(self) -> bool:
        """Whether these are the waiters of this process, and not of its parent."""
        return bool(self.wakeups)


_by_loop: WeakKeyDictionary[object, _Waiters] = WeakKeyDictionary()


def block(call: "_native.Call[T]") -> T:
    """Returns the result of `call`. An interrupt drops the call: a write is then applied once or not at all."""
    if "gevent" in sys.modules and (hub := _gevent.hub_to_yield_to()):
        return _yield_to_greenlets(call, hub)
    return call.wait()


def block_before_cancelling(call: "_native.Call[T]") -> T:
    """As `block`, but no greenlet runs meanwhile, so a gevent timeout or kill strikes only at the next yield."""
    if "gevent" in sys.modules and (hub := _gevent.hub_to_yield_to()):
        return _yield_to_greenlets(call, hub, not_before=time.monotonic() + _CANCEL_DELAY_MAX)
    return call.wait()


def _yield_to_greenlets(call: "_native.Call[T]", hub: Any, not_before: float = 0.0) -> T:
    waiters = _by_loop.get(hub)
    if not waiters:
        waiters = _by_loop[hub] = _Waiters()
        waiters.gevent_watcher = hub.loop.io(waiters.wakeups.fileno(), _READABLE)

    # A watcher that stayed active would keep gevent from seeing that all greenlets have ended.
    if not waiters.wakers:
        waiters.gevent_watcher.start(waiters.wake)
    token = waiters.next_token()
    woken = importlib.import_module("gevent.event").Event()
    waiters.wakers[token] = woken.set
    try:
        try:
            while (ended := call.poll(waiters.wakeups, token)) is None:
                if (left := not_before - time.monotonic()) > 0:
                    poll = importlib.import_module("gevent.monkey").get_original("select", "poll")()
                    poll.register(waiters.wakeups.fileno(), _READABLE)
                    poll.poll(left * 1000)
                    waiters.wake()
                elif not woken.wait(_SLOW_CALL):
                    call.note_slow()
                woken.clear()
        finally:
            call.cancel()
            del waiters.wakers[token]
            if not waiters.wakers:
                waiters.gevent_watcher.stop()
        return ended[0]
    except BaseException:
        # After Ctrl-C, a traceback keeps this frame. It must not keep a lock that the call has taken.
        ended = None
        raise


async def finish(call: "_native.Call[T]") -> T:
    """Returns the result of `call`. Cancelling drops the call: a write is then applied once or not at all."""
    loop = asyncio.get_running_loop()
    waiters = _by_loop.get(loop)
    if not waiters:
        waiters = _Waiters()
        loop.add_reader(waiters.wakeups.fileno(), waiters.wake)
        _by_loop[loop] = waiters

    def wake() -> None:
        if not woken.done():
            woken.set_result(None)

    token = waiters.next_token()
    slow = None
    try:
        try:
            if token % _CALLS_PER_YIELD == 0:
                await asyncio.sleep(0)
            while (ended := call.poll(waiters.wakeups, token)) is None:
                slow = slow or loop.call_later(_SLOW_CALL, call.note_slow)
                woken: asyncio.Future[None] = loop.create_future()
                waiters.wakers[token] = wake
                await woken
        finally:
            call.cancel()
            waiters.wakers.pop(token, None)
            if slow:
                slow.cancel()
        return ended[0]
    except BaseException:
        # After Ctrl-C, a traceback keeps this frame. It must not keep a lock that the call has taken.
        ended = None
        raise


async def finish_before_cancelling(call: "_native.Call[T]") -> T:
    """As `finish`, but a cancellation waits for the result, and strikes at the caller's next `await`."""
    loop = asyncio.get_running_loop()
    waiting = loop.create_task(finish(call))
    try:
        return await asyncio.shield(waiting)
    except asyncio.CancelledError as cancellation:
        end = loop.time() + _CANCEL_DELAY_MAX
        while not waiting.done() and loop.time() < end:
            with suppress(asyncio.CancelledError):
                await asyncio.wait([waiting], timeout=end - loop.time())

        # A task that cancels itself at once would lose its result if it returns without another `await`.
        loop.call_soon(_cancel_again, asyncio.current_task(), *cancellation.args)
        if waiting.cancel():
            raise UnknownOutcome(
                "the pop was cancelled, and its commit got no answer: read the data"
            ) from None
        return waiting.result()


def _cancel_again(task: Any, *message: object) -> None:
    if sys.version_info >= (3, 11):
        # An `asyncio.timeout` takes its cancellation back when its block ends.
        if not task.cancelling():
            return
        task.uncancel()
    task.cancel(*message)
