"""Hostile bytes are rejected before they take memory, and errors name the limit and its value."""

from __future__ import annotations

import datetime as dt
import enum
import ipaddress
import sys
import tracemalloc
from typing import Any

import cbor2
import msgspec
import pydantic
import pytest
from _contracts import (
    NATIVE,
    Page,
    Tree,
    codec,
    round_trip,
)

from rpcnet._core.codec.cbor import reader, reason
from rpcnet._core.codec.method_codec import MAX_INTEGER_BYTES
from rpcnet._types.flags import MAX_COMBINATIONS
from rpcnet.errors import InvalidArgument, ResourceExhausted


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\x9b" + (2**40).to_bytes(8),
        b"\x9b" + b"\xff" * 8,
        b"\x81\x9b" + (2**40).to_bytes(8),
        b"\x81\xbb" + (2**40).to_bytes(8),
        b"\x81\x5b" + (2**40).to_bytes(8),
        b"\x81\x7b" + (2**40).to_bytes(8),
        b"\x81" * 60_000,
        b"\xc2\x5b" + (2**40).to_bytes(8),
    ],
)
def test_a_declared_length_allocates_no_memory(body: bytes) -> None:
    for one in (codec(Any), codec(list[int]), codec(bytes)):
        tracemalloc.start()
        try:
            with pytest.raises(InvalidArgument):
                one.decode_arguments(body)
            assert tracemalloc.get_traced_memory()[1] < 4 * len(body) + 500_000
        finally:
            tracemalloc.stop()


@pytest.mark.parametrize(
    "item",
    [
        b"\x9f\x01\xff",
        b"\x5f\x41a\xff",
        b"\xa2\x61a\x01\x61a\x02",
        b"\xf7",
        b"\xe0",
        b"\x61\xff",
        b"\xff",
        b"\x1c",
        b"\xc2\x61a",
        b"\xc2" + cbor2.dumps(b"\xff" * (MAX_INTEGER_BYTES + 1)),
        b"\xc3" + cbor2.dumps(b"\xff" * (MAX_INTEGER_BYTES + 1)),
    ],
)
def test_unneeded_cbor_features_are_rejected(item: bytes) -> None:
    with pytest.raises(InvalidArgument):
        codec(Any).decode_arguments(b"\x81" + item)


def test_only_the_tags_of_integers_are_accepted_where_no_array_is_expected() -> None:
    one = codec(int | str | bytes | list[int] | dict[str, int])
    payloads = [b"\x01", b"\x61a", b"\x41a", b"\x80", b"\x82\x01\x02", b"\xa0"]
    read = []
    for tag in [*range(300), 1004, 43000, 55799, 2**32]:
        for payload in payloads:
            try:
                one.decode_arguments(b"\x81" + cbor2.dumps(cbor2.CBORTag(tag, 0))[:-1] + payload)
            except InvalidArgument:
                continue
            read.append((tag, payload))
    assert read == [(2, b"\x41a"), (3, b"\x41a")]


def test_cbor2_decodes_no_tag_itself_whatever_its_content() -> None:
    read = reader(max_depth=8, other_keys=False)
    for tag in {*range(300), 1004, 43000, 55799} - {2, 3}:
        with pytest.raises(cbor2.CBORDecodeError) as caught:
            read(cbor2.dumps(cbor2.CBORTag(tag, b"\x7f\0\0\1")))
        assert "CBOR tags are not allowed" in reason(caught.value), tag


def test_the_largest_integer_is_accepted() -> None:
    largest = 2 ** (8 * MAX_INTEGER_BYTES) - 1
    assert round_trip(int, largest) == largest
    assert round_trip(int, ~largest) == ~largest


def test_keys_that_may_collide_are_accepted_only_where_an_annotation_requires_them() -> None:
    body = cbor2.dumps([{1: 2}])
    for annotation in (dict[str, int], dict[bytes, int], Page):
        with pytest.raises(InvalidArgument, match="map key must be a text string or byte string"):
            codec(annotation).decode_arguments(body)
    assert codec(dict[int, int]).decode_arguments(body) == [{1: 2}]
    assert codec(Any).decode_arguments(body) == [{1: 2}]


