from __future__ import annotations

import time
from random import Random

import pytest
import trio
from _quic_engines import pytest_generate_tests, quic_engine  # noqa: F401
from _quic_pair import CLIENT, LATENCY, SERVER, Pair, Recorder, security
from trio.testing import MockClock

from rpcnet._net.addresses import Address
from rpcnet._net.quic.endpoint import (
    CLOSE_HANDSHAKE_TIMEOUT,
    CloseKind,
    LinkClosed,
    QuicEndpoint,
    QuicLink,
    StreamsExhausted,
)
from rpcnet._net.quic.engines import open_endpoint
from rpcnet._simulator.net.memory import MemoryNetwork, MemoryPort
from rpcnet._util.trio_internals import seeded_scheduler
from rpcnet.config import RpcConfig

pytestmark = pytest.mark.quick

BYE = 0x100


def test_both_sides_are_ready_with_the_verified_name_of_the_peer() -> None:
    link, client, server_link, server = Pair().connect()
    assert client.log == [("ready", "b")]
    assert server.log == [("ready", "a")]
    assert link.is_client
    assert not server_link.is_client
    assert link.address == SERVER
    assert server_link.address == CLIENT


def test_the_client_is_ready_after_one_round_trip() -> None:
    pair = Pair()
    _, recorder = pair.dial()
    pair.run(2 * LATENCY + 1e-6)
    assert recorder.kinds == ["ready"]


def test_bytes_and_the_end_of_a_stream_arrive_in_order_in_both_directions() -> None:
    pair = Pair()
    link, client, server_link, server = pair.connect()
    blob = Random(1).randbytes(300_000)
    stream = link.open_stream()
    for start in range(0, len(blob), 50_000):
        link.send(stream, blob[start : start + 50_000])
    link.send(stream, b"", end=True)
    pair.run(2)
    assert server.received[stream] == blob
    assert server.ended[stream]
    server_link.send(stream, blob[::-1], end=True)
    pair.run(2)
    assert client.received[stream] == blob[::-1]
    assert client.ended[stream]


def test_large_datagrams_are_used_if_the_port_allows_them() -> None:
    pair = Pair(max_bytes=8900)
    link, _, _, server = pair.connect()
    stream = link.open_stream()
    link.send(stream, bytes(100_000), end=True)
    pair.run(1)
    assert server.received[stream] == bytes(100_000)
    assert max(size for _, _, size in pair.trace) == 8900


def test_no_datagram_exceeds_the_size_limit_of_the_port() -> None:
    pair = Pair()
    link, _, _, _ = pair.connect()
    link.send(link.open_stream(), bytes(100_000), end=True)
    pair.run(1)
    assert max(size for _, _, size in pair.trace) == 1200


def test_streams_arrive_complete_over_a_lossy_network() -> None:
    rng = Random(7)
    pair = Pair(drop=lambda *_: rng.random() < 0.2)
    link, _recorder = pair.dial()
    pair.run(4)
    stream = link.open_stream()
    link.send(stream, b"z" * 50_000, end=True)
    pair.run(60)
    assert pair.accepted[0].received[stream] == b"z" * 50_000


def test_consecutive_writes_share_datagrams() -> None:
    pair = Pair()
    link, _, _, server = pair.connect()
    stream = link.open_stream()
    before = len(pair.trace)
    for index in range(100):
        link.send(stream, b"%08d" % index)
    pair.client.flush(pair.now)
    assert len(pair.trace) - before == 1
    pair.run(0.1)
    assert server.received[stream] == b"".join(b"%08d" % index for index in range(100))


def test_on_dirty_is_called_once_until_the_next_flush() -> None:
    pair = Pair()
    link, _, _, _ = pair.connect()
    calls: list[None] = []
    pair.client.on_dirty = lambda: calls.append(None)
    stream = link.open_stream()
    link.send(stream, b"1")
    link.send(stream, b"2")
    assert len(calls) == 1
    pair.client.flush(pair.now)
    link.send(stream, b"3")
    assert len(calls) == 2


def test_buffered_bytes_are_the_unacknowledged_ones() -> None:
    pair = Pair()
    link, client, _, _ = pair.connect()
    stream = link.open_stream()
    assert link.buffered_bytes == 0
    link.send(stream, bytes(5000))
    link.send(stream, bytes(3000))
    assert link.buffered_bytes == 8000
    before = client.progress
    pair.drop = lambda *_: True
    pair.run(0.05)
    assert link.buffered_bytes == 8000
    assert client.progress == before
    pair.drop = None
    pair.run(2)
    assert link.buffered_bytes == 0
    assert client.progress > before


