"""Which classes are attrs classes, and which are ``msgspec.Struct``s; see docs/architecture.md."""

from __future__ import annotations

import ast
import importlib
import re
import sys
import typing
from collections.abc import Iterable
from functools import cache
from pathlib import Path

import attrs
import msgspec
import pytest

import rpcnet
from rpcnet._core import common_signals, signals
from rpcnet._core.schemas.schema import MethodSchema
from rpcnet._json.services import JsonService

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parent.parent
NOT_IN_A_NODE = {"_dashboard", "_dataframes", "_hosts", "_simulator", "demo", "ext", "testing"}
"""The folders that the start of a node does not import. Their private classes may be of either kind."""
OTHER_ATTRS_VALUES = {
    **dict.fromkeys(("NodeOptions", "Question", "RelayLimits", "_Options"), "its fields are options of a command"),
    **dict.fromkeys(("LinkStatistics", "MailboxStatistics"), "statistics are converted with `attrs.asdict`"),
    "ServiceSchema": "it is part of a description",
    "_ProcessCallHost": "its base class is public",
    "ClientHost": "it is in a public module",
    "Layout": "it has plain subclasses",
    "Declared": "it is an exception",
}
"""The further frozen attrs classes, with the reason."""


@cache
def classes() -> dict[type, tuple[str, ast.ClassDef]]:
    """Return the classes that a node may import, each with the name of its module and its syntax tree."""
    found = {}
    for file in sorted((ROOT / "rpcnet").rglob("*.py")):
        parts = file.relative_to(ROOT).with_suffix("").parts
        tree = ast.parse(file.read_text(encoding="utf-8")) if NOT_IN_A_NODE.isdisjoint(parts) else ast.parse("")
        module = ".".join(parts).removesuffix(".__init__")
        for node in (node for node in tree.body if isinstance(node, ast.ClassDef)):
            try:
                found[getattr(importlib.import_module(module), node.name)] = (module, node)
            except ImportError:
                assert file.name == "native_endpoint.py"  # The native engine is optional.
    return found


def named_by(cls: type, *, in_methods: bool) -> list[object]:
    """Return what the annotations of a class's public fields name, and optionally those of its public methods."""
    module, node = classes()[cls]
    hints: list[ast.expr | None] = []
    for item in node.body:
        if isinstance(item, ast.AnnAssign) and not ast.unparse(item.target).startswith("_"):
            hints.append(item.annotation)
        elif in_methods and isinstance(item, (ast.FunctionDef, ast.AsyncFunctionDef)) and item.name[0] != "_":
            hints += [item.returns, *(argument.annotation for argument in item.args.args + item.args.kwonlyargs)]
    names = set(re.findall(r"\w+", " ".join(ast.unparse(hint) for hint in hints if hint)))
    namespace = vars(sys.modules[module])
    only_for_typing = [other for other in classes() if other.__name__ in names - namespace.keys()]
    return [*(namespace[name] for name in names & namespace.keys()), *only_for_typing]


def reached_from(roots: Iterable[object], *, in_methods: bool) -> set[type]:
    waiting = list(roots)
    found: set[type] = set()
    while waiting:
        cls = waiting.pop()
        if not isinstance(cls, type):
            waiting += typing.get_args(cls)
        elif cls in classes() and cls not in found:
            found.add(cls)
            if cls.__name__ not in ("CallHost", "ClientHost"):  # These only carry a node's internals.
                waiting += [*cls.__bases__, *named_by(cls, in_methods=in_methods)]
    return found


def public_classes() -> set[type]:
    """Return the classes that users see, and those of the built-in contracts and of descriptions."""
    roots: list[object] = [MethodSchema, JsonService]
    for package in map(importlib.import_module, ("rpcnet", "rpcnet.services", "rpcnet.testing")):
        roots += [getattr(package, name) for name in package.__all__]
    for cls, (module, _) in classes().items():
        is_public = "._" not in f"{module}.{cls.__name__}" and not module.startswith("rpcnet.cli")
        if is_public or "__rpcnet_service__" in vars(cls):
            roots.append(cls)
    return reached_from(roots, in_methods=True)


def exchanged_classes() -> set[type]:
    """Return the signals, the commands and the snapshots that the tasks exchange, with their parts."""
    sources = "".join(file.read_text(encoding="utf-8") for file in (ROOT / "rpcnet").rglob("*.py"))
    snapshots = set(re.findall(r"bus\.(?:latest|post)\((\w+)", sources))
    roots = [
        cls
        for cls, (module, _) in classes().items()
        if issubclass(cls, rpcnet.ClusterEvent) or cls.__name__ in snapshots or re.search("signals|channels", module)
    ]
    return reached_from(roots, in_methods=False)


def needs_attrs(cls: type) -> bool:
    """Return whether an attrs class uses a feature that a Struct lacks."""
    fields = attrs.fields(cls)
    is_checked = any(field.validator or field.converter for field in fields)
    hides_a_field = any(field.repr is not True or not field.eq for field in fields)
    has_own_names = any(not field.init or field.alias != field.name for field in fields)
    source = ast.unparse(classes()[cls][1])
    fills_itself = re.search(r"takes_self|cached_property|__setattr__\(self|slots=False|repr=False", source)
    return is_checked or hides_a_field or has_own_names or fills_itself is not None


def names_of(found: Iterable[type]) -> list[str]:
    return sorted(f"{classes()[cls][0]}.{cls.__name__}" for cls in found)


def test_no_public_class_is_a_struct() -> None:
    found = public_classes()
    assert {"NodeReport", "KeyRule", "TypeSchema"} <= {cls.__name__ for cls in found}
    assert names_of(cls for cls in found if issubclass(cls, msgspec.Struct)) == []


def test_the_tasks_exchange_no_struct() -> None:
    found = exchanged_classes()
    assert {"ProbeDue", "MembershipSnapshot", "Vitals"} <= {cls.__name__ for cls in found}
    assert names_of(cls for cls in found if issubclass(cls, msgspec.Struct)) == []


def test_signals_and_commands_are_cluster_events() -> None:
    found = [cls for cls, (module, _) in classes().items() if module in (signals.__name__, common_signals.__name__)]
    assert all(map(attrs.has, found))
    assert {cls for cls in found if not issubclass(cls, rpcnet.ClusterEvent)} == {signals.QueryOutcome}  # A reply.


def test_other_private_values_are_structs() -> None:
    private = classes().keys() - public_classes() - exchanged_classes()
    frozen = [cls for cls in private if ast.unparse(classes()[cls][1]).startswith("@attrs.frozen")]
    unexplained = [cls for cls in frozen if not needs_attrs(cls) and cls.__name__ not in OTHER_ATTRS_VALUES]
    assert not unexplained, f"make these `msgspec.Struct`s, which start faster: {names_of(unexplained)}"
