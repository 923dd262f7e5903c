"""The classes that protoc generates, as values."""

import dataclasses
import math
import os
import subprocess
import sys
from collections.abc import Sequence
from typing import Any, NamedTuple, NewType, NotRequired, TypedDict

import attrs
import cbor2
import msgspec
import pydantic
import pytest
from _contracts import LIMIT, NATIVE
from google.protobuf import (
    any_pb2,
    descriptor_pb2,
    descriptor_pool,
    empty_pb2,
    message_factory,
    struct_pb2,
    timestamp_pb2,
    wrappers_pb2,
)
from google.protobuf.message import Message

import rpcnet
from _protobuf import depot, ledger, store
from rpcnet._core.codec.copies import copied, difference
from rpcnet._core.codec.method_codec import compile_method
from rpcnet._core.codec.private_copies import copy_of_arguments, copy_of_result
from rpcnet._core.codec.snapshots import Snapshot
from rpcnet._core.schemas.cddl import to_cddl
from rpcnet._core.schemas.compatibility import changes
from rpcnet._core.schemas.contracts import schema_hash
from rpcnet._core.schemas.schema import describe_method, describe_type, read_description
from rpcnet._core.schemas.wire_forms import Side
from rpcnet._json.bodies import embed
from rpcnet._types.annotations import check_annotation
from rpcnet._types.custom_types import CUSTOM_TYPES
from rpcnet.services import MethodDefinition, Parameter, Shape

Product, Money, Query = store.Product, store.Money, store.Query
LAMP = Product(id=7, display_name="lamp", price=Money(units=1 << 60), tags=["a"], stock={"x": 1}, color=store.RED)
ENTRY = ledger.Entry(account="cash", side=ledger.Entry.CREDIT, note=ledger.Entry.Note(text="paid"))
SHELVED = depot.Product(shelf_code="A1", count=0, size=depot.Product.Size(width=3))


def method_of(annotation):
    check_annotation(annotation, "here")
    return MethodDefinition("m", "S", Shape.UNARY, (Parameter("value", annotation),), annotation, idempotent=False)


@pytest.fixture(params=["python", "native"])
def codec_of(request):
    if request.param == "native" and NATIVE is None:
        pytest.skip("the native engine is not built")
    engine = NATIVE if request.param == "native" else None
    return lambda annotation: compile_method(method_of(annotation), max_depth=32, max_bytes=LIMIT, engine=engine)


def new_class(full_name, *field_names):
    """Return a class from a pool of its own, like another version of a file. Its fields are int32, from number 1."""
    package, _, name = full_name.rpartition(".")
    file = descriptor_pb2.FileDescriptorProto(name="other.proto", package=package, syntax="proto3")
    message = file.message_type.add(name=name)
    for number, field_name in enumerate(field_names, 1):
        message.field.add(name=field_name, number=number, type="TYPE_INT32", label="LABEL_OPTIONAL")
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(file.SerializeToString())
    return message_factory.GetMessageClass(pool.FindMessageTypeByName(full_name))


@dataclasses.dataclass
class Cart:
    owner: str
    items: list[Product]
    choice: Product | Query | None = None


@dataclasses.dataclass
class Attachment:
    content: NewType("AttachedProduct", Product) | bytes


@attrs.define
class Checked:
    product: Product = attrs.field(validator=attrs.validators.instance_of(Product))


class Offer(pydantic.BaseModel, arbitrary_types_allowed=True):
    product: Product
    price: Money | None = None
    query: Query = pydantic.Field(default_factory=Query)

    @pydantic.field_validator("product")
    @classmethod
    def _has_id(cls, product):
        if not product.id:
            raise ValueError("it needs an id")
        return product


class Row(NamedTuple):
    product: Product


class Page(TypedDict):
    first: Product
    last: NotRequired[Product]


def packed(message):
    wrapper = any_pb2.Any()
    wrapper.Pack(message)
    return wrapper


def struct(**fields):
    message = struct_pb2.Struct()
    message.update(fields)
    return message


