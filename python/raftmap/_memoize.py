"""A function's results, kept in the map for all processes.

A caller that misses takes a lock of the result's name, and looks again before it runs the function. Many callers
that miss together therefore cause one run. If that caller dies, its lock expires and the next one runs. If its
run has no result that can be stored, it leaves a mark, and those who have waited all run at once.
"""

import functools
import hashlib
import inspect
import json
import math
import uuid
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any, TypeVar, cast

from . import _native
from ._errors import Error, NotDone, warn_caller
from ._function_names import MEMO_ATTRIBUTE, Indistinct, class_name, distinction_of, is_local, name_of
from ._lock import AsyncLocking, Locking
from ._scope import Scope
from ._values import Seconds
from ._wait import block, finish

F = TypeVar("F", bound=Callable[..., Any])
KeyFunction = Callable[..., object] | None

# How long the others wait after the death of the caller that runs the function.
_LOCK_TTL = 5.0
# How long a caller waits for another's run before it runs the function too. That run may be waiting for it.
_WAIT_SECONDS = 300.0
# The start of the distinction of a function that shares nothing.
_UNSHARED = "unshared "


class Memo:
    """The results of one function."""

    def __init__(
        self,
        scope: Scope[Any],
        function: Callable[..., Any],
        ttl: Seconds,
        name: str | None,
        key: KeyFunction,
    ) -> None:
        self.scope = scope
        self._function = function
        self._ttl = ttl
        self._key = key
        self._name = name_of(function) if name is None else name
        self._signature = inspect.signature(function)
        self.prefix = f"memoize/{self._name}/"
        self._distinction = self._at_decoration = self._find_distinction() if name is None else ""
        self._awaits_first_call = name is None and is_local(function)

    def _find_distinction(self) -> str:
        try:
            return distinction_of(self._function)
        except Indistinct as why:
            warn_caller(
                f"memoize cannot tell {self._name} from other functions, because {why}: its results are not "
                "shared with other processes unless you pass name="
            )
            return _UNSHARED + uuid.uuid4().hex

    def key_for(self, args: Any, kwargs: Any) -> str:
        if self._awaits_first_call:
            # A variable that the function closes over may have got its value after the decoration.
            if not self._at_decoration.startswith(_UNSHARED):
                self._distinction = self._at_decoration + self._find_distinction()
            self._awaits_first_call = False

        call = self._signature.bind(*args, **kwargs)
        call.apply_defaults()
        arguments = self._key(*call.args, **call.kwargs) if self._key else call.arguments
        try:
            if not self._key:
                arguments = {name: _as_json(name, value) for name, value in call.arguments.items()}
            text = json.dumps(arguments, sort_keys=True)
            _check_dict_keys(arguments)
        except (TypeError, ValueError, RecursionError) as error:
            if self._key:
                raise TypeError(f"the key function of {self._name} must return JSON: {error}") from None
            advice = "pass key=, a function that gives the JSON by which two calls differ"
            raise TypeError(
                f"memoize needs the arguments of {self._name} as JSON: {error}; {advice}"
            ) from None
        return self.prefix + hashlib.sha256((self._distinction + text).encode()).hexdigest()

    # A miss returns the decoded value too, so that a tuple is never a list only from the second call on.
    def call(self, args: Any, kwargs: Any) -> Any:
        key = self.key_for(args, kwargs)
        data = self.scope._reader().get_blocking(key)
        if data is None and not self._may_store():
            data = self.scope._encoding.dumps(self._function(*args, **kwargs))
        elif data is None:
            data = self._run_once(key, args, kwargs)
        return self.scope._decode(key, data)

    async def call_async(self, args: Any, kwargs: Any) -> Any:
        key = self.key_for(args, kwargs)
        data = await finish(self.scope._reader().get(key))
        if data is None and not self._may_store():
            data = self.scope._encoding.dumps(await self._function(*args, **kwargs))
        elif data is None:
            data = await self._run_once_async(key, args, kwargs)
        return self.scope._decode(key, data)

    def _may_store(self) -> bool:
        return not (self.scope._client.read_only or self.scope._is_within_transaction())

    def _run_once(self, key: str, args: Any, kwargs: Any) -> bytes:
        handle, lock = self.scope._writer(), Locking(self.scope, key, _LOCK_TTL, _WAIT_SECONDS)
        try:
            # The lock only saves work, so the caller does without one that cannot be had, or that it holds
            # already. Unlike a wait, the first attempt does not outlast an outage.
            with suppress(Error, RuntimeError):
                if not lock.acquire(blocking=False) and lock.acquire() and block(handle.is_marked(key)):
                    lock.release()

            data = handle.get_blocking(key)
            try:
                if data is None:
                    data = self.scope._encoding.dumps(self._function(*args, **kwargs))
                    block(handle.set(key, data, self._ttl))
            except Exception as error:  # noqa: BLE001 - `_unstored` raises it.
                with suppress(Error):
                    block(handle.mark(key, _LOCK_TTL))
                return self._unstored(data, error)
            return data
        finally:
            with suppress(Error, RuntimeError):
                lock.release()

    async def _run_once_async(self, key: str, args: Any, kwargs: Any) -> bytes:
        handle, lock = self.scope._writer(), AsyncLocking(self.scope, key, _LOCK_TTL, _WAIT_SECONDS)
        try:
            with suppress(Error, RuntimeError):
                has_waited = not await lock.acquire(blocking=False) and await lock.acquire()
                if has_waited and await finish(handle.is_marked(key)):
                    await lock.release()

            data = await finish(handle.get(key))
            try:
                if data is None:
                    data = self.scope._encoding.dumps(await self._function(*args, **kwargs))
                    await finish(handle.set(key, data, self._ttl))
            except Exception as error:  # noqa: BLE001 - `_unstored` raises it.
                with suppress(Error):
                    await finish(handle.mark(key, _LOCK_TTL))
                return self._unstored(data, error)
            return data
        finally:
            with suppress(Error, RuntimeError):
                await lock.release()

    def _unstored(self, data: bytes | None, error: Exception) -> bytes:
        """Lets the caller have a result that is too large, or that the map has no space for. Raises otherwise."""
        if data is None or not isinstance(error, NotDone):
            raise error
        warn_caller(f"a result of memoize/{self._name} was not stored: {error}")
        return data


