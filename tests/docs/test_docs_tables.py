"""The tables of the pages about RPC agree with the code."""

from __future__ import annotations

import array
import collections
import collections.abc
import dataclasses
import datetime as dt
import decimal
import enum
import fractions
import ipaddress
import pathlib
import re
import typing
import uuid
import zoneinfo
from collections.abc import Callable
from typing import Any, Generic, NamedTuple, TypedDict, TypeVar

import attrs
import cbor2
import numpy as np
import pydantic
import pytest
from _examples import ROOT, tables_of
from numpy.typing import NDArray
from typing_extensions import TypeAliasType

import rpcnet
import rpcnet.ext.asyncio
from rpcnet._core.calls.bodies import Hello, encode_hello
from rpcnet._core.calls.framing import FrameKind, StreamKind
from rpcnet._core.schemas.compatibility import differences
from rpcnet._core.schemas.schema import describe_method
from rpcnet._net.quic import endpoint as quic
from rpcnet._net.rpc import session
from rpcnet.errors import error_for_status
from rpcnet.services import Shape, definition_of

pytestmark = pytest.mark.quick

DOCS = ROOT / "docs"
REFERENCE = DOCS / "reference"

T = TypeVar("T")


def code(cell: str) -> list[str]:
    """Return the code spans of a cell."""
    return re.findall(r"`([^`]+)`", cell)


# --- names and numbers


def test_the_class_of_every_status_is_listed() -> None:
    listed = {name for first, _ in tables_of(DOCS / "errors.md", "Statuses") for name in code(first)}
    assert listed == {type(error_for_status(each.value, "")).__name__ for each in rpcnet.Status if each.value}


def test_every_error_without_a_status_is_listed() -> None:
    listed = {name for first, _ in tables_of(DOCS / "errors.md", "Errors without a status") for name in code(first)}
    exported = [getattr(rpcnet.errors, name) for name in rpcnet.errors.__all__]
    direct = {each.__name__ for each in exported if rpcnet.RpcNetError in getattr(each, "__bases__", ())}
    assert listed == direct - {"StatusError"}


def test_every_name_for_asyncio_programs_is_listed() -> None:
    page = (DOCS / "asyncio.md").read_text(encoding="utf-8")
    assert [name for name in rpcnet.ext.asyncio.__all__ if f"`{name}`" not in page] == []


def test_every_attribute_of_the_current_call_is_listed() -> None:
    listed = [name for names, _ in tables_of(DOCS / "services.md", "The current call") for name in code(names)]
    assert sorted(listed) == [name for name in dir(rpcnet.ServerCall) if not name.startswith("_")]


# --- the wire


def test_streams_frames_codes_and_hello_are_those_of_the_code() -> None:
    rows = tables_of(DOCS / "protocol.md", "The wire protocol")
    streams = {code(row[1])[0]: int(row[0]) for row in rows if len(row) == 4}
    frames = {code(row[1])[0]: int(row[0]) for row in rows if len(row) == 5}
    codes = {code(row[1])[0]: int(code(row[0])[0], 16) for row in rows if len(row) == 3}
    fields = [name for row in rows if len(row) == 2 for name in code(row[0])]
    assert streams == {kind.name: kind.value for kind in StreamKind}
    assert frames == {kind.name: kind.value for kind in FrameKind}
    known = {**vars(quic), **vars(session)}
    prefixes = ("CLOSE_", "STREAM_")
    assert codes == {name: value for name, value in known.items() if name.startswith(prefixes)}
    hello = Hello(protocol_min=1, protocol_max=1, library="", node_id="", boot_id=0, max_calls=1, max_message_bytes=1)
    assert fields == list(cbor2.loads(encode_hello(hello)))
    services = next(row[1] for row in rows if row[0] == "`services`")
    shapes = {number: Shape(name) for number, name in re.findall(r"(\d) ([a-z ]+)", services)}
    assert [shapes[str(number)] for number in range(len(shapes))] == list(Shape)


# --- values


class Color(enum.Enum):
    RED = "red"


@attrs.frozen
class Page:
    number: int


@dataclasses.dataclass
class Person:
    name: str


@attrs.frozen
class Box(Generic[T]):
    content: T


class Point(NamedTuple):
    x: int


class Options(TypedDict):
    color: bool


class Customer(pydantic.BaseModel):
    name: str


NAMES: dict[str, object] = {
    **vars(collections.abc),
    **vars(collections),
    **{name: getattr(typing, name) for name in ("Any", "Annotated", "Literal", "Optional")},
    **{each.__name__: each for each in (Color, Page, Person, Box, Point, Options, Customer, pathlib.Path)},
    **{each.__name__: each for each in (array, dt, decimal, fractions, ipaddress, np, pydantic, re, uuid, zoneinfo)},
    "np": np,
    "NDArray": NDArray,
    "UserId": typing.NewType("UserId", int),
    "Alias": int,
    "Pair": TypeAliasType("Pair", tuple[T, T], type_params=(T,)),
}
KINDS = {"enum.Enum", "NewType", "TypeAlias", "type", "NamedTuple", "TypedDict"}


