"""Each fast parser of frames and bodies against its general twin, on generated input that is cut at any place.

The native codec is compared in ``tests/core/codec``, and the parsers of QUIC packets in ``tests/net/quic``.
"""

from __future__ import annotations

from functools import partial
from random import Random

import cbor2
import pytest
from _lane_inputs import LIMIT, at_a_client, at_a_server, cut_anywhere, generate, plain
from _session_bench import SMALL, Link, Pump, as_pump
from _session_programs import GREETING, HELLO

from rpcnet._core.calls.bodies import split_metadata
from rpcnet._core.calls.framing import (
    LONG_BYTES,
    FrameKind,
    FrameReader,
    InvalidHeader,
    StreamKind,
    encode_frame,
    split_frames,
)
from rpcnet._core.codec.cbor import CBOR_ERRORS, reader
from rpcnet._core.codec.typed_arrays import LongBody, ReceivedParts, own_body
from rpcnet._net.endpoint import CallQueue
from rpcnet._net.rpc.call_stream import CallStream
from rpcnet._net.rpc.server_session import ServerSession
from rpcnet.errors import ProtocolError

pytestmark = pytest.mark.medium


def native_split_frames():
    return pytest.importorskip("rpcnet._net.quic._native").split_frames


def damaged(rng: Random, data: bytes, within: int) -> bytes:
    """Return the data, half of the time with one of its first bytes changed."""
    if rng.random() < 0.5:
        return data
    at = rng.randrange(min(within, len(data)))
    return data[:at] + rng.randbytes(1) + data[at + 1 :]


def any_frames(rng: Random) -> bytes:
    return damaged(rng, generate(rng, for_server=rng.random() < 0.5, wild_frames=rng.randrange(3)), 200)


def as_documented(data: bytes):
    """Return the frames of a whole stream by docs/protocol.md, and the error or the number of bytes after them."""
    frames = []
    while len(data) >= 15:
        length = int.from_bytes(data[:4])
        kind = data[4]
        if kind not in list(FrameKind):
            return frames, f"frame of unknown kind {kind}"
        if length > LIMIT:
            return frames, f"{FrameKind(kind).name} frame of {length} bytes on a stream limited to {LIMIT} bytes"
        if len(data) < 15 + length:
            break
        numbers = map(int.from_bytes, (data[5:9], data[9:11], data[11:15]))
        frames.append((kind, *numbers, data[15 : 15 + length]))
        data = data[15 + length :]
    return frames, len(data)


def test_the_kinds_of_frames_have_no_gaps():
    assert sorted(FrameKind) == list(range(len(FrameKind)))


def test_the_native_function_splits_frames_like_the_one_in_python():
    native = native_split_frames()
    for seed in range(1000):
        rng = Random(seed)
        data = any_frames(rng)
        data = rng.choice([data, data[: rng.randint(0, len(data))]])
        offset = rng.choice([0, 0, 0, rng.randint(0, len(data)), len(data) + 1])
        limits = rng.choice([0, 69, 70, LONG_BYTES, 1 << 32]), rng.choice([1, max(FrameKind), 255])
        assert native(data, offset, *limits) == split_frames(data, offset, *limits), seed


@pytest.mark.parametrize("is_native", [False, True])
def test_a_reader_finds_the_documented_frames_and_errors_wherever_its_input_is_cut(is_native):
    split = native_split_frames() if is_native else split_frames
    for seed in range(600):
        rng = Random(seed)
        data = any_frames(rng)
        frame_reader = FrameReader(LIMIT, split)
        frames = []
        try:
            for piece in cut_anywhere(rng, data):
                frames += frame_reader.cut(piece)
            rest = frame_reader.buffered_bytes
        except InvalidHeader as error:
            frames += error.preceding
            rest = str(error)
        assert ([(*head, plain(body)) for *head, body in frames], rest) == as_documented(data), seed


