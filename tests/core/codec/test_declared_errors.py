"""Declared errors are attrs classes that cross the wire as themselves."""

from __future__ import annotations

import copy
import dataclasses
import datetime as dt
import pickle
import sys
import types
from decimal import Decimal
from typing import Any, ClassVar

import attrs
import cbor2
import msgspec
import pydantic
import pytest
from _contracts import LIMIT, Page

from rpcnet._core.codec.method_codec import MethodCodec, compile_method
from rpcnet.errors import (
    ApplicationError,
    ConfigError,
    FailedPrecondition,
    Hop,
    InvalidArgument,
    NotFound,
    Status,
    StatusError,
    Unknown,
    error_for_status,
)
from rpcnet.services import definition_of, rpc, service


class OutOfPaper(ApplicationError):
    status: ClassVar[Status] = Status.RESOURCE_EXHAUSTED
    tray: int
    since: dt.date | None = None
    pages: list[Page] = attrs.field(factory=list)


class OutOfColour(OutOfPaper):
    colour: str = "red"


class Jammed(ApplicationError):
    message: str
    status = Status.UNAVAILABLE


class Strict(ApplicationError):
    tray: int = attrs.field(validator=attrs.validators.gt(0))


class WithOwnText(ApplicationError):
    tray: int

    def __str__(self) -> str:
        return f"tray {self.tray} is empty"


@service
class Printing:
    @rpc(raises=[OutOfPaper, Jammed, Strict])
    async def submit(self, job: int) -> None: ...


CODEC = compile_method(definition_of(Printing).methods["submit"], max_depth=64, max_bytes=LIMIT)


def test_an_error_can_be_created_and_raised_and_shown() -> None:
    error = OutOfPaper(3, pages=[Page(1)])
    assert (error.tray, error.since, error.pages) == (3, None, [Page(1)])
    assert (
        repr(error) == str(error) == error.message == "OutOfPaper(tray=3, since=None, pages=[Page(number=1, words=[])])"
    )
    assert error.args == (error.message,)
    with pytest.raises(StatusError, match=r"^OutOfPaper\(tray=3, "):
        raise error
    match error:
        case OutOfPaper(tray=3):
            pass
        case _:
            pytest.fail("the pattern does not match")


def test_errors_are_equal_by_class_and_fields_and_hashable() -> None:
    one, same, other = OutOfPaper(3), OutOfPaper(tray=3), OutOfPaper(4)
    same.call_id, same.hops = "17", (Hop("a", "b.c"),)
    assert one == same
    assert hash(one) == hash(same)
    assert one != other
    assert one != OutOfColour(3)
    assert len({one, same, other, OutOfPaper(3, pages=[Page(1)])}) == 3


def test_call_details_can_be_added_to_an_error_with_validated_fields() -> None:
    error = Strict(1)
    error.call_id = "17"
    assert str(error) == "Strict(tray=1) [call 17]"
    with pytest.raises(ValueError, match="'tray' must be > 0"):
        error.tray = 0
    with pytest.raises(ValueError, match="'tray' must be > 0"):
        Strict(0)


def test_an_invalid_construction_names_the_class() -> None:
    with pytest.raises(TypeError, match=r"^OutOfPaper\.?.*\(\) missing 1 required positional argument: 'tray'$"):
        OutOfPaper()  # type: ignore[call-arg]
    with pytest.raises(TypeError, match="ApplicationError is a base class: declare a subclass"):
        ApplicationError()


def test_a_field_called_message_is_the_message() -> None:
    error = Jammed("in tray 3")
    assert (str(error), error.message, error.args) == ("in tray 3", "in tray 3", ("in tray 3",))
    assert repr(error) == "Jammed(message='in tray 3')"
    assert str(WithOwnText(3)) == "tray 3 is empty"


