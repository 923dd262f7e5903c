"""Codecs notice bulky values, refuse oversized ones early, and say so when memory runs out."""

from __future__ import annotations

import tracemalloc
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import cbor2
import numpy as np
import pytest

import rpcnet
from rpcnet._core.codec import conversion
from rpcnet._core.codec import method_codec as values
from rpcnet._core.codec.bulky import Abandoned, Bulky, is_abandoned
from rpcnet._core.codec.cbor import MessageSizer, TooLarge
from rpcnet._core.codec.method_codec import MethodCodec, compile_method
from rpcnet.services import definition_of

MOST = 150
"""The elements that are not bulky here."""


@dataclass(frozen=True)
class Row:
    number: int


@dataclass(frozen=True)
class Tree:
    left: Tree | None = None
    right: Tree | None = None


def tree_of(size: int) -> Tree | None:
    return Tree(tree_of((size - 1) // 2), tree_of(size // 2)) if size else None


class Rejected(rpcnet.ApplicationError):
    numbers: list[int]


def codec_of(annotation: Any, max_bytes: int = 1 << 27) -> MethodCodec:
    async def method(self, value, items): ...

    method.__annotations__ = {"value": annotation, "items": AsyncIterator[annotation], "return": annotation}
    service = rpcnet.service(type("Service", (), {"method": rpcnet.rpc(raises=[Rejected])(method)}))
    return compile_method(definition_of(service).methods["method"], max_depth=64, max_bytes=max_bytes)


def directions(codec: MethodCodec) -> list[tuple[Callable[..., bytes], Callable[[bytes], object]]]:
    def encode_argument(value: object, **options: bool) -> bytes:
        return codec.encode_arguments((value,), {}, **options)

    return [
        (encode_argument, lambda body: codec.decode_arguments(body)[0]),
        (codec.encode_request, codec.decode_request),
        (codec.encode_result, codec.decode_result),
    ]


def peak_of(function: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        function()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.fixture
def low_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(values, "BULKY_ELEMENTS", MOST)
    monkeypatch.setattr(conversion, "HUGE", MOST)
    monkeypatch.setattr(conversion, "MEASURED", MOST)


@pytest.mark.usefixtures("low_limits")
@pytest.mark.parametrize(
    ("annotation", "make"),
    [
        (list[int], lambda size: list(range(size))),
        (list[Row], lambda size: [Row(number) for number in range(size)]),
        (list[list[Row]], lambda size: [[Row(1)] * 9] * (size // 10)),
        (tuple[Row, ...], lambda size: (Row(1),) * size),
        (frozenset[int], lambda size: frozenset(range(size))),
        (dict[str, int], lambda size: {str(number): number for number in range(size)}),
        (dict[str, Row], lambda size: {str(number): Row(number) for number in range(size)}),
        pytest.param(Tree, tree_of, id="Tree"),
        (Any, lambda size: [{"a": [1, 2, 3]}] * (size // 5)),
    ],
    ids=lambda value: "" if callable(value) and getattr(value, "__name__", "") == "<lambda>" else str(value),
)
def test_a_bulky_value_is_encoded_only_where_that_may_block(annotation: Any, make: Callable[[int], object]) -> None:
    for encode, decode in directions(codec_of(annotation)):
        assert decode(encode(make(MOST), may_block=False)) == make(MOST)
        with pytest.raises(Bulky):
            encode(make(2 * MOST), may_block=False)
        assert decode(encode(make(2 * MOST))) == make(2 * MOST)


def test_a_tree_may_be_bulky_without_a_container() -> None:
    codec = codec_of(Tree)
    token = is_abandoned.set(lambda: True)
    try:
        with pytest.raises(Abandoned):
            codec._for_bulky().encode_result(tree_of(2 * conversion.MEASURED))
    finally:
        is_abandoned.reset(token)


@pytest.mark.slow
def test_fewer_elements_are_bulky_if_they_are_large() -> None:
    codec, rows = codec_of(list[tuple[str, int]]), [("x" * 700, 1)] * 8000
    assert codec.decode_result(codec.encode_result(rows[:5500], may_block=False)) == rows[:5500]
    with pytest.raises(Bulky):
        codec.encode_result(rows, may_block=False)
    assert codec.decode_result(codec.encode_result(rows)) == rows


@pytest.mark.usefixtures("low_limits")
def test_a_declared_error_may_be_bulky() -> None:
    codec, numbers = codec_of(int), list(range(2 * MOST))
    with pytest.raises(Bulky):
        codec.encode_error(Rejected(numbers=numbers), may_block=False)
    encoded = codec.encode_error(Rejected(numbers=numbers))
    assert encoded is not None
    assert vars(codec.decode_application_error(*encoded))["numbers"] == numbers


@pytest.mark.usefixtures("low_limits")
def test_an_invalid_element_of_a_long_list_is_named() -> None:
    with pytest.raises(rpcnet.InvalidArgument, match=r"value\[200\]\.number: expected int"):
        codec_of(list[Row]).decode_arguments(cbor2.dumps([[{"number": 1}] * 200 + [{"number": ""}]]))


def test_a_truncated_bulky_message_is_invalid() -> None:
    with pytest.raises(rpcnet.InvalidArgument, match="the arguments cannot be read"):
        codec_of(list[float]).decode_arguments(cbor2.dumps([[1.5] * 40_000])[:-1])


def test_arrays_count_when_a_part_of_a_message_is_measured() -> None:
    assert 1200 < MessageSizer(2000).size_of([np.zeros(600, np.uint8)] * 2) < 1250
    with pytest.raises(TooLarge):
        MessageSizer(1000).size_of([np.zeros(600, np.uint8)] * 2)


MEGABYTE = bytes(1 << 20)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Any, [MEGABYTE] * 100),
        (list[bytes], [MEGABYTE] * 100),
        (list[bytes], [bytearray(MEGABYTE)] * 100),
        (dict[int, str], dict.fromkeys(range(100), "x" * (1 << 20))),
        (list[np.ndarray], [np.zeros(1 << 20, np.uint8)] * 100),
        pytest.param(Any, [np.zeros(1 << 14, np.uint8)] * 5001, marks=pytest.mark.slow),
        (np.ndarray, np.zeros(100 << 20, np.uint8)),
        (str, "x" * (20 << 20)),
    ],
    ids=["Any", "list", "buffers", "dict", "arrays", "many arrays", "array", "text"],
)
def test_a_value_far_above_the_limit_is_refused_without_being_encoded(annotation: Any, value: object) -> None:
    def refuse() -> None:
        for encode, _ in ways:
            with pytest.raises(rpcnet.ResourceExhausted, match="at most 2097152 are allowed"):
                encode(value)

    ways = directions(codec_of(annotation, 2 << 20))
    assert peak_of(refuse) < 16 << 20


@pytest.mark.medium
@pytest.mark.parametrize(
    ("element", "values_each"),
    [([], 1), ({}, 1), ([[[[]]]], 4), ({"ab": {"ab": {}}}, 5), (dict.fromkeys(range(22), 0), 2), ("\N{SNAKE}a", 1)],
    ids=str,
)
def test_decoding_stays_within_the_documented_memory(element: object, values_each: int) -> None:
    codec, body = codec_of(Any), cbor2.dumps([element] * 2000)
    assert peak_of(lambda: codec.decode_result(body)) < 150 * 2000 * values_each + 30 * len(body)


@pytest.mark.slow
def test_too_many_values_are_refused_with_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(values, "MAX_VALUES", 1000)
    codec = codec_of(Any, 400_000)
    with pytest.raises(rpcnet.ResourceExhausted, match="more than 100000 values in the arguments") as caught:
        codec.decode_arguments(cbor2.dumps([[[]] * 300_000]))
    assert caught.value.never_ran


@dataclass
class Greedy:
    size: int

    def __post_init__(self) -> None:
        bytes(self.size)


@pytest.mark.medium
def test_running_out_of_memory_is_not_reported_as_invalid_data(monkeypatch: pytest.MonkeyPatch) -> None:
    for index, (_, decode) in enumerate(directions(codec_of(Greedy))):
        with pytest.raises(rpcnet.ResourceExhausted, match="not enough memory"):
            decode(b"\x81" * (index == 0) + cbor2.dumps({"size": 1 << 60}))
    many = [1.5] * 150_000
    ways = [(encode, decode, encode(many)) for encode, decode in directions(codec_of(list[float]))]
    monkeypatch.setattr("rpcnet._core.codec.bulky._SPARE_BYTES", 1 << 60)
    for encode, decode, body in ways:
        with pytest.raises(rpcnet.ResourceExhausted, match="not enough memory"):
            decode(body)
        with pytest.raises(rpcnet.ResourceExhausted, match="not enough memory"):
            encode(many)


# --- the copy that waits for a thread


class Interruption:
    """While it is encoded, another thread runs a function."""

    def __init__(self, function):
        self.function = function

    def run(self):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(self.function).result()
        return 0


rpcnet.register_type(Interruption, sent_as=int, encode=Interruption.run, decode=Interruption)


def test_threads_that_share_a_codec_count_their_values_apart(monkeypatch) -> None:
    monkeypatch.setattr(values, "BULKY_ELEMENTS", MOST)
    codec, half = codec_of(tuple[list[int], Interruption | None, list[int]]), [1] * (MOST // 2 + 1)
    codec.encode_result(([], Interruption(lambda: codec.encode_result((half, None, []))), half), may_block=False)
    with pytest.raises(Bulky):
        codec.encode_result((half, Interruption(lambda: codec.encode_result(([], None, []))), half), may_block=False)
