"""The fast path of our engine: its shared state with the inherited code, and when it is used."""

from __future__ import annotations

import ast
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path
from random import Random

import pytest
from _engine_wire import LATENCY, SERVER, Wire, check_accounts, engines, send
from _quic_pair import SERVER as PAIR_SERVER
from _quic_pair import EarlyRecorder, Pair
from aioquic.quic.connection import QuicConnection, QuicConnectionError
from aioquic.quic.crypto import CryptoPair
from aioquic.quic.packet import QuicStreamFrame
from aioquic.quic.packet_builder import QuicDeliveryState
from aioquic.quic.recovery import QuicPacketRecovery
from aioquic.quic.stream import QuicStream, QuicStreamReceiver, QuicStreamSender
from aioquic.tls import Epoch

import rpcnet._net.quic.python_engine.fast
from rpcnet._net.quic.python_engine.engine import Engine
from rpcnet._net.quic.python_engine.fast_packets import PacketKeys, RenewableKeys
from rpcnet._net.quic.python_engine.fast_recovery import Recovery
from rpcnet._net.quic.python_engine.fast_streams import StreamReceiver, StreamSender

MEGABYTE = 1 << 20
_FOLDER = Path(rpcnet._net.quic.python_engine.fast.__file__).parent
SOURCES = [*sorted(_FOLDER.glob("fast*.py")), _FOLDER / "engine.py", _FOLDER / "first_packets.py"]


@contextmanager
def long_ways(monkeypatch: pytest.MonkeyPatch) -> Iterator[Counter[str]]:
    """Count how often our engines leave a datagram, or a flush, to the inherited code."""
    taken: Counter[str] = Counter()

    def count(name: str) -> None:
        inherited = getattr(QuicConnection, name)

        def counted(self: QuicConnection, *args: object, **named: object) -> object:
            taken[name] += isinstance(self, Engine)
            return inherited(self, *args, **named)

        monkeypatch.setattr(QuicConnection, name, counted)

    with monkeypatch.context():
        for name in ("receive_datagram", "datagrams_to_send", "_payload_received"):
            count(name)
        yield taken


@pytest.mark.slow
@pytest.mark.parametrize("ours", ["client", "server", "both"])
def test_a_large_transfer_uses_the_fast_path(ours: str, monkeypatch: pytest.MonkeyPatch) -> None:
    wire = Wire(ours, window_bytes=8 << 20)
    data = Random(1).randbytes(MEGABYTE)
    with long_ways(monkeypatch) as taken:
        streams = [send(wire, side, data) for side in (0, 1)]
        wire.run(5)
    assert bytes(wire.heard[1][streams[0]].data) == data
    assert bytes(wire.heard[0][streams[1]].data) == data
    assert wire.count > 1500
    assert taken["receive_datagram"] == 0
    assert taken["datagrams_to_send"] == 0
    assert taken["_payload_received"] == 0


def test_a_handshake_uses_small_datagrams_even_if_large_ones_are_possible() -> None:
    wire = Wire(max_datagram_bytes=16383)
    sent = [end._network_paths[0].bytes_sent for end in wire.ends]
    assert max(sent) < 4 * 1200
    send(wire, 0, bytes(MEGABYTE))
    before = wire.count
    wire.run(1.0)
    assert wire.count - before < MEGABYTE // 1200, "larger ones are used as soon as it is over"


def test_a_request_and_its_response_use_the_fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    wire = Wire()
    client, server = engines(wire)
    stream_id = client.open_stream(unidirectional=False)
    assert stream_id is not None
    with long_ways(monkeypatch) as taken:
        before = wire.count
        for _ in range(50):
            client.write(stream_id, b"?", end=False)
            wire.run(LATENCY * 1.5)
            server.write(stream_id, b"!", end=False)
            wire.run(LATENCY * 1.5)
        assert wire.count - before == 100, "more than a datagram each way"
    assert wire.heard[1][stream_id].data == b"?" * 50
    assert wire.heard[0][stream_id].data == b"!" * 50
    assert sum(taken.values()) == 0


