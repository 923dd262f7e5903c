"""Arrays arrive as they were sent, in the encoding of RFC 8746; what does not match its annotation is rejected."""

from __future__ import annotations

import array
import dataclasses
import sys
import tracemalloc
from collections.abc import Callable
from typing import Any, Literal

import cbor2
import pytest
from _cddl import Schema
from _contracts import codec, round_trip
from _versions import Version, check
from hypothesis import given, settings
from hypothesis import strategies as st

from rpcnet._core.calls.framing import FrameKind, FrameReader, encode_frame
from rpcnet._core.codec import typed_arrays
from rpcnet._core.codec.bulky import is_bulky
from rpcnet._core.codec.cbor import MessageSizer
from rpcnet._core.codec.private_copies import copy_of_arguments
from rpcnet._core.codec.typed_arrays import LongBody, Parts, ReceivedParts, for_reading, strings_of
from rpcnet._core.schemas.cddl import to_cddl
from rpcnet._core.schemas.compatibility import differences
from rpcnet._core.schemas.schema import describe_method, read_description
from rpcnet._services.keys import key_text
from rpcnet._types.annotations import Forwarded, check_annotation
from rpcnet._types.arrays import pack_array
from rpcnet._types.levels import show
from rpcnet.errors import ConfigError, InvalidArgument, ResourceExhausted

np = pytest.importorskip("numpy")
numpy_strategies = pytest.importorskip("hypothesis.extra.numpy")
LONG = 70_000
CHARACTERS = "w"


def array_of(element: str, shape: Any = tuple[Any, ...]) -> Any:
    """Return the annotation of an array, as ``numpy.typing.NDArray`` does."""
    return np.ndarray[shape, np.dtype[np.bool_ if element == "bool" else getattr(np, element)]]


def same(sent: Any, read: Any) -> bool:
    """Return whether an array arrived with its elements, type, byte order, shape and order of memory."""
    return (
        type(read) is np.ndarray
        and read.dtype == sent.dtype
        and read.shape == sent.shape
        and read.tobytes() == sent.tobytes()
        and read.flags.writeable
        and read.flags.aligned
    )


elements = st.one_of(
    numpy_strategies.integer_dtypes(endianness="?"),
    numpy_strategies.unsigned_integer_dtypes(endianness="?"),
    numpy_strategies.floating_dtypes(endianness="?", sizes=(16, 32, 64)),
    numpy_strategies.complex_number_dtypes(endianness="?", sizes=(64, 128)),
    numpy_strategies.boolean_dtypes(),
    numpy_strategies.datetime64_dtypes(endianness="?"),
    numpy_strategies.timedelta64_dtypes(endianness="?"),
    numpy_strategies.unicode_string_dtypes(endianness="="),
    numpy_strategies.byte_string_dtypes(),
)
arrays = numpy_strategies.arrays(elements, numpy_strategies.array_shapes(min_dims=0, min_side=0, max_side=4))
ANY_ARRAY = codec(np.ndarray, Any, result=np.ndarray)


@pytest.mark.medium
@given(arrays, st.sampled_from(["as it is", "by column", "every second", "backwards", "read-only"]))
@settings(max_examples=100, derandomize=True, deadline=None)
def test_any_array_arrives_as_it_was_sent(value: Any, layout: str) -> None:
    if layout == "by column":
        value = np.asfortranarray(value)
    elif layout == "every second" and value.ndim:
        value = value[::2]
    elif layout == "backwards":
        value = value.T[..., ::-1] if value.ndim else value
    value.flags.writeable = layout != "read-only"
    body = ANY_ARRAY.encode_arguments((value, {"in": [value, 1]}), {})
    for received in (body, LongBody(body)):
        found, plain = ANY_ARRAY.decode_arguments(received)
        assert same(value, found)
        assert same(value, plain["in"][0])