def shown(*, kept: bool) -> list[str]:
    """Return the annotations in the tables: the supported ones, or the unsupported ones."""
    rows = tables_of(REFERENCE / "types.md", "Types")
    return [text for row in rows if (len(row) == 3) is kept for text in code(row[0]) if text not in KINDS]


def declare(text: str) -> None:
    """Declare a service that takes and returns a type, given as source code."""
    annotation = eval(text, dict(NAMES))

    async def method(self: object, value: Any) -> Any:
        raise NotImplementedError

    method.__annotations__ = {"value": annotation, "return": annotation}
    method.__qualname__ = method.__name__ = "method"
    rpcnet.service(type("Service", (), {"method": rpcnet.rpc(method)}))


@pytest.mark.parametrize("text", shown(kept=True))
def test_an_annotation_documented_as_supported_is_accepted(text: str) -> None:
    declare(text)


@pytest.mark.parametrize("text", shown(kept=False))
def test_an_annotation_documented_as_unsupported_is_rejected(text: str) -> None:
    with pytest.raises(rpcnet.ConfigError, match=r"Service\.method: .* is not supported: "):
        declare(text)


# --- versions of contracts


@attrs.frozen
class Old:
    number: int


@attrs.frozen
class Longer:
    number: int
    name: str = ""


@attrs.frozen
class Demanding:
    number: int
    name: str


class Gone(rpcnet.ApplicationError):
    why: str


Contract = Callable[..., Any]


def contract(method: Contract, raises: tuple[type[rpcnet.ApplicationError], ...] = ()) -> Any:
    """Return the description of a service's only method."""
    method.__qualname__ = method.__name__ = "method"
    cls = rpcnet.service(type("Service", (), {"method": rpcnet.rpc(raises=raises)(method)}))
    return describe_method(definition_of(cls).methods["method"])


def taking(annotation: Any) -> Any:
    async def method(self: Any, value: Any) -> None: ...

    method.__annotations__ = {"value": annotation, "return": None}
    return contract(method)


async def plain(self: Any, first: int, second: str) -> int: ...  # type: ignore[empty-body]
async def longer(self: Any, first: int, second: str, third: int = 0) -> int: ...  # type: ignore[empty-body]
async def demanding(self: Any, first: int, second: str, third: int) -> int: ...  # type: ignore[empty-body]
async def takes_old(self: Any, value: Old) -> None: ...
async def takes_longer(self: Any, value: Longer) -> None: ...
async def takes_demanding(self: Any, value: Demanding) -> None: ...
async def gives_old(self: Any) -> Old: ...  # type: ignore[empty-body]
async def gives_demanding(self: Any) -> Demanding: ...  # type: ignore[empty-body]
async def takes_float(self: Any, first: float, second: str) -> int: ...  # type: ignore[empty-body]
async def gives_optional(self: Any, first: int, second: str) -> int | None: ...
async def renamed(self: Any, one: int, two: str = "") -> int: ...  # type: ignore[empty-body]
async def named(self: Any, first: int, second: str = "none") -> int: ...  # type: ignore[empty-body]
async def other_default(self: Any, first: int, second: str = "") -> int: ...  # type: ignore[empty-body]
async def swapped(self: Any, second: str, first: int) -> int: ...  # type: ignore[empty-body]


CHANGES: list[tuple[Any, Any]] = [
    (contract(plain), contract(longer)),
    (contract(plain), contract(demanding)),
    (contract(takes_old), contract(takes_longer)),
    (contract(takes_old), contract(takes_demanding)),
    (contract(gives_old), contract(gives_demanding)),
    (contract(plain), contract(takes_float)),
    (contract(gives_optional), contract(plain)),
    (taking(Old), taking(attrs.make_class("New", {"number": attrs.field(type=int)}))),
    (contract(named), contract(other_default)),
    (contract(named), contract(renamed)),
    (taking(enum.Enum("E", {"OLD": 1})), taking(enum.Enum("E", {"NEW": 1, "OLD": 1}))),
    (taking(enum.Enum("E", "A B")), taking(enum.Enum("E", "A B C"))),
    (taking(enum.Enum("E", "A B")), taking(enum.Enum("E", "A C B"))),
    (taking(Color), taking(str)),
    (contract(plain), contract(swapped)),
    (contract(plain), contract(plain, raises=(Gone,))),
]
"""The old and the new contract for each row of the table, in its order, so that the rows can be reworded."""


def test_every_change_of_a_contract_is_as_compatible_as_documented() -> None:
    _, *rows = tables_of(DOCS / "values.md", "Compatible changes")  # a new method has no old contract
    for (change, *cells), (old, new) in zip(rows, CHANGES, strict=True):
        found = [not differences(*pair) for pair in ((old, new), (new, old))]
        assert [{"yes": True, "no": False}[re.split(r"\W", cell)[0]] for cell in cells] == found, change
