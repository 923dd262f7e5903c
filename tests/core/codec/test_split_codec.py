"""Around code of the application and arrays, the two codecs split the work, and agree with the Python codec alone."""

import array
import dataclasses
import datetime as dt
import zoneinfo
from typing import Annotated, Any, Literal

import attrs
import cbor2
import msgspec
import numpy as np
import numpy.typing as npt
import pydantic
import pytest
from _codec_pairs import RUNS, Pair, Wrapper, exactly
from _contracts import NATIVE, Color, Tree, codec

import rpcnet
from rpcnet._core.codec import copies
from rpcnet._core.codec.bulky import BULKY_ELEMENTS, Bulky
from rpcnet._core.codec.planner import copying_plan
from rpcnet._core.codec.split import PIECES_BYTES
from rpcnet._core.codec.typed_arrays import LONG_MESSAGE, LONG_STRING, Parts

pytestmark = pytest.mark.skipif(NATIVE is None, reason="the native engine is not built")


def note(value: Any) -> Any:
    RUNS.append("code")
    return value


def check(order: Any) -> Any:
    """Reject a negative number, and double the prices if it is 2."""
    note(order)
    if order.number < 0:
        raise ValueError("negative")
    for item in order.items if order.number == 2 else ():
        item.price *= 2
    return order


class Item(pydantic.BaseModel):
    name: str
    price: int
    color: Color = Color.RED


@dataclasses.dataclass
class Line:
    name: str
    price: int


class Row(msgspec.Struct):
    name: str
    price: int


class Model(pydantic.BaseModel):
    number: int
    items: list[Item]
    _check = pydantic.model_validator(mode="after")(check)


@dataclasses.dataclass
class Data:
    number: int
    items: list[Line]
    __post_init__ = check


@attrs.define
class Attrs:
    number: int = attrs.field(converter=note)
    items: list[Line] = attrs.field(validator=lambda order, *_: check(order))


class Struct(msgspec.Struct):
    number: int
    items: list[Row]
    __post_init__ = check


class Basket(Wrapper):
    pass


rpcnet.register_type(
    Basket, sent_as=list[Line], encode=lambda basket: note(basket.content), decode=lambda lines: note(Basket(lines))
)

KINDS = {Model: Item, Data: Line, Attrs: Line, Struct: Row}
ITEMS = [{"name": "a", "price": 1}, {"name": "b", "price": 2}]


def order_of(cls: Any = Model, number: int = 1) -> Any:
    order = cls(number=1, items=[KINDS[cls](**item) for item in ITEMS])
    order.number = number
    return order


@pytest.mark.parametrize("cls", KINDS)
def test_the_objects_inside_a_class_with_code_are_converted_natively(cls: Any) -> None:
    pair, order = Pair(cls), order_of(cls)
    body = pair.encode(order)
    assert pair.decode(body) == order
    assert pair.encodes_natively(order)
    (fields,) = pair.native.result._native.reader.decode(body).values()
    assert fields == {"number": 1, "items": order.items}


def test_the_extra_fields_of_a_model_with_code_are_converted_natively() -> None:
    cls = pydantic.create_model("Open", __base__=Model, __config__=pydantic.ConfigDict(extra="allow"))
    pair, order = Pair(cls), cls(number=1, items=[], more={"a": [1]})
    body = pair.encode(order)
    assert pair.encodes_natively(order)
    assert pair.reads_pieces(body)
    assert exactly(pair.decode(body)) == exactly(order)


def test_a_registered_type_leaves_its_content_and_its_neighbours_to_the_native_codec() -> None:
    pair, lines = Pair(tuple[Basket, list[Line]]), order_of(Data).items
    body = pair.encode((Basket(lines), lines))
    assert pair.packs_pieces((Basket(lines), lines)) == 2 * len(cbor2.dumps(ITEMS))
    assert [piece.value for piece in pair.native.result._native.reader.decode(body)] == [lines, lines]
    assert pair.decode(body)[0].content == lines
    assert RUNS == ["code"]