@pytest.mark.parametrize(
    ("value", "encoded"),
    [
        (np.array([1, 2], "<u2"), "d84544 01000200"),
        (np.array([1, 2], ">u2"), "d84144 00010002"),
        (np.array([-1], "i1"), "d84841 ff"),
        (np.array([1.5], "<f2"), "d85442 003e"),
        (np.array([1.5], ">f8"), "d85248 3ff8000000000000"),
        (np.array([[2, 4, 8], [4, 16, 256]], ">u2"), "d82882820203 d8414c 000200040008000400100100"),
        (np.array([[2, 4, 8], [4, 16, 256]], ">u2", order="F"), "d9041082820203 d8414c 000200040004001000080100"),
        (np.array(7, "u1"), "d8288280 d84041 07"),
        (np.array([True, False]), "d81b82 64626f6f6c d84042 0100"),
        (np.array(["1970-01-02"], "M8[D]"), "d81b82 6d6461746574696d6536345b445d d84f48 0100000000000000"),
        (array.array("h", [1]), "d84d42 0100" if sys.byteorder == "little" else "d84942 0001"),
    ],
)
def test_arrays_are_sent_as_typed_arrays(value: Any, encoded: str) -> None:
    assert codec(result=type(value)).encode_result(value) == bytes.fromhex(encoded)


@pytest.mark.parametrize("kind", [np.ndarray, Any])
def test_a_long_array_stays_in_the_memory_where_it_arrived(kind: Any) -> None:
    one = codec(str, kind, bytes, array.array)
    value, data, numbers = np.arange(LONG, dtype="u4").reshape(7, -1), bytes(range(256)) * 300, array.array("d", [1.5])
    for name in ("a", "ab", "abcdefg"):  # elements begin at any address
        body = LongBody(bytes(one.encode_arguments((name, value, data, numbers), {})))
        found: Any = one.decode_arguments(body)
        assert same(value, found[1])
        assert np.shares_memory(found[1], np.frombuffer(body, "u1"))
        assert [found[0], found[2], found[3]] == [name, data, numbers]
        again: Any = one.decode_arguments(body)
        assert same(value, again[1])
        assert not np.shares_memory(found[1], again[1])
        assert [again[0], again[2], again[3]] == [name, data, numbers]


def test_the_memory_of_a_long_message_is_freed_with_its_arrays() -> None:
    one = codec(np.ndarray, bytes)
    body = LongBody(bytes(one.encode_arguments((np.zeros(LONG), bytes(LONG)), {})))
    found = one.decode_arguments(body)
    with pytest.raises(BufferError):  # the size of memory that is in use cannot be changed
        body.clear()
    del found
    body.clear()


@pytest.mark.medium
@pytest.mark.parametrize("values", [(np.arange(300_000),), (b"x" * 2_000_000,), (np.arange(300_000), b"x" * 2_000_000)])
def test_long_arguments_are_sent_from_their_own_memory(values: tuple[Any, ...]) -> None:
    one = codec(*map(type, values), result=type(values[0]), max_bytes=1 << 23)
    body: Any = one.encode_arguments(values, {})
    assert isinstance(body, Parts)
    assert body[0] == 0x80 + len(values)
    assert len(b"before" + body) == len(body) + 6
    assert b"".join(body.pieces(100_000)) == bytes(body)
    assert max(map(len, body.pieces(100_000))) == 100_000
    found = one.decode_arguments(LongBody(bytes(body)))
    assert [np.array_equal(*pair) for pair in zip(values, found, strict=True)] == [True] * len(values)
    result = one.encode_result(values[0])  # a handler may change its array afterwards, but not its bytes
    assert type(result) is (Parts if type(values[0]) is bytes else bytes)
    assert np.array_equal(one.decode_result(LongBody(bytes(result))), values[0])


def in_parts(body: bytes, first: int) -> ReceivedParts:
    """Return a message as if it had arrived in two parts."""
    return ReceivedParts([memoryview(body)[:first], body[first:]])


@pytest.mark.parametrize("first", [10, 50_000])
def test_a_message_in_parts_is_decoded_like_one_in_one_piece(first: int) -> None:
    one, value, numbers = codec(bytes, result=bytes), b"x" * LONG, codec(bytes, np.ndarray, result=Any)
    arguments, result = bytes(one.encode_arguments((value,), {})), bytes(one.encode_result(value))
    assert one.decode_arguments(in_parts(arguments, first)) == [value]  # type: ignore[arg-type]
    assert one.decode_result(in_parts(result, first)) == value  # type: ignore[arg-type]
    for wrong in (result[:-1], result + b"x"):
        assert in_parts(wrong, 50_000).only_string() is None
    body: Any = in_parts(bytes(numbers.encode_arguments((value, np.arange(LONG)), {})), first)
    assert len(bytes(body)) == len(body)
    for _ in range(2):
        found: Any = numbers.decode_arguments(body)
        assert found[0] == value
        assert np.array_equal(found[1], np.arange(LONG))
    assert bytes(body)[:1] == body[:1]


