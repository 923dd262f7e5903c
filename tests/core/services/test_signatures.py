"""The signatures, types and decorators of an ordinary application are accepted."""

from __future__ import annotations

import collections
import contextlib
import copy
import dataclasses
import enum
import fractions
import functools
import http
import io
import ipaddress
import sys
import threading
import typing
import zoneinfo
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, MutableMapping, Sequence
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import Any, Literal, NotRequired, Protocol

import numpy as np
import pydantic
import pytest
import trio
import typing_extensions
from _contracts import LIMIT, codec, round_trip
from pydantic import Field, IPvAnyAddress, SecretBytes, SecretStr
from typing_extensions import ReadOnly, TypedDict

from rpcnet._core.codec.method_codec import compile_service
from rpcnet._core.schemas.cddl import to_cddl
from rpcnet._core.schemas.compatibility import Changes, changes, differences
from rpcnet._core.schemas.schema import describe_method, describe_service
from rpcnet._types.annotation_cache import forget_annotations
from rpcnet._types.annotations import check_annotation
from rpcnet._types.constraints import with_constraints
from rpcnet._types.fields import Unsupported
from rpcnet.errors import ConfigError, InvalidArgument
from rpcnet.services import Kind, definition_of, implementation_of, rpc, service
from rpcnet.testing import check_service

# --- types


class Film(TypedDict):
    title: ReadOnly[str]
    year: ReadOnly[NotRequired[int]]


class Salary(pydantic.Secret[float]):
    pass


V4, V6 = ipaddress.ip_address("10.0.0.1"), ipaddress.ip_address("::1")
ORDINARY = [
    (dict, {"a": [1], 2: None}),
    (list, [1, "a", {"b": 1.5}]),
    (tuple, (1, "a")),
    (set, {1}),
    (typing.List, [1]),  # noqa: UP006
    (typing.Tuple, (1, 2)),  # noqa: UP006
    (Sequence, [1]),
    (Mapping, {"a": 1}),
    (MutableMapping[str, int], {"a": 1}),
    (list[dict] | None, [{"a": 1}]),
    (Literal["a"] | Literal["b", "a"] | None, "b"),  # noqa: PYI030 - as if they were aliases
    (Literal["auto"] | str, "other"),  # noqa: PYI051
    (Literal["auto", 0] | str, 0),  # noqa: PYI051
    (Path, Path("a/b.txt")),
    (Path | str, Path("a")),
    (PureWindowsPath, PureWindowsPath(r"C:\a\b")),
    (dict[PurePosixPath, int], {PurePosixPath("/a"): 1}),
    (SecretStr, SecretStr("hunter2")),
    (SecretBytes | str, SecretBytes(b"hunter2")),
    (IPvAnyAddress, V4),
    (IPvAnyAddress | None, V6),
    (pydantic.IPvAnyNetwork, ipaddress.ip_network("10.0.0.0/8")),
    (pydantic.JsonValue, {"a": [1, 1.5, True, None, {"b": "c"}]}),
    (zoneinfo.ZoneInfo, zoneinfo.ZoneInfo("Europe/Paris")),
    (collections.deque[int], collections.deque([1])),
    (collections.defaultdict[str, int], collections.defaultdict(int, a=1)),
    (collections.Counter[str], collections.Counter("a")),
    (fractions.Fraction, fractions.Fraction(1, 3)),
    (object, {"a": [1]}),
    (pydantic.Secret[int], pydantic.Secret(7)),
    (Salary | None, Salary(1.5)),
    (list[int] | list[str], ["a"]),
    (str | list[str] | list[int] | list[list[int]], [[1], []]),
    (list[float] | list[Path] | None, []),
    (pydantic.NameEmail, pydantic.NameEmail("Lovelace, Ada <1>", "ada@example.org")),
    (Film, {"title": "a"}),
]


@pytest.mark.parametrize(("annotation", "value"), ORDINARY, ids=str)
def test_a_value_of_an_ordinary_type_arrives(annotation: Any, value: Any) -> None:
    check_annotation(annotation, "here")
    found = round_trip(annotation, value)
    assert (type(found), found) == (type(value), value)
    described = describe_method(codec(annotation, result=annotation).definition)
    assert changes(described, described) == Changes([], [])
    assert to_cddl({"methods": {"method": described}})


