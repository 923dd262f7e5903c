"""The bodies of control frames and errors round-trip, and invalid ones are rejected with a reason."""

from __future__ import annotations

import contextlib

import cbor2
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rpcnet._core.calls.bodies import (
    Hello,
    MethodEntry,
    ServiceEntry,
    check_request,
    decode_error,
    decode_hello,
    decode_metadata,
    encode_error,
    encode_hello,
    encode_metadata,
    join_metadata,
    methods_of,
    size_error,
    split_metadata,
)
from rpcnet._core.codec.typed_arrays import Parts, ReceivedParts, strings_of
from rpcnet.errors import Hop, InvalidArgument, NotFound, ProtocolError, ResourceExhausted, Unavailable
from rpcnet.services import Shape

pytestmark = pytest.mark.quick

methods = st.builds(
    MethodEntry,
    name=st.text(),
    number=st.integers(0, 0xFFFF),
    idempotent=st.booleans(),
    shape=st.sampled_from(Shape),
    schema=st.text(),
)
services = st.builds(
    ServiceEntry, name=st.text(), version=st.integers(0, 1 << 40), methods=st.lists(methods, max_size=3).map(tuple)
)
hellos = st.builds(
    Hello,
    protocol_min=st.integers(0, 1 << 20),
    protocol_max=st.integers(0, 1 << 20),
    library=st.text(),
    node_id=st.text(),
    boot_id=st.integers(0, (1 << 64) - 1),
    max_calls=st.integers(1, 1 << 32),
    max_message_bytes=st.integers(1, 1 << 32),
    max_request_bytes=st.integers(1, 1 << 40),
    stream_window_bytes=st.integers(1, 1 << 32),
    tracebacks=st.booleans(),
    services=st.lists(services, max_size=3).map(tuple),
)


@given(st.text(max_size=100), st.none() | st.text(max_size=20))
@settings(deadline=None)
def test_an_error_is_decoded_as_it_was_encoded(message: str, call_id: str | None) -> None:
    sent = NotFound(message, call_id=call_id)
    error = decode_error(sent.status, encode_error(sent), never_ran=True)
    assert type(error) is NotFound
    assert (error.message, error.call_id, error.never_ran) == (message, call_id, True)


def test_a_long_error_message_is_truncated() -> None:
    error = decode_error(5, encode_error(NotFound("x" * 100_000)), never_ran=False)
    assert error.message == "x" * 8192


@given(hellos)
@settings(deadline=None)
def test_a_hello_is_decoded_as_it_was_encoded(hello: Hello) -> None:
    assert decode_hello(encode_hello(hello)) == hello


def test_equal_service_tables_are_stored_once() -> None:
    def heard(boot_id: int, version: int) -> Hello:
        listed = ServiceEntry("S", version, (MethodEntry("m", 0, False, Shape.UNARY, ""),))
        hello = Hello(
            protocol_min=1,
            protocol_max=1,
            library="test",
            node_id="0" * 32,
            boot_id=boot_id,
            max_calls=16,
            max_message_bytes=1 << 20,
            services=(listed,),
        )
        return decode_hello(encode_hello(hello))

    first, same, other = heard(1, 1), heard(2, 1), heard(3, 2)
    assert first.services is same.services
    assert (first.boot_id, same.boot_id) == (1, 2)
    assert other.services[0].version == 2


def test_a_long_table_of_services_is_decoded() -> None:
    methods = tuple(MethodEntry(f"method_{number}", number, True, Shape.UNARY, "0" * 32) for number in range(1000))
    hello = Hello(
        protocol_min=1,
        protocol_max=1,
        library="test",
        node_id="",
        boot_id=0,
        max_calls=1,
        max_message_bytes=1,
        services=(ServiceEntry("S", 1, methods),),
    )
    heard = decode_hello(encode_hello(hello))
    assert heard == hello
    assert methods_of(heard.services)["S", "method_999"].number == 999


@pytest.mark.parametrize(
    ("field", "seconds"), [(2500, 2.5), (0, None), (-1, None), ((1 << 64) - 1, None), ("long", None)]
)
def test_a_hello_announces_its_silence_in_milliseconds_or_not_at_all(field: object, seconds: float | None) -> None:
    hello = Hello(protocol_min=1, protocol_max=1, library="1", node_id="", boot_id=0, max_calls=1, max_message_bytes=1)
    announced = decode_hello(cbor2.dumps({**cbor2.loads(encode_hello(hello)), "silence": field}))
    assert announced.max_silence == seconds
    assert decode_hello(encode_hello(announced)) == announced