def joined(body: bytes) -> ReceivedParts:
    parts = in_parts(body, 10)
    parts.joined()
    return parts


@pytest.mark.medium
@pytest.mark.parametrize("receive", [bytes, LongBody, lambda body: in_parts(body, 10), joined])
@pytest.mark.parametrize("kind", [np.ndarray, Any, memoryview])
def test_reading_a_message_changes_neither_its_bytes_nor_what_is_decoded_later(kind: Any, receive: Any) -> None:
    one, numbers = codec(str, kind), np.arange(LONG, dtype="u8")
    value = memoryview(numbers.tobytes()) if kind is memoryview else numbers

    def read_and_overwrite() -> None:
        read: Any = one.decode_arguments(for_reading(body))
        assert bytes(read[1]) == numbers.tobytes()
        np.asarray(read[1])[:] = 0

    for length in range(8):  # elements begin at any address
        sent = bytes(one.encode_arguments(("x" * length, value), {}))
        body = receive(sent)
        read_and_overwrite()
        read_and_overwrite()
        assert bytes(body) == sent
        found: Any = one.decode_arguments(body)
        read_and_overwrite()
        assert bytes(found[1]) == numbers.tobytes()
        if receive is LongBody:
            assert np.shares_memory(np.asarray(found[1]), np.frombuffer(body, "u1"))


@pytest.mark.medium
@pytest.mark.parametrize("count", [0, 5000])
def test_decoding_a_message_does_not_change_whether_it_is_bulky(count: int) -> None:
    one = codec(str, np.ndarray, list[str])
    for length in range(8):
        for byte in (0x18, 0xFF):  # as CBOR, many numbers, and the end
            body = LongBody(
                bytes(one.encode_arguments(("x" * length, np.full(300_000, byte, "u1"), ["a"] * count), {}))
            )
            one.decode_arguments(body)
            assert is_bulky(body) is (count > 0)


def test_decoding_a_long_string_that_arrived_with_others_does_not_copy_it_again() -> None:
    one, value, numbers = codec(bytes, result=bytes), b"x" * LONG, codec(np.ndarray, result=Any)
    sent = [bytes(one.encode_result(value)), bytes(one.encode_arguments((value,), {}))]
    sent.append(bytes(numbers.encode_arguments((np.arange(LONG),), {})))
    frames = FrameReader(1 << 20).feed(b"".join(encode_frame(FrameKind.ITEM, 1, body=body) for body in sent))
    result, arguments, array = (frame.body for frame in frames)
    found = one.decode_result(result)
    assert found == value
    assert one.decode_result(result) is found
    assert one.decode_arguments(arguments)[0] is one.decode_arguments(arguments)[0]
    assert one.decode_arguments(arguments) == [value]
    assert np.array_equal(numbers.decode_arguments(array)[0], np.arange(LONG))


@pytest.mark.parametrize("size", [LONG, 1 << 20])
def test_long_strings_are_sent_without_a_copy(size: int) -> None:
    one, value = codec(bytes, result=bytes, max_bytes=1 << 21), b"x" * size
    for body in (one.encode_arguments((value,), {}), one.encode_result(value)):
        assert strings_of(body)[-1] is value


def test_arrays_for_a_worker_process_need_no_numpy(monkeypatch: pytest.MonkeyPatch) -> None:
    one, value = codec(Forwarded, result=Any), np.asfortranarray(np.arange(6, dtype=">f2").reshape(2, 3))
    body, other = (one.encode_arguments(({"a": [each]},), {}) for each in (value, (value + 1).astype(">f2")))
    assert same(value, one.decode_arguments(body)[0]["a"][0])
    monkeypatch.delitem(sys.modules, "numpy")
    (found,) = one.decode_arguments(body)
    assert (found["a"][0].element, found["a"][0].shape, found["a"][0].data) == ("float16", (2, 3), value.tobytes("F"))
    assert one.decode_arguments(body) == [found] != one.decode_arguments(other)
    assert one.encode_result(found) == body[1:]


def test_other_objects_cannot_be_written() -> None:
    with pytest.raises(cbor2.CBOREncodeError, match="cannot encode type <class 'object'>"):
        MessageSizer(1000).encode([object()])