@pytest.mark.parametrize("cls", KINDS)
@pytest.mark.parametrize("number", [1, 2, -1])
def test_code_runs_as_often_wherever_the_native_codec_gives_up(cls: Any, number: int) -> None:
    pair, order = Pair(tuple[list[int], cls | Line | None, list[Any]]), order_of(cls, number)
    sent = [cls.__name__, {"number": number, "items": ITEMS}]
    for numbers in ([1], [2**70], ["\ud800"], [object()], None):
        pair.encode((numbers, order, [1]))
        pair.encode(([1], order, numbers))
    for other in (b"\x81\x01", cbor2.dumps([2**70]), b"\x81\x61\xff", b"\x81\xa2\x01\x01\x01\x01", b"\x81", b"\x00"):
        pair.decode(b"\x83" + other + cbor2.dumps(sent) + b"\x80")
        pair.decode(b"\x83\x80" + cbor2.dumps(sent) + other)
    assert [item.price for item in order.items] == [1, 2]


def test_an_error_names_its_parameter_after_others_with_pieces() -> None:
    native = codec(Model, list[str], Data, engine=NATIVE)
    with pytest.raises(rpcnet.InvalidArgument, match="p1: cannot be sent"):
        native.encode_arguments((order_of(), ["\ud800"], order_of(Data)), {})
    RUNS.clear()
    with pytest.raises(rpcnet.InvalidArgument, match="p2: Data rejects it: negative"):
        native.decode_arguments(cbor2.dumps([{"number": 1, "items": ITEMS}, ["a"], {"number": -1, "items": ITEMS}]))
    assert RUNS == ["code"] * 2


def test_errors_have_their_path_and_changes_inside_pieces_are_noticed() -> None:
    native = Pair(dict[str, list[Model]]).native
    with pytest.raises(TypeError, match=r"result\['a'\]\[1\]\.items\[0\]\.price: Model would change it"):
        native.encode_result({"a": [order_of(), order_of(number=2)]})
    with pytest.raises(rpcnet.Internal, match=r"result\['a'\]\[0\]: Model rejects it: negative"):
        native.decode_result(cbor2.dumps({"a": [{"number": -1, "items": ITEMS}]}))
    assert Pair(Data).decode(cbor2.dumps({"number": 2, "items": ITEMS})) == order_of(Data, 2)


Positive = Annotated[list[Line], pydantic.AfterValidator(lambda lines: note(lines) and 1 / lines[0].price and lines)]


@pytest.mark.parametrize(
    ("annotation", "wrap"),
    [
        (Positive, lambda lines: lines),
        (Positive | None, lambda lines: lines),
        (Positive | Model, lambda lines: lines),
        (Positive | set[int], lambda lines: ["list", lines]),
    ],
)
def test_a_piece_does_not_skip_the_validator_around_it(annotation: Any, wrap: Any) -> None:
    pair = Pair(dataclasses.make_dataclass("Holder", [("lines", annotation)]))
    for price in (0, 1):
        body = cbor2.dumps({"lines": wrap([{"name": "a", "price": price}])})
        assert pair.reads_pieces(body)
        assert (pair.decode(body) is None) is (price == 0)
        assert RUNS == ["code"]


def test_plain_data_in_a_union_with_code_is_read_natively() -> None:
    root = pydantic.RootModel[Any]
    pair = Pair(root | None)
    assert pair.reads_pieces(body := pair.encode(root({"a": [1]})))
    assert pair.decode(body) == root({"a": [1]})


def test_sets_around_code_are_sorted_and_checked() -> None:
    holder = dataclasses.make_dataclass("Holder", [("values", set[Annotated[Any, pydantic.AfterValidator(note)]])])({1})
    pair = Pair(tuple[Model, set[tuple[tuple[int, int], Basket | None]], type(holder)])
    body = pair.encode((order_of(), {((number, 0), None) for number in range(9)}, holder))
    assert [number for (number, _), _ in cbor2.loads(body)[1]] == list(range(9))
    assert pair.reads_pieces(body)
    assert pair.decode(body)[2] == holder


