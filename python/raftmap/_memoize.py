"""A function's results, kept in the map for all processes."""

import functools
import hashlib
import inspect
import json
import math
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar, cast

from ._errors import NotDone
from ._scope import Scope
from ._wait import finish

F = TypeVar("F", bound=Callable[..., Any])


def memoize(scope: Scope[Any], ttl: float, name: str | None) -> Callable[[F], F]:
    if not isinstance(ttl, (int, float)):
        raise TypeError(
            "memoize needs a ttl in seconds, because nothing is evicted: write @m.memoize(ttl=300)"
        )
    if not 0 < ttl < math.inf:
        raise ValueError("a ttl must be a finite number of seconds above 0")

    def decorate(function: F) -> F:
        key_for = _key_function(function, name)

        def may_store() -> bool:
            return not (scope._client.read_only or scope._is_within_transaction())

        # A miss returns the decoded value too, so that a tuple is never a list only from the second call on.
        def cached(*args: Any, **kwargs: Any) -> Any:
            key = key_for(args, kwargs)
            data = scope._reader().get_blocking(key)
            if data is None:
                data = scope._encoding.dumps(function(*args, **kwargs))
                if may_store():
                    with _warning_if_refused(key):
                        scope._writer().set(key, data, ttl).wait()
            return scope._decode(key, data)

        async def cached_async(*args: Any, **kwargs: Any) -> Any:
            key = key_for(args, kwargs)
            data = await finish(scope._reader().get(key))
            if data is None:
                data = scope._encoding.dumps(await function(*args, **kwargs))
                if may_store():
                    with _warning_if_refused(key):
                        await finish(scope._writer().set(key, data, ttl))
            return scope._decode(key, data)

        wrapper = cached_async if inspect.iscoroutinefunction(function) else cached
        return cast(F, functools.wraps(function)(wrapper))

    return decorate


def _key_function(function: Callable[..., Any], name: str | None) -> Callable[[Any, Any], str]:
    """Returns the function that gives the key for a call's positional and keyword arguments."""
    if name is None:
        qualified = getattr(function, "__qualname__", "<lambda>")
        if qualified.endswith("<lambda>") or inspect.ismethod(function):
            raise TypeError("a lambda or a bound method has no name of its own: pass name= to memoize")
        # A spawned worker imports the main module under another name.
        name = f"{function.__module__.replace('__mp_main__', '__main__')}.{qualified}"
    signature = inspect.signature(function)

    def key_for(args: Any, kwargs: Any) -> str:
        call = signature.bind(*args, **kwargs)
        call.apply_defaults()
        try:
            arguments = json.dumps(call.arguments, sort_keys=True)
            _check_dict_keys(call.arguments)
        except TypeError as error:
            raise TypeError(f"memoize needs the arguments of {name} as JSON: {error}") from None
        return f"memoize/{name}/{hashlib.sha256(arguments.encode()).hexdigest()}"

    return key_for


def _check_dict_keys(value: object) -> None:
    """Refuses keys that JSON turns into strings, because `{1: x}` would get the result of `{"1": x}`."""
    if isinstance(value, dict):
        if not all(isinstance(key, str) for key in value):
            raise TypeError("the keys of a dict must be str")
        value = list(value.values())
    if isinstance(value, (list, tuple)):
        for item in value:
            _check_dict_keys(item)


@contextmanager
def _warning_if_refused(key: str) -> Iterator[None]:
    """Lets the caller have a result that is too large, or that the map has no space for."""
    try:
        yield
    except NotDone as error:
        function = key.rpartition("/")[0]
        warnings.warn(f"a result of {function} was not stored: {error}", RuntimeWarning, stacklevel=4)