def test_values_may_nest_up_to_the_limit() -> None:
    def nested(depth: int) -> object:
        value: object = 1
        for _ in range(depth):
            value = [value]
        return value

    one = codec(Any, max_depth=10)
    assert one.decode_arguments(one.encode_arguments((nested(9),), {})) == [nested(9)]
    with pytest.raises(InvalidArgument, match="maximum container nesting depth"):
        one.decode_arguments(cbor2.dumps([nested(10)]))
    with pytest.raises(InvalidArgument, match="nests deeper than 10 levels"):
        one.encode_arguments((nested(11),), {})


def test_values_that_contain_themselves_are_rejected_at_the_sender() -> None:
    endless: list[Any] = []
    endless.append(endless)
    with pytest.raises(InvalidArgument, match="nests deeper than 64 levels"):
        codec(Any).encode_arguments((endless,), {})
    tree = Tree("leaf")
    for _ in range(5000):
        tree = Tree("node", twin=tree)
    with pytest.raises(InvalidArgument, match="p0: nests too deep"):
        codec(Tree).encode_arguments((tree,), {})
    with pytest.raises(TypeError, match="returned a value that cannot be sent"):
        codec(result=Tree).encode_result(tree)


def test_a_body_above_the_limit_is_rejected_with_both_sizes() -> None:
    one = codec(bytes, result=bytes, max_bytes=1000)
    message = (
        r"Service.method: the {} has 1004 bytes, at most 1000 are allowed; send a stream .* or raise max_message_byt"
    )
    with pytest.raises(ResourceExhausted, match=message.format("argument 'p0'")) as caught:
        one.encode_arguments((b"x" * 1000,), {})
    assert caught.value.never_ran
    with pytest.raises(ResourceExhausted, match=message.format("argument 'p0'")):
        one.decode_arguments(cbor2.dumps([b"x" * 1000]))
    with pytest.raises(ResourceExhausted, match="the result has 1003 bytes, at most 1000 are allowed") as caught:
        one.encode_result(b"x" * 1000)
    assert not caught.value.never_ran
    with pytest.raises(ResourceExhausted, match="the result has 1003 bytes"):
        one.decode_result(cbor2.dumps(b"x" * 1000))
    assert one.decode_arguments(one.encode_arguments((b"x" * 996,), {})) == [b"x" * 996]


LARGE: list[tuple[Any, Any]] = [
    (list[int], [1] * 100_000),
    (list[Page], [Page(1)] * 20_000),
    (list[list[Page]], [[Page(1)] * 90] * 200),
    (dict[int, Page], {number: Page(1) for number in range(20_000)}),
    (dict[str, int], {str(number): 1 for number in range(20_000)}),
    (tuple[Page, ...], (Page(1),) * 20_000),
    (set[dt.date], {dt.date.fromordinal(number) for number in range(1, 20_000)}),
    (Any, [{"a": [1, 2]}] * 100_000),
    (Tree, Tree("root", [Tree("leaf")] * 20_000)),
]


@pytest.mark.slow
@pytest.mark.parametrize(("annotation", "value"), LARGE)
def test_encoding_stops_when_a_value_exceeds_the_limit(annotation: Any, value: Any) -> None:
    one = codec(annotation, result=annotation, requests=annotation, max_bytes=50_000)
    for encode in (
        lambda: one.encode_arguments((value,), {}),
        lambda: one.encode_result(value),
        lambda: one.encode_request(value),
    ):
        tracemalloc.start()
        try:
            with pytest.raises(
                ResourceExhausted, match="has more than 50000 bytes, at most 50000 are allowed; send a str"
            ):
                encode()
            assert tracemalloc.get_traced_memory()[1] < 1_300_000
        finally:
            tracemalloc.stop()