@pytest.mark.parametrize("updater", [0, 1])
def test_the_fast_path_is_used_again_after_a_key_update(updater: int, monkeypatch: pytest.MonkeyPatch) -> None:
    wire = Wire("server" if updater == 0 else "client")
    wire.ends[updater].request_key_update()
    send(wire, updater, b"with new keys")
    wire.run(0.1)
    assert all(end._cryptos[Epoch.ONE_RTT].recv.key_phase == 1 for end in wire.ends)
    with long_ways(monkeypatch) as taken:
        streams = [send(wire, side, bytes(50_000)) for side in (0, 1)]
        wire.run(1)
    assert len(wire.heard[1][streams[0]].data) == len(wire.heard[0][streams[1]].data) == 50_000
    assert sum(taken.values()) == 0


def test_our_own_key_update_is_handled() -> None:
    wire = Wire("client")
    wire.client.request_key_update()
    stream_id = send(wire, 0, b"with new keys")
    wire.run(0.1)
    assert wire.heard[1][stream_id].data == b"with new keys"
    assert wire.server._cryptos[Epoch.ONE_RTT].recv.key_phase == 1


def test_the_fast_path_is_used_again_after_the_client_has_migrated(monkeypatch: pytest.MonkeyPatch) -> None:
    wire = Wire()
    wire.client_address = ("10.0.0.1", 9999)
    send(wire, 0, b"from elsewhere")
    wire.run(0.5)
    assert wire.server.get_peer_address() == wire.client_address
    with long_ways(monkeypatch) as taken:
        streams = [send(wire, side, bytes(50_000)) for side in (0, 1)]
        wire.run(1)
    assert len(wire.heard[1][streams[0]].data) == len(wire.heard[0][streams[1]].data) == 50_000
    assert sum(taken.values()) == 0


