"""For any input, a decoder of untrusted bytes returns a value or raises one of its documented errors."""

from __future__ import annotations

import tracemalloc

import attrs
import cbor2
import pytest
from _decoders import DECODERS, Decoder, mutate
from hypothesis import given, settings
from hypothesis import strategies as st

from rpcnet._core.calls.bodies import Hello, decode_error, decode_hello, encode_error, encode_hello
from rpcnet.errors import Hop, NotFound, ProtocolError

changes = st.lists(
    st.tuples(st.integers(0, 400), st.integers(0, 8), st.binary(max_size=8) | st.sampled_from([b"\xff" * 9, b"\x00"])),
    min_size=1,
    max_size=6,
)
scalars = st.none() | st.booleans() | st.integers(-(1 << 80), 1 << 80) | st.floats() | st.text() | st.binary()
values = st.recursive(
    scalars, lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text() | st.integers(), inner, max_size=4)
)
each = pytest.mark.parametrize("decoder", DECODERS.values(), ids=DECODERS)


@each
def test_a_valid_encoding_is_decoded(decoder: Decoder) -> None:
    for seed in decoder.seeds:
        decoder.read(seed)


@pytest.mark.medium
@each
@given(st.data())
@settings(max_examples=60)
def test_a_mutated_encoding_is_decoded_or_rejected(decoder: Decoder, data: st.DataObject) -> None:
    decoder.survive(mutate(data.draw(st.sampled_from(decoder.seeds)), data.draw(changes)))


@pytest.mark.medium
@each
@given(st.binary(max_size=300))
@settings(max_examples=50)
def test_arbitrary_bytes_are_decoded_or_rejected(decoder: Decoder, data: bytes) -> None:
    decoder.survive(data)


@pytest.mark.medium
@each
@given(values, st.integers(0, 255))
@settings(max_examples=50)
def test_any_cbor_item_is_decoded_or_rejected(decoder: Decoder, value: object, first: int) -> None:
    encoded = cbor2.dumps(value)
    decoder.survive(encoded)
    decoder.survive(bytes([first]) + encoded)
    decoder.survive(bytes([first]) + cbor2.dumps([value, value]))


@pytest.mark.untraced
@pytest.mark.slow
@each
def test_decoders_never_use_much_more_memory_than_the_input(decoder: Decoder) -> None:
    bombs = [head + b"\x7f" + b"\xff" * 7 for head in (b"\x5b", b"\x7b", b"\x9b", b"\xbb")]
    bombs += [b"\x9a\x7f\xff\xff\xff" * 12, b"\x81" * 5000, b"\xc2\x5a\x00\x0f\x42\x40" + bytes(1_000)]
    for seed in decoder.seeds:
        bombs += [seed[:at] + bomb for at in range(0, len(seed), 11) for bomb in bombs[:4]]
    tracemalloc.start()
    try:
        for bomb in bombs:
            for first in (b"", b"\x03", b"\x07"):
                tracemalloc.reset_peak()
                before, _ = tracemalloc.get_traced_memory()
                decoder.survive(first + bomb)
                _, peak = tracemalloc.get_traced_memory()
                assert peak - before < 4_000_000
    finally:
        tracemalloc.stop()


# --- what was found


HELLO = Hello(protocol_min=1, protocol_max=1, library="1", node_id="n", boot_id=1, max_calls=1, max_message_bytes=1)


@pytest.mark.parametrize("field", ["min", "max", "boot", "calls", "bytes", "room", "window"])
@pytest.mark.parametrize("value", [1 << 64, 1 << 8000, -1])
def test_a_hello_with_an_out_of_range_number_is_rejected(field: str, value: int) -> None:
    wild = {**cbor2.loads(encode_hello(HELLO)), field: value}
    with pytest.raises(ProtocolError, match="HELLO frame"):
        decode_hello(cbor2.dumps(wild))


@pytest.mark.parametrize("field", ["lib", "node"])
def test_a_hello_with_a_very_long_name_is_rejected(field: str) -> None:
    wild = {**cbor2.loads(encode_hello(HELLO)), field: "x" * 257}
    with pytest.raises(ProtocolError, match="out of range"):
        decode_hello(cbor2.dumps(wild))


@pytest.mark.parametrize(
    "services",
    [
        [["s" * 257, 1, []]],
        [["s", 1 << 64, []]],
        [["s", 1, [["m" * 257, 0, True, 0, ""]]]],
        [["s", 1, [["m", 0, True, 0, "x" * 257]]]],
    ],
)
def test_a_hello_with_a_huge_service_table_is_rejected(services: object) -> None:
    wild = {**cbor2.loads(encode_hello(HELLO)), "services": services}
    with pytest.raises(ProtocolError, match=r"HELLO frame: a (service|method) must be"):
        decode_hello(cbor2.dumps(wild))


@pytest.mark.parametrize("tag", [0, 1, 4, 5, 25, 28, 29, 30, 35, 36, 258, 260])
def test_a_control_body_with_a_cbor_tag_is_rejected(tag: int) -> None:
    wild = {**cbor2.loads(encode_hello(HELLO)), "later": cbor2.CBORTag(tag, "1")}
    with pytest.raises(ProtocolError, match="HELLO frame: the body is not valid CBOR"):
        decode_hello(cbor2.dumps(wild))


@pytest.mark.parametrize("message", ["\udc80 is no text", "caf\udce9", "\ud800"])
def test_an_error_with_unencodable_text_is_still_sent(message: str) -> None:
    error = NotFound(message, call_id=message, hops=(Hop(message, message, message),), remote_traceback=message)
    received = decode_error(5, encode_error(error), never_ran=False)
    assert received.message == message.encode(errors="backslashreplace").decode()
    assert received.hops[0].node == received.remote_traceback == received.call_id == received.message


def test_an_error_with_a_message_that_is_not_text_is_still_sent() -> None:
    error = NotFound(404, call_id=7)  # type: ignore[arg-type]
    received = decode_error(5, encode_error(error), never_ran=False)
    assert (received.message, received.call_id) == ("404", "7")


def test_the_receiver_truncates_the_texts_of_an_error_too() -> None:
    book = "x" * 100_000
    more = {"hops": [[book, book, book]] * 40, "app": [book, b"fields"], "tb": book}
    error = decode_error(5, cbor2.dumps([book, book, more]), never_ran=False)
    assert len(error.message) == 8192
    assert len(error.call_id or "") == 256
    assert len(error.hops) == 32
    assert [len(attrs.astuple(hop)[0]) for hop in error.hops] == [256] * 32
    assert len(error.remote_traceback or "") == 65536
    assert error.wire_fields == ("x" * 256, b"fields")