def test_a_model_may_have_fields_of_ordinary_types() -> None:
    fields: Any = {f"field{number}": (annotation, ...) for number, (annotation, _) in enumerate(ORDINARY)}
    model = pydantic.create_model("Everything", **dict(list(fields.items())[:-1]))
    sent = model(**{name: value for name, (_, value) in zip(model.model_fields, ORDINARY, strict=False)})
    assert round_trip(model, sent) == sent


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (list[int] | list[str], [1, "a"]),
        (list[int | None] | list[str], [None, "a"]),
        (list[int] | list[str], [1.5]),
        (list[int] | list[bool], [2, True]),
        (list[list[int]] | list[list[str]], [[1], ["a"]]),
        (list[list[int]] | list[str], [[1], "a"]),
        (list[Literal["a"]] | list[Literal["b"]], ["a", "b"]),
        (pydantic.NameEmail, pydantic.NameEmail('" <eve@example.org>, "Ada', "ada@example.org")),
        (pydantic.NameEmail, pydantic.NameEmail("Ada", "nobody")),
        (pydantic.NameEmail, pydantic.NameEmail("Ada", "ada@EXAMPLE.org")),
        (pydantic.NameEmail, pydantic.NameEmail("Ada\r\nBcc: eve", "ada@example.org")),
        (pydantic.NameEmail, pydantic.NameEmail("Ada", "x <ada@example.org")),
        (object, 1j),
        (pydantic.Secret[int], pydantic.Secret("text")),
        (Salary, Salary("text")),
    ],
    ids=repr,
)
def test_what_fastapi_rejects_is_rejected(annotation: Any, value: Any) -> None:
    with pytest.raises(InvalidArgument):
        round_trip(annotation, value)


def test_a_list_of_floats_beside_another_list_accepts_integers() -> None:
    assert round_trip(list[int] | list[float], [1, 2.5]) == [1, 2.5]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (list[list[int]] | list[list[str]], [["a"], [], ["b"]]),
        (list[list[int] | list[str]] | list[str], [[1], ["a"]]),
        (list[Literal["a", 1] | None] | list[Literal["b"]], ["a", None, 1]),
        (list[Any] | list[str], [1, "a"]),
    ],
    ids=repr,
)
def test_a_list_that_fits_one_member_of_a_union_is_accepted(annotation: Any, value: Any) -> None:
    assert round_trip(annotation, value) == value


def checked(annotation: Any) -> Any:
    return with_constraints(annotation, "here", converts=True, default=None) or annotation


def test_constraints_that_a_union_cannot_check_are_refused() -> None:
    checked(pydantic.PositiveInt | pydantic.NegativeInt)
    checked(list[pydantic.PositiveInt] | list[int])
    with pytest.raises(Unsupported, match="the constraints of here cannot be checked"):
        checked(list[pydantic.PositiveInt] | list[pydantic.NegativeInt])


def test_name_email_needs_its_package_when_the_service_is_declared(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "email_validator", None)
    forget_annotations()
    with pytest.raises(ConfigError, match="needs the package email-validator"):
        check_annotation(pydantic.NameEmail, "here")


Positive = typing.TypeVar("Positive", bound=pydantic.PositiveInt)


@dataclasses.dataclass
class Counted(typing.Generic[Positive]):
    count: Positive


def test_the_constraints_in_the_bound_of_a_type_variable_are_checked() -> None:
    assert round_trip(Counted, Counted(1)) == Counted(1)
    with pytest.raises(InvalidArgument, match=r"p0\.count: Input should be greater than 0"):
        round_trip(Counted, Counted(0))


Anything = typing.TypeVar("Anything")
Number = typing.TypeVar("Number", bound=int)
Name = typing.TypeVar("Name", str, bytes)
Text = typing_extensions.TypeVar("Text", default=str)


class Reply(pydantic.BaseModel, typing.Generic[Anything, Number, Name, Text]):
    data: list[Anything]
    count: Number
    name: Name
    text: Text


@dataclasses.dataclass
class PlainReply(typing.Generic[Anything, Number, Name, Text]):
    data: list[Anything]
    count: Number
    name: Name
    text: Text