@pytest.mark.medium
@pytest.mark.parametrize("accepts_early", [True, False])
def test_a_connection_with_early_data_uses_the_fast_path(accepts_early: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    pair = Pair(accepts_early=accepts_early)
    first, *_ = pair.connect()
    first.close(0x100, "")
    pair.run(1)
    recorder = EarlyRecorder(on_early=lambda link: link.send(link.open_stream(), bytes(5000), end=True))
    link = pair.client.dial(PAIR_SERVER, recorder, expected_name="b", now=pair.now, early=recorder)
    pair.run(0.5)
    assert link.is_ready
    with long_ways(monkeypatch) as taken:
        stream = link.open_stream()
        link.send(stream, bytes(100_000), end=True)
        pair.run(1)
    assert len(pair.accepted[-1].received[stream]) == 100_000
    assert sum(taken.values()) == 0


def test_a_duplicate_datagram_counts_once() -> None:
    wire = Wire(duplication=1.0)
    stream_id = send(wire, 0, bytes(20_000))
    wire.run(1)
    assert len(wire.heard[1][stream_id].data) == 20_000
    assert wire.heard[1][stream_id].ended


def test_a_duplicate_datagram_causes_no_second_acknowledgement() -> None:
    wire = Wire()
    client, server = engines(wire)
    send(wire, 0, b"x")
    [(data, _)] = client.datagrams_to_send(wire.now)
    server.receive_datagram(data, wire.client_address, wire.now)
    assert len(server.datagrams_to_send(wire.now + 0.01)) == 1
    server.receive_datagram(data, wire.client_address, wire.now + 0.01)
    assert not server.owes_acknowledgement(wire.now + 1)
    assert server.datagrams_to_send(wire.now + 1) == []


def test_a_small_stream_is_not_delayed_by_many_large_ones() -> None:
    wire = Wire(window_bytes=8 << 20)
    for _ in range(100):
        send(wire, 0, bytes(MEGABYTE // 8))
    wire.run(LATENCY / 2)
    small = send(wire, 0, b"small")
    while small not in wire.heard[1]:
        wire.run(0.001)
    assert wire.heard[1][small].ended
    assert sum(len(heard.data) for heard in wire.heard[1].values()) < 40_000


@pytest.mark.slow
def test_a_constantly_active_stream_leaves_bandwidth_for_a_large_one() -> None:
    wire = Wire(window_bytes=8 << 20)
    client, _ = engines(wire)
    large = send(wire, 0, bytes(MEGABYTE))
    chatty = client.open_stream(unidirectional=False)
    assert chatty is not None
    for _ in range(2000):
        client.write(chatty, bytes(1100), end=False)
        wire.run(0.001)
    wire.run(0.01)
    assert len(wire.heard[1][large].data) > 200_000
    assert len(wire.heard[1][chatty].data) > 200_000


def test_large_streams_share_the_bandwidth_evenly() -> None:
    wire = Wire(window_bytes=8 << 20)
    streams = [send(wire, 0, bytes(100_000)) for _ in range(10)]
    while sum(len(wire.heard[1][stream_id].data) for stream_id in streams if stream_id in wire.heard[1]) < 500_000:
        wire.run(0.001)
    sizes = [len(wire.heard[1][stream_id].data) for stream_id in streams]
    assert max(sizes) - min(sizes) <= 3 * 1200


def test_finished_streams_are_removed_without_a_flush() -> None:
    wire = Wire()
    client, server = engines(wire)
    for _ in range(20):
        send(wire, 0, b"x")
    wire.run(0.1)
    assert client.open_streams == server.open_streams == 0


@pytest.mark.slow
def test_a_side_that_only_receives_keeps_a_limited_list_of_acknowledgements() -> None:
    wire = Wire(window_bytes=8 << 20)
    send(wire, 0, bytes(4 * MEGABYTE))
    longest = 0

    def look(wire: Wire) -> None:
        nonlocal longest
        longest = max(longest, len(wire.server._spaces[Epoch.ONE_RTT].sent_packets))

    wire.on_step = look
    wire.run(20)
    assert wire.count > 3600
    assert 16 < longest < 100


def test_a_gap_is_acknowledged_immediately() -> None:
    wire = Wire()
    client, server = engines(wire)
    for _ in range(2):
        send(wire, 0, b"x")
        [(data, _)] = client.datagrams_to_send(wire.now)
    server.receive_datagram(data, wire.client_address, wire.now)
    assert server.owes_acknowledgement(wire.now)


def test_acknowledgements_of_ordered_packets_are_slightly_delayed() -> None:
    wire = Wire()
    client, server = engines(wire)
    send(wire, 0, b"x")
    [(data, _)] = client.datagrams_to_send(wire.now)
    server.receive_datagram(data, wire.client_address, wire.now)
    assert not server.owes_acknowledgement(wire.now)
    assert server.owes_acknowledgement(wire.now + 0.008)


def test_stream_credit_is_granted_only_where_data_was_received() -> None:
    wire = Wire(window_bytes=100_000)
    for _ in range(5):
        send(wire, 0, b"x", end=False)
    large = send(wire, 0, bytes(60_000), end=False)
    wire.run(1)
    granted = {stream_id: stream.max_stream_data_local_sent for stream_id, stream in wire.server._streams.items()}
    assert {stream_id for stream_id, limit in granted.items() if limit != 100_000} == {large}
    assert wire.client._streams[large].max_stream_data_remote == granted[large] > 100_000


def test_a_lost_credit_update_is_sent_again() -> None:
    wire = Wire(window_bytes=100_000)
    large = send(wire, 0, bytes(90_000), end=False)
    wire.run(LATENCY * 20)
    granted = wire.server._streams[large].max_stream_data_local
    assert granted > 100_000
    wire.server._streams[large].max_stream_data_local_sent = 0
    wire.server._on_max_stream_data_delivery(QuicDeliveryState.LOST, wire.server._streams[large])
    wire.client._streams[large].max_stream_data_remote = 100_000
    wire.run(0.1)
    assert wire.client._streams[large].max_stream_data_remote == granted


def test_an_idle_connection_reports_that_it_has_no_output() -> None:
    wire = Wire()
    wire.run(1)
    for engine in engines(wire):
        assert not engine.has_output
        assert engine.datagrams_to_send(wire.now) == []
        assert engine.paced_until is None


def test_written_bytes_count_as_output_until_they_are_sent() -> None:
    wire = Wire()
    wire.run(1)
    client, _ = engines(wire)
    send(wire, 0, b"x")
    before = client.has_output
    client.datagrams_to_send(wire.now)
    assert (before, client.has_output) == (True, False)
    assert client.unacknowledged_bytes == 1


def test_a_protocol_violation_on_the_fast_path_closes_the_connection() -> None:
    wire = Wire("server", window_bytes=2000)
    stream_id = send(wire, 0, b"", end=False)
    wire.client._remote_max_data = wire.client._streams[stream_id].max_stream_data_remote = MEGABYTE
    wire.client.send_stream_data(stream_id, bytes(5000))
    wire.run(0.1)
    assert isinstance(wire.server, Engine)
    assert wire.server.ended is not None
    assert (wire.server.ended.code, wire.server.ended.message) == (3, "Over stream data limit")


def test_a_blocked_stream_continues_when_the_peer_grants_credit() -> None:
    wire = Wire(window_bytes=2000)
    data = Random(2).randbytes(200_000)
    stream_id = send(wire, 0, data)
    wire.run(20)
    assert bytes(wire.heard[1][stream_id].data) == data
    assert wire.heard[1][stream_id].ended


def test_the_slow_path_keeps_streams_that_wait_for_credit_or_for_the_limit_of_streams() -> None:
    wire = Wire(window_bytes=2000, on_step=lambda wire: wire.client.send_ping(0))  # A ping needs the slow path.
    data = Random(3).randbytes(3000)
    streams = range(0, 4 * 140, 4)  # The peer allows 128 at first.
    for stream_id in streams:
        wire.client.send_stream_data(stream_id, data, end_stream=True)
    wire.run(2)
    assert wire.closed == []
    assert [wire.heard[1][stream_id].data for stream_id in streams[:128]] == [data] * 128
    engines(wire)[1].allow_more_streams(128)
    wire.run(1)
    assert [wire.heard[1][stream_id].data for stream_id in streams] == [data] * len(streams)


def test_no_new_data_is_sent_while_too_many_small_packets_are_unacknowledged() -> None:
    wire = Wire()
    client, _ = engines(wire)
    client._loss._cc.congestion_window = 1 << 30
    stream_id = send(wire, 0, b"x", end=False)
    n_packets = 0
    for _ in range(9000):
        client.write(stream_id, b"x", end=False)
        wire.now += 0.001
        n_packets += len(client.datagrams_to_send(wire.now))
    assert 8000 < n_packets <= 8192  # aioquic allows 16,384 packets and frames.


def test_no_new_data_is_sent_beyond_the_congestion_window() -> None:
    wire = Wire(window_bytes=8 << 20)
    client, _ = engines(wire)
    send(wire, 0, bytes(MEGABYTE))
    sent = 0
    for _ in range(100):
        sent += sum(len(data) for data, _ in client.datagrams_to_send(wire.now))
        wire.now += 0.001
    assert sent == client.bytes_in_flight <= client.congestion_window
    assert sent > client.congestion_window - 1200


def test_delayed_data_arrives_soon_after_an_outage_of_any_length() -> None:
    wire = Wire()
    wire.run(2)
    wire.loss = 1.0
    stream_id = send(wire, 0, b"as soon as you can")
    wire.run(40)
    wire.loss = 0.0
    wire.run(2.5)
    assert wire.heard[1][stream_id].data == b"as soon as you can"


def test_lost_bytes_are_resent_before_new_ones() -> None:
    wire = Wire(window_bytes=8 << 20)
    client, _ = engines(wire)
    stream_id = send(wire, 0, bytes(8000), end=False)
    first = client.datagrams_to_send(wire.now)
    while len(first) < 5:
        wire.now += 0.0001
        first += client.datagrams_to_send(wire.now)
    wire.server.receive_datagram(first[-1][0], wire.client_address, wire.now)
    [(acknowledgement, _)] = wire.server.datagrams_to_send(wire.now)
    client.write(stream_id, b"new", end=False)
    client.receive_datagram(acknowledgement, SERVER, wire.now)
    sender = client._streams[stream_id].sender
    assert sender.next_offset == 0
    check_accounts(client)
    wire.run(1)
    assert wire.heard[1][stream_id].data == bytes(8000) + b"new"


# --- where rpcnet departs from aioquic


@pytest.mark.slow
def test_a_long_transfer_continues_with_constant_flow_control_credit() -> None:
    wire = Wire(window_bytes=100_000)
    client, server = engines(wire)
    most = 0

    def look(wire: Wire) -> None:
        nonlocal most
        check_accounts(server)
        most = max(most, client._remote_max_data - sum(len(heard.data) for heard in wire.heard[1].values()))

    wire.on_step = look
    streams = [send(wire, 0, bytes(600_000)) for _ in range(3)]
    wire.run(20)
    assert [len(wire.heard[1][stream_id].data) for stream_id in streams] == [600_000] * 3
    assert most == 100_000


def test_resetting_incomplete_streams_leaves_nothing_behind() -> None:
    wire = Wire()
    _, server = engines(wire)
    for _ in range(5):
        stream_id = send(wire, 0, bytes(20_000), end=False)
        sent = wire.client.datagrams_to_send(wire.now)
        while len(sent) < 2:
            wire.now += 0.001
            sent += wire.client.datagrams_to_send(wire.now)
        wire.server.receive_datagram(sent[1][0], wire.client_address, wire.now)
        assert server._table.out_of_order > 0
        wire.client.reset_stream(stream_id, 7)
        wire.run(1)
        assert wire.heard[1][stream_id].reset == 7
        assert server._table.out_of_order == 0


def test_many_small_reordered_packets_do_not_close_a_connection() -> None:
    wire = Wire()
    client, _ = engines(wire)
    stream_id = client.open_stream(unidirectional=False)
    assert stream_id is not None
    early, late = [], []
    for number in range(400):
        client.write(stream_id, bytes((number % 256,)), end=number == 399)
        wire.now += 0.001
        (late if number % 2 else early).extend(client.datagrams_to_send(wire.now))
    for data, _ in (*late, *early):
        wire.server.receive_datagram(data, wire.client_address, wire.now)
    wire.run(1)
    assert wire.closed == []
    assert wire.heard[1][stream_id].data == bytes(number % 256 for number in range(400))
    assert wire.heard[1][stream_id].ended


def test_the_number_of_remembered_gaps_is_limited() -> None:
    wire = Wire("server")
    stream_id = send(wire, 0, b"x", end=False)
    wire.run(0.1)
    receiver = wire.server._streams[stream_id].receiver
    for offset in range(2, 2050, 2):
        receiver.handle_frame(QuicStreamFrame(data=b"x", offset=offset))
    with pytest.raises(QuicConnectionError, match="too many gaps"):
        receiver.handle_frame(QuicStreamFrame(data=b"x", offset=2050))


@pytest.mark.parametrize("seed", range(5))
def test_overlapping_and_repeated_frames_in_any_order_deliver_each_byte_once(seed: int) -> None:
    rng = Random(seed)
    content = rng.randbytes(3000)
    wire = Wire()
    _, server = engines(wire)
    stream_id = send(wire, 0, content[:1], end=False)
    wire.run(0.1)
    receiver = server._streams[stream_id].receiver
    starts = [*range(0, len(content), 5), *rng.choices(range(len(content)), k=200)]
    rng.shuffle(starts)
    starts.sort(key=lambda start: start < 100)  # so that the first gaps close while there are many others
    delivered = content[:1]
    ends = 0
    most_parts = 0
    for start in starts:
        stop = min(start + rng.randint(5, 9), len(content))
        event = receiver.handle_frame(QuicStreamFrame(data=content[start:stop], offset=start, fin=stop == len(content)))
        if event is not None:
            delivered += event.data
            ends += event.end_stream
        most_parts = max(most_parts, len(receiver._chunks))
        assert server._table.out_of_order == receiver.highest_offset - len(delivered)
    assert most_parts > 100  # beyond aioquic's own limit
    assert (delivered, ends) == (content, 1)


def test_a_frame_that_closes_one_of_many_gaps_is_delivered_immediately() -> None:
    wire = Wire("server")
    stream_id = send(wire, 0, b"x", end=False)
    wire.run(0.1)
    receiver = wire.server._streams[stream_id].receiver
    for offset in range(2, 400, 2):
        assert receiver.handle_frame(QuicStreamFrame(data=b"z", offset=offset)) is None
    frame = QuicStreamFrame(data=b"xy", offset=0)
    assert receiver.handle_frame(frame).data == b"yz"
    assert receiver.handle_frame(frame) is None


def test_a_reset_that_overtakes_its_data_leaves_nothing_behind() -> None:
    wire = Wire("server")
    stream_id = wire.client.get_next_available_stream_id(is_unidirectional=True)
    packets = []
    for part in (b"first", b"second", b"third"):
        wire.client.send_stream_data(stream_id, part)
        wire.now += 0.001
        packets += wire.client.datagrams_to_send(wire.now)
    wire.client.reset_stream(stream_id, 7)
    first, _, third, reset = [*packets, *wire.client.datagrams_to_send(wire.now + 0.001)]
    for data, _ in (third, third, reset, first):
        wire.server.receive_datagram(data, wire.client_address, wire.now)
    assert (wire.server._table.out_of_order, wire.server.open_streams) == (0, 0)
    wire.run(1)
    assert (wire.heard[1][stream_id].data, wire.heard[1][stream_id].reset) == (b"", 7)


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0), (0, 2, 2, 1, 0)])
def test_data_in_flight_on_a_stopped_stream_arrives_in_any_order(order: tuple[int, ...]) -> None:
    wire = Wire()
    client, server = engines(wire)
    stream_id = send(wire, 0, b"a", end=False)
    wire.run(0.1)
    packets = []
    for part in (b"b", b"c", b"d"):
        client.write(stream_id, part, end=part == b"d")
        wire.now += 0.001
        packets += client.datagrams_to_send(wire.now)
    server.refuse(stream_id, 7)
    for index in order:
        server.receive_datagram(packets[index][0], wire.client_address, wire.now)
    wire.run(1)
    heard = wire.heard[1][stream_id]
    assert (heard.data, heard.ended, heard.reset) == (b"abcd", True, None)
    assert server._stream_final_sizes == {}