@pytest.mark.parametrize("error", [OutOfPaper(3, pages=[Page(1)]), OutOfPaper(tray=3), Jammed("x"), OutOfColour(1)])
def test_copies_and_pickles_are_equal_and_keep_added_details(error: ApplicationError) -> None:
    error.call_id = "17"
    error.hops = (Hop("a", "b.c", "17"),)
    error.never_ran = True
    for made in (copy.copy(error), copy.deepcopy(error), pickle.loads(pickle.dumps(error))):
        assert type(made) is type(error)
        assert made == error
        assert (made.call_id, made.hops, made.never_ran) == ("17", error.hops, True)
        assert (str(made), made.args) == (str(error), error.args)


def test_a_field_that_hides_a_common_attribute_is_rejected() -> None:
    for name in ("call_id", "never_ran", "hops", "remote_traceback", "args", "wire_fields"):
        with pytest.raises(ConfigError, match=rf"^Bad.{name}: every error has an attribute of this name$"):
            type("Bad", (ApplicationError,), {"__annotations__": {name: int}})
    for status in (Status.OK, 5):
        with pytest.raises(ConfigError, match=r"^Bad.status = .*: must be a Status other than OK$"):
            type("Bad", (ApplicationError,), {"status": status})


# --- on the wire


def arrived(error: ApplicationError, codec: MethodCodec = CODEC) -> ApplicationError | None:
    encoded = codec.encode_error(error)
    assert encoded is not None
    return codec.decode_application_error(*encoded, error.message)


def test_a_declared_error_arrives_as_its_class() -> None:
    for error in (OutOfPaper(3, dt.date(2024, 5, 1), [Page(1, ["a"])]), Jammed("x"), Strict(1)):
        assert arrived(error) == error
    assert CODEC.encode_error(OutOfPaper(3)) == (
        "OutOfPaper",
        cbor2.dumps({"tray": 3, "since": None, "pages": []}),
    )


def test_an_undeclared_error_arrives_as_its_nearest_declared_base() -> None:
    error = OutOfColour(3, colour="blue")
    read = arrived(error)
    assert read == OutOfPaper(3)
    assert str(read) == str(error) == "OutOfColour(tray=3, since=None, pages=[], colour='blue')"
    assert CODEC.encode_error(WithOwnText(1)) is None


def test_an_undeclared_or_invalid_error_is_not_decoded() -> None:
    assert CODEC.decode_application_error("WithOwnText", b"\xa0") is None
    for fields in (b"", b"\xa0", b"\xff", b"\x01", cbor2.dumps({"tray": "3"}), cbor2.dumps({"tray": 3, "pages": [1]})):
        assert CODEC.decode_application_error("OutOfPaper", fields) is None
    assert CODEC.decode_application_error("Strict", cbor2.dumps({"tray": 0})) is None
    assert CODEC.decode_application_error("Jammed", cbor2.dumps({"message": "x" * LIMIT})) is None
    assert CODEC.decode_application_error("Jammed", cbor2.dumps({"message": "x", "new": 1})) == Jammed("x")


@pytest.mark.parametrize(
    ("error", "problem"),
    [
        (OutOfPaper("3"), "OutOfPaper.tray: expected int, got str"),  # type: ignore[arg-type]
        (OutOfPaper(3, pages=[Page(1, [2])]), "OutOfPaper.pages[0].words[0]: expected str, got int"),  # type: ignore[list-item]
        (Jammed("\ud800"), "Jammed: cannot be sent: 'utf-8' codec can't encode"),
        (Jammed("x" * LIMIT), f"Jammed has {LIMIT + 14} bytes, at most {LIMIT} are allowed"),
        (OutOfPaper(3, pages=[Page(1, ["x" * 1000])] * 2100), f"OutOfPaper has more than {LIMIT} bytes"),
    ],
)
def test_an_unsendable_error_names_the_field(error: ApplicationError, problem: str) -> None:
    with pytest.raises(TypeError) as caught:
        CODEC.encode_error(error)
    assert str(caught.value).startswith(f"Printing.submit: raised an error that cannot be sent: {problem}")


# --- errors with an __init__ of their own