def test_unknown_fields_of_a_newer_hello_are_ignored() -> None:
    hello = Hello(protocol_min=1, protocol_max=9, library="9", node_id="n", boot_id=1, max_calls=1, max_message_bytes=1)
    later = {**cbor2.loads(encode_hello(hello)), "colour": "blue"}
    assert decode_hello(cbor2.dumps(later)) == hello


@given(st.binary(max_size=200))
@settings(deadline=None)
def test_an_invalid_body_raises_a_protocol_error(body: bytes) -> None:
    with contextlib.suppress(ProtocolError):
        decode_hello(body)
    with contextlib.suppress(ProtocolError):
        decode_error(5, body, never_ran=False)
    with contextlib.suppress(InvalidArgument):
        decode_metadata(body, 1000)


WRONG_FIELDS: list[tuple[str, object]] = [
    ("min", None),
    ("max", "1"),
    ("lib", 1),
    ("node", b"n"),
    ("boot", 1.5),
    ("calls", 0),
    ("calls", -5),
    ("bytes", 0),
    ("services", {}),
    ("services", [["a", 1]]),
    ("services", [["a", "1", []]]),
    ("services", [["a", 1, [["m", 70_000, True, 0, ""]]]]),
    ("services", [["a", 1, [["m", -1, True, 0, ""]]]]),
    ("services", [["a", 1, [["m", 1, 1, 0, ""]]]]),
    ("services", [["a", 1, [["m", 1, True]]]]),
    ("services", [["a", 1, [["m", 1, True, 4, ""]]]]),
    ("services", [["a", 1, [["m", 1, True, 0, None]]]]),
    ("room", 0),
    ("window", 0),
    ("tb", 1),
]


@pytest.mark.parametrize(("field", "value"), WRONG_FIELDS)
def test_an_invalid_hello_field_is_rejected_with_the_frame_name(field: str, value: object) -> None:
    hello = Hello(protocol_min=1, protocol_max=1, library="1", node_id="n", boot_id=1, max_calls=1, max_message_bytes=1)
    wrong = {**cbor2.loads(encode_hello(hello)), field: value}
    with pytest.raises(ProtocolError, match="HELLO frame"):
        decode_hello(cbor2.dumps(wrong))
    del wrong[field]
    with pytest.raises(ProtocolError, match="HELLO frame"):
        decode_hello(cbor2.dumps(wrong))


def test_a_deeply_nested_hello_is_rejected() -> None:
    nested: object = []
    for _ in range(50):
        nested = [nested]
    hello = Hello(protocol_min=1, protocol_max=1, library="1", node_id="n", boot_id=1, max_calls=1, max_message_bytes=1)
    with pytest.raises(ProtocolError, match="not valid CBOR"):
        decode_hello(cbor2.dumps({**msgspec.structs.asdict(hello), "services": nested}))


@given(st.text(max_size=2000), st.integers(128, 4096))
@settings(deadline=None)
def test_an_error_is_truncated_to_the_receivers_limit(message: str, limit: int) -> None:
    error = NotFound(message, call_id="0123456789ab", hops=(Hop("n" * 100, "m" * 100),), remote_traceback="t" * 5000)
    error.wire_fields = ("Lost", b"f" * 500)
    body = encode_error(error, limit)
    assert len(body) <= limit
    assert message.startswith(decode_error(5, body, never_ran=False).message)


@given(st.lists(st.builds(Hop, st.text(max_size=5), st.text(max_size=5), st.none() | st.text(max_size=5)), max_size=4))
@settings(deadline=None)
def test_hops_and_traceback_of_an_error_are_transmitted(hops: list[Hop]) -> None:
    sent = NotFound("gone", hops=tuple(hops), remote_traceback="Traceback")
    sent.wire_fields = ("Lost", b"\x81\x03")
    error = decode_error(5, encode_error(sent), never_ran=False)
    assert error.hops == tuple(hops)
    assert error.remote_traceback == "Traceback"
    assert error.wire_fields == ("Lost", b"\x81\x03")


def test_an_error_with_invalid_hops_is_rejected() -> None:
    with pytest.raises(ProtocolError, match="hop"):
        decode_error(5, cbor2.dumps(["m", None, {"hops": [1]}]), never_ran=False)


