"""Every public name can be imported, is documented, and is known by its public path.

CI compares the names and their signatures with earlier releases.
"""

from __future__ import annotations

import ast
import inspect
import typing
from collections.abc import Iterator

import pytest

import rpcnet
import rpcnet.ext.sync

pytestmark = pytest.mark.quick


def members(kind: type) -> Iterator[tuple[str, object]]:
    """Yield the public functions and properties that a class defines itself, private bases included."""
    for owner in kind.__mro__:
        if owner.__module__.partition(".")[0] != "rpcnet":
            continue
        for name, value in vars(owner).items():
            function = value.__func__ if isinstance(value, (classmethod, staticmethod)) else value
            if not name.startswith("_") and (inspect.isfunction(function) or isinstance(function, property)):
                yield f"{owner.__name__}.{name}", function


def undocumented(name: str, value: object) -> list[str]:
    """Return the names of an object and its public members that have no docstring of their own."""
    parts = [(name, value), *(members(value) if isinstance(value, type) else ())]
    return [part for part, thing in parts if not (thing.__doc__ or "").strip()]


def test_every_public_name_can_be_imported_once() -> None:
    assert [name for name in rpcnet.__all__ if not hasattr(rpcnet, name)] == []
    assert len(rpcnet.__all__) == len(set(rpcnet.__all__))


def test_type_checkers_see_the_names_that_programs_get() -> None:
    block = next(node for node in ast.parse(inspect.getsource(rpcnet)).body if isinstance(node, ast.If))
    declared = {(node.module, alias.asname) for node in block.body for alias in node.names}
    assert declared == {(home, name) for home, names in rpcnet._HOMES.items() for name in names}


def test_the_module_has_an_explanatory_docstring() -> None:
    assert (rpcnet.__doc__ or "").strip()


def test_public_objects_and_their_methods_are_documented() -> None:
    assert [part for name in rpcnet.__all__ for part in undocumented(name, getattr(rpcnet, name))] == []


def test_public_objects_are_known_by_their_public_path() -> None:
    assert [name for name in rpcnet.__all__ if getattr(rpcnet, name).__module__ != "rpcnet"] == []


def test_the_docstring_check_finds_undocumented_classes_and_methods() -> None:
    class Silent:
        def spoken(self) -> None:
            """Say something."""

        def unspoken(self) -> None: ...

        @property
        def shy(self) -> int:
            return 1

        @classmethod
        def mute(cls) -> None: ...

    Silent.__module__ = "rpcnet"
    assert undocumented("Silent", Silent) == ["Silent", "Silent.unspoken", "Silent.shy", "Silent.mute"]


def test_the_package_has_its_version():
    assert rpcnet.__version__ == rpcnet._version.__version__


def test_the_annotations_of_generic_classes_can_be_resolved() -> None:
    public = [getattr(rpcnet, name) for name in rpcnet.__all__] + [rpcnet.ext.sync.ScatterResults]
    methods = [
        value
        for cls in public
        if inspect.isclass(cls) and cls.__type_params__
        for name, value in vars(cls).items()
        if inspect.isfunction(value) and (name in ("__call__", "__next__", "__anext__") or not name.startswith("_"))
    ]
    assert rpcnet.Middleware.__call__ in methods
    assert all("return" in typing.get_type_hints(method) for method in methods)