class NoItem(ApplicationError):
    def __init__(self, item, tried=None):  # type: ignore[no-untyped-def]
        super().__init__(f"no {item}")
        self.item = item
        self.tried = tried


class NoShelf(ApplicationError):
    shelf: str
    count: int = 0

    def __init__(self, shelf: str, near: list[str]) -> None:
        self.shelf = shelf
        self.near = near
        super().__init__(f"no {shelf}")


class NoRoom(ApplicationError):
    room: str

    def __init__(self, room: Any) -> None:
        super().__init__(room.upper())


class Silent(ApplicationError):
    def __init__(self, code: int) -> None:
        self.code = code


class NoSmallItem(NoItem):
    def __init__(self, item: str) -> None:
        super().__init__(f"small {item}", ["here"])


class Broken(ApplicationError):
    def __init__(self, cause: Exception) -> None:
        super().__init__("broken")
        self.cause = cause


OWN = [NoItem("tea"), NoItem("tea", ["a", 1]), NoShelf("top", ["low"]), NoRoom("hall"), Silent(7), NoSmallItem("cup")]


@service
class Shop:
    @rpc(raises=[NoItem, NoShelf, NoRoom, Silent, NoSmallItem])
    async def buy(self) -> None: ...


SHOP = compile_method(definition_of(Shop).methods["buy"], max_depth=64, max_bytes=LIMIT)


@pytest.mark.parametrize("error", OWN)
def test_an_error_with_its_own_init_keeps_message_and_fields(error: ApplicationError) -> None:
    read = arrived(error, SHOP)
    assert read == error
    assert (str(read), repr(read), read.never_ran, read.hops) == (str(error), repr(error), False, ())
    for made in (copy.copy(error), pickle.loads(pickle.dumps(error))):
        assert (made, str(made)) == (error, str(error))


def test_the_message_from_a_custom_init_is_used() -> None:
    assert list(map(str, OWN)) == [
        "no tea",
        "no tea",
        "no top",
        "NoRoom(room='HALL')",
        "Silent(code=7)",
        "no small cup",
    ]
    assert OWN[2] == NoShelf("top", ["low"])
    assert OWN[2] != NoShelf("top", ["other"])


def test_an_error_with_unsendable_state_is_rejected_when_declared() -> None:
    with pytest.raises(
        ConfigError, match=r"raises Broken, field 'cause': Exception is not supported: the only classes"
    ):
        rpc_that_raises(Broken)


def rpc_that_raises(error: type[ApplicationError]) -> None:
    @service
    class Careless:
        @rpc(raises=[error])
        async def run(self) -> None: ...


# --- where an error came from


def test_the_hops_are_shown_if_there_are_several() -> None:
    hops = (Hop("edge", "printing.submit"), Hop("store", "store.get", "17"))
    assert str(NotFound("no such job")) == "no such job"
    assert str(NotFound("no such job", hops=hops[:1])) == "no such job"
    assert str(NotFound("no such job", call_id="17", hops=hops)) == (
        "no such job [call 17] (through edge: printing.submit, store: store.get)"
    )
    error = OutOfPaper(3)
    error.hops = hops
    assert str(error).endswith("(through edge: printing.submit, store: store.get)")


@pytest.mark.parametrize(
    ("status", "kind"), [(5, NotFound), (9, FailedPrecondition), (3, InvalidArgument), (99, Unknown)]
)
def test_an_error_can_be_rebuilt_from_everything_that_is_sent(status: int, kind: type[StatusError]) -> None:
    hops = (Hop("a", "b.c"),)
    built: dict[str, Any] = {"call_id": "17", "never_ran": True, "hops": hops, "remote_traceback": "Traceback"}
    error = error_for_status(status, "lost", **built)
    assert type(error) is kind
    assert {name: getattr(error, name) for name in built} == built
    assert error.message == ("lost" if status < 17 else "status 99: lost")
    plain = error_for_status(status, "lost")
    assert (plain.call_id, plain.never_ran, plain.hops, plain.remote_traceback) == (None, False, (), None)


