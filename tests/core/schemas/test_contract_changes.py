"""An upgrade never reinterprets data: a value keeps its meaning, or the change is refused or reported.

The generated contracts are trees of plain objects, from which the annotations and the values are made. What a value
means is written down without the codecs: the names of parameters, fields and enum members, and the types of the rest.
"""

from __future__ import annotations

import copy
import dataclasses
import datetime as dt
import decimal
import enum
import functools
import operator
import uuid
from collections.abc import Callable, Iterator
from random import Random
from typing import Any, Literal

import pytest
from _contracts import Color, Page, Person
from _versions import BOOK, BOOK_MAYBE, BOOK_WITH_PAGES, NOVEL, generic
from pydantic import BaseModel, create_model

from rpcnet._core.codec.method_codec import compile_method
from rpcnet._core.schemas.compatibility import MAX_PROBLEMS, Changes, changes
from rpcnet._core.schemas.contracts import schema_hash
from rpcnet._core.schemas.schema import describe_method
from rpcnet.services import MethodDefinition, Parameter, Requirement, Shape

SCALARS: dict[Any, list[Any]] = {
    bool: [False, True],
    int: [1, 2, 3],
    float: [1.5, 2.5],
    str: ["a", "2024-01-01"],
    bytes: [b"a", bytes(16)],
    dt.date: [dt.date(2024, 1, 1), dt.date(2025, 1, 1)],
    dt.datetime: [dt.datetime(2024, 1, 1, 12, tzinfo=dt.UTC)],
    decimal.Decimal: [decimal.Decimal("1.50")],
    uuid.UUID: [uuid.UUID(int=7)],
    Any: [1, "a"],
}
ENUMS = {"enum": enum.Enum, "flag": enum.Flag, "open flag": enum.IntFlag}
CLASSES = ("dataclass", "model")


@dataclasses.dataclass(eq=False)
class Node:
    """A type, or the parameters of the method; ``name`` and ``default`` belong to the field that has the type."""

    kind: Any
    name: str = ""
    parts: list[Node] = dataclasses.field(default_factory=list)
    """The parameters, the fields, the members of an enum, or the element."""
    default: int | None = None


def fresh(rng: Random) -> str:
    return f"n{rng.getrandbits(40)}"


def optional(rng: Random) -> Node:
    return Node(int, fresh(rng), default=1)


def generate(rng: Random, depth: int = 2) -> Node:
    kind = rng.choice([rng.choice(list(SCALARS)), *ENUMS, *(("list", "dict", "or none", *CLASSES) if depth else ())])
    if kind in ENUMS:
        parts = [Node("member", fresh(rng)) for _ in range(3)]
    elif kind in CLASSES:
        parts = [generate(rng, depth - 1), optional(rng), optional(rng)]
    else:
        parts = [] if kind in SCALARS else [generate(rng, depth - 1)]
    return Node(kind, fresh(rng), parts)


def walk(node: Node) -> Iterator[Node]:
    yield node
    for part in node.parts:
        yield from walk(part)


def build(node: Node) -> tuple[Any, Callable[[Random], Any]]:
    """Return the annotation of a type, and a function that makes its values."""
    if node.kind in SCALARS:
        return node.kind, lambda rng: rng.choice(SCALARS[node.kind])
    if node.kind in ENUMS:
        members: Any = ENUMS[node.kind]("Choice", [part.name for part in node.parts])  # numbered as by auto()
        if node.kind == "enum":
            return members, lambda rng: rng.choice(list(members))
        return members, lambda rng: functools.reduce(operator.or_, rng.choices(list(members), k=2))
    if node.kind in CLASSES:
        return build_class(node)
    inner, make = build(node.parts[0])
    if node.kind == "list":
        return generic(list, inner), lambda rng: [make(rng), make(rng)]
    if node.kind == "dict":
        return generic(dict, str, inner), lambda rng: {"key": make(rng)}
    return inner | None, lambda rng: rng.choice([make(rng), make(rng), None])


def build_class(node: Node) -> tuple[Any, Callable[[Random], Any]]:
    built = {part: build(part) for part in node.parts}
    cls: Any
    if node.kind == "model":
        fields: Any = {part.name: (built[part][0], part.default or ...) for part in built}
        cls = create_model("Record", **fields)
    else:
        defaults = {part: dataclasses.field(default=part.default or dataclasses.MISSING) for part in built}
        cls = dataclasses.make_dataclass("Record", [(p.name, built[p][0], defaults[p]) for p in built], kw_only=True)
    return cls, lambda rng: cls(**{p.name: built[p][1](rng) for p in built if not p.default or rng.random() < 0.5})


