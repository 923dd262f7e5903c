"""A class is a contract, and types that cannot be sent are rejected when it is declared."""

from __future__ import annotations

import abc
import collections
import dataclasses
import datetime as dt
import decimal
import enum
import inspect
import threading
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator, Iterator, Mapping, Sequence
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, Protocol, TypedDict, TypeVar

import attrs
import pytest
import trio

from rpcnet._types.annotations import check_annotation
from rpcnet.errors import ApplicationError, ConfigError
from rpcnet.services import MethodDefinition, Parameter, Requirement, Shape, definition_of, rpc, service

pytestmark = pytest.mark.quick


@attrs.frozen
class Job:
    id: int
    words: list[str]
    parent: Job | None = None


@dataclasses.dataclass
class Summary:
    pages: int
    best: Job | None = None


@service(name="printing", version=2)
class Printing:
    @rpc(idempotent=True)
    async def submit(self, job: Job, copies: int = 1) -> int:
        return job.id * copies

    @rpc
    async def list(self) -> list[Job]:
        return []

    async def helper(self, anything: Callable[[], None]) -> None:
        """Not marked, so it cannot be called remotely."""


def test_a_definition_matches_the_class() -> None:
    definition = definition_of(Printing)
    assert (definition.name, definition.version, definition.contract) == ("printing", 2, Printing)
    assert list(definition.methods) == ["list", "submit"]
    assert definition.methods["submit"] == MethodDefinition(
        name="submit",
        service_name="printing",
        shape=Shape.UNARY,
        parameters=(Parameter("job", Job), Parameter("copies", int, 1)),
        result=int,
        idempotent=True,
    )
    assert definition.methods["submit"].full_name == "printing.submit"
    assert [parameter.is_required for parameter in definition.methods["submit"].parameters] == [True, False]
    assert definition.methods["submit"].parameters[0].default is Requirement.REQUIRED
    assert definition.methods["list"].result == list[Job]
    assert not definition.methods["list"].idempotent


def test_the_decorator_returns_the_class_with_plain_methods() -> None:
    class Plain:
        async def double(self, number: int) -> int:
            return 2 * number

    method = Plain.double
    assert rpc(method) is method
    assert service(Plain) is Plain
    assert Plain.__name__ == "Plain"
    assert inspect.iscoroutinefunction(Plain.double)
    assert trio.run(Plain().double, 4) == 8


def test_the_default_service_name_is_the_class_name() -> None:
    @service
    class Greeter:
        @rpc
        async def hello(self, name: str) -> str:
            return name

    assert definition_of(Greeter).name == "Greeter"
    assert definition_of(Greeter()).version == 1
    assert definition_of(Greeter()) is definition_of(Greeter)


def test_a_definition_is_immutable() -> None:
    with pytest.raises(TypeError):
        definition_of(Printing).methods["more"] = None  # type: ignore[index]


@service
class Contract(Protocol):
    @rpc
    async def hello(self, name: str) -> str: ...


@service
class AbstractContract(abc.ABC):
    @rpc
    @abc.abstractmethod
    async def hello(self, name: str) -> str: ...


class Implementation(AbstractContract):
    async def hello(self, name: str) -> str:
        return name


class Explicit(Contract):
    async def hello(self, name: str) -> str:
        return name


def test_protocols_and_abstract_classes_can_be_contracts() -> None:
    for contract, implementation in ((Contract, Explicit), (AbstractContract, Implementation)):
        assert definition_of(contract).name == contract.__name__
        assert definition_of(implementation()) is definition_of(contract)


def test_an_override_must_be_async() -> None:
    class Wrong(AbstractContract):
        def hello(self, name: str) -> str:  # type: ignore[override]
            return name

    with pytest.raises(ConfigError, match=r"Wrong.hello: must be an async def, as in AbstractContract"):
        definition_of(Wrong())