@pytest.mark.parametrize("count", [3, 3000])
def test_text_beside_an_array_does_not_make_it_be_encoded_again(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    one, text, packed = codec(list[str], Any), [f"<array {number}>" for number in range(count)], []
    monkeypatch.setattr(typed_arrays, "pack_array", lambda value: packed.append(value) or pack_array(value))
    assert one.decode_arguments(one.encode_arguments((text, np.array([5])), {})) == [text, [5]]
    assert len(packed) == 1


@settings(max_examples=50, deadline=None)
@given(st.lists(st.tuples(st.booleans(), st.integers(0, 3) | st.integers(4080, 4100) | st.just(9000)), max_size=20))
def test_the_elements_of_arrays_are_in_their_place_among_values_of_any_size(sizes: list[tuple[bool, int]]) -> None:
    strings = [(is_array, bytes([index]) * size) for index, (is_array, size) in enumerate(sizes)]
    sent = [np.frombuffer(string, "u1") if is_array else string for is_array, string in strings]
    expected = cbor2.dumps([cbor2.CBORTag(64, string) if is_array else string for is_array, string in strings])
    assert MessageSizer(1 << 20).encode(sent) == expected
    assert MessageSizer(len(expected)).size_of(sent) == len(expected)


@pytest.mark.slow
def test_arrays_after_many_other_values_arrive() -> None:
    one = codec(list[int], np.ndarray, list[np.ndarray], max_bytes=1 << 27)
    value = np.zeros(LONG)
    found: Any = one.decode_arguments(
        LongBody(bytes(one.encode_arguments((list(range(5000)), value, [value] * 101), {})))
    )
    assert same(value, found[1])
    assert len(found[2]) == 101


@pytest.mark.slow
def test_many_arrays_are_measured_while_they_are_packed() -> None:
    one = codec(list[np.ndarray], max_bytes=100_000)
    with pytest.raises(ResourceExhausted, match="more than 100000 bytes, at most 100000 are allowed; send a stream"):
        one.encode_arguments(([np.zeros(10)] * 50_000,), {})
    with pytest.raises(ResourceExhausted, match="has 800009 bytes, at most 100000 are allowed; send a stream"):
        one.encode_arguments(([np.zeros(100_000)],), {})


# --- annotations


@pytest.mark.parametrize(
    ("annotation", "value", "problem"),
    [
        (array_of("float32"), np.zeros(3), "an array of float32, got one of float64; pass value.astype('float32')"),
        (array_of("floating"), np.zeros(3, "i4"), "an array of float16 or float32 or float64, got one of int32"),
        (
            array_of("uint8", tuple[int, int, Literal[3]]),
            np.zeros((2, 2, 4), "u1"),
            "shape (*, *, 3), got one of (2, 2, 4)",
        ),
        (array_of("uint8", tuple[int, int]), np.zeros(3, "u1"), "an array of shape (*, *), got one of (3)"),
        (array.array, array.array(CHARACTERS, "a"), "an array of characters cannot be sent; pass a str"),
        (np.ndarray, [1.0], "expected ndarray, got list; pass numpy.asarray(value)"),
        (np.ndarray, None, "expected ndarray, got None"),
        (np.ndarray, np.zeros(1, "i2,i2"), "an array of void32 cannot be sent; only numbers, bool"),
        (np.ndarray, np.array([None]), "an array of object cannot be sent"),
        (
            np.ndarray,
            np.ma.array([1.0]),
            "expected ndarray, got its subclass MaskedArray, whose own data would be lost",
        ),
        (array.array, np.zeros(1), "expected array, got ndarray"),
        (Any, np.array([None]), "an array of object cannot be sent"),
        (Any, [np.complex64(1)], "expected plain data, got complex64"),
        (int, np.timedelta64(1, "ns"), "expected int, got timedelta64"),
        (int, np.True_, "expected int, got bool"),
        (int | None, np.float32(1), "expected int | None, got float"),
        (bool, np.int8(1), "expected bool, got int"),
        (Any, type("Model", (), {"fit": None})(), "send a model's parameters or its path"),
    ],
)
def test_an_array_that_does_not_match_is_rejected_at_the_sender(annotation: Any, value: Any, problem: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        codec(annotation).encode_arguments((value,), {})
    assert problem in str(caught.value)


@pytest.mark.parametrize("dtype", [">U5", "O", *(["T"] if hasattr(np.dtypes, "StringDType") else [])])
def test_an_array_of_text_arrives_with_its_dtype(dtype: str) -> None:
    words = np.array([["tea", ""], ["\xff\0a", "\U0001f375"]], dtype)
    for value in (words, words.T, words[:0], words[0, 0, ...]):
        for found in ANY_ARRAY.decode_arguments(ANY_ARRAY.encode_arguments((value, value), {})):
            np.testing.assert_array_equal(found, value, strict=True)


def test_a_long_array_of_strings_is_captured() -> None:
    words = np.full(140_000, "tea", object)
    captured = copy_of_arguments(words)
    words[0] = "milk"
    assert captured[0] == "tea"


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (int, np.uint64(2**64 - 1), 2**64 - 1),
        (bool, np.True_, True),
        (list[float], [np.float32(0.1), np.int8(2)], [0.10000000149011612, 2.0]),
        (list[int | float | bool], [np.int8(1), np.float16(1), np.True_], [1, 1.0, True]),
        (Literal[1, 2], np.int64(2), 2),
        (dict[int, set[Any]], {np.int64(1): {np.int8(2)}}, {1: {2}}),
        (Any, {np.int64(1): [np.False_, np.float32(1)]}, {1: [False, 1.0]}),
    ],
)
def test_a_number_of_numpy_arrives_as_the_equal_builtin(annotation: Any, value: Any, expected: Any) -> None:
    one = codec(annotation)
    assert repr(one.decode_arguments(one.encode_arguments((value,), {}))) == repr([expected])