VALUES = [
    (Product, LAMP),
    (Product, Product()),
    (Product, Product(picture=bytes(300_000))),
    (ledger.Entry, ENTRY),
    (depot.Product, SHELVED),
    (store.Event.Source, store.Event.Source(host="a")),
    (empty_pb2.Empty, empty_pb2.Empty()),
    (timestamp_pb2.Timestamp, timestamp_pb2.Timestamp(seconds=5, nanos=1)),
    (wrappers_pb2.BytesValue, wrappers_pb2.BytesValue(value=b"a")),
    (any_pb2.Any, packed(LAMP)),
    (struct_pb2.Struct, struct(a=[1, None])),
    (struct_pb2.ListValue | list[int], struct(a=[1])["a"]),
    (list[Product], [LAMP, Product()]),
    (Sequence[ledger.Entry], [ENTRY] * 3000),
    (tuple[Product, bytes], (LAMP, b"a")),
    (tuple[Product, bytearray], (Product(picture=bytes(300_000)), bytearray(3))),
    (dict[str, Product], {"a": LAMP}),
    (Product | None, None),
    (Product | None, Product()),
    (Product | str, LAMP),
    (Product | Query, Query(id=7)),
    (Product | Query, Product(id=7)),
    (Product | bytes, LAMP),
    (Product | bytes, LAMP.SerializeToString()),
    (Product | depot.Product, SHELVED),
    (Product | depot.Product, LAMP),
    (list[Product] | list[Query], [Query(id=1)]),
    (Cart, Cart("ann", [LAMP], Query(id=1))),
    (Attachment, Attachment(LAMP)),
    (Attachment, Attachment(b"a")),
    (Checked, Checked(LAMP)),
    (Offer, Offer(product=LAMP)),
    (Offer, Offer(product=LAMP, price=Money(), query=Query(id=2))),
    (Row, Row(LAMP)),
    (Page, {"first": LAMP, "last": Product()}),
]


@pytest.mark.filterwarnings("ignore:SymbolDatabase.GetPrototype")  # protobuf 5 warns itself when it compares an Any
@pytest.mark.parametrize(("annotation", "value"), VALUES, ids=lambda part: type(part).__name__)
def test_a_message_arrives_in_every_place(codec_of, annotation, value):
    codec = codec_of(annotation)
    (argument,) = codec.decode_arguments(bytes(codec.encode_arguments((value,), {})))
    result = codec.decode_result(bytes(codec.encode_result(value)))
    assert type(argument) is type(result) is type(value)
    assert argument == result == value


def test_a_message_travels_as_its_serialization_in_a_byte_string(codec_of):
    assert cbor2.loads(codec_of(Product).encode_result(LAMP)) == LAMP.SerializeToString()
    assert cbor2.loads(codec_of(Product | Query).encode_result(Query(id=1))) == ["Query", b"\x08\x01"]
    assert cbor2.loads(codec_of(Product | depot.Product).encode_result(Product())) == ["store.Product", b""]


def test_unknown_fields_survive_a_version_that_lacks_them(codec_of):
    old, new = codec_of(new_class("store.Product", "id")), codec_of(Product)
    passed_on = old.encode_result(old.decode_result(new.encode_result(LAMP)))
    assert new.decode_result(passed_on) == LAMP


@pytest.mark.parametrize("size", [10, 100_000, 500_000])
def test_a_message_is_serialized_once_and_parsed_once(codec_of, size, monkeypatch):
    steps = []

    def noted(name, function):
        return lambda argument: steps.append(name) or function(argument)

    check_annotation(Product, "here")
    usual = CUSTOM_TYPES[Product]
    counting = msgspec.structs.replace(
        usual, encode=noted("serialize", usual.encode), decode=noted("parse", usual.decode)
    )
    monkeypatch.setitem(CUSTOM_TYPES, Product, counting)
    codec, product = codec_of(Product), Product(picture=bytes(size))
    codec.decode_arguments(bytes(codec.encode_arguments((product,), {})))
    codec.decode_result(bytes(codec.encode_result(product)))
    assert steps == ["serialize", "parse"] * 2