def test_a_decorated_subclass_inherits_methods_and_adds_its_own() -> None:
    @service(name="more")
    class More(Printing):
        async def submit(self, job: Job, copies: int = 2, color: bool = False) -> int:
            return job.id

        @rpc
        async def cancel(self, job_id: int) -> None: ...

    definition = definition_of(More)
    assert list(definition.methods) == ["cancel", "list", "submit"]
    assert definition.methods["submit"].idempotent
    assert definition.methods["submit"].service_name == "more"
    assert [parameter.name for parameter in definition.methods["submit"].parameters] == ["job", "copies", "color"]
    assert definition_of(Printing).name == "printing"


def test_an_undecorated_class_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"int is not a service: decorate the class with @rpcnet.service"):
        definition_of(7)


def refused(cls: Any, **options: Any) -> str:
    with pytest.raises(ConfigError) as caught:
        service(**options)(cls) if options else service(cls)
    return str(caught.value)


def test_a_service_without_methods_is_rejected() -> None:
    class Empty:
        async def hello(self) -> None: ...

    assert refused(Empty) == "service Empty: no method is marked with @rpcnet.rpc"


@pytest.mark.parametrize("name", ["", "two words", "a.b", "9lives", 7, "x" * 129])
def test_an_invalid_service_name_is_rejected(name: Any) -> None:
    assert refused(type("Named", (Printing,), {}), name=name).startswith("service Named: name")


@pytest.mark.parametrize("version", [0, -1, 1.5, True, "2"])
def test_an_invalid_version_is_rejected(version: Any) -> None:
    message = refused(type("Versioned", (Printing,), {}), version=version)
    assert message == f"service Versioned: version = {version!r}: must be a whole number from 1"


def test_long_and_private_method_names_are_rejected() -> None:
    async def method(self: object) -> None: ...

    assert "129 characters long, at most 128" in refused(type("Long", (), {"x" * 129: rpc(method)}))
    assert refused(type("Private", (), {"_x": rpc(method)})) == (
        "Private._x: the name of an rpc must not begin with an underscore"
    )


def test_only_plain_methods_can_be_marked() -> None:
    with pytest.raises(ConfigError, match="is not a method written with def"):
        rpc(staticmethod(lambda: None))
    with pytest.raises(ConfigError, match="must be True or False"):
        rpc(idempotent=1)(Printing.submit)  # type: ignore[call-overload]

    class Static:
        @staticmethod
        @rpc
        async def hello() -> None: ...

    assert refused(Static) == "Static.hello: an rpc must be a plain method, not staticmethod"


def test_a_service_must_be_a_class() -> None:
    assert "is not a class" in refused(lambda: None)


class Signatures:
    """Each method breaks one rule."""

    def generator(self) -> int:  # type: ignore[misc]
        yield 1

    def async_result(self) -> AsyncIterator[int]:  # type: ignore[misc]
        yield 1

    async def plain_result(self) -> Iterator[int]:  # type: ignore[misc]
        yield 1

    async def plain_requests(self, pages: Iterator[bytes]) -> None: ...

    def mixed(self, pages: Iterator[bytes]) -> AsyncIterator[int]: ...  # type: ignore[empty-body]

    def plain_streams_of_anything(self) -> Iterator: ...  # type: ignore[type-arg, empty-body]

    def returns_more(self) -> Generator[int, None, str]:
        yield 1
        return "more"

    async def yields_a_value(self) -> int:  # type: ignore[misc]
        yield 1

    async def streams_of_anything(self) -> AsyncIterator: ...  # type: ignore[type-arg, empty-body]

    async def takes_answers(self) -> AsyncGenerator[int, str]:
        yield 1

    async def a_list_of_streams(self) -> list[AsyncIterator[int]]: ...  # type: ignore[empty-body]

    async def an_unsupported_item(self) -> AsyncIterator[complex]:
        yield 1

    def plain(self, pages: AsyncIterator[bytes]) -> None: ...

    async def two_streams(self, pages: AsyncIterator[bytes], lines: AsyncIterator[str]) -> None: ...

    async def stream_with_default(self, pages: AsyncIterator[bytes] = None) -> None: ...  # type: ignore[assignment] # noqa: RUF013

    async def maybe_a_stream(self, pages: AsyncIterator[bytes] | None) -> None: ...

    async def stream(self, pages: AsyncIterator[complex]) -> None: ...

    async def variadic(self, *jobs: int) -> None: ...

    async def keywords(self, **jobs: int) -> None: ...

    async def positional(self, job: int, /) -> None: ...

    async def late_stream(self, copies: int = 1, *, pages: AsyncIterator[bytes]) -> None: ...

    async def nobody() -> None: ...  # type: ignore[misc]

    async def unknown(self, job: Missing) -> None: ...  # type: ignore[name-defined]  # noqa: F821

    async def unknown_result(self) -> list[Missing]: ...  # type: ignore[name-defined, empty-body]  # noqa: F821

    async def unsupported(self, path: complex) -> None: ...

    async def unsupported_result(self) -> list[complex]:
        return []

    async def nonsense(self, job: 1 + None) -> None: ...  # type: ignore[valid-type]


