"""The key under which the result of a memoized call is kept: `memoize/NAME/OUTLINE/DETAIL`.

- `NAME` is the function's qualified name, or the `name` that the program has chosen.
- `OUTLINE` is a hash of the arguments that ignores their exact classes and the order of dicts.
- `DETAIL` is a hash of all that may change the result: the exact arguments, the function, and the encoding.

A call needs the whole key to match. `forget` removes all keys with its outline, so it also reaches the results of
a worker that runs other code.
"""

import inspect
import uuid
from collections.abc import Callable
from types import FunctionType
from typing import Any

from ._descriptions import Describer, FunctionDescriber, Indescribable, digest, outline
from ._errors import warn_caller
from ._function_names import name_of, source_of

KeyFunction = Callable[..., object] | None

_ANY_ARGUMENTS = inspect.signature(lambda *args, **kwargs: None)

# By a function's name and source, the gaps in the first description that had any. The others must have the same.
_first_gaps: dict[tuple[str, str | None], list[object]] = {}


class CallKeys:
    """Makes the keys of one function's calls."""

    def __init__(
        self, function: Callable[..., Any], name: str | None, key: KeyFunction, values: object
    ) -> None:
        self.name = name_of(function) if name is None else name
        self.prefix = f"memoize/{self.name}/"
        self._key = key
        self._identity = _Identity(function, self.name) if name is None else None
        self._encoding = digest(FunctionDescriber(allows_gaps=True).describe(values))

        self._signature = inspect.signature(function)
        parameters = self._signature.parameters.values()
        is_positional = all(one.kind <= one.POSITIONAL_OR_KEYWORD for one in parameters)
        self._positional = list(self._signature.parameters) if is_positional else None
        # A decorator shows the signature of what it wraps, but may have other defaults, or treat keywords apart.
        self._is_wrapper = hasattr(function, "__wrapped__") or hasattr(function, "__signature__")

    def prefix_for(self, args: Any, kwargs: Any) -> str:
        """Returns the start of the keys of all calls with such arguments."""
        return self._describe_arguments(args, kwargs)[0]

    def key_for(self, args: Any, kwargs: Any) -> str | None:
        """Returns the key of a call, or `None` if the function's closure cannot be described."""
        prefix, arguments = self._describe_arguments(args, kwargs)
        function = self._identity.now() if self._identity else ""
        if function is None:
            return None
        passing = (len(args), *kwargs) if self._is_wrapper else None
        return prefix + digest((arguments, passing, function, self._encoding))

    def _describe_arguments(self, args: Any, kwargs: Any) -> tuple[str, object]:
        if self._key:
            call = self._bind(args, kwargs)
            arguments = {"key": self._key(*call.args, **call.kwargs)}
        elif self._positional is not None and len(args) == len(self._positional) and not kwargs:
            arguments = dict(zip(self._positional, args, strict=True))
        else:
            arguments = self._bind(args, kwargs).arguments

        describer, exact, rough = Describer(), [], []
        for parameter, value in arguments.items():
            try:
                exact.append((parameter, describer.describe(value, parameter in ("self", "cls"))))
                rough.append(outline(value))
            except Indescribable as what:
                raise self._refusal(parameter, f"it has {what}") from None
            except RecursionError:
                raise self._refusal(parameter, "it contains itself, or is nested too deeply") from None
        return f"{self.prefix}{digest(rough)}/", exact

    def _bind(self, args: Any, kwargs: Any) -> inspect.BoundArguments:
        try:
            call = self._signature.bind(*args, **kwargs)
        except TypeError:
            if not self._is_wrapper:
                raise
            call = _ANY_ARGUMENTS.bind(*args, **kwargs)
        call.apply_defaults()
        return call

    def _refusal(self, parameter: str, why: str) -> TypeError:
        if self._key:
            return TypeError(f"the key function of {self.name} must return JSON values, but {why}")
        return TypeError(
            f"memoize cannot compare the argument {parameter!r} of {self.name}, because {why}: pass key=, a "
            "function that returns the JSON values by which two calls differ"
        )


class _Identity:
    """Tells a function from all others of its name, and from itself with other closed-over values."""

    def __init__(self, function: Callable[..., Any], name: str) -> None:
        self._function = function
        self._name = name
        # What a function at the top of a module closes over belongs to its decorators. Their locks and
        # connections are like the module's variables, which no description has either.
        self._is_top_level = "<locals>" not in name

        inner = inspect.unwrap(function)
        self._source = source_of(getattr(inner, "__globals__", {}))
        self._private = ""
        if self._source is None and isinstance(inner, FunctionType):
            self._private = uuid.uuid4().hex
            warn_caller(
                f"memoize cannot tell {name} from other functions, because it is in no file: its results are "
                "not shared with other processes unless you pass name="
            )

        self._fixed: str | None = None
        if self._is_top_level and isinstance(function, FunctionType) and not function.__closure__:
            self._fixed = self.now()

    def now(self) -> str | None:
        """Returns a hash of the function as it is now, or warns and returns `None` if there can be none."""
        if self._fixed:
            return self._fixed

        describer = FunctionDescriber(allows_gaps=self._is_top_level)
        try:
            found = digest((self._private, describer.describe_callee(self._function)))
        except Indescribable as what:
            return self._give_up(f"it closes over {what}")
        except (RecursionError, RuntimeError):
            return self._give_up("it closes over data that contains itself, or that another thread changes")

        if describer.gaps:
            first = _first_gaps.setdefault((self._name, self._source), describer.gaps)
            if list(map(id, first)) != list(map(id, describer.gaps)):
                return self._give_up("it may differ from another function of its name in hidden state")
        return found

    def _give_up(self, why: str) -> str | None:
        warn_caller(
            f"memoize runs {self._name} at every call, because {why}: pass name= if the function's result "
            "depends only on its arguments"
        )
        return None