def test_progress_is_reported_even_if_it_was_read_before() -> None:
    pair = Pair()
    link, client, server_link, server = pair.connect()
    stream = link.open_stream()
    link.send(stream, b"question")
    server.on_data = lambda *_: server_link.send(stream, b"answer")
    seen: list[int] = []
    client.on_data = lambda *_: seen.append(link.buffered_bytes)
    before = client.progress
    pair.run(1)
    assert seen == [0]
    assert client.progress == before + 1


def test_a_reset_frees_the_buffer_and_sends_its_code() -> None:
    pair = Pair()
    link, client, server_link, server = pair.connect()
    stream = link.open_stream()
    link.send(stream, b"begin")
    pair.run(0.1)
    pair.drop = lambda *_: True
    link.send(stream, bytes(1_000_000))
    pair.run(0.01)
    link.reset(stream, 77)
    assert link.buffered_bytes == 0
    pair.drop = None
    pair.run(1)
    assert server.log[-1] == ("reset", stream, 77)
    server_link.send(stream, b"the other half still works", end=True)
    pair.run(1)
    assert client.received[stream] == b"the other half still works"
    assert link.statistics().open_streams == 0


def test_a_stop_reaches_the_sender_and_frees_its_buffer() -> None:
    pair = Pair()
    link, _, server_link, server = pair.connect()
    stream = link.open_stream()
    link.send(stream, bytes(2_000_000))
    pair.run(0.01)
    server_link.stop(stream, 9)
    pair.run(0.1)
    assert link.buffered_bytes == 0
    assert server.log[-1] == ("reset", stream, 9)


def test_a_stop_is_reported_with_its_code() -> None:
    pair = Pair()
    link, client, server_link, _ = pair.connect()
    stream = link.open_stream()
    link.send(stream, b"x")
    pair.run(0.1)
    server_link.stop(stream, 5)
    pair.run(0.1)
    assert client.log[-1] == ("stopped", stream, 5)
    link.send(stream, b"dropped without a word")
    assert link.buffered_bytes == 0


def test_operations_on_closed_streams_do_nothing() -> None:
    pair = Pair()
    link, _, server_link, _ = pair.connect()
    stream = link.open_stream()
    link.send(stream, b"x", end=True)
    pair.run(0.1)
    server_link.send(stream, b"y", end=True)
    pair.run(0.1)
    for side in (link, server_link):
        side.send(stream, b"late")
        side.reset(stream, 1)
        side.stop(stream, 1)
        side.send(4000, b"never opened")
    pair.run(0.1)
    assert link.is_ready
    assert server_link.is_ready


def test_writes_after_the_end_of_a_stream_are_ignored() -> None:
    pair = Pair()
    link, _, server_link, server = pair.connect()
    stream = link.open_stream()
    for _ in range(3):
        link.send(stream, b"last", end=True)
        link.send(stream, b"late")
        assert link.buffered_at_most <= 4
        pair.run(0.1)
    assert server.received == {stream: b"last"}
    server_link.send(stream, b"answer", end=True)
    pair.run(0.1)
    assert (link.statistics().open_streams, link.is_ready) == (0, True)


def test_no_more_streams_are_opened_than_the_peer_allows() -> None:
    pair = Pair(config=RpcConfig(max_calls_per_connection=200))
    link, _, server_link, _ = pair.connect()
    streams = []
    for count in (80, 80, 168):  # the native engine allows more as streams are used
        opened = [link.open_stream() for _ in range(count)]
        for stream in opened:
            link.send(stream, b"q", end=True)
        streams += opened
        pair.run(0.1)
    with pytest.raises(StreamsExhausted):
        link.open_stream()
    for stream in streams:
        server_link.send(stream, b"a", end=True)
    pair.run(0.5)
    assert link.open_stream() == 4 * 328


def test_opened_streams_may_be_used_in_any_order() -> None:
    pair = Pair()
    link, _, _, server = pair.connect()
    first, second = link.open_stream(), link.open_stream()
    link.send(second, b"2", end=True)
    pair.run(0.1)
    link.send(first, b"1", end=True)
    pair.run(0.1)
    assert server.received == {first: b"1", second: b"2"}