def test_a_number_of_numpy_is_the_same_key_as_the_builtin() -> None:
    assert key_text(np.int64(7)) == key_text(7) == "7"


def test_an_array_that_does_not_match_is_rejected_at_the_receiver() -> None:
    body = codec(np.ndarray).encode_arguments((np.zeros((2, 2)),), {})
    with pytest.raises(InvalidArgument, match="p0: expected an array of int8, got one of float64"):
        codec(array_of("int8")).decode_arguments(body)
    with pytest.raises(InvalidArgument, match=r"p0: expected an array of shape \(\*\), got one of \(2, 2\)"):
        codec(array.array).decode_arguments(body)
    with pytest.raises(InvalidArgument, match="p0: expected ndarray, got int"):
        codec(np.ndarray).decode_arguments(b"\x81\x01")
    with pytest.raises(InvalidArgument, match="CBOR tags are not allowed"):
        codec(list[float]).decode_arguments(body)


@pytest.mark.parametrize(
    ("annotation", "problem"),
    [
        (array_of("void"), "arrays of void cannot be sent; only numbers, bool, datetime64, timedelta64 and text"),
        (array_of("longdouble"), "arrays of longdouble cannot be sent"),
        (array_of("int8", tuple[Literal[3, 4]]), "the size of a dimension must be int, or a Literal with one number"),
        (set[np.ndarray], "the elements of a set must be hashable"),
        (set[memoryview], "the elements of a set must be hashable"),
        (dict[bytearray, int], "a dict's key must be a scalar"),
        (array_of("int8") | np.ndarray, "cannot be distinguished: both are ndarray"),
    ],
)
def test_an_annotation_for_other_arrays_is_rejected_when_declared(annotation: Any, problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        check_annotation(annotation, "here")


def test_arrays_can_be_members_of_unions() -> None:
    one = codec(np.ndarray | bytes | None, np.ndarray | array.array)
    for value in (b"abc", None):
        assert one.decode_arguments(one.encode_arguments((value, array.array("b", [1])), {})) == [
            value,
            array.array("b", [1]),
        ]
    assert same(np.zeros(2), one.decode_arguments(one.encode_arguments((np.zeros(2), np.zeros(1)), {}))[0])


@pytest.mark.parametrize("name", ["longlong", "ulonglong", "intp", "generic"])
def test_other_names_of_numbers_can_be_used(name: str) -> None:
    kind = np.int64 if name == "generic" else getattr(np, name)
    assert same(np.zeros(2, kind), round_trip(array_of(name), np.zeros(2, kind)))


@dataclasses.dataclass
class Frame:
    pixels: array_of("uint8", tuple[int, int])  # type: ignore[valid-type]
    scale: np.ndarray
    name: str = ""

    def __post_init__(self) -> None:
        """Check the pixels, and store a corrected copy of the scale."""
        if not self.pixels.any():
            raise ValueError("the frame is black")
        self.scale = np.abs(self.scale)


def test_classes_with_their_own_code_can_contain_arrays() -> None:
    one = codec(Frame)
    sent = Frame(np.ones((2, 2), "u1"), np.array([-1.0, 2.0]))
    (found,) = one.decode_arguments(one.encode_arguments((sent,), {}))
    assert same(sent.pixels, found.pixels)
    assert same(np.array([1.0, 2.0]), found.scale)
    sent.scale = np.array([-1.0, 2.0])
    (found,) = one.decode_arguments(one.encode_arguments((sent,), {}))
    assert same(np.array([1.0, 2.0]), found.scale)
    sent.pixels[:] = 0
    with pytest.raises(InvalidArgument, match="p0: Frame rejects it: the frame is black"):
        one.decode_arguments(one.encode_arguments((sent,), {}))


@pytest.mark.parametrize(
    "change",
    [
        lambda pixels: pixels.T,
        lambda pixels: pixels[None],
        lambda pixels: pixels.reshape(pixels.shape[::-1]),
        lambda pixels: pixels.view(pixels.dtype.newbyteorder()),
        lambda pixels: np.multiply(pixels, 2, out=pixels),
    ],
    ids=["transposed", "nested", "reshaped", "swapped", "in place"],
)
def test_the_code_of_a_class_does_not_change_an_array_again(change: Any) -> None:
    @dataclasses.dataclass
    class Batch:
        images: list[np.ndarray]

        def __post_init__(self) -> None:
            self.images = [change(image) for image in self.images]

    one, sent = codec(Batch), Batch([np.arange(6).reshape(2, 3)])
    (found,) = one.decode_arguments(one.encode_arguments((sent,), {}))
    assert same(sent.images[0], found.images[0])


# --- schemas

VERSIONS = [
    (np.ndarray, [np.zeros(2), np.zeros((2, 3), "u1"), np.zeros((2, 3), "f4")]),
    (array_of("float32"), [np.zeros(2, "f4"), np.zeros((2, 3), "f4")]),
    (array_of("floating"), [np.zeros(2, "f4"), np.zeros((2, 3), "f8"), np.zeros(2, "f2")]),
    (array_of("float32", tuple[int, int]), [np.zeros((2, 3), "f4"), np.zeros((1, 2), "f4")]),
    (array_of("float32", tuple[int, Literal[3]]), [np.zeros((2, 3), "f4")]),
    (np.ndarray[tuple[int], np.dtype[Any]], [np.zeros(2, "f4"), np.zeros(2, "u1")]),
    (str, ["abc"]),
    (bytes, [b"abc"]),
    (bytearray, [bytearray(b"abc")]),
    (np.ndarray | None, [np.zeros(2), np.zeros((2, 3), "u1"), np.zeros((2, 3), "f4"), None]),
]


@pytest.mark.medium
@pytest.mark.parametrize("client", VERSIONS, ids=lambda version: show(version[0]))
def test_schemas_of_arrays_are_compatible_exactly_if_calls_succeed(client: Any) -> None:
    for server in VERSIONS:
        check(Version.of(*client), Version.of(*server))


def test_a_difference_between_arrays_is_described() -> None:
    client, server = Version.of(array_of("float64"), []), Version.of(array_of("uint8", tuple[int, Literal[3]]), [])
    (towards, _) = differences(client.description, server.description)
    assert towards.endswith("the client sends array[float64], the server reads array[uint8, (*, 3)]")
    (towards,) = differences(Version.of(np.ndarray, []).description, server.description)
    assert towards.endswith("the client sends array, the server reads array[uint8, (*, 3)]")


def test_a_description_with_an_unknown_element_type_is_rejected() -> None:
    description = Version.of(array_of("float64"), []).description
    description["result"]["elements"] = ["float13"]
    with pytest.raises(ValueError, match="no element of arrays is called 'float13'"):
        read_description(description)


def test_the_schema_of_arrays_is_valid_cddl() -> None:
    parameters = [
        array_of("float32"),
        array_of("bool", tuple[int, Literal[3]]),
        array_of("datetime64", tuple[int]),
        np.ndarray,
    ]
    one = Version.of(array_of("float32"), [])
    several = codec(*parameters)
    methods = {"one": one.description, "several": {**describe_method(several.definition), "name": "several"}}
    text = to_cddl({"name": "Service", "version": 1, "methods": methods})
    Schema(text)
    assert "float32_array.elements = #6.81(bstr) / #6.85(bstr)" in text
    assert "bool_array = #6.40([[uint, 3], bool_array.elements]) / #6.1040([[uint, 3], bool_array.elements])" in text
    assert "datetime64_array = #6.27([tstr, #6.75(bstr) / #6.79(bstr)])" in text


# --- invalid input


@pytest.mark.parametrize(
    "value",
    [
        cbor2.CBORTag(85, b"abc"),
        cbor2.CBORTag(27, ["str[1]", cbor2.CBORTag(70, b"\0\0\x11\0")]),
        cbor2.CBORTag(27, ["str[1]", cbor2.CBORTag(64, b"a\0\0\0")]),
        cbor2.CBORTag(27, ["bytes[2]", cbor2.CBORTag(64, b"abc")]),
        cbor2.CBORTag(27, ["bytes[0]", cbor2.CBORTag(64, b"")]),
        cbor2.CBORTag(27, ["object", cbor2.CBORTag(64, b"12345678")]),
        cbor2.CBORTag(27, ["object", cbor2.CBORTag(64, b"\xfe\xff")]),
        cbor2.CBORTag(85, [1.0]),
        cbor2.CBORTag(40, [[2, 2], cbor2.CBORTag(64, b"abc")]),
        cbor2.CBORTag(40, [[-1, -3], cbor2.CBORTag(64, b"abc")]),
        cbor2.CBORTag(40, [[1] * 64 + [3], cbor2.CBORTag(64, b"abc")]),
        cbor2.CBORTag(40, [[1 << 62, 1 << 62, 0], cbor2.CBORTag(64, b"")]),
        cbor2.CBORTag(40, [[3], [1, 2, 3]]),
        cbor2.CBORTag(40, cbor2.CBORTag(64, b"abc")),
        cbor2.CBORTag(27, ["bool", 1]),
        cbor2.CBORTag(27, ["os.system", cbor2.CBORTag(64, b"abc")]),
        cbor2.CBORTag(27, ["complex64", cbor2.CBORTag(85, bytes(12))]),
        cbor2.CBORTag(27, ["datetime64[fortnight]", cbor2.CBORTag(79, bytes(8))]),
        cbor2.CBORTag(27, ["bool", cbor2.CBORTag(85, bytes(8))]),
        cbor2.CBORTag(0x5250434E, 0),
        cbor2.CBORTag(0x5250434E, b"x"),
    ],
)
def test_invalid_arrays_are_rejected(value: Any) -> None:
    body = cbor2.dumps([value, bytes(LONG)])
    one = codec(np.ndarray, bytes)
    for received in (body, LongBody(body)):
        with pytest.raises(InvalidArgument):
            one.decode_arguments(received)


def test_a_long_message_may_end_anywhere() -> None:
    one = codec(np.ndarray, bytes)
    body = one.encode_arguments((np.zeros(LONG, "u1"), b"abc"), {})
    for end in (1, 2, 4, 7, 100, LONG, len(body) - 1):
        with pytest.raises(InvalidArgument, match="cannot be read"):
            one.decode_arguments(LongBody(body[:end]))
    with pytest.raises(InvalidArgument, match="cannot be read"):
        one.decode_arguments(LongBody(b"\x9f" + body[1:] + b"\xff"))


def test_bool_arrays_contain_only_zero_and_one() -> None:
    body = cbor2.dumps(cbor2.CBORTag(27, ["bool", cbor2.CBORTag(64, b"\x00\x01\x02\xff")]))
    found: Any = codec(result=np.ndarray).decode_result(body)
    assert found.view("u1").tolist() == [0, 1, 1, 1]


# --- without numpy


def test_without_numpy_an_array_for_any_is_rejected_and_plain_arrays_work(monkeypatch: pytest.MonkeyPatch) -> None:
    body = codec(np.ndarray).encode_arguments((np.zeros(2, ">i4"),), {})
    monkeypatch.delitem(sys.modules, "numpy")
    with pytest.raises(InvalidArgument, match=r"p0: got an array, which needs numpy: install and import it"):
        codec(Any).decode_arguments(body)
    assert codec(array.array).decode_arguments(body) == [array.array("i", [0, 0])]
    with pytest.raises(InvalidArgument, match="expected plain data, got set"):
        codec(Any).encode_arguments(({1},), {})


@pytest.mark.parametrize(
    "value",
    [bytearray(b"abc"), memoryview(b"abc"), array.array("d", [1.5, 2.5]), array.array("B"), memoryview(b"abcd")[::2]],
)
def test_buffers_arrive_as_they_were_sent(value: Any) -> None:
    one = codec(type(value), result=type(value))
    (found,) = one.decode_arguments(one.encode_arguments((value,), {}))
    assert type(found) is type(value)
    assert found == value
    assert not memoryview(found).readonly


def peak_of(function: Callable[[], object]) -> int:
    """Return how much more memory a function needs at most than before."""
    tracemalloc.start()
    try:
        before = tracemalloc.get_traced_memory()[0]
        function()
        return tracemalloc.get_traced_memory()[1] - before
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("kind", "copies"), [(memoryview, 0), (bytearray, 1), (bytes, 1), (bytearray | str, 1), (array.array, 1)]
)
def test_a_long_buffer_is_copied_at_most_once_when_it_arrives(kind: Any, copies: int) -> None:
    one = codec(kind, memoryview, result=kind)
    size = 1_000_000
    value = array.array("B", bytes(size)) if kind is array.array else bytearray(size)
    value[-1] = 7
    sent = memoryview(value) if kind is memoryview else value
    for decode, body in (
        (one.decode_arguments, one.encode_arguments((sent, memoryview(b"")), {})),
        (one.decode_result, one.encode_result(sent)),
    ):
        found: list[Any] = []
        received = LongBody(bytes(body))
        assert peak_of(lambda: found.append(decode(received))) // (size - 10_000) == copies  # noqa: B023
        (last,) = found
        last = last[0] if type(last) is list else last
        assert (len(last), last[-1]) == (size, 7)