def test_acknowledgements_that_the_peer_never_answers_are_not_remembered_without_limit() -> None:
    wire = Wire()
    client, server = engines(wire)
    stream_id = send(wire, 0, b"x", end=False)
    wire.run(0.1)
    client._loss._cc.congestion_window = MEGABYTE  # The client keeps sending, although it hears nothing.
    answers = 0
    for _ in range(700):
        client.write(stream_id, b"x", end=False)
        for data, _ in client.datagrams_to_send(wire.now):
            server.receive_datagram(data, wire.client_address, wire.now)
        wire.now += 0.01
        answers += len(server.datagrams_to_send(wire.now))
    assert answers == 700
    assert len(server._spaces[Epoch.ONE_RTT].sent_packets) <= 512 + 1  # aioquic's limit, and one packet with a PING


def test_the_slow_path_handles_acknowledgements_of_packets_from_the_fast_path() -> None:
    wire = Wire("server")
    send(wire, 1, bytes(3000))
    wire.run(LATENCY * 1.5)
    wire.client.request_key_update()
    send(wire, 0, b"with new keys, and an acknowledgement")
    wire.run(0.5)
    assert wire.closed == []
    assert isinstance(wire.server, Engine)
    assert wire.server.unacknowledged_bytes == 0


# --- long silence