def test_each_side_has_its_own_stream_ids() -> None:
    pair = Pair()
    link, client, server_link, server = pair.connect()
    assert [link.open_stream(), link.open_stream(unidirectional=True)] == [0, 2]
    assert [server_link.open_stream(), server_link.open_stream(unidirectional=True)] == [1, 3]
    link.send(2, b"one way", end=True)
    server_link.send(3, b"the other", end=True)
    pair.run(0.1)
    assert server.received[2] == b"one way"
    assert client.received[3] == b"the other"


def test_no_stream_can_be_opened_during_the_handshake() -> None:
    pair = Pair()
    link, _ = pair.dial()
    with pytest.raises(StreamsExhausted):
        link.open_stream()


def test_a_connection_closed_as_its_handshake_completes_is_never_reported_ready() -> None:
    pair = Pair()
    link, client = pair.dial()
    pair.run(LATENCY * 1.5)
    pair.now = LATENCY * 2
    pair._deliver()
    link.close(BYE, "given up")
    pair.run(1)
    assert client.kinds == ["closed"]
    assert pair.client.statistics().established == 0


def test_a_close_carries_its_code_and_message_to_the_peer() -> None:
    pair = Pair()
    link, client, server_link, server = pair.connect()
    link.close(BYE, "enough")
    pair.run(1)
    assert client.closed == LinkClosed(BYE, "enough", by_peer=False, kind=CloseKind.CLOSED)
    assert server.closed == LinkClosed(BYE, "enough", by_peer=True, kind=CloseKind.CLOSED)
    assert link.closed == client.closed
    assert not server_link.is_ready


def test_data_written_before_a_close_is_sent() -> None:
    pair = Pair()
    link, _, _, server = pair.connect()
    stream = link.open_stream()
    link.send(stream, b"last words")
    link.close(BYE, "")
    pair.run(0.1)
    assert server.log[1:] == [("data", stream, b"last words", False), ("closed", CloseKind.CLOSED)]


def test_the_peer_is_notified_of_a_close_immediately() -> None:
    pair = Pair()
    link, client, _, server = pair.connect()
    link.close(BYE, "x")
    pair.run(LATENCY * 1.01)
    assert client.closed is not None
    assert server.closed is not None


def test_no_callback_follows_a_close_made_in_a_callback() -> None:
    pair = Pair()
    link, _, _, server = pair.connect()
    server.on_data = lambda served, *_: served.close(BYE, "one is enough")
    for stream in [link.open_stream(), link.open_stream(), link.open_stream()]:
        link.send(stream, b"x", end=True)
    pair.run(0.1)
    assert server.kinds == ["ready", "data", "closed"]


@pytest.mark.parametrize("outage", [0.001, 5], ids=["while closing", "after the link is gone"])
def test_a_lost_close_is_repeated_if_the_peer_keeps_sending(outage: float) -> None:
    pair = Pair()
    link, _, server_link, server = pair.connect()
    pair.drop = lambda data, source, destination: source == CLIENT
    link.close(BYE, "did you hear")
    pair.run(outage)
    pair.drop = None
    server_link.send(server_link.open_stream(), b"are you there")
    pair.run(1)
    assert server.closed is not None
    assert server.closed.kind is CloseKind.CLOSED
    assert server.closed.message == "did you hear"


def test_every_late_answer_to_an_abandoned_dial_gets_the_close_again() -> None:
    pair = Pair()
    other, other_client, _, other_server = pair.connect()
    for _ in range(40):  # The bytes of an answer are random, and must not decide what happens to it.
        link, _ = pair.dial()
        pair.run(1.5 * LATENCY)  # The server's answer is on its way.
        link.close(BYE, "")
        pair.client.flush(pair.now)
        before = len(pair.ports[CLIENT].sent)
        pair.run(0.6 * LATENCY)
        assert len(pair.ports[CLIENT].sent) > before
        other.send(other.open_stream(), b"x", end=True)
        pair.run(1)
    assert other_client.closed is None
    assert other_server.kinds.count("data") == 40


def test_the_number_of_repeated_closes_is_limited() -> None:
    pair = Pair()
    link, _, server_link, _ = pair.connect()
    pair.drop = lambda data, source, destination: source == CLIENT
    link.close(BYE, "")
    pair.client.flush(pair.now)
    before = len(pair.ports[CLIENT].sent)
    for _ in range(50):
        server_link.ping()
        pair.server.flush(pair.now)
    pair.run(LATENCY * 2)
    assert len(pair.ports[CLIENT].sent) - before <= 8