@given(st.dictionaries(st.text(max_size=20), st.text(max_size=20), min_size=1), st.binary())
@settings(deadline=None)
def test_metadata_precedes_the_arguments(metadata: dict[str, str], arguments: bytes) -> None:
    encoded, rest = split_metadata(join_metadata(encode_metadata(metadata, 10_000), arguments))
    assert rest == arguments
    assert decode_metadata(encoded, 10_000) == metadata
    long = bytearray(join_metadata(encode_metadata(metadata, 10_000), arguments))
    assert split_metadata(long) == (encoded, arguments)
    assert long == arguments  # it was not copied
    long_arguments = b"x" * 100_000
    joined = join_metadata(encoded, Parts([long_arguments]))
    assert strings_of(joined)[-1] is long_arguments
    metadata_in_parts, rest = split_metadata(ReceivedParts([join_metadata(encoded, arguments)]))
    assert (metadata_in_parts, rest) == (encoded, arguments)


def test_metadata_above_the_limit_is_rejected_before_decoding() -> None:
    with pytest.raises(ResourceExhausted, match="metadata of 101 bytes is above the limit of 100"):
        decode_metadata(b"\xff" * 101, 100)
    with pytest.raises(ResourceExhausted, match="above the limit of 100"):
        encode_metadata({"a": "x" * 100}, 100)


@pytest.mark.parametrize(
    ("metadata", "problem"),
    [({"a": 1}, "metadata 'a': names and values must be text"), ({"a": "\ud800"}, "metadata: .* must be valid text")],
)
def test_unencodable_metadata_is_rejected_at_the_sender(metadata: dict[str, str], problem: str) -> None:
    with pytest.raises(InvalidArgument, match=problem):
        encode_metadata(metadata, 100)


def test_empty_metadata_takes_no_bytes() -> None:
    assert encode_metadata({}, 0) == b""


@pytest.mark.parametrize("body", [b"\x01", b"\xff", cbor2.dumps({1: "a"}), cbor2.dumps({"a": 1}), cbor2.dumps([])])
def test_metadata_must_map_text_to_text(body: bytes) -> None:
    with pytest.raises(InvalidArgument, match="metadata"):
        decode_metadata(body, 100)


def test_metadata_longer_than_its_frame_is_a_protocol_error() -> None:
    with pytest.raises(ProtocolError, match="CALL_WITH_METADATA"):
        split_metadata(b"\x00\x00\x00\x05abcd")


def test_the_error_for_a_large_message_names_the_setting_and_suggests_a_stream() -> None:
    error = size_error("result", 5000, 4000, "w1")
    assert "result of 5000 bytes is above the limit of 4000 on the connection with w1" in str(error)
    assert "send a stream of smaller parts, or raise max_message_bytes in the RpcConfig of both sides" in str(error)


def test_the_error_for_a_large_message_does_not_advise_raising_the_highest_limit() -> None:
    assert str(size_error("result", 2 << 30, 1 << 30, "w1")).endswith("max_message_bytes cannot be higher")


def test_a_request_above_the_limit_is_refused_before_it_is_sent() -> None:
    check_request(bytes(4000), 4000, "w1")
    with pytest.raises(ResourceExhausted, match="request of 4001 bytes is above the limit of 4000") as refused:
        check_request(bytes(4001), 4000, "w1")
    assert refused.value.never_ran
    assert refused.value.is_local


@pytest.mark.parametrize("has_moved", [False, True])
def test_an_error_says_whether_its_key_has_moved(has_moved: bool) -> None:
    error = Unavailable("call again")
    error.key_has_moved = has_moved
    assert decode_error(error.status, encode_error(error), never_ran=False).key_has_moved is has_moved


@pytest.mark.parametrize("is_passed_on", [False, True])
def test_an_error_says_whether_its_handler_passed_it_on(is_passed_on: bool) -> None:
    error = NotFound("no such thing")
    error.is_passed_on = is_passed_on
    assert decode_error(error.status, encode_error(error), never_ran=False).is_passed_on is is_passed_on


@pytest.mark.parametrize(("options", "n_processes"), [({}, 1), ({"pool_size": 3}, 3)])
def test_a_hello_says_how_many_processes_run_a_method(options, n_processes) -> None:
    services = (ServiceEntry("S", 1, (MethodEntry("m", 0, False, **options),)),)
    limits = {"max_calls": 1, "max_message_bytes": 1}
    hello = Hello(protocol_min=1, protocol_max=1, library="1", node_id="", boot_id=0, services=services, **limits)
    [method] = decode_hello(encode_hello(hello)).services[0].methods
    assert (method.n_processes, method.pool_size) == (n_processes, options.get("pool_size", 0))
