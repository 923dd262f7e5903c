"""Checks whether a node can read and rewrite the stored values that another version of their class has written.

Both versions are described as a method, whose parameter is the key and whose result is the value. The rules for
contracts apply (``compatibility.py``). But a stored value is also written back, so these rules are stricter:

* A change that may alter what a value means, which is a warning for a contract, is a problem.
* A node keeps the fields that the value's own class lacks. A field that an inner class lacks would be dropped, so
  that is a problem.
* A row with kept fields also keeps its schema. So it is a problem if the node could write something into the other
  fields that this schema excludes, such as a new member of an enum.
* If some fields are removed and others are added, one may have been renamed. That is a problem too.
* Defaults do not matter, because a row has every field of its writer's class.
"""

from __future__ import annotations

import json
from typing import Any

import msgspec

from rpcnet.services import MethodDefinition, Parameter, Shape

from .compatibility import Comparison
from .schema import FieldSchema, MethodSchema, describe_method, every_type, read_description
from .wire_forms import Side

_VALUE = "the value"


class Verdict(msgspec.Struct, frozen=True):
    """How a node can use the rows of another version of a class."""

    problems: tuple[str, ...]
    """Why the node cannot use them; empty if it can."""
    kept_fields: tuple[str, ...]
    """The fields of the value's own class that the node does not know, and must keep."""


def stored_method(name: str, key_type: Any, value_type: Any) -> MethodDefinition:
    """Return the method that stands for a stored name in codecs and descriptions."""
    return MethodDefinition("value", name, Shape.UNARY, (Parameter("key", key_type),), value_type, idempotent=False)


def describe_stored(method: MethodDefinition) -> str:
    """Return the description of a stored name as JSON. It has no defaults, which may differ at each start."""
    description = describe_method(method)
    for named in description.get("definitions", {}).values():
        for field in named.get("fields", ()):
            if "default" in field:
                del field["default"]
                field.pop("may_be_absent", None)  # A call leaves out an unset field of pydantic, but a row has it.
    return json.dumps(description, separators=(",", ":"))


def read_stored(description: str) -> MethodSchema:
    """Read the result of :func:`describe_stored`.

    Raises:
        ValueError: it is not such a description.
    """
    return read_description(json.loads(description))


def judge(written: MethodSchema, read: MethodSchema) -> Verdict:
    """Compare the version that has written some rows with the version of the node that reads them."""
    comparison = _StoredComparison(Side("store", written), Side("node", read), read.service)
    written_key = written.parameters[0].type
    read_key = read.parameters[0].type
    if written_key.type == read_key.type == "enum":  # Any other key means what its text says.
        comparison.compare("the key", written_key, read_key)
    comparison.compare(_VALUE, written.result, read.result)

    problems = comparison.problems + comparison.warnings
    top = written.result
    contains_itself = sum(part.type == "class" and part.name == top.name for part in every_type(written)) > 1
    is_keepable = top.type == "class" and not contains_itself
    for path, owner, field in comparison.removed:
        if path != _VALUE or not is_keepable:
            problems.append(f"{read.service}: {path}: the node lacks the field {owner}.{field}, which would be dropped")
    if comparison.removed and comparison.added:
        _, owner, field = comparison.removed[0]
        problems.append(
            f"{read.service}: {owner}.{field} is removed and {comparison.added[0]} is added, as in a rename"
        )
    kept_fields = () if comparison.is_top_open else tuple([field for *_, field in comparison.removed])
    if kept_fields and not problems:
        problems = _problems_of_writing_back(written, read, kept_fields)
    return Verdict(tuple(problems), kept_fields)


def _problems_of_writing_back(stored: MethodSchema, own: MethodSchema, kept_fields: tuple[str, ...]) -> list[str]:
    """Return why the node's values may not fit the schema of a row whose other fields the node keeps."""
    comparison = _StoredComparison(Side("node", own), Side("store", stored), own.service, kept_fields)
    comparison.compare(_VALUE, own.result, stored.result)
    reason = f"so the node cannot keep the field {kept_fields[0]}"
    return [f"{problem}, {reason}" for problem in comparison.problems + comparison.warnings]


class _StoredComparison(Comparison):
    """Also collects the fields that only one side has. The writer supplies ``kept_fields``, although it lacks them."""

    def __init__(self, writer: Side, reader: Side, name: str, kept_fields: tuple[str, ...] = ()) -> None:
        super().__init__(writer, reader, name)
        self._kept_fields = kept_fields
        self.removed: list[tuple[str, str, str]] = []
        """The place, the class and the name of each field that only the writer has."""
        self.added: list[str] = []
        self.is_top_open = False
        """Whether the value's own class keeps unknown fields by itself."""

    def fields(
        self,
        path: str,
        name: str,
        written: tuple[FieldSchema, ...],
        read: tuple[FieldSchema, ...],
        *,
        keeps_others: bool = False,
    ) -> None:
        written_names = {field.name for field in written}
        read_names = {field.name for field in read}
        self.removed += [(path, name, field.name) for field in written if field.name not in read_names]
        self.added += [f"{name}.{field.name}" for field in read if field.name not in written_names]
        if path == _VALUE:
            self.is_top_open = keeps_others
            read = tuple([field for field in read if field.name not in self._kept_fields])
        common = tuple([field for field in written if field.name in read_names])
        super().fields(path, name, common, read)

    def _defaults(self, path: str, written: FieldSchema, read: FieldSchema) -> None:
        pass
