"""Every split of a stream's bytes gives the same frames and values, for all kinds of frames and all sizes."""

from __future__ import annotations

import itertools
from random import Random

import cbor2
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rpcnet._core.calls.bodies import join_metadata, split_metadata
from rpcnet._core.calls.framing import HEADER_BYTES, LONG_BYTES, FrameKind, FrameReader, encode_frame
from rpcnet._core.codec.cbor import reader

pytestmark = pytest.mark.medium

METADATA = cbor2.dumps({"tenant": "shop"})
COPIED_BYTES = 4 << 20
"""From this size on, the parts of a body are copied while it arrives."""
NOISE = Random(0).randbytes(COPIED_BYTES + 100)
SHAPES = {
    "bytes": lambda size: NOISE[:size],
    "one argument": lambda size: [NOISE[:size]],
    "two arguments": lambda size: [7, NOISE[:size]],
    "text": lambda size: "x" * size,
    "a map": lambda size: {"a": NOISE[: size // 2], "b": NOISE[size // 2 : size]},
    "numbers": lambda size: [1 << 40] * (size // 9),
    "an array": lambda size: cbor2.CBORTag(64, NOISE[:size]),
}
SIZES = [0, 1, 23, 24, 253, 256, 1200, *range(LONG_BYTES - 7, LONG_BYTES + 2), 70_000]
HEAD_BYTES = 10
"""The longest start of a value that decides how its body is decoded."""


def encoded(kind: int, value: object) -> bytes:
    body = cbor2.dumps(value)
    return encode_frame(kind, 5, 6, 7, join_metadata(METADATA, body) if kind == FrameKind.CALL_WITH_METADATA else body)


def received(data: bytes, cuts: list[int], *, buffers: bool) -> list[tuple[object, ...]]:
    """Return the headers and decoded values of a stream that arrives in pieces; a repeated cut is an empty piece."""
    frames, read = FrameReader(2 * COPIED_BYTES), reader(max_depth=8, other_keys=False, arrays=True, buffers=buffers)
    found = []
    for start, end in itertools.pairwise([0, *sorted(cuts), len(data)]):
        for *header, body in frames.feed(data[start:end]):
            metadata, rest = split_metadata(body) if header[0] == FrameKind.CALL_WITH_METADATA else (None, body)
            value = read(rest)
            found.append((*header, metadata, bytes(value.data) if hasattr(value, "data") else value))
    assert frames.is_between_frames
    return found


def expected(kind: int, value: object) -> tuple[object, ...]:
    metadata = METADATA if kind == FrameKind.CALL_WITH_METADATA else None
    return kind, 5, 6, 7, metadata, value.value if isinstance(value, cbor2.CBORTag) else value


@pytest.mark.quick
@pytest.mark.parametrize("buffers", [False, True])
@pytest.mark.parametrize("shape", ["bytes", "one argument", "two arguments", "an array"])
def test_a_long_value_arrives_wherever_its_header_and_its_start_are_cut(shape: str, buffers: bool) -> None:
    value = SHAPES[shape](70_000)
    data = encoded(FrameKind.ITEM, value)
    for cuts in itertools.combinations_with_replacement([*range(HEADER_BYTES + HEAD_BYTES), len(data) - 1], 2):
        assert received(data, list(cuts), buffers=buffers) == [expected(FrameKind.ITEM, value)], cuts


messages = st.tuples(
    st.sampled_from([int(kind) for kind in FrameKind]),
    st.sampled_from(list(SHAPES)),
    st.sampled_from(SIZES * 3 + [COPIED_BYTES - 6, COPIED_BYTES + 100]),
)


@pytest.mark.slow
@given(st.lists(messages, min_size=1, max_size=4), st.booleans(), st.data())
@settings(max_examples=150)
def test_every_split_of_a_stream_gives_the_same_frames_and_values(
    sent: list[tuple[int, str, int]], buffers: bool, draws: st.DataObject
) -> None:
    values = [(kind, SHAPES[shape](size)) for kind, shape, size in sent]
    frames = [encoded(kind, value) for kind, value in values]
    data = b"".join(frames)
    starts = st.sampled_from([0, *itertools.accumulate(map(len, frames))])
    near_a_header = st.builds(int.__add__, starts, st.integers(-2, HEADER_BYTES + HEAD_BYTES))
    cuts = draws.draw(st.lists(near_a_header | st.integers(0, len(data)), max_size=12))
    cuts = [min(max(cut, 0), len(data)) for cut in cuts]
    assert received(data, cuts, buffers=buffers) == [expected(kind, value) for kind, value in values]