@pytest.mark.medium
def test_a_closed_connection_leaves_nothing_behind() -> None:
    pair = Pair()
    for _ in range(20):
        link, recorder = pair.dial()
        pair.run(0.05)
        link.close(BYE, "")
        pair.run(2)
        assert recorder.closed is not None
    for end in (pair.client, pair.server):
        assert end.statistics().links == 0
        assert end.statistics().accepted == 0
        assert end._routes == {}
        assert end.next_timer() is None


def test_a_silent_connection_is_closed_as_idle() -> None:
    pair = Pair(config=RpcConfig(idle_timeout=5))
    _, client, _, server = pair.connect()
    pair.run(20)
    for recorder in (client, server):
        assert recorder.closed is not None
        assert recorder.closed.kind is CloseKind.IDLE


def test_pings_keep_a_connection_open() -> None:
    pair = Pair(config=RpcConfig(idle_timeout=5))
    link, client, _, _ = pair.connect()
    for _ in range(6):
        pair.run(3)
        link.ping()
    assert client.closed is None


def test_a_peer_that_is_silent_while_data_is_unacknowledged_is_lost() -> None:
    pair = Pair(config=RpcConfig(idle_timeout=5))
    link, client, _, server = pair.connect()
    pair.drop = lambda *_: True
    link.send(link.open_stream(), b"anybody?")
    pair.run(30)
    assert client.closed is not None
    assert client.closed.kind is CloseKind.LOST
    assert server.closed is not None
    assert server.closed.kind is CloseKind.IDLE


def test_an_unanswered_dial_fails_after_the_connect_timeout() -> None:
    pair = Pair(config=RpcConfig(connect_timeout=3))
    _, recorder = pair.dial(address=("10.0.0.99", 7946))
    pair.run(2.9)
    assert recorder.kinds == []
    pair.run(0.2)
    assert recorder.closed is not None
    assert recorder.closed.kind is CloseKind.HANDSHAKE_FAILED
    assert recorder.closed.code == CLOSE_HANDSHAKE_TIMEOUT
    assert recorder.closed.message == "no handshake with 10.0.0.99:7946 within 3 s"
    assert recorder.kinds == ["closed"]


def test_a_half_open_handshake_is_dropped_after_the_connect_timeout() -> None:
    pair = Pair(config=RpcConfig(connect_timeout=3))
    pair.drop = lambda data, source, destination: source == SERVER
    pair.dial()
    pair.run(0.01)
    assert pair.server.statistics().handshaking == 1
    pair.run(10)
    assert pair.server.statistics().handshaking == 0
    assert pair.server.statistics().links == 0
    assert pair.server.statistics().handshakes_failed >= 1
    assert pair.accepted == []


def test_a_handshake_may_take_until_the_connect_timeout() -> None:
    pair = Pair(config=RpcConfig(connect_timeout=40))
    link, recorder = pair.dial()
    pair.run(0.0015)
    assert pair.server.statistics().handshaking == 1
    pair.drop = lambda data, source, destination: True
    pair.run(15)
    assert pair.server.statistics().handshaking == 1
    pair.drop = None
    pair.run(20)
    assert recorder.kinds == ["ready"]
    assert link.is_ready


def test_a_node_can_connect_to_itself() -> None:
    pair = Pair()
    link, recorder = pair.dial(expected_name="a", address=CLIENT)
    pair.run(0.05)
    assert recorder.log == [("ready", "a")]
    stream = link.open_stream()
    link.send(stream, b"me", end=True)
    pair.run(0.05)
    assert pair.accepted[0].received == {stream: b"me"}


@pytest.mark.slow
def test_idle_connections_need_no_timer_work() -> None:
    pair = Pair()
    links = [pair.dial()[0] for _ in range(50)]
    pair.run(1)
    stream = links[0].open_stream()
    for _ in range(2000):
        links[0].send(stream, b"tick")
        pair.run(0.005)
    assert len(pair.client._timers._heap) <= 64 + 2 * 50