def test_long_strings_arrive_in_all_places_of_a_method_with_buffers() -> None:
    long = bytes(range(256)) * 300
    annotations = [memoryview, bytes, bytes | str, Any, list[bytes], dict[bytes, bytes], list[Any], str]
    one = codec(*annotations)
    values = (memoryview(long), long, long, long, [long], {long: long}, [long, {"a": long}], "text")
    received = LongBody(bytes(one.encode_arguments(values, {})))
    for _ in range(2):
        found: Any = one.decode_arguments(received)
        assert found == list(values)
        assert type(found[3]) is type(found[6][0]) is type(found[6][1]["a"]) is bytes
    found[0][0] = 1
    assert found[1] == long


def test_buffers_in_plain_data_arrive_as_bytes() -> None:
    one = codec(Any, Any, max_bytes=1 << 23)
    long = bytearray(2_000_000)
    sent = {"a": [1, memoryview(b"abcd")[::2], (bytearray(b"e"), 2)], "b": long}
    found = one.decode_arguments(bytes(one.encode_arguments((sent, memoryview(b"f")), {})))
    assert found == [{"a": [1, b"ac", [b"e", 2]], "b": bytes(long)}, b"f"]
    assert type(sent["a"][1]) is memoryview
    assert sent["b"] is long
    with pytest.raises(InvalidArgument, match=r"p0\[0\]: expected bytes, got a memoryview of larger elements"):
        one.encode_arguments(([memoryview(array.array("d", [1.5]))], 0), {})


