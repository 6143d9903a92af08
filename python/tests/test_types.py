"""Checks that the declared types describe what is there. mypy checks the public ones, with typed_use.py."""

import ast
import inspect
from pathlib import Path

import raftmap
from raftmap import _native

STUB = ast.parse(Path(raftmap.__file__).with_name("_native.pyi").read_text("utf-8"))


def declared(body):
    """Describes a stub's names: a class by its names, a function by its parameters, and the rest as `None`."""
    names = {}
    for node in body:
        match node:
            case ast.ClassDef():
                names[node.name] = declared(node.body)
            case ast.FunctionDef(decorator_list=[ast.Name(id="property")]):
                names[node.name] = None
            case ast.FunctionDef(args=arguments):
                parameters = [
                    *arguments.posonlyargs,
                    *arguments.args,
                    arguments.vararg,
                    *arguments.kwonlyargs,
                ]
                names[node.name] = [one.arg for one in parameters if one]
            case ast.AnnAssign(target=ast.Name(id=name)):
                names[name] = None
    return names


def found(owner):
    """Describes a module or a class as `declared` does."""
    names = {}
    for name, value in vars(owner).items():
        if name == "__new__":
            # A stub's class has a constructor without parameters unless it declares one.
            if parameters := inspect.signature(owner).parameters:
                names[name] = ["cls", *parameters]
        elif name == "__class_getitem__" or (name.startswith("__") and not callable(value)):
            continue
        elif inspect.isclass(value):
            names[name] = found(value)
        else:
            names[name] = list(inspect.signature(value).parameters) if callable(value) else None
    return names


def test_the_stub_has_exactly_the_classes_methods_and_parameters_of_the_native_module():
    assert declared(STUB.body) == found(_native)


def test_a_star_import_gives_every_public_class_and_function_but_open():
    public = {
        name
        for name, value in vars(raftmap).items()
        if (inspect.isclass(value) or inspect.isfunction(value))
        and value.__module__.startswith("raftmap")
        and not name.startswith("_")
    }
    internal = {
        "Client",
        "Directory",
        "Member",
        "Servers",
        "block",
        "listen_addresses",
        "with_signals_blocked",
    }
    assert set(raftmap.__all__) == public - internal - {"open"}


def test_the_package_is_marked_as_typed_and_its_generic_classes_take_a_parameter():
    assert Path(raftmap.__file__).with_name("py.typed").is_file()
    for name in (
        "Map",
        "AsyncMap",
        "Transaction",
        "AsyncTransaction",
        "Watch",
        "AsyncWatch",
        "Change",
        "Codec",
    ):
        assert getattr(raftmap, name)[int].__args__ == (int,)
