"""Frames round-trip however their bytes are split, and invalid ones are rejected with a reason."""

from __future__ import annotations

import contextlib
import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rpcnet._core.calls.framing import (
    HEADER_BYTES,
    MAX_TIMEOUT_MS,
    Frame,
    FrameKind,
    FrameReader,
    encode_frame,
    encode_head,
    timeout_to_wire,
)
from rpcnet.errors import ProtocolError

pytestmark = pytest.mark.quick

LIMIT = 256

frames = st.builds(
    Frame,
    kind=st.sampled_from([int(kind) for kind in FrameKind]),
    call_id=st.integers(0, 0xFFFF_FFFF),
    a=st.integers(0, 0xFFFF),
    b=st.integers(0, 0xFFFF_FFFF),
    body=st.binary(max_size=LIMIT),
)


def cut(data: bytes, sizes: list[int]) -> list[bytes]:
    """Cut bytes into pieces, cycling through these sizes."""
    pieces, turn = [], 0
    while data:
        size = sizes[turn % len(sizes)]
        pieces.append(data[:size])
        data = data[size:]
        turn += 1
    return pieces


@given(st.lists(frames, max_size=8), st.lists(st.integers(1, 300), min_size=1, max_size=6))
@settings(deadline=None)
def test_frames_are_decoded_from_any_chunks(sent: list[Frame], sizes: list[int]) -> None:
    reader = FrameReader(LIMIT)
    received = []
    for piece in cut(b"".join(encode_frame(*frame) for frame in sent), sizes):
        received += reader.feed(piece)
    assert received == sent
    assert reader.is_between_frames


@given(frames)
@settings(deadline=None)
def test_a_header_and_a_separate_body_form_a_frame(frame: Frame) -> None:
    head = encode_head(frame.kind, frame.call_id, frame.a, frame.b, len(frame.body))
    assert head + frame.body == encode_frame(*frame)


def test_a_reader_counts_the_bytes_of_an_incomplete_frame() -> None:
    frame = Frame(FrameKind.RESULT, 1, 0, 0, b"x" * LIMIT)
    reader, encoded = FrameReader(LIMIT), encode_frame(*frame)
    kept = []
    for piece in cut(encoded, [100]):
        found = reader.feed(piece)
        kept.append(reader.buffered_bytes)
    assert found == [frame]
    assert kept == [100, 200, 0]


@given(frames, st.data())
@settings(deadline=None)
def test_a_reader_knows_whether_a_frame_is_incomplete(frame: Frame, data: st.DataObject) -> None:
    encoded = encode_frame(*frame)
    middle = data.draw(st.integers(1, len(encoded) - 1))
    reader = FrameReader(LIMIT)
    assert reader.feed(encoded[:middle]) == []
    assert not reader.is_between_frames
    assert reader.feed(encoded[middle:]) == [frame]
    assert reader.is_between_frames


@given(st.lists(st.binary(max_size=80), max_size=10))
@settings(deadline=None)
def test_arbitrary_bytes_are_frames_or_a_protocol_error(pieces: list[bytes]) -> None:
    reader = FrameReader(LIMIT)
    with contextlib.suppress(ProtocolError):
        for piece in pieces:
            for frame in reader.feed(piece):
                assert frame.kind in set(FrameKind)
                assert len(frame.body) <= LIMIT


def test_a_length_above_the_limit_is_rejected_before_the_body_is_buffered() -> None:
    header = encode_frame(FrameKind.CALL, 1, body=b"x" * (LIMIT + 1))[:HEADER_BYTES]
    with pytest.raises(ProtocolError, match=f"CALL frame of {LIMIT + 1} bytes on a stream limited to {LIMIT} bytes"):
        FrameReader(LIMIT).feed(header)


def test_a_body_at_the_limit_is_accepted() -> None:
    frame = Frame(FrameKind.RESULT, 1, 0, 0, b"x" * LIMIT)
    assert FrameReader(LIMIT).feed(encode_frame(*frame)) == [frame]


@given(st.integers(0, 255).filter(lambda kind: kind not in set(FrameKind)))
@settings(deadline=None)
def test_an_unknown_frame_kind_is_rejected_with_its_number(kind: int) -> None:
    with pytest.raises(ProtocolError, match=f"unknown kind {kind}"):
        FrameReader(LIMIT).feed(struct.pack(">IBIHI", 0, kind, 0, 0, 0))


def test_frames_after_a_rejected_one_are_ignored() -> None:
    good = encode_frame(FrameKind.CANCEL, 1)
    bad = struct.pack(">IBIHI", 0, 77, 0, 0, 0)
    with pytest.raises(ProtocolError):
        FrameReader(LIMIT).feed(good + bad + good)


# --- deadlines


@given(st.floats(0, MAX_TIMEOUT_MS / 1000 - 1))
@settings(deadline=None)
def test_a_timeout_is_rounded_up_by_less_than_two_milliseconds(seconds: float) -> None:
    wire = timeout_to_wire(seconds)
    assert 1 <= wire <= MAX_TIMEOUT_MS
    assert seconds * 1000 <= wire < seconds * 1000 + 2


@given(st.floats(max_value=0))
@settings(deadline=None)
def test_an_expired_deadline_is_sent_as_one_millisecond(seconds: float) -> None:
    assert timeout_to_wire(seconds) == 1


@pytest.mark.parametrize("seconds", [MAX_TIMEOUT_MS / 1000, 1e12, float("inf")])
def test_a_very_long_timeout_is_sent_as_none(seconds: float) -> None:
    assert timeout_to_wire(seconds) == 0


@pytest.mark.medium
@given(
    st.lists(st.sampled_from([65_000, 70_000, 5_000_000, 9_000_000]), min_size=1, max_size=3),
    st.integers(60_000, 6_000_000),
    st.integers(0, 20),
)
@settings(deadline=None, max_examples=20, derandomize=True)
def test_long_bodies_are_decoded_from_any_chunks(sizes: list[int], piece: int, more: int) -> None:
    sent = [Frame(FrameKind.RESULT, size, 1, 2, bytes(range(250)) * (size // 250)) for size in sizes]
    sent.append(Frame(FrameKind.RESULT, 7, 0, 0, b"x" * more))
    data = b"".join(encode_frame(*frame) for frame in sent)
    reader, found = FrameReader(9_000_000), []
    for start in range(0, len(data), piece):
        found += reader.feed(data[start : start + piece])
        assert reader.buffered_bytes <= 9_000_000 + HEADER_BYTES
        assert reader.is_between_frames is (reader.buffered_bytes == 0)
    assert [frame._replace(body=bytes(frame.body)) for frame in found] == sent
    assert [type(frame.body) is bytes for frame in found] == [len(frame.body) <= 1 << 16 for frame in found]