def test_the_text_in_pieces_counts_for_the_zones_after_them() -> None:
    moment = dt.datetime(2030, 1, 1, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin"))
    pair, value = Pair(tuple[Model, list[dt.datetime], Model, dt.datetime]), (order_of(), [moment], order_of(), moment)
    body = pair.encode(value)
    assert pair.reads_pieces(body)
    assert exactly(pair.decode(body)) == exactly(value)


# --- limits


@pytest.mark.parametrize("count", [1, 20])
@pytest.mark.parametrize("more", [-1, 0])
def test_size_is_limited_alike(count: int, more: int) -> None:
    annotation, value = tuple[Model, list[str], np.ndarray], (order_of(), ["text"] * count, np.zeros(20))
    size = len(Pair(annotation).encode(value))
    assert (Pair(annotation, max_bytes=size + more).encode(value) is None) is (more < 0)
    assert Pair(annotation, max_bytes=size // 4).encode(value) is None


@pytest.mark.parametrize("more", [0, 1])
def test_pieces_count_towards_the_elements_of_a_bulky_value(more: int) -> None:
    pair, half = Pair(tuple[bytearray, list[int], list[int]]), [0] * (BULKY_ELEMENTS // 2)
    value = (bytearray(), half, half + [0] * more)
    pair.compare("encode_result", value)
    if more:
        with pytest.raises(Bulky):
            pair.native.encode_result(value, may_block=False)
    else:
        assert pair.native.encode_result(value, may_block=False)


def test_a_message_that_is_too_large_is_not_copied_into_pieces() -> None:
    native, texts = Pair(tuple[Model, list[tuple[bytearray, list[str]]]], max_bytes=1 << 20).native, ["x" * 900_000]
    with pytest.raises(rpcnet.ResourceExhausted):
        native.encode_result((order_of(), [(bytearray(), texts)] * 1000))
    assert native.result._sizer.encoded_bytes.count < 2 * PIECES_BYTES


def test_a_long_message_without_arrays_is_one_string() -> None:
    pair = Pair(tuple[Basket, list[str], int], max_bytes=1 << 24)
    value = (Basket([]), ["x" * LONG_MESSAGE], 2**70)
    assert pair.packs_pieces(value) > LONG_MESSAGE
    assert type(pair.native.encode_result(value)) is bytes  # a request has a part that other calls can share
    assert pair.native.encode_result(value, may_change=False) == pair.python.encode_result(value)


@pytest.mark.parametrize("depth", [60, 180])
def test_deep_values_need_no_more_of_the_stack(depth: int) -> None:
    pair, tree = Pair(tuple[Model, Tree], max_depth=400), Tree("leaf")
    for _ in range(depth):
        tree = Tree("branch", twin=tree)
    body = pair.native.encode_result((order_of(), tree))
    assert (
        body
        == pair.python.encode_result((order_of(), tree))
        == pair.native.encode_result(pair.native.decode_result(body))
    )


# --- arrays

MATRIX = np.arange(6).reshape(2, 3)
Triple = np.ndarray[tuple[Literal[3]], np.dtype[np.float32]]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        *((np.ndarray, MATRIX[0].astype(order + code)) for order in "<>" for code in ("u1", "i2", "f2", "f4", "u8")),
        *((np.ndarray, one) for one in (MATRIX, MATRIX.T, MATRIX[:, 0], MATRIX > 1, MATRIX.astype("m8[ns]"))),
        (np.ndarray[tuple[()], Any], np.array(1)),
        (np.ndarray[tuple[int, int], Any], MATRIX),
        (Triple, np.ones(3, np.float32)),
        (npt.NDArray[np.float32] | None, np.ones(0, np.float32)),
        (array.array, array.array("h", [1, 2])),
    ],
)
def test_short_arrays_are_converted_natively(annotation: Any, value: Any) -> None:
    pair = Pair(dict[str, annotation])
    body = pair.encode({"a": value})
    assert np.array_equal(pair.decode(body)["a"], value)
    assert pair.encodes_natively({"a": value})
    assert pair.decodes_natively(body)


@pytest.mark.parametrize("value", [np.ones(2, np.float32), np.ones(3), np.ones((3, 1), np.float32), np.float32(1)])
def test_other_arrays_than_the_annotated_ones_are_refused(value: Any) -> None:
    assert Pair(Triple).encode(value) is None
    assert Pair(Triple).decode(Pair(np.ndarray).encode(np.asarray(value))) is None


def test_what_is_remembered_about_one_array_does_not_pass_another() -> None:
    arrays = [np.ones(shape, np.float32) for shape in (3, 2, 0, (3, 1), (1, 3), (2, 3))] + [MATRIX, MATRIX.T, MATRIX[0]]
    bodies = [Pair(np.ndarray).encode(value) for value in arrays]
    bodies += [b"\xd8\x28\x82\x81\x01\xd8\x40" + cbor2.dumps(bytes(size)) for size in (1, 2)] + [b"\xd8\x55\x41a"]
    for pair in (Pair(Triple), Pair(np.ndarray), Pair(np.ndarray[tuple[int], Any])):
        for value in arrays * 2:
            pair.encode(value)
        for body in bodies * 2:
            pair.decode(body)


def test_arrays_of_many_shapes_are_converted_natively() -> None:
    pair, values = Pair(list[np.ndarray]), [np.ones((rows, 1), np.uint8) for rows in range(260)]
    assert pair.encodes_natively(values)
    assert pair.decodes_natively(pair.python.encode_result(values))


@pytest.mark.parametrize("max_depth", range(1, 8))
def test_the_depth_of_an_array_is_limited_alike(max_depth: int) -> None:
    pair = Pair(list[np.ndarray], max_depth=max_depth)
    for value in (MATRIX[0], MATRIX > 1):
        pair.decode(pair.encode([value]))


def test_an_array_in_a_union_with_code_is_read_natively() -> None:
    pair = Pair(np.ndarray | Model)
    assert pair.reads_pieces(body := pair.encode(MATRIX))
    assert np.array_equal(pair.decode(body), MATRIX)


@pytest.mark.parametrize("size", [LONG_STRING, 2 * LONG_MESSAGE])
def test_the_arrays_of_a_long_message_are_not_copied(size: int) -> None:
    pair, lines = Pair(tuple[list[Line], list[np.ndarray]], max_bytes=1 << 24), order_of(Data).items
    memory = np.zeros(size, np.uint8)
    value = (lines, [memory] * (2 * LONG_MESSAGE // size))
    body = pair.native.encode_result(value, may_change=False)
    assert isinstance(body, Parts)
    memory[0] = 1
    assert bytes(body) == pair.python.encode_result(value)
    assert pair.packs_pieces(value) == len(cbor2.dumps(ITEMS))


# --- the native copier


@dataclasses.dataclass
class Observed:
    number: int

    def __getattribute__(self, name: str) -> Any:
        return note(super().__getattribute__(name))


@attrs.define
class Slotted:
    lines: list[Line]
    local: list[int] = attrs.field(init=False, eq=False, factory=list)


def test_the_native_copier_agrees_with_the_python_functions() -> None:
    copier = NATIVE.copier(copying_plan([Model, Data, Struct, Slotted, Observed, Basket]))
    lines, deep, incomplete = order_of(Data).items, [], Line("a", 1)
    del incomplete.price
    for _ in range(100):
        deep = [deep]
    value = [*map(order_of, KINDS), Slotted(lines), Observed(1), Basket(lines), {"a": (lines, {1}), 2: Color.RED}, deep]
    outcomes = []
    for one in (copies.COPIER, copier):
        RUNS.clear()
        made = one.copied(value, originals := {})
        assert one.difference(value, made) is one.difference(incomplete, one.copied(incomplete, {})) is None
        outcomes.append((RUNS.copy(), sorted(map(id, originals.values())), exactly(made)))
        assert made[4].local is not value[4].local
        assert made[0].model_fields_set is not value[0].model_fields_set
        for change, path in [
            (lambda made: made[0].items.pop(), "[0].items"),
            (lambda made: setattr(made[3].items[1], "price", 5), "[3].items[1].price"),
            (lambda made: made[7]["a"][1].add(2), "[7]['a'][1]"),
            (lambda made: made[7].pop(2), "[7]"),
        ]:
            change(changed := one.copied(value, {}))
            assert one.difference(value, changed) == path
    assert outcomes[0] == outcomes[1]