def memoize(scope: Scope[Any], ttl: Seconds, name: str | None, key: KeyFunction) -> Callable[[F], F]:
    seconds = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
    if not isinstance(seconds, (int, float)):
        raise TypeError(
            "memoize needs a ttl in seconds, because nothing is evicted: write @m.memoize(ttl=300)"
        )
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


def forget(function: Callable[..., Any], args: tuple[Any, ...], kwargs: Any) -> "_native.Call[bool]":
    """Returns the call that removes the result of `function` for these arguments."""
    memo = _memo_of(function)
    if inspect.ismethod(function):
        args = function.__self__, *args
    return memo.scope._writer().delete(memo.key_for(args, kwargs))


def forget_all(function: Callable[..., Any]) -> "_native.Call[int]":
    memo = _memo_of(function)
    return memo.scope._writer().clear(memo.prefix)


def _memo_of(function: Callable[..., Any]) -> Memo:
    memo = getattr(function, MEMO_ATTRIBUTE, None)
    if not isinstance(memo, Memo):
        raise TypeError(f"{function!r} is no result of memoize")
    return memo


def _as_json(parameter: str, argument: object) -> object:
    is_plain = argument is None or type(argument) in (bool, int, float, str, list, tuple, dict)
    return _class_and_state(argument) if parameter in ("self", "cls") and not is_plain else argument


def _class_and_state(receiver: object) -> object:
    """Describes the `self` or `cls` of a method. Two objects of one class with equal attributes share results."""
    if inspect.isclass(receiver):
        return {"class": class_name(receiver)}

    # This has all that a pickle would keep, also of a class with slots, and raises if some state is hidden.
    reduced = receiver.__reduce_ex__(2)
    if isinstance(reduced, str):
        return [_class_and_state(type(receiver)), reduced]
    arguments = [argument for argument in reduced[1] if argument is not type(receiver)]
    state = [arguments, reduced[2:3], [list(items) for items in reduced[3:5] if items]]
    _check_dict_keys(state)
    return [_class_and_state(type(receiver)), state]


def _check_dict_keys(value: object) -> None:
    """Refuses keys that JSON turns into strings, because `{1: x}` would get the result of `{"1": x}`."""
    if isinstance(value, dict):
        if not all(isinstance(key, str) for key in value):
            raise TypeError("the keys of a dict must be str")
        value = list(value.values())
    if isinstance(value, (list, tuple)):
        for item in value:
            _check_dict_keys(item)
