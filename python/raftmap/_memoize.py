"""A function's results, kept in the map's hidden keys for all processes.

A call gets a stored result only if its own run would have made the same of the same inputs. In any doubt, it runs
the function. `_call_keys.py` says which calls are the same, `_results.py` which results can be stored, and
`_miss.py` how callers take turns.
"""

import functools
import inspect
import math
from collections.abc import Callable
from datetime import timedelta
from typing import Any, TypeVar, cast

from ._call_keys import CallKeys, KeyFunction
from ._descriptions import MEMO_ATTRIBUTE
from ._errors import Error, warn_caller
from ._miss import Miss, blocking, complete, enclosing_misses
from ._results import decode, encode, is_ticket
from ._scope import MISSING, Scope, Wait
from ._values import Seconds
from ._wait import finish

F = TypeVar("F", bound=Callable[..., Any])


class Memo:
    """The results of one function."""

    def __init__(
        self, scope: Scope[Any], function: Callable[..., Any], ttl: float, name: str | None, key: KeyFunction
    ) -> None:
        self.scope = scope
        self.keys = CallKeys(function, name, key, scope._values)
        self._function = function
        self._ttl = ttl

    def call(self, args: Any, kwargs: Any) -> Any:
        key = self.keys.key_for(args, kwargs)
        if key is None:
            return self._function(*args, **kwargs)
        result = decode(self.scope._encoding, self.scope._handle().hidden().get_blocking(key))
        if result is not MISSING:
            return result

        enclosing = enclosing_misses.get()
        run = _Run(self, key, blocking)
        try:
            result = complete(run.begin())
            if result is MISSING:
                enclosing_misses.set((*enclosing, run.miss))
                result = self._function(*args, **kwargs)
                complete(run.store(result, args, kwargs))
            complete(run.miss.release())
        except Exception:
            complete(run.fail())
            raise
        finally:
            # A traceback may keep the lock alive after Ctrl-C.
            run.miss.abandon()
            enclosing_misses.set(enclosing)
        return result

    async def call_async(self, args: Any, kwargs: Any) -> Any:
        key = self.keys.key_for(args, kwargs)
        if key is None:
            return await self._function(*args, **kwargs)
        result = decode(self.scope._encoding, await finish(self.scope._handle().hidden().get(key)))
        if result is not MISSING:
            return result

        enclosing = enclosing_misses.get()
        run = _Run(self, key, finish)
        try:
            result = await run.begin()
            if result is MISSING:
                enclosing_misses.set((*enclosing, run.miss))
                result = await self._function(*args, **kwargs)
                await run.store(result, args, kwargs)
            await run.miss.release()
        except Exception:
            await run.fail()
            raise
        finally:
            run.miss.abandon()
            enclosing_misses.set(enclosing)
        return result


class _Run:
    """The steps around one run of a function. If the map cannot take its result, the caller still gets it."""

    def __init__(self, memo: Memo, key: str, wait: Wait) -> None:
        self.miss = Miss(memo.scope, key, wait)
        self._memo = memo
        self._key = key
        self._wait = wait
        self._may_store = False

    async def begin(self) -> Any:
        """Returns the result of another caller's run, or `MISSING`."""
        scope = self._memo.scope
        if scope._client.read_only or scope._is_within_transaction():
            return MISSING
        try:
            result = await self.miss.begin(self._memo._ttl)
        except Error as error:
            self._warn(error)
            return MISSING
        self._may_store = True
        return result

    async def store(self, result: object, args: Any, kwargs: Any) -> None:
        if not self._may_store:
            return
        try:
            if self._memo.keys.key_for(args, kwargs) != self._key:
                raise ValueError(
                    "its arguments, or the variables that it closes over, changed while it ran: if that does "
                    "not affect the result, pass key= for an argument or name= for a variable"
                )
            await self.miss.store(encode(self._memo.scope._encoding, result), self._memo._ttl)
        except Exception as error:  # noqa: BLE001 - An encoding may raise anything.
            await self.fail()
            self._warn(error)

    async def fail(self) -> None:
        if self._may_store:
            self._may_store = False
            await self.miss.fail()
            await self.miss.release()

    def _warn(self, error: Exception) -> None:
        warn_caller(f"a result of memoize/{self._memo.keys.name} was not stored: {error}")


def memoize(scope: Scope[Any], ttl: Seconds, name: str | None, key: KeyFunction) -> Callable[[F], F]:
    seconds = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
    if not isinstance(seconds, (int, float)):
        raise TypeError("memoize needs a ttl in seconds: write @m.memoize(ttl=300)")
    if not 0 < seconds < math.inf:
        raise ValueError("a ttl must be a finite number of seconds above 0")
    if not (key is None or callable(key)):
        raise TypeError("key takes a function of the same arguments; name= takes a str")

    def decorate(function: F) -> F:
        if isinstance(function, (classmethod, staticmethod)):
            return cast(F, type(function)(decorate(cast(F, function.__func__))))
        memo = Memo(scope, function, seconds, name, key)

        def cached(*args: Any, **kwargs: Any) -> Any:
            return memo.call(args, kwargs)

        async def cached_async(*args: Any, **kwargs: Any) -> Any:
            return await memo.call_async(args, kwargs)

        wrapper = functools.wraps(function)(cached_async if inspect.iscoroutinefunction(function) else cached)
        setattr(wrapper, MEMO_ATTRIBUTE, memo)
        return cast(F, wrapper)

    return decorate


async def forget(function: Callable[..., Any], args: tuple[Any, ...], kwargs: Any, wait: Wait) -> bool:
    """Removes the results and tickets of `function` for such arguments. Returns whether there was a result."""
    memo = _memo_of(function)
    if inspect.ismethod(function):
        args = function.__self__, *args
    prefix, handle = memo.keys.prefix_for(args, kwargs), memo.scope._writer().hidden()
    listing, has_more, has_result = handle.listing(prefix, has_values=True), True, False
    while has_more and not has_result:
        found, has_more = await wait(listing.next_page())
        has_result = not all(is_ticket(data) for _, data in found)
    await wait(handle.clear(prefix))
    return has_result


async def forget_all(function: Callable[..., Any], wait: Wait) -> None:
    memo = _memo_of(function)
    await wait(memo.scope._writer().hidden().clear(memo.keys.prefix))


def _memo_of(function: Callable[..., Any]) -> Memo:
    memo = getattr(function, MEMO_ATTRIBUTE, None)
    if not isinstance(memo, Memo):
        raise TypeError(f"{function!r} is no result of memoize")
    return memo