# --- invalid values


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        (Query(id=7), "got store.Query"),
        (SHELVED, "got depot.Product"),
        (new_class("store.Product", "id")(), "got a message of that name from another descriptor pool"),
        (LAMP.SerializeToString(), "got bytes"),
        ({"id": 7}, "got dict"),
        (None, "got None"),
    ],
    ids=lambda part: type(part).__name__,
)
def test_the_sender_refuses_anything_but_a_message_of_the_class(codec_of, value, problem):
    with pytest.raises(rpcnet.InvalidArgument, match=rf"value\[0\]: expected store.Product, {problem}"):
        codec_of(list[Product]).encode_arguments(([value],), {})
    with pytest.raises(TypeError, match=f"result: expected store.Product, {problem}"):
        codec_of(Product).encode_result(value)


def test_a_message_needs_its_class_in_the_annotation(codec_of):
    with pytest.raises(rpcnet.InvalidArgument, match="got Product; a protobuf message needs its class"):
        codec_of(Any).encode_arguments((LAMP,), {})


def nested_trees(depth):
    data = b""
    for _ in range(depth):
        data = wrappers_pb2.BytesValue(value=data).SerializeToString() or b"\x0a\x00"
    return data


@pytest.mark.parametrize(
    ("cls", "data"),
    [
        (Product, b"\xff"),
        (Product, b"\x00"),
        (Product, LAMP.SerializeToString()[:-1]),
        (Product, b"\x12\x01\xff"),  # a string that is not UTF-8
        (Product, b"\x1a\xff\xff\xff\xff\x07"),  # a length of 2 GiB
        (store.Tree, nested_trees(5000)),
        (Query, b"\x13" * 5000 + b"\x14" * 5000),  # unknown groups inside each other
    ],
    ids=lambda part: getattr(part, "__name__", len(str(part))),
)
def test_invalid_bytes_are_refused_with_the_name_of_the_message(codec_of, cls, data):
    codec, problem = codec_of(cls), f"not a valid {cls.DESCRIPTOR.full_name}: ."
    with pytest.raises(rpcnet.InvalidArgument, match=f"S.m: value: {problem}") as refused:
        codec.decode_arguments(cbor2.dumps([data]))
    assert refused.value.never_ran
    with pytest.raises(rpcnet.Internal, match=f"S.m: result: {problem}"):
        codec.decode_result(cbor2.dumps(data))


def test_moderate_nesting_is_accepted(codec_of):
    assert codec_of(store.Tree).decode_result(cbor2.dumps(nested_trees(90))).children


def test_other_types_of_cbor_are_not_messages(codec_of):
    with pytest.raises(rpcnet.InvalidArgument, match="value: expected bytes, got dict"):
        codec_of(Product).decode_arguments(cbor2.dumps([{"id": 7}]))


def folder_with_empty_entry():
    folder = ledger.Folder()
    folder.Extensions[ledger.first_entry].SetInParent()
    return folder


@pytest.mark.parametrize(
    ("message", "missing"),
    [
        (ledger.Entry(cents=1), "account"),
        (ledger.Book(entries=[ENTRY, ledger.Entry()]), r"entries\[1\].account"),
        (folder_with_empty_entry(), r"first_entry\)?.account"),
        (depot.Product(count=1), "shelf_code"),
    ],
    ids=lambda part: type(part).__name__,
)
def test_both_sides_name_a_missing_required_field(codec_of, message, missing):
    codec = codec_of(type(message))
    with pytest.raises(rpcnet.InvalidArgument, match=f"cannot be sent: .*missing required fields: .*{missing}"):
        codec.encode_arguments((message,), {})
    with pytest.raises(rpcnet.InvalidArgument, match=f"not a valid .*missing required fields: .*{missing}"):
        codec.decode_arguments(cbor2.dumps([message.SerializePartialToString()]))


def test_a_lack_of_memory_is_not_reported_as_an_invalid_message(codec_of, monkeypatch):
    def run_out_of_memory(_):
        raise MemoryError

    body = bytes(codec_of(Product).encode_result(LAMP))
    failing = msgspec.structs.replace(CUSTOM_TYPES[Product], encode=run_out_of_memory, decode=run_out_of_memory)
    monkeypatch.setitem(CUSTOM_TYPES, Product, failing)
    codec = codec_of(Product)
    with pytest.raises(rpcnet.ResourceExhausted, match="not enough memory"):
        codec.encode_result(LAMP)
    with pytest.raises(rpcnet.ResourceExhausted, match="not enough memory"):
        codec.decode_result(body)