@pytest.mark.parametrize(
    "play", [at_a_client, at_a_server, partial(at_a_server, is_congested=True)], ids=["client", "server", "congested"]
)
async def test_a_burst_on_a_lane_has_the_same_effect_as_its_pieces(play, mock_clock):
    failures = set()
    for seed in range(400):
        rng = Random(seed)
        data = generate(rng, for_server=play is not at_a_client, wild_frames=rng.randrange(2))
        end = rng.random() < 0.2
        whole = play([data], end=end)
        in_pieces = play(cut_anywhere(rng, data), end=end)
        assert whole.events == in_pieces.events, seed
        _, rest = as_documented(data)
        if isinstance(rest, str):  # Of two violations that arrive together, an invalid header is reported.
            assert whole.failure.endswith(rest), seed
            assert in_pieces.failure is not None, seed
        else:
            assert whole.failure == in_pieces.failure, seed
        failures.add(whole.failure)
    assert None in failures
    assert len(failures) > 15


async def test_calls_are_accepted_together_as_they_are_one_by_one(mock_clock, monkeypatch):
    def one_by_one(session, lane, stream, frames):
        for fields in frames:
            name = FrameKind(fields[0]).name
            if "CALL" in name and name != "SPLICED_CALL":
                session._accept(session._call_of(lane, fields, mock_clock.current_time()))
            else:
                on_lane(session, lane, stream, [fields])

    def play(seed):
        data = generate(Random(seed), for_server=True, wild_frames=seed % 3)
        return at_a_server([data], end=False, is_congested=seed % 4 == 0)

    on_lane = ServerSession.on_lane
    together = [play(seed) for seed in range(300)]
    monkeypatch.setattr(ServerSession, "on_lane", one_by_one)
    for seed, outcome in enumerate(together):
        assert play(seed) == outcome, seed


def streamed(seed: int):
    """Send generated frames on the stream of a call; return why the connection ends, or else what has arrived."""
    rng = Random(seed)
    queue = CallQueue()
    session = ServerSession(as_pump(Pump()), SMALL, HELLO, calls=queue, states=lambda _: None, on_end=lambda _: None)
    link = Link(is_client=False)
    link.attach(session)
    link.take(0, bytes([StreamKind.CONTROL]) + GREETING)
    link.take(4, bytes([StreamKind.CALL]) + encode_frame(FrameKind.CALL, 1))
    stream = queue.waiting[0].open_stream(SMALL.stream_window_bytes)
    kinds = rng.choices([FrameKind.ITEM, FrameKind.CREDIT, FrameKind.END, rng.randrange(25)], [20, 3, 1, 1], k=8)
    data = b"".join(encode_frame(kind, 1, 0, 9, rng.randbytes(rng.randrange(180))) for kind in kinds)
    for piece in cut_anywhere(rng, data):
        link.take(4, piece)
    if session.failure is not None:
        return str(session.failure)
    return stream.has_ended, list(iter(stream._window.pop, None))


async def test_the_values_of_a_stream_are_taken_together_as_they_are_one_by_one(monkeypatch):
    together = [streamed(seed) for seed in range(300)]
    assert "ITEM frame without credit" in together
    assert any(isinstance(outcome, tuple) for outcome in together)
    monkeypatch.setattr(CallStream, "take_values", lambda _, frames: frames)
    assert [streamed(seed) for seed in range(300)] == together


def test_metadata_is_split_from_a_short_body_as_from_a_long_one():
    def split(body):
        try:
            return [bytes(part) for part in split_metadata(body)]
        except ProtocolError as error:
            return str(error)

    for seed in range(500):
        rng = Random(seed)
        body = damaged(rng, rng.randrange(20).to_bytes(4) + rng.randbytes(20), 4)[: rng.randint(1, 24)]
        assert split(body) == split(LongBody(body)) == split(ReceivedParts(cut_anywhere(rng, body))), seed


def test_a_long_string_is_read_from_its_parts_as_from_the_whole_message():
    decode = reader(max_depth=8, other_keys=False)

    def read(body):
        try:
            return decode(body)
        except CBOR_ERRORS:
            return "invalid"

    string = Random(0).randbytes(LONG_BYTES + 5)
    for seed in range(300):
        rng = Random(seed)
        body = damaged(rng, cbor2.dumps(rng.choice([string, [string], [string, 1]])), 7)
        body = rng.choice([body, body, body[:-1], body + b"\0"])
        at = rng.randrange(12)
        parts = ReceivedParts([body[:at], *cut_anywhere(rng, body[at:])])
        assert read(body) == read(parts) == read(own_body(memoryview(body))), seed