# --- annotations that are not strings

EVALUATED = """
class OutOfToner(ApplicationError):
    color: str

    def __init__(self, color: str, tray: int, missing: int) -> None:
        super().__init__("out of toner")
        self.color, self.tray, self.missing = color, tray, missing
"""
DEFERRED = """
class Failed(ApplicationError):
    def __init__(self, code: int, database: Database | None = None) -> None:
        self.code = code
"""


def defined(source: str, name: str) -> Any:
    """Define a class as a module does that has no ``from __future__ import annotations``."""
    names: dict[str, Any] = {"ApplicationError": ApplicationError, "__name__": __name__}
    exec(compile(source, "errors.py", "exec", dont_inherit=True), names)
    return names[name]


def codec_that_raises(error: type[ApplicationError]) -> MethodCodec:
    @service
    class Raising:
        @rpc(raises=[error])
        async def run(self) -> None: ...

    return compile_method(definition_of(Raising).methods["run"], max_depth=64, max_bytes=LIMIT)


def test_an_error_with_evaluated_annotations_keeps_all_its_fields() -> None:
    cls = defined(EVALUATED, "OutOfToner")
    read: Any = arrived(cls("red", 3, 20), codec_that_raises(cls))
    assert (read.color, read.tray, read.missing) == ("red", 3, 20)


def test_the_init_of_an_error_may_name_classes_that_only_type_checkers_know() -> None:
    cls = defined(DEFERRED, "Failed")
    read: Any = arrived(cls(7), codec_that_raises(cls))
    assert read.code == 7


PAYMENTS = """
class Declined(ApplicationError):
    def __init__(self, amount: Decimal, account: Account | None = None, log: Logger | None = None) -> None:
        self.amount = amount
        self.account = account

class Unknown(ApplicationError):
    def __init__(self, log: Logger) -> None:
        self.log = log

@dataclasses.dataclass
class Account:
    name: str
"""


@pytest.mark.parametrize("future", ["", "from __future__ import annotations"])
def test_each_annotation_of_an_init_is_resolved_by_itself(future: str, monkeypatch: pytest.MonkeyPatch) -> None:
    module: Any = types.ModuleType("payments")
    vars(module).update(ApplicationError=ApplicationError, Decimal=Decimal, dataclasses=dataclasses)
    monkeypatch.setitem(sys.modules, "payments", module)
    exec(compile(future + PAYMENTS, "payments.py", "exec", dont_inherit=True), vars(module))
    read: Any = arrived(module.Declined(Decimal("1.50"), module.Account("a")), codec_that_raises(module.Declined))
    assert (read.amount, read.account) == (Decimal("1.50"), module.Account("a"))
    with pytest.raises(ConfigError, match="raises Unknown: Unknown names 'Logger', which is not defined"):
        codec_that_raises(module.Unknown)


class Rejected(ApplicationError):
    def __init__(self, details: dict[str, Any], lines: dict[int, str], code: int = None, amount=0):  # type: ignore[no-untyped-def, assignment]  # noqa: RUF013
        self.details = details
        self.lines = lines
        self.code = code
        self.amount = amount


def test_all_parameters_that_an_init_stores_arrive() -> None:
    read: Any = arrived(Rejected({"a": [1]}, {7: "b"}, amount=[1]), codec_that_raises(Rejected))
    assert (read.details, read.lines, read.code, read.amount) == ({"a": [1]}, {7: "b"}, None, [1])


@pytest.mark.parametrize("name", ["code", "amount"])
def test_an_error_arrives_without_a_stored_parameter_that_cannot_be_sent(name: str) -> None:
    wrong: Any = {name: Decimal(1)}
    error: Any = Rejected({}, {7: "b"}, **wrong)
    for _ in range(2):  # The second time, a handler passes it on.
        error = arrived(error, codec_that_raises(Rejected))
        assert (type(error), error.lines) == (Rejected, {7: "b"})
        assert pickle.loads(pickle.dumps(error)) == error
        with pytest.raises(AttributeError, match=rf"Rejected.{name} has no value.* annotate '{name}' in __init__"):
            getattr(error, name)
    setattr(error, name, 5)
    assert getattr(arrived(error, codec_that_raises(Rejected)), name) == 5