@pytest.mark.parametrize(
    ("method", "message"),
    [
        ("generator", "S.generator: the result: a generator returns a stream; write Iterator[int]"),
        (
            "async_result",
            "S.async_result: the result: a plain def runs in a thread; write Iterator[int], or async def",
        ),
        (
            "plain_result",
            "S.plain_result: the result: a plain iterator would block the event loop; write AsyncIterator[int]",
        ),
        (
            "plain_requests",
            "S.plain_requests: parameter 'pages': a plain iterator would block the event loop; write AsyncIter",
        ),
        ("mixed", "S.mixed: parameter 'pages': a plain iterator would block the event loop; write AsyncIterator"),
        (
            "plain_streams_of_anything",
            "S.plain_streams_of_anything: the result: Iterator is not supported: specify what it contains, as in Iter",
        ),
        (
            "returns_more",
            "S.returns_more: the result: Generator[int, None, str] is not supported: a stream has no other result",
        ),
        (
            "yields_a_value",
            "S.yields_a_value: the result: an async generator returns a stream; write AsyncIterator[int]",
        ),
        (
            "streams_of_anything",
            "S.streams_of_anything: the result: AsyncIterator is not supported: specify what it contains",
        ),
        (
            "takes_answers",
            "S.takes_answers: the result: AsyncGenerator[int, str] is not supported: a stream cannot receive values",
        ),
        (
            "a_list_of_streams",
            "S.a_list_of_streams: the result: AsyncIterator[int] is not supported: a stream must be",
        ),
        ("an_unsupported_item", "S.an_unsupported_item: the result: complex is not supported: the only classes"),
        ("plain", "S.plain: parameter 'pages': a plain def runs in a thread; write Iterator[bytes], or async def"),
        ("two_streams", "S.two_streams: parameter 'lines': 'pages' is already a stream, and only one is allowed"),
        ("stream_with_default", "S.stream_with_default: parameter 'pages': a stream cannot have a default"),
        (
            "maybe_a_stream",
            "S.maybe_a_stream: parameter 'pages': AsyncIterator[bytes] | None is not supported: a stream",
        ),
        (
            "stream",
            "S.stream: parameter 'pages': complex is not supported: the only classes that can be sent",
        ),
        ("variadic", "S.variadic: parameter 'jobs': *args is not supported; take a list"),
        ("keywords", "S.keywords: parameter 'jobs': **kwargs is not supported; take a dict"),
        ("positional", "S.positional: parameter 'job': positional-only parameters are not supported; remove the '/'"),
        ("late_stream", "S.late_stream: parameter 'pages': a stream must come before the parameters with defaults"),
        ("nobody", "S.nobody: the first parameter must be self"),
        ("unknown", "S.unknown: parameter 'job': 'Missing' is not defined at module level"),
        ("unknown_result", "S.unknown_result: the result: 'Missing' is not defined at module level"),
        (
            "unsupported",
            "S.unsupported: parameter 'path': complex is not supported: the only classes that can be sent",
        ),
        ("unsupported_result", "S.unsupported_result: the result: complex is not supported: the only classes"),
        ("nonsense", "S.nonsense: its annotations cannot be read"),
    ],
)
def test_an_unsupported_signature_is_rejected_by_name(method: str, message: str) -> None:
    marked = vars(Signatures)[method]
    assert refused(type("S", (), {method: rpc(marked)})).startswith(message)