@pytest.mark.parametrize("cls", [Reply, PlainReply])
def test_a_generic_class_without_its_types_has_the_widest_that_its_variables_allow(cls: Any) -> None:
    sent = cls(data=[1, {"a": None}], count=2, name=b"n", text="t")
    assert round_trip(cls, sent) == sent
    for field in ("count", "name", "text"):
        wrong = copy.copy(sent)
        vars(wrong)[field] = 1.5
        with pytest.raises(InvalidArgument, match=field):
            round_trip(cls, wrong)


def test_a_missing_annotation_means_plain_data() -> None:
    @service
    class Untyped:
        @rpc
        async def root(self, query=None):
            return {"query": query}

        @rpc
        def rows(self):
            yield 1

        @rpc
        async def news(self):
            yield 1

    methods = definition_of(Untyped).methods
    assert [methods["root"].parameters[0].annotation, *(method.result for method in methods.values())] == [Any] * 4
    assert [method.shape.streams_results for method in methods.values()] == [True, False, True]
    assert [method.kind for method in methods.values()] == [Kind.ASYNC, Kind.ASYNC, Kind.THREAD]


@pytest.mark.slow
def test_check_service_generates_values_of_ordinary_types() -> None:
    async def method(self: object) -> Any: ...

    method.__annotations__["return"] = tuple[tuple(annotation for annotation, _ in ORDINARY)]  # type: ignore[misc]
    check_service(service(type("Everything", (), {"method": rpc(method)})), generated=5)


def keyless_zone() -> zoneinfo.ZoneInfo:
    counts = b"".join(count.to_bytes(4) for count in (0, 0, 0, 0, 1, 4))
    return zoneinfo.ZoneInfo.from_file(io.BytesIO(b"TZif" + bytes(16) + counts + bytes(6) + b"UTC\0"))