@pytest.mark.slow
def test_a_connection_with_a_long_idle_timeout_survives_an_hour_of_silence() -> None:
    wire = Wire(idle_timeout=10_000)
    wire.loss = 1.0
    stream_id = send(wire, 0, b"still there?")
    client, _ = engines(wire)
    probes = 0
    while wire.now < 3600:
        probes += bool(client.datagrams_to_send(wire.now))
        at = client.get_timer()
        assert at is not None
        wire.now = max(at, wire.now + 0.001)
        client.handle_timer(wire.now)
    assert probes > 1024
    client._network_paths[0].is_validated = False  # as after a migration: aioquic's own timers
    assert client.get_timer() is not None
    client._network_paths[0].is_validated = True
    wire.loss = 0.0
    wire.run(5)
    assert wire.heard[1][stream_id].data == b"still there?"


# --- private names of aioquic


def _private_names() -> dict[str, str]:
    """Return the private names of aioquic that rpcnet uses, each with a file that uses it."""
    used: dict[str, str] = {}
    for path in SOURCES:
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Attribute) and node.attr.startswith("_") and not node.attr.startswith("__"):
                used.setdefault(node.attr, path.name)
    own = {"_table", "_established", "_unsent", "_number", "_owes_waiting", "_starts_with_waiting", "_lost", "_islands"}
    own |= {"_keys", "_pulled", "_route", "_takes_early", "_resets", "_handler"}
    ours = (*Engine.__mro__, PacketKeys, Recovery, RenewableKeys, StreamReceiver, StreamSender)
    own |= {name for cls in ours if cls.__module__.startswith("rpcnet") for name in vars(cls)}
    own -= {name for cls in ours if not cls.__module__.startswith("rpcnet") for name in vars(cls)}
    return {name: file for name, file in used.items() if name not in own}


