"""Names for functions and classes that hold across processes, so that `memoize` never takes one for another.

A qualified name is not enough: two programs may both have `pricing.price`, and a deploy may edit it. So the file
that defines it counts too, with its path and its text.
"""

import hashlib
import inspect
import os
import sys
import uuid
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

# A spawned worker imports the main module under another name.
_MAIN = "__main__", "__mp_main__"

# For each path, the `__spec__` of the import that has read it, and the result of `source_of`.
_sources: dict[str, tuple[object, str | None]] = {}
_class_names: WeakKeyDictionary[type, str] = WeakKeyDictionary()
_first_class_with_name: WeakValueDictionary[str, type] = WeakValueDictionary()


def name_of(function: Callable[..., Any]) -> str:
    qualified = getattr(function, "__qualname__", "<lambda>")
    owner = getattr(function, "__self__", None)
    if qualified.endswith("<lambda>") or not (owner is None or inspect.ismodule(owner)):
        raise TypeError("a lambda, a partial or a bound method has no name of its own: pass name= to memoize")
    return f"{module_name(function.__module__)}.{qualified}"


def module_name(name: object) -> str:
    return "__main__" if name in _MAIN else str(name)


def source_of(module_globals: Mapping[str, Any]) -> str | None:
    """Returns the path of a module's file and a hash of its text, or `None` if it has no file."""
    path, spec = module_globals.get("__file__"), module_globals.get("__spec__")
    if not isinstance(path, str):
        return None

    # A deploy may replace the file under a running process, so each import reads it only once.
    if path not in _sources or _sources[path][0] is not spec:
        source = None
        with suppress(OSError):
            loader = module_globals.get("__loader__")
            text = getattr(loader, "get_data", lambda path: Path(path).read_bytes())(path)
            source = f"{os.path.realpath(path)} {hashlib.sha256(text).hexdigest()}"
        _sources[path] = spec, source
    return _sources[path][1]


def class_name(kind: type) -> str:
    """Returns a name that no other class has. Unless an import leads to the class, it holds for this process only."""
    return _class_names.get(kind) or _class_names.setdefault(kind, _new_class_name(kind))


def _new_class_name(kind: type) -> str:
    found: object = sys.modules.get(kind.__module__)
    source = source_of(getattr(found, "__dict__", {}))
    for part in kind.__qualname__.split("."):
        found = getattr(found, part, None)

    name = f"{module_name(kind.__module__)}.{kind.__qualname__} {source}"
    is_importable = found is kind and (source is not None or kind.__module__ not in _MAIN)
    if is_importable and _first_class_with_name.setdefault(name, kind) is kind:
        return name
    return uuid.uuid4().hex