def test_a_method_without_self_is_rejected() -> None:
    class Adder:
        @rpc
        async def add(a: int, b: int) -> int:  # noqa: N805 - that is what is wrong
            return a + b

    assert refused(Adder) == "Adder.add: the first parameter must be self, but is 'a', which has an annotation"

    @service
    class Fine:
        @rpc
        async def add(this: Fine, a: int) -> int:  # noqa: N805 - unusual, and allowed
            return a

    assert list(definition_of(Fine).methods) == ["add"]


class Constant:
    """Counts the checks of whether it is a class."""

    looks = 0

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        Constant.looks += 1
        return Constant


def test_declaring_a_service_takes_linear_time() -> None:
    def method() -> Callable[..., Any]:
        async def run(self: object, value: int) -> int:
            return value

        return rpc(run)

    methods = {f"method{number}": method() for number in range(50)}
    service(type("Large", (), {**methods, "constant": Constant()}))
    assert Constant.looks < 10


def test_an_unresolvable_local_class_is_named() -> None:
    @attrs.frozen
    class Local:
        x: int

    class Service:
        @rpc
        async def hello(self, local: Local) -> None: ...

    assert refused(Service) == (
        "Service.hello: parameter 'local': 'Local' is not defined at module level, so its annotation cannot be read"
    )


class Color(enum.Enum):
    RED = "red"


class Odd(enum.Enum):
    RED = object()


class Nothing(enum.Enum):
    pass


T = TypeVar("T")


@attrs.frozen
class Box(Generic[T]):
    content: T


class Point(NamedTuple):
    x: int


class Point3D(Point):
    pass


Untold = collections.namedtuple("Untold", ["x"])  # noqa: PYI024 - without annotations on purpose


class Movie(TypedDict):
    name: str


class Lost(TypedDict):
    x: NotThere  # type: ignore[name-defined]  # noqa: F821


@attrs.define
class Holder:
    paths: list[complex]


@attrs.define
class Untyped:
    anything = attrs.field()  # type: ignore[var-annotated]


@attrs.frozen
class Dangling:
    x: NotThere  # type: ignore[name-defined]  # noqa: F821


UserId = NewType("UserId", int)


@pytest.mark.parametrize(
    "annotation",
    [
        *(None, bool, int, float, str, bytes, Any, decimal.Decimal, uuid.UUID),
        *(dt.datetime, dt.date, dt.time, dt.timedelta),
        *(Color, Job, Summary, Point, Movie, UserId, Annotated[int, "pages"], Literal["a", 1, True, b"x"] | None),
        *(list[int], set[str], frozenset[bytes], tuple[int, str], tuple[int, ...], dict[str, Job], dict[int, Any]),
        *(Sequence[Job], Mapping[uuid.UUID, list[Color]], set[tuple[int, frozenset[str]]], tuple[()]),
        *(int | None, int | str | bytes | list[int] | Job | None, Job | Summary, str | decimal.Decimal, Any | None),
    ],
)
def test_supported_annotations_are_accepted(annotation: Any) -> None:
    check_annotation(annotation, "here")