def keeps(sent: Any, arrived: Any) -> bool:
    """Return whether a value that arrived means what was sent; the receiver may have fields of its own."""
    if isinstance(sent, BaseModel) or dataclasses.is_dataclass(sent):
        there = {} if isinstance(arrived, dict) else vars(arrived)
        return all(name in there and keeps(value, there[name]) for name, value in vars(sent).items())
    if isinstance(sent, enum.Enum):
        return isinstance(arrived, enum.Enum) and set(sent.name.split("|")) == set(str(arrived.name).split("|"))
    if type(sent) is not type(arrived):
        return type(sent) is int and type(arrived) is float and sent == arrived
    if isinstance(sent, list):
        return len(sent) == len(arrived) and all(map(keeps, sent, arrived))
    if isinstance(sent, dict):
        return sent.keys() == arrived.keys() and all(keeps(sent[key], arrived[key]) for key in sent)
    return bool(sent == arrived)


class Version:
    """A method whose result has the type of its first parameter."""

    def __init__(self, root: Node) -> None:
        self.root = root
        self.built = [build(part) for part in root.parts]
        parameters = tuple(
            Parameter(part.name, annotation, part.default or Requirement.REQUIRED)
            for part, (annotation, _) in zip(root.parts, self.built, strict=True)
        )
        definition = MethodDefinition("method", "Service", Shape.UNARY, parameters, self.built[0][0], idempotent=False)
        self.codec = compile_method(definition, max_depth=64, max_bytes=1 << 20)
        self.description = describe_method(definition)

    def bound(self, arguments: list[Any]) -> dict[str, Any]:
        """Return the arguments by name, with the defaults of those that are left out."""
        names = [part.name for part in self.root.parts]
        return {part.name: part.default for part in self.root.parts} | dict(zip(names, arguments, strict=False))

    def call_keeps_meaning(self, server: Version, rng: Random) -> bool:
        least = sum(not part.default for part in self.root.parts)
        count = rng.randint(least, min(len(self.built), len(server.built)))  # a call with more is refused
        sent = [make(rng) for _, make in self.built[:count]]
        meant = self.bound(sent)
        got = server.bound(server.codec.decode_arguments(self.codec.encode_arguments(tuple(sent), {})))
        names = [name for number, name in enumerate(meant) if number < count or name in got]
        result = server.built[0][1](rng)
        returned = self.codec.decode_result(server.codec.encode_result(result))
        return all(name in got and keeps(meant[name], got[name]) for name in names) and keeps(result, returned)


def edit(root: Node, kind: str, rng: Random) -> bool:
    """Change a contract in one place; return False if it has no place for this kind of change."""
    verb, _, what = kind.partition(" ")
    holders = {"parameter": ("method",), "field": CLASSES, "member": tuple(ENUMS)}.get(what)
    if holders is None:
        nodes = [node for node in walk(root) if node.kind not in ("method", "member")]
        node = rng.choice([node for node in nodes if bool(node.default) is (what == "default")])
        if what == "default":
            node.default = 2
        else:
            other = rng.choice(
                [Node(Any), Node(int), Node(str), generate(rng, 1), Node("or none", "", [copy.copy(node)])]
            )
            node.kind, node.parts = other.kind, other.parts
        return True
    places = [node for node in walk(root) if node.kind in holders]
    if not places:
        return False
    parts = rng.choice(places).parts
    index = rng.randrange(1, len(parts))
    if verb == "insert":
        parts.insert(index + rng.randrange(2), Node("member", fresh(rng)) if what == "member" else optional(rng))
    elif verb == "remove":
        del parts[index]
    elif verb == "rename":
        parts[index - rng.randrange(2)].name = fresh(rng)
    else:
        parts[1], parts[2] = parts[2], parts[1]
    return True


EDITS = [
    *(f"{verb} {what}" for verb in ("insert", "remove", "rename", "swap") for what in ("parameter", "field", "member")),
    "change default",
    "change type",
]


@pytest.mark.medium
@pytest.mark.parametrize("kind", EDITS)
@pytest.mark.parametrize("pairs", [6, pytest.param(60, marks=[pytest.mark.slow, pytest.mark.untraced])])
def test_after_one_edit_values_keep_their_meaning_or_the_change_is_reported(kind: str, pairs: int) -> None:
    rng = Random(f"{kind} {pairs}")
    while pairs:
        before = Node("method", parts=[generate(rng), optional(rng), optional(rng)])
        after = copy.deepcopy(before)
        if not edit(after, kind, rng):
            continue
        pairs -= 1
        old, new = Version(before), Version(after)
        assert changes(old.description, Version(before).description) == Changes([], [])
        for client, server in ((old, new), (new, old)):
            is_compared = schema_hash(client.description) != schema_hash(server.description)
            found = changes(client.description, server.description) if is_compared else Changes([], [])
            if not found.problems:
                kept = [client.call_keeps_meaning(server, rng) for _ in range(12)]  # none of them may fail
                assert all(kept) or found.warnings, f"{client.root} calls {server.root}"
            if kind == "swap field":
                assert found == Changes([], [])


