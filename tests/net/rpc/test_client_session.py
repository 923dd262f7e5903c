from __future__ import annotations

import msgspec
import pytest
import trio
from _quic_engines import pytest_generate_tests, quic_engine  # noqa: F401
from _quic_pair import LATENCY, SERVER, Pair
from _session_bench import SMALL, Link, Pump
from _session_programs import HELLO, as_pump
from trio.testing import wait_all_tasks_blocked

import rpcnet
from rpcnet._core.calls.bodies import encode_hello
from rpcnet._core.calls.framing import FrameKind, encode_frame
from rpcnet._net.quic.endpoint import QuicLink
from rpcnet._net.rpc.client_session import ClientSession
from rpcnet._net.rpc.session import CLOSE_GOING_AWAY

pytestmark = pytest.mark.quick


async def test_a_server_that_stops_during_the_handshake_ends_only_its_connection() -> None:
    pair = Pair()
    session = ClientSession(as_pump(Pump()), SMALL, msgspec.structs.replace(HELLO, services=()), on_end=lambda: None)
    session.attach(pair.client.dial(SERVER, session, expected_name="b", now=0.0))
    pair.run(LATENCY / 2)
    pair.now = LATENCY
    pair._deliver()
    pair.server.settle(pair.now)
    pair.server.flush(pair.now)
    pair.server.close(pair.now, CLOSE_GOING_AWAY, "stopping")  # arrives together with the end of the handshake
    pair.run(1)
    with pytest.raises(rpcnet.Unavailable, match="ended"):
        await session.wait_open()


async def test_a_server_that_stops_right_after_its_greeting_is_not_blamed_for_it(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def greet_and_stop(link: QuicLink, stream_id: int, data: bytes, end: bool) -> None:
        link.send(stream_id, encode_frame(FrameKind.HELLO, 0, body=encode_hello(HELLO)))
        link.close(CLOSE_GOING_AWAY, "stopping")

    pair = Pair(on_accept=lambda server: setattr(server, "on_data", greet_and_stop))
    pump = Pump()
    session = ClientSession(as_pump(pump), SMALL, msgspec.structs.replace(HELLO, services=()), on_end=lambda: None)
    session.attach(pair.client.dial(SERVER, session, expected_name="b", now=0.0))
    pair.run(0.1)
    pump.flush()
    pair.run(0.1)
    with pytest.raises(rpcnet.Unavailable, match="stopping"):
        await session.wait_open()
    assert caplog.messages == []


async def test_all_tasks_that_wait_for_the_output_wake_when_it_is_acknowledged() -> None:
    pair, pump = Pair(), Pump()
    session = ClientSession(as_pump(pump), SMALL, msgspec.structs.replace(HELLO, services=()), on_end=lambda: None)
    session.attach(pair.client.dial(SERVER, session, expected_name="b", now=0.0))
    pair.run(0.1)
    pump.flush()
    assert session.has_unsent
    with trio.fail_after(5):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(session.wait_sent, 60.0)
            nursery.start_soon(session.wait_sent, 60.0)
            await wait_all_tasks_blocked()
            pair.run(0.1)


async def test_data_on_an_unused_lane_ends_only_the_connection() -> None:
    link = Link(is_client=True)
    session = ClientSession(as_pump(Pump()), SMALL, msgspec.structs.replace(HELLO, services=()), on_end=lambda: None)
    session.attach(link)
    link.attach(session)
    link.take(0, encode_frame(FrameKind.HELLO, 0, body=encode_hello(HELLO)))
    link.take(session._lanes[0], encode_frame(FrameKind.OFFER, 0, body=bytes(12)))
    assert "has not used" in str(session.failure)