def test_closing_an_endpoint_closes_all_connections_and_accepts_no_new_ones() -> None:
    pair = Pair()
    _, client, _, server = pair.connect()
    pair.server.close(pair.now, BYE, "going")
    assert server.closed is not None
    pair.run(0.1)
    assert client.closed == LinkClosed(BYE, "going", by_peer=True, kind=CloseKind.CLOSED)
    _, late = pair.dial()
    pair.run(6)
    assert late.kinds == ["closed"]


def test_a_peer_that_changes_its_address_keeps_its_connection() -> None:
    pair = Pair()
    link, _, server_link, server = pair.connect()
    moved: Address = ("10.0.0.1", 9999)
    stream = link.open_stream()
    link.send(stream, b"from elsewhere")
    pair.client.flush(pair.now)
    pair.server.receive(pair.ports[CLIENT].sent[-1][0], moved, pair.now)
    pair.server.settle(pair.now)
    assert server.received[stream] == b"from elsewhere"
    assert server_link.address == moved


def lossy_run(seed: int) -> list[tuple[float, str, int]]:
    rng = Random(seed)
    pair = Pair(drop=lambda *_: rng.random() < 0.1)

    def echo(link: QuicLink, stream: int, data: bytes, end: bool) -> None:
        link.send(stream, data * 2, end)

    def prepare(recorder: Recorder) -> None:
        recorder.on_data = echo

    pair.on_accept = prepare
    links = [pair.dial()[0] for _ in range(3)]
    pair.run(3)
    for link in links:
        if link.is_ready:
            for size in range(10):
                link.send(link.open_stream(), bytes(700 * size + 5), end=True)
    pair.run(3)
    return pair.trace


@pytest.mark.medium
def test_the_same_seed_gives_the_same_datagrams_at_the_same_times() -> None:
    first = lossy_run(5)
    assert len(first) > 200
    assert all(lossy_run(5) == first for _ in range(3))
    assert lossy_run(6) != first


async def drive(endpoint: QuicEndpoint, port: MemoryPort, trace: list[tuple[float, int]]) -> None:
    """Serve one endpoint on one simulated port."""
    while True:
        timer = endpoint.next_timer()
        with trio.CancelScope(deadline=float("inf") if timer is None else timer):
            await port.wait_readable()
        now = trio.current_time()
        while (got := port.receive()) is not None:
            trace.append((now, len(got[0])))
            endpoint.receive(*got, now)
        endpoint.settle(now)
        endpoint.on_timer(now)
        endpoint.flush(now)


def simulated_run() -> tuple[list[tuple[float, int]], list[tuple[float, int]], bytes]:
    traces: tuple[list[tuple[float, int]], list[tuple[float, int]]] = ([], [])
    server = Recorder()

    async def main() -> None:
        network = MemoryNetwork(Random(1), latency=(0.003, 0.003))
        async with trio.open_nursery() as nursery:
            await nursery.start(network.run)
            ends = []
            for address, name, trace in ((CLIENT, "a", traces[0]), (SERVER, "b", traces[1])):
                port = network.bind(address)
                ends.append(
                    open_endpoint(
                        port,
                        security(),
                        name,
                        RpcConfig(),
                        lambda link: server,
                        wall_clock=time.time,
                        token_bytes=Random(name).randbytes,
                    )
                )
                nursery.start_soon(drive, ends[-1], port, trace)
            link = ends[0].dial(SERVER, Recorder(), expected_name="b", now=trio.current_time())
            ends[0].flush(trio.current_time())
            await trio.sleep(0.1)
            for size in (10, 5000, 100_000):
                link.send(link.open_stream(), bytes(size), end=True)
            ends[0].flush(trio.current_time())
            await trio.sleep(5)
            nursery.cancel_scope.cancel()

    with seeded_scheduler(1):
        trio.run(main, clock=MockClock(autojump_threshold=0))
    return *traces, b"".join(server.received.values())


def test_a_run_over_the_simulated_network_repeats_exactly() -> None:
    first = simulated_run()
    assert first[2] == bytes(105_010)
    assert len(first[1]) > 80
    assert simulated_run() == first


def test_a_server_that_closes_during_the_handshake_is_reported_in_words() -> None:
    pair = Pair()
    _, client = pair.dial(expected_name="b")
    pair.run(2.2 * LATENCY)
    assert client.kinds == ["ready"]
    pair.server.close(pair.now, 0x101, "the server is leaving")
    pair.run(0.1)
    assert client.closed is not None
    assert (client.closed.kind, client.closed.message) == (CloseKind.CLOSED, "closed during the handshake")