@pytest.mark.untraced
@pytest.mark.slow
def test_a_large_value_within_the_limit_arrives() -> None:
    for annotation, value in LARGE[1:4]:
        assert round_trip_within(annotation, value, 1 << 24) == value


def round_trip_within(annotation: Any, value: Any, max_bytes: int) -> Any:
    one = codec(annotation, max_bytes=max_bytes)
    return one.decode_arguments(one.encode_arguments((value,), {}))[0]


def test_an_unreadable_value_is_reported_with_its_limit() -> None:
    one = codec(int, Any)
    with pytest.raises(
        InvalidArgument, match=r"p0: cannot be read: an integer of 1126 bytes, at most 1024 are allowed$"
    ):
        one.decode_arguments(cbor2.dumps([1 << 9000, 1]))
    deep: Any = 1
    for _ in range(70):
        deep = [deep]
    with pytest.raises(InvalidArgument, match=r"p1: cannot be read: .*depth \(64\) exceeded; RpcConfig.max_depth is"):
        one.decode_arguments(cbor2.dumps([1, deep]))


def wide_flag(base: Any) -> Any:
    return base("Wide", {f"BIT{bit}": 1 << bit for bit in range(20 if base is enum.Flag else 2)})


@pytest.mark.medium
@pytest.mark.parametrize("engine", [None, NATIVE])
@pytest.mark.parametrize("base", [enum.Flag, enum.IntFlag])
@pytest.mark.parametrize("place", ["list", "struct", "negative"])
def test_the_flags_that_arrive_do_not_stay_in_memory(place: str, base: Any, engine: Any) -> None:
    flag = wide_flag(base)
    item = msgspec.defstruct("Holder", [("flag", flag)]) if place == "struct" else flag
    one, blocks = codec(list[item], engine=engine), []
    for numbers in (range(1, 2 * MAX_COMBINATIONS), range(4 * MAX_COMBINATIONS, 5 * MAX_COMBINATIONS)):
        sent = [
            {"flag": number} if place == "struct" else -number if place == "negative" else number for number in numbers
        ]
        one.decode_arguments(cbor2.dumps([sent]))
        del sent
        blocks.append(sys.getallocatedblocks())
    assert blocks[1] - blocks[0] < MAX_COMBINATIONS / 4


@pytest.mark.parametrize("engine", [None, NATIVE])
@pytest.mark.parametrize("base", [enum.Flag, enum.IntFlag])
def test_flags_that_are_not_kept_still_equal_those_of_the_program(base: Any, engine: Any) -> None:
    flag = wide_flag(base)
    numbers = list(range(MAX_COMBINATIONS + 100))
    (found,) = codec(list[flag], engine=engine).decode_arguments(cbor2.dumps([numbers]))
    assert [(type(each), each.value) for each in found] == [(flag, number) for number in numbers]
    assert found == [flag(number & ~1) | flag(number & 1) for number in numbers]
    assert found[1] is flag.BIT0
    assert msgspec.convert([3, numbers[-1]], list[flag]) == [found[3], found[-1]]
    assert type(msgspec.convert(3, flag)) is flag


@pytest.mark.parametrize("engine", [None, NATIVE])
@pytest.mark.parametrize("annotation", [ipaddress.IPv4Network, ipaddress.IPv4Interface, pydantic.IPvAnyNetwork])
def test_a_network_cannot_have_endless_spellings_of_its_mask(annotation: Any, engine: Any) -> None:
    one = codec(annotation, engine=engine)
    for mask in ("32", "032", "255.255.255.255"):
        assert str(one.decode_arguments(cbor2.dumps([f"10.0.0.0/{mask}"]))[0]) == "10.0.0.0/32"
    with pytest.raises(InvalidArgument, match=r"expected IPv\w+ as text"):
        one.decode_arguments(cbor2.dumps([f"10.0.0.0/{'0' * 100}32"]))
