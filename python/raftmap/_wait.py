"""Waits for a native call in asyncio. Rust wakes the event loop through a socket, and the loop polls the call."""

import asyncio
import os
from typing import TypeVar
from weakref import WeakKeyDictionary

from . import _native

T = TypeVar("T")

# The seconds after which the log names the process that a call waits for. python/src/runtime.rs has the same figure.
_SLOW_CALL = 5.0
# A read in the host ends without a wait. So that a loop of them starves no other task, one call in this many yields.
_CALLS_PER_YIELD = 64


class _Waiters:
    """The calls that wait in one event loop, by their tokens."""

    def __init__(self) -> None:
        self.wakeups = _native.Wakeups()
        self.futures: dict[int, asyncio.Future[None]] = {}
        self.last_token = 0

    def wake(self) -> None:
        for token in self.wakeups.take():
            future = self.futures.get(token)
            if future is not None and not future.done():
                future.set_result(None)


_by_loop: WeakKeyDictionary[asyncio.AbstractEventLoop, _Waiters] = WeakKeyDictionary()
# A child may have closed its parent's sockets and reused their numbers, so it must never close them.
_inherited: list[_Waiters] = []


def _forget_parent() -> None:
    _inherited.extend(_by_loop.values())
    _by_loop.clear()


os.register_at_fork(after_in_child=_forget_parent)


async def finish(call: "_native.Call[T]") -> T:
    """Returns the result of `call`. Cancelling drops the call: a write is then applied once or not at all."""
    loop = asyncio.get_running_loop()
    waiters = _by_loop.get(loop)
    if waiters is None:
        waiters = _Waiters()
        loop.add_reader(waiters.wakeups.fileno(), waiters.wake)
        _by_loop[loop] = waiters

    token = waiters.last_token = waiters.last_token + 1
    slow = None
    try:
        if token % _CALLS_PER_YIELD == 0:
            await asyncio.sleep(0)
        while (ended := call.poll(waiters.wakeups, token)) is None:
            slow = slow or loop.call_later(_SLOW_CALL, call.note_slow)
            waiters.futures[token] = loop.create_future()
            await waiters.futures[token]
        return ended[0]
    finally:
        call.cancel()
        waiters.futures.pop(token, None)
        if slow:
            slow.cancel()