def test_the_size_limit_applies(codec_of):
    large = Product(picture=bytes(LIMIT))
    with pytest.raises(rpcnet.ResourceExhausted, match="max_message_bytes"):
        codec_of(Product).encode_arguments((large,), {})
    with pytest.raises(rpcnet.ResourceExhausted, match="max_message_bytes"):
        codec_of(Product).decode_result(cbor2.dumps(large.SerializeToString()))


@pytest.mark.parametrize(
    ("annotation", "problem"),
    [
        (store.Color, "a protobuf enum are numbers, so write int"),
        (list[ledger.Entry.Side], "a protobuf enum are numbers, so write int"),
        (Message, "write the class that protoc has generated"),
        (set[Product], "must be hashable"),
        (dict[Product, int], "must be a scalar"),
    ],
    ids=["enum", "list of enums", "base class", "set", "key"],
)
def test_an_unusable_annotation_is_refused_with_advice(annotation, problem):
    with pytest.raises(rpcnet.ConfigError, match=problem):
        check_annotation(annotation, "here")


def test_a_field_of_a_message_cannot_be_a_key():
    with pytest.raises(rpcnet.ConfigError, match="request is a protobuf message, whose fields cannot be keys"):

        @rpcnet.service
        class Keyed:
            @rpcnet.rpc(key="request.id")
            async def get(self, request: Query) -> None: ...


# --- copies


@pytest.mark.parametrize(
    "copy_of",
    [
        copy_of_arguments,
        lambda value: Snapshot(value).copy(),
        lambda value: copy_of_result([value], may_block=False),
        lambda value: copied(value, {}),
    ],
    ids=["arguments", "outer", "result", "validators"],
)
def test_a_copy_shares_nothing_with_its_message(copy_of):
    check_annotation(ledger.Book, "here")
    book = ledger.Book(entries=[ENTRY, ledger.Entry()])  # Middleware may still add the required field.
    (copy,) = copy_of([book])
    book.entries[0].account = "changed"
    assert copy == ledger.Book(entries=[ENTRY, ledger.Entry()])


def test_messages_are_compared_by_their_content():
    check_annotation(Product, "here")
    pairs = [(str(number), number) for number in range(200)]
    forwards = Product(weight=math.nan, stock=dict(pairs))
    backwards = Product(weight=math.nan, stock=dict(reversed(pairs)))
    assert difference(forwards, backwards) is None
    assert difference([forwards], [LAMP]) == "[0]"


# --- contracts


def described(annotation):
    return describe_method(method_of(annotation))


def test_the_contract_has_the_full_name_and_no_fields():
    assert described(Product)["result"] == {"type": "bytes", "message": "store.Product"}
    assert described(Product) == described(new_class("store.Product", "other"))
    assert len({schema_hash(described(annotation)) for annotation in (Product, depot.Product, Query, bytes)}) == 4


@pytest.mark.parametrize("around", [lambda cls: cls, lambda cls: list[cls], lambda cls: cls | None])
def test_contracts_with_different_messages_are_incompatible(around):
    argument, result = changes(described(around(Product)), described(around(depot.Product))).problems
    assert "the client sends store.Product, the server reads depot.Product" in argument
    assert "the server sends depot.Product, the client reads store.Product" in result


def test_a_message_matches_bytes_with_a_warning():
    found = changes(described(Product), described(bytes))
    assert found.problems == []
    assert found.warnings == [
        "S.m: parameter 'value': the client sends store.Product, the server reads bytes",
        "S.m: the result: the server sends bytes, the client reads store.Product",
    ]


def test_only_bytes_can_have_the_name_of_a_message():
    with pytest.raises(ValueError, match="int with the name of a message"):
        read_description(described(int) | {"result": {"type": "int", "message": "a.B"}})