def test_every_private_aioquic_name_that_we_use_exists() -> None:
    wire = Wire("none")
    connection = wire.client
    stream_id = send(wire, 0, b"x", end=False)
    pair, stream = connection._cryptos[Epoch.ONE_RTT], connection._streams[stream_id]
    assert pair.send.aead is not None
    assert pair.send.hp is not None
    space = connection._spaces[Epoch.ONE_RTT]
    objects = [connection, pair, pair.send, pair.send.aead, pair.send.hp, connection._loss, connection._loss._pacer]
    objects += [connection._loss._cc, space, space.ack_queue, stream, stream.sender, stream.receiver, connection.tls]
    names = _private_names()
    assert len(names) > 60
    missing = [
        f"{name} ({file})" for name, file in sorted(names.items()) if not any(hasattr(thing, name) for thing in objects)
    ]
    assert not missing, f"aioquic {version('aioquic')} lacks private names that rpcnet uses: {', '.join(missing)}"


OVERRIDDEN = {
    QuicConnection: (
        *("receive_datagram", "datagrams_to_send", "get_timer", "_initialize", "_replenish_connection_ids"),
        *("_on_new_connection_id_delivery", "_on_max_stream_data_delivery", "_handle_ack_frame"),
        *("_handle_crypto_frame", "_update_traffic_key", "_unblock_streams", "_close_begin", "_close_end"),
        *("_idle_timeout", "_queue_stream", "_write_application"),
    ),
    CryptoPair: ("decrypt_packet", "_update_key"),
    QuicPacketRecovery: ("on_ack_received", "on_loss_detection_timeout", "_on_packets_lost"),
    QuicStreamSender: (*("next_offset", "write", "get_frame", "on_data_delivery", "reset", "on_reset_delivery"),),
    QuicStreamReceiver: (
        *("handle_frame", "get_pending_reset_event", "_pull_data"),
        *("stop", "stop_error_code", "on_stop_sending_delivery"),
    ),
    QuicStream: ("is_finished",),
}


@pytest.mark.parametrize(("owner", "name"), [(owner, name) for owner, names in OVERRIDDEN.items() for name in names])
def test_every_overridden_aioquic_method_exists(owner: type, name: str) -> None:
    assert name in vars(owner), f"aioquic {version('aioquic')} has no {owner.__name__}.{name}, which rpcnet overrides"