@pytest.mark.parametrize(
    ("annotation", "value", "problem"),
    [
        (bytes, np.zeros(2), "expected bytes, got ndarray; pass bytes(value)"),
        (bytes, np.zeros(2, "M8[s]"), "expected bytes, got ndarray"),
        (bytearray, b"a", "expected bytearray, got bytes; pass bytearray(value)"),
        (memoryview, bytearray(b"a"), "expected memoryview, got bytearray; pass memoryview(value)"),
        (memoryview, "a", "expected memoryview, got str"),
    ],
)
def test_the_error_for_another_buffer_says_how_to_convert_it(annotation: Any, value: Any, problem: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        codec(annotation).encode_arguments((value,), {})
    assert str(caught.value) == f"Service.method: p0: {problem}"


def test_buffers_are_accepted_as_bytes() -> None:
    one = codec(bytes, memoryview)
    found = one.decode_arguments(one.encode_arguments((bytearray(b"abc"), memoryview(b"abc")), {}))
    assert found == [b"abc", b"abc"]
    with pytest.raises(InvalidArgument, match="got a memoryview of larger elements"):
        one.encode_arguments((memoryview(array.array("d", [1.5])), b""), {})
    with pytest.raises(InvalidArgument, match="p1: expected memoryview, got bytes"):
        one.encode_arguments((b"", b""), {})
    with pytest.raises(InvalidArgument, match="p1: expected bytes, got int"):
        one.decode_arguments(b"\x82\x40\x01")