def test_a_message_is_sent_as_bytes_but_is_not_raw_bytes():
    assert [describe_type(annotation).is_raw_bytes for annotation in (bytes, Product, str)] == [True, False, False]


@dataclasses.dataclass
class Category:
    children: list["Category"]
    picture: bytes


class ProductsByName(pydantic.BaseModel, extra="allow", arbitrary_types_allowed=True):
    __pydantic_extra__: dict[str, Product]


@pytest.mark.parametrize(
    ("annotation", "expected"),
    [
        (Product, True),
        (dict[str, list[Product]], True),
        (Cart, True),
        (ProductsByName, True),
        (bytes, False),
        (Category, False),
    ],
)
def test_the_contract_shows_whether_a_type_has_messages_at_any_depth(annotation, expected):
    method = read_description(described(annotation))
    assert Side("server", method).has_messages(method.result) is expected


def test_cddl_shows_a_message_as_a_named_byte_string():
    text = to_cddl({"name": "S", "version": 1, "methods": {"m": described(Product)}})
    assert "S.m.result = store.Product\n" in text
    assert "\nstore.Product = bstr  ; a serialized protobuf message\n" in text


@pytest.mark.parametrize("is_used_before", [False, True])
def test_a_registration_wins(codec_of, is_used_before):
    cls = new_class("own.Number", "value")
    if is_used_before:
        check_annotation(cls, "here")
    rpcnet.register_type(cls, sent_as=int, encode=lambda number: number.value, decode=lambda value: cls(value=value))
    assert described(cls) == described(int)
    assert codec_of(cls).encode_result(cls(value=5)) == cbor2.dumps(5)


def class_with_field(annotation):
    return dataclasses.make_dataclass("Holder", [("content", annotation)])


def model_with_field(annotation):
    config = pydantic.ConfigDict(arbitrary_types_allowed=True)
    return pydantic.create_model("Holder", __config__=config, content=(annotation, ...))


@pytest.mark.parametrize("holder", [class_with_field, model_with_field])
def test_a_field_sends_a_message_beside_another_type(codec_of, holder):
    accepting = holder(Product | str)
    codec = codec_of(accepting)
    assert codec.decode_result(codec.encode_result(accepting(content=LAMP))).content == LAMP


def test_a_field_needs_no_new_type_for_messages_beside_none(codec_of):
    holder = class_with_field(list[Product | Query | None] | None)
    codec = codec_of(holder)
    assert codec.decode_result(codec.encode_result(holder([LAMP, None]))).content == [LAMP, None]


def test_a_message_that_the_constructor_does_not_take_is_left_out_as_in_earlier_releases(codec_of):
    @dataclasses.dataclass
    class Cached:
        name: str
        product: Product = dataclasses.field(init=False, default_factory=Product)

    assert cbor2.loads(codec_of(Cached).encode_result(Cached("a"))) == {"name": "a"}


@pytest.mark.slow
def test_all_of_this_holds_with_the_python_backend_of_protobuf():
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-m", "not slow", __file__]
    environment = os.environ | {"PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": "python"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


def test_only_json_for_a_method_with_messages_is_bulky_at_a_small_size(codec_of):
    body = embed(b" " * 9_000)
    assert codec_of(list[Product]).are_arguments_bulky(body)
    assert not codec_of(list[str]).are_arguments_bulky(body)
    assert not codec_of(list[Product]).is_request_bulky(body)  # The method has no stream.


def test_a_class_beside_the_messages_keeps_its_code_in_the_event_loop(codec_of):
    @dataclasses.dataclass
    class Customer:
        name: str

    assert not codec_of(tuple[Customer, Product]).are_arguments_bulky(embed(b" " * 9_000))


def test_json_for_an_uploaded_message_is_bulky_at_a_small_size():
    method = MethodDefinition("m", "S", Shape.CLIENT_STREAMING, (), None, idempotent=False, requests=Product)
    codec = compile_method(method, max_depth=32, max_bytes=LIMIT, engine=None)
    body = embed(b" " * 9_000)
    assert codec.is_request_bulky(body)
    assert not codec.are_arguments_bulky(body)