REFUSED: list[tuple[Any, str]] = [
    (
        complex,
        "here: complex is not supported: the only classes that can be sent are attrs classes, dataclasses, enums",
    ),
    (Odd, "here: Odd is not supported: the value of Odd.RED must be a str or an int"),
    (Nothing, "here: Nothing is not supported: an enum needs members"),
    (Point3D, "here: Point3D is not supported: it derives from a named tuple, and may have data of its own"),
    (Untold, "here: Untold is not supported: Untold.x has no annotation"),
    (Lost, "here: Lost is not supported: Lost names 'NotThere', which is not defined at module level"),
    (set[Movie], "here: Movie is not supported: the elements of a set must be hashable"),
    (
        T,
        "here: ~T is not supported: a type variable is not a type; use a type, also for inherited fields",
    ),
    (collections.ChainMap[int, int], "is not supported: generic types other than list"),
    (Literal[1j], "a Literal holds None, bool, int, str, bytes or members of enums, not 1j"),
    (Literal[Color.RED, "red"], "two of its values are sent alike, because a member of an enum is sent as its value"),
    (list[dict[str, complex]], "here: complex is not supported"),
    (Holder, "here, field Holder.paths: complex is not supported"),
    (list[Holder] | None, "here, field Holder.paths: complex is not supported"),
    (Untyped, "here: Untyped is not supported: Untyped.anything has no annotation"),
    (Dangling, "here: Dangling is not supported: Dangling names 'NotThere', which is not defined at module level"),
    (dict[list[int], int], "here: list[int] is not supported: a dict's key must be a scalar"),
    (dict[None, int], "here: None is not supported: a dict's key must be a scalar"),
    (dict[complex, int], "here: complex is not supported: the only classes"),
    (set[list[int]], "here: list[int] is not supported: the elements of a set must be hashable"),
    (set[Summary], "here: Summary is not supported: the elements of a set must be hashable"),
    (set[tuple[int, Any]], "the elements of a set must be hashable"),
    (set[complex], "here: complex is not supported: the only classes"),
]


@pytest.mark.parametrize(("annotation", "message"), REFUSED)
def test_other_annotations_are_rejected_with_the_rule(annotation: Any, message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        check_annotation(annotation, "here")
    assert message in str(caught.value)


def test_a_union_of_two_classes_with_the_same_name_is_rejected() -> None:
    other = attrs.make_class("Job", {"x": attrs.field(type=int)}, frozen=True)
    with pytest.raises(ConfigError, match="two of its members have the same name"):
        check_annotation(Job | other, "here")


@pytest.mark.medium
@pytest.mark.parametrize(("annotation", "message"), REFUSED)
def test_unsupported_types_are_rejected_everywhere(annotation: Any, message: str) -> None:
    def declare(result: Any = None, raises: Any = (), **parameters: Any) -> str:
        async def method(self: object, value: Any) -> None: ...

        method.__annotations__ = {"value": int, **parameters, "return": result}
        return refused(type("S", (), {"method": rpc(raises=raises)(method)}))

    rule = message.removeprefix("here").lstrip(":, ")
    failure = type("Failure", (ApplicationError,), {"__annotations__": {"value": annotation}})
    for said, place in (
        (declare(value=annotation), "S.method: parameter 'value'"),
        (declare(value=AsyncIterator[annotation]), "S.method: parameter 'value'"),
        (declare(annotation), "S.method: the result"),
        (declare(AsyncIterator[annotation]), "S.method: the result"),
        (declare(raises=[failure]), "S.method: raises Failure"),
    ):
        assert said.startswith(place)
        assert rule in said


def test_two_threads_may_be_the_first_to_serve_a_class():
    @service
    class Contract:
        @rpc
        async def ping(self) -> None: ...

    others = []

    class Interruption:
        @property
        def __class__(self):
            """Let another thread finish while this one is looking through the members of the class."""
            if not others:
                others.append(threading.Thread(target=definition_of, args=[Served]))
                others[0].start()
                others[0].join()
            return Interruption

    class Served(Contract):
        member = Interruption()

    assert not others
    assert definition_of(Served) == definition_of(Contract)
    assert others