@pytest.mark.parametrize(
    ("annotation", "value", "problem"),
    [
        (dict, {(1, 2): 3}, "a key: expected None, bool, int, float, str or bytes, got tuple"),
        (set, {(1, 2)}, "expected None, bool, int, float, str or bytes, got tuple"),
        (list, [object()], "expected plain data, got object"),
        (Literal["a"] | Literal["b"], "c", r"expected Literal\['a', 'b'\], got str"),  # noqa: PYI030
        (Path, "a", "expected Path, got str"),
        (SecretStr, "hunter2", "expected SecretStr, got str"),
        (IPvAnyAddress, ipaddress.ip_interface("10.0.0.1/8"), "got IPv4Interface, which is more precise"),
        (PurePosixPath, type("Marked", (PurePosixPath,), {"__eq__": lambda *_: False})("a"), "which is more precise"),
        (pydantic.JsonValue, [b"a"], r"p0\[0\]: expected .*, got bytes"),
        (zoneinfo.ZoneInfo, keyless_zone(), "the ZoneInfo cannot be sent: it was read from a file"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_the_sender_rejects_a_value_of_another_type(annotation: Any, value: Any, problem: str) -> None:
    with pytest.raises(InvalidArgument, match=problem):
        codec(annotation).encode_arguments((value,), {})


@pytest.mark.parametrize(
    ("annotation", "value"),
    [(IPvAnyAddress, "10.0.0"), (zoneinfo.ZoneInfo, "../../x"), (zoneinfo.ZoneInfo, "Mars/Olympus"), (set, [[1]])],
)
def test_the_receiver_rejects_a_value_of_another_type(annotation: Any, value: Any) -> None:
    with pytest.raises(InvalidArgument, match=r"p0.*: expected"):
        codec(annotation).decode_arguments(codec(Any).encode_arguments((value,), {}))


def test_a_bare_dict_reads_any_dict() -> None:
    bare, typed = (describe_method(codec(annotation).definition) for annotation in (dict, dict[str, int]))
    assert differences(typed, bare) == differences(describe_method(codec(Film).definition), bare) == []
    assert differences(bare, typed) != []


def test_a_secret_default_is_not_in_the_schema() -> None:
    class Login(pydantic.BaseModel):
        password: SecretStr = SecretStr("hunter2")
        hints: pydantic.Secret[list[str]] = pydantic.Secret(["hunter2"])

    async def method(self: object, login: Any = Login(password="hunter2"), key: Any = SecretStr("hunter2")) -> None: ...  # noqa: B008

    method.__annotations__ = {"login": Login, "key": SecretStr | None, "return": None}
    assert "hunter2" not in str(describe_service(definition_of(service(type("S", (), {"method": rpc(method)})))))


class Word(enum.StrEnum):
    HELLO = "hello"


@pytest.mark.parametrize(
    ("annotation", "sent"),
    [
        (pydantic.Secret[Word], "hunter2"),
        (pydantic.Secret[dict[str, int]], {"hunter2": "text"}),
        (pydantic.Secret[Word | str], ["hunter2", "text"]),
        (dict[SecretStr, int], {"hunter2": "text"}),
        (dict[pydantic.Secret[str], int], {"hunter2": "text"}),
    ],
    ids=repr,
)
def test_the_error_of_a_receiver_quotes_no_secret(annotation: Any, sent: Any) -> None:
    with pytest.raises(InvalidArgument, match=r"p0: .* does not match its annotation") as caught:
        codec(annotation).decode_arguments(codec(Any).encode_arguments((sent,), {}))
    assert "hunter2" not in str(caught.value)


def test_the_error_of_a_sender_quotes_no_secret() -> None:
    with pytest.raises(InvalidArgument, match="p0: the content of a Secret does not match its annotation"):
        codec(pydantic.Secret[dict[str, int]]).encode_arguments((pydantic.Secret({"hunter2": "text"}),), {})


class Pin(pydantic.Secret[pydantic.PositiveInt]):
    pass


def positive(secret: Any) -> Any:
    if secret.get_secret_value() <= 0:
        raise ValueError("not positive")
    return secret


@pytest.mark.parametrize(
    ("annotation", "cls"),
    [
        (Pin, Pin),
        (pydantic.Secret[pydantic.PositiveInt], pydantic.Secret),
        (typing.Annotated[pydantic.Secret[int], pydantic.AfterValidator(positive)], pydantic.Secret),
    ],
    ids=["subclass", "inside", "around"],
)
def test_the_constraints_of_a_secret_are_checked(annotation: Any, cls: Any) -> None:
    assert round_trip(checked(annotation), cls(1)) == cls(1)
    with pytest.raises(InvalidArgument):
        round_trip(checked(annotation), cls(0))


@pytest.mark.parametrize(
    ("value", "arrived"),
    [
        (collections.defaultdict(int, a=1), {"a": 1}),
        (collections.Counter("aa"), {"a": 2}),
        (collections.OrderedDict(a=[http.HTTPStatus.OK]), {"a": [200]}),
        ({Word.HELLO: Word.HELLO, http.HTTPStatus.OK: np.str_("a")}, {"hello": "hello", 200: "a"}),
        (np.mean([1, 2]), 1.5),
        (np.bytes_(b"a"), b"a"),
        (type("Row", (list,), {})([1]), [1]),
    ],
    ids=str,
)
def test_any_sends_a_subclass_of_a_builtin_as_that_builtin(value: Any, arrived: Any) -> None:
    sent = {"value": value}
    assert repr(round_trip(dict[str, Any], sent)) == repr({"value": arrived})
    assert sent["value"] is value


def test_any_rejects_a_subclass_that_would_lose_data() -> None:
    tagged = type("Tagged", (int,), {})(1)
    tagged.unit = "metres"
    distinct = type("Distinct", (str,), {"__hash__": lambda _: 1, "__eq__": lambda *_: False})
    for value, problem in (([tagged], "own attributes would be lost"), ({distinct("a"): 1, "a": 2}, "two keys")):
        with pytest.raises(InvalidArgument, match=problem):
            codec(Any).encode_arguments((value,), {})


# --- parameters


def served(implementation: object, name: str, /, *args: Any, **kwargs: Any) -> Any:
    """Start a method as a server does, with arguments that a client has sent."""
    definition = definition_of(implementation)
    one = compile_service(definition, max_depth=64, max_bytes=LIMIT)[name]
    function = implementation_of(implementation, definition.methods[name])
    return function(*one.decode_arguments(one.encode_arguments(args, kwargs)))


@service
class Search:
    @rpc
    def find(self, text: str, limit: int = 10, *, exact: bool, lang: str = "en") -> str:
        return f"{text} {limit} {exact} {lang}"

    @rpc
    def tag(
        self,
        first: list[int] = Field(default_factory=list),  # noqa: B008
        second: list[int] = Field([7]),  # noqa: B008
        count: int = Field(3, ge=1),
    ) -> list[int]:
        first.append(count)
        second.append(count)
        return first + second

    @rpc
    def total(self, *, numbers: Iterator[int], times: int = 1) -> int:
        return times * sum(numbers)


def test_keyword_only_parameters_get_their_arguments() -> None:
    assert served(Search(), "find", "a", exact=True) == "a 10 True en"
    assert served(Search(), "find", lang="fr", exact=False, text="a", limit=1) == "a 1 False fr"
    with pytest.raises(InvalidArgument, match="parameter 'exact' is missing"):
        served(Search(), "find", "a", 1)
    assert implementation_of(Search(), definition_of(Search).methods["total"])(iter([1, 2]), 2) == 6


def test_a_required_parameter_after_an_optional_one_must_be_sent() -> None:
    find = compile_service(definition_of(Search), max_depth=64, max_bytes=LIMIT)["find"]
    with pytest.raises(InvalidArgument, match="parameter 'exact' is missing"):
        find.decode_arguments(codec(str, int).encode_arguments(("a", 1), {}))
    rule = "Search.find.arguments = [text: tstr, limit: integer, exact: bool]\n"
    assert rule in to_cddl(describe_service(definition_of(Search)))


def test_each_call_gets_its_own_default_from_a_field() -> None:
    for _ in range(2):
        assert served(Search(), "tag") == [3, 7, 3]
        assert served(Search(), "tag", count=1) == [1, 7, 1]


@service
class Bank(Protocol):
    @rpc
    def move(self, source: str, target: str, *, note: str = "none", fee: int = 0) -> str: ...


def implemented(function: Callable[..., Any]) -> Any:
    return type("Branch", (Bank,), {"move": function})()


def forwarded(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return wrapper


def with_session(function: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(function)(lambda self, *args, **kwargs: function(self, "session", *args, **kwargs))


@pytest.mark.parametrize(
    "function",
    [
        lambda self, target, source, note, fee: None,
        lambda self, target, other, note, fee: None,
        lambda self, note, target, fee: None,
        forwarded(lambda self, target, source, note, fee: None),
    ],
)
def test_an_implementation_with_parameters_in_another_order_is_rejected(function: Any) -> None:
    with pytest.raises(ConfigError, match=r"Branch.move: parameter '\w+' is at another position than in Bank, which"):
        definition_of(implemented(function))


@pytest.mark.parametrize(
    "function",
    [
        lambda self, source, target, fee, note: (source, target, note, fee),
        lambda self, *, target, fee=0, note="none", source: (source, target, note, fee),
        lambda self, origin, goal, **more: (origin, goal, more["note"], more["fee"]),
        with_session(lambda self, session, source, target, note, fee: (source, target, note, fee)),
    ],
)
def test_an_implementation_may_take_its_arguments_in_other_ways(function: Any) -> None:
    assert served(implemented(function), "move", "a", "b", fee=1) == ("a", "b", "none", 1)


def test_an_implementation_without_a_default_gets_that_of_the_contract() -> None:
    assert served(implemented(lambda self, source, target, note, fee=5: (note, fee)), "move", "a", "b") == ("none", 5)


LAZY = """
@service
class Own:
    @rpc
    async def get(self: Own, key: int) -> int: ...

class Loose(Own):
    @rpc
    @forwarded
    async def get(self, key: OnlyForTypeCheckers) -> OnlyForTypeCheckers: ...

class Wrong:
    @rpc
    async def get(self, key: list[Missing]) -> int: ...
"""


@pytest.mark.parametrize("is_postponed", [True, False])
def test_annotations_may_name_what_is_not_defined_yet(is_postponed: bool) -> None:
    names: dict[str, Any] = {"service": service, "rpc": rpc, "forwarded": forwarded, "__name__": __name__}
    exec(compile(LAZY, "lazy", "exec", dont_inherit=not is_postponed), names)
    assert implementation_of(names["Loose"](), definition_of(names["Loose"]).methods["get"])
    with pytest.raises(ConfigError, match=r"Wrong\.get: parameter 'key': 'Missing' is not defined"):
        service(names["Wrong"])


def test_assigned_annotations_pass_through_a_decorator() -> None:
    def get(self, key):
        return key

    get.__annotations__ = {"key": int, "return": str}
    made = service(type("Made", (), {"get": rpc(forwarded(get))}))
    method = definition_of(made).methods["get"]
    assert (method.parameters[0].annotation, method.result) == (int, str)


# --- decorators


@contextlib.contextmanager
def timed() -> Iterator[None]:
    yield


def blocking(function: Callable[..., Any]) -> Callable[..., Any]:
    return functools.wraps(function)(lambda *args: trio.run(function, *args))


def without_wraps(function: Callable[..., Any]) -> Callable[..., Any]:
    async def wrapper(*args, **kwargs):  # type: ignore[no-untyped-def]
        return await function(*args, **kwargs)

    return wrapper


class Retrying:
    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function

    def __call__(self) -> Any: ...


@service
class Decorated:
    @rpc
    @forwarded
    async def below(self) -> int:
        return threading.get_ident()

    @forwarded
    @rpc
    async def above(self) -> int:
        return threading.get_ident()

    @rpc
    @blocking
    async def blocks(self) -> int:
        return threading.get_ident()

    @rpc
    @timed()
    def rows(self) -> Iterator[int]:
        yield 1

    @rpc
    @timed()
    async def total(self, numbers: AsyncIterator[int]) -> int:
        return sum([number async for number in numbers])

    @rpc
    @timed()
    async def count(self) -> AsyncIterator[int]:
        yield 1

    @rpc(asyncio=True)
    @forwarded
    async def foreign(self) -> int:
        return 1


class Overriding(Decorated):
    @forwarded
    async def below(self) -> int:
        return threading.get_ident()

    @forwarded
    def rows(self):  # type: ignore[no-untyped-def]
        yield 2


@pytest.mark.parametrize("cls", [Decorated, Overriding])
async def test_an_async_method_under_a_plain_decorator_runs_in_the_event_loop(cls: Any) -> None:
    for name in ("below", "above", "below"):
        assert await served(cls(), name) == await getattr(cls(), name)() == threading.get_ident()


async def test_a_decorator_that_runs_the_coroutine_itself_gets_a_thread() -> None:
    for _ in range(2):
        assert await served(Decorated(), "blocks") != threading.get_ident()


async def test_streams_work_under_a_decorator_from_another_module() -> None:
    async with Decorated().rows() as rows, Decorated().count() as numbers:
        assert ([row async for row in rows], await Decorated().total(numbers)) == ([1], 1)
    for cls in (Decorated, Overriding):
        kinds = [definition_of(cls).methods[name].kind for name in ("rows", "total", "count", "foreign")]
        assert kinds == [Kind.THREAD, Kind.ASYNC, Kind.ASYNC, Kind.ASYNCIO]


@pytest.mark.parametrize("decorator", [without_wraps, Retrying, property, lambda f: without_wraps(without_wraps(f))])
def test_a_decorator_that_hides_the_mark_is_rejected(decorator: Any) -> None:
    class Greeter:
        @rpc
        async def other(self) -> None: ...

        @decorator
        @rpc
        async def hello(self) -> None: ...

    with pytest.raises(ConfigError, match=r"Greeter\.hello: there is another decorator above @rpc"):
        service(Greeter)


def test_a_decorator_that_hides_the_signature_is_rejected() -> None:
    class Greeter:
        @rpc
        @without_wraps
        async def hello(self) -> None: ...

    with pytest.raises(ConfigError, match=r"Greeter\.hello: .* it must use functools\.wraps"):
        service(Greeter)


def test_a_decorator_does_not_hide_the_allow_of_an_implementation() -> None:
    class Guarded(Decorated):
        @without_wraps
        @rpc(allow="role=admin")
        async def below(self) -> int:
            return 1

    assert str(definition_of(Guarded).methods["below"].allow) == "role=admin"