# --- what is refused, and what is reported


def method(*parameters: Parameter) -> dict[str, Any]:
    return describe_method(MethodDefinition("m", "S", Shape.UNARY, parameters, None, idempotent=False))


def compared(client: Any, server: Any) -> Changes:
    return changes(method(Parameter("p", client)), method(Parameter("p", server)))


def action(members: Any, base: Any = enum.Enum) -> Any:
    return base("Action", members)


@pytest.mark.parametrize("base", ENUMS.values())
@pytest.mark.parametrize("members", ["KEEP DELETE ARCHIVE", "ARCHIVE KEEP"])
def test_a_member_with_another_value_is_incompatible(base: Any, members: str) -> None:
    old, new = action("KEEP ARCHIVE", base), action(members, base)
    problem = f"S.m: parameter 'p': Action.ARCHIVE is 2 at the client and {new.ARCHIVE.value} at the server"
    assert problem in compared(old, new).problems
    assert schema_hash(method(Parameter("p", old))) != schema_hash(method(Parameter("p", new)))


@pytest.mark.parametrize(("base", "value"), [(enum.StrEnum, "'refund'"), (enum.Enum, "3"), (enum.Flag, "4")])
def test_a_member_that_the_reader_lacks_is_named(base: Any, value: str) -> None:
    (problem,) = compared(action("OPEN PAY REFUND", base), action("OPEN PAY", base)).problems
    assert problem.endswith(f"the server reads Action, which does not have REFUND = {value}")


@pytest.mark.parametrize(
    ("client", "server", "warning"),
    [
        (
            action("A B", enum.IntFlag),
            action("A", enum.IntFlag),
            ": Action.B arrives as 2, without a name, at the server",
        ),
        (BOOK_WITH_PAGES, BOOK, ", field Book.pages is not known to the server, which ignores its value"),
        (Color, str, ": the client sends Color, the server reads str"),
        (Literal[1], action("KEEP"), ": the client sends Literal[1], the server reads Action"),
        (uuid.UUID, bytes, ": the client sends UUID, the server reads bytes"),
        (dt.date, dt.datetime, ": the client sends date, the server reads datetime"),
        (list[dt.date], Any, ": the client sends list[date], the server reads Any"),
        (BOOK, dict[str, str], ": the client sends Book, the server reads dict[str, str]"),
        (Page | Person, list[Any], ": the client sends Page | Person, each with its name, the server reads list[Any]"),
        (
            dict[Literal["title"], str],
            BOOK_MAYBE,
            ": the client sends dict[Literal['title'], str], the server reads Book, and ignores keys that are not its",
        ),
        (
            create_model("Job", dry_run=(bool, True)),
            create_model("Job", dry_run=(bool, False)),
            ", field Job.dry_run: its default is True at the client and False at the server, whose default applies",
        ),
    ],
)
def test_an_allowed_change_of_meaning_gives_a_warning(client: Any, server: Any, warning: str) -> None:
    found = compared(client, server)
    assert not found.problems
    assert found.warnings[0].startswith(f"S.m: parameter 'p'{warning}")


@pytest.mark.parametrize("base", [enum.Enum, enum.IntEnum, enum.Flag, enum.IntFlag])
def test_a_replaced_member_is_incompatible_unless_one_side_has_both_names(base: Any) -> None:
    old, new = action("KEEP ARCHIVE", base), action("KEEP DELETE", base)
    problem = "S.m: parameter 'p': Action.ARCHIVE would arrive as Action.DELETE at the server"
    assert compared(old, new).problems == [problem]
    renamed = action({"KEEP": 1, "STORE": 2, "ARCHIVE": 2}, base)
    assert compared(old, renamed) == compared(renamed, old) == Changes([], [])


def test_another_default_gives_a_warning() -> None:
    client, server = (method(Parameter("dry_run", bool, default=default)) for default in (True, False))
    assert changes(client, server).warnings == [
        "S.m: parameter 'dry_run': its default is True at the client and False at the server, whose default applies",
    ]


@pytest.mark.parametrize(
    ("client", "server"),
    [
        (int, float),
        (int, int | None),
        (Literal["a"], str),
        (list[int], Any),
        (BOOK, NOVEL),
        (BOOK, BOOK_WITH_PAGES),
        (generic(tuple, Color, Color), list[Color]),
        (action("KEEP"), action("KEEP ARCHIVE")),
    ],
)
def test_a_harmless_change_gives_no_warning(client: Any, server: Any) -> None:
    assert compared(client, server) == Changes([], [])


def test_the_number_of_warnings_is_limited() -> None:
    many = dataclasses.make_dataclass("Form", [(f"field{number}", int) for number in range(100)])
    assert len(compared(many, dataclasses.make_dataclass("Form", [])).warnings) == MAX_PROBLEMS