@pytest.mark.parametrize("listed", [7, "amount", [["amount"], "args", "__dict__"]])
def test_a_peer_can_only_list_fields_as_unsent(listed: object) -> None:
    body = cbor2.dumps({"amount": 3, "$rpcnet.unsent": listed})
    read: Any = codec_that_raises(Rejected).decode_application_error("Rejected", body, "text")
    assert (read.amount, read.args) == (3, ("text",))


def test_an_unsendable_parameter_beside_declared_fields_is_rejected_with_the_remedy() -> None:
    class Stuck(ApplicationError):
        tray: int

        def __init__(self, tray: int, cause: Exception) -> None:
            super().__init__(tray)
            self.cause = cause

    class Repaired(ApplicationError):
        tray: int

        def __init__(self, tray: int, cause: Exception) -> None:
            super().__init__(tray)
            self._cause = cause

    with pytest.raises(ConfigError, match=r"field 'cause': Exception is not supported: .* store it as self._cause$"):
        codec_that_raises(Stuck)
    assert arrived(Repaired(3, OSError()), codec_that_raises(Repaired)) == Repaired(3, OSError())


class Overflow(ApplicationError):
    tray: int
    content: Any
    secret: str = attrs.field(default="", repr=False)
    note: str = attrs.field(default="a", repr=str.upper)


@pytest.mark.parametrize(
    ("content", "shown"),
    [
        ([0] * 10_001, "<large list>"),
        ({"rows": [(1, 2)] * 4000}, "<large dict>"),
        ("x" * 1_000_000, "<large str>"),
        (OutOfPaper(1, pages=[Page(1, "x")] * 4000), "<large OutOfPaper>"),
        ([1.5, None, dt.date(2020, 1, 2)], "[1.5, None, datetime.date(2020, 1, 2)]"),
    ],
    ids=["list", "nested", "text", "object", "small"],
)
def test_the_message_leaves_out_large_fields(content: Any, shown: str) -> None:
    error = Overflow(3, content, "hidden")
    assert error.message == repr(error) == f"Overflow(tray=3, content={shown}, note=A)"
    assert error.content is content


@attrs.define
class AttrsScan:
    shown: Any
    pixels: Any = attrs.field(repr=False)


@dataclasses.dataclass
class DataclassScan:
    shown: Any
    pixels: Any = dataclasses.field(repr=False)


class PydanticScan(pydantic.BaseModel):
    shown: Any
    pixels: Any = pydantic.Field(repr=False)


class StructScan(msgspec.Struct):
    shown: Any
    pixels: Any


@pytest.mark.parametrize("cls", [AttrsScan, DataclassScan, PydanticScan, StructScan])
def test_only_the_fields_in_the_repr_of_an_object_make_it_large(cls: Any) -> None:
    many = [0] * 20_000
    assert f"<large {cls.__name__}>" in Overflow(3, cls(shown=many, pixels=0)).message
    assert ("shown=1" in Overflow(3, cls(shown=1, pixels=many)).message) == (cls is not StructScan)


def test_an_error_may_have_an_object_whose_field_cannot_be_read() -> None:
    @dataclasses.dataclass(repr=False, init=False)
    class Detached:
        orders: list[int]

        def __getattr__(self, name: str) -> Any:
            raise RuntimeError("the session is closed")

    assert "Detached object at" in Overflow(3, Detached()).message


def test_a_custom_repr_is_the_message_of_a_large_error_too() -> None:
    class Counted(ApplicationError):
        numbers: list[int]

        def __repr__(self) -> str:
            return f"{len(self.numbers)} numbers"

    assert Counted([0] * 20_000).message == "20000 numbers"
