"""A server reads the same note however its frame arrives, and a wrong one has bounded effects."""

from itertools import pairwise
from random import Random

import cbor2
import pytest
import trio
from _raw_peer import hello, open_raw_peer

import rpcnet
import rpcnet.ext.sync
from rpcnet._core.calls.bodies import join_key, join_metadata
from rpcnet._core.calls.calls import status_error_of
from rpcnet._core.calls.framing import FrameKind, StreamKind, encode_frame
from rpcnet._core.calls.notes import MAX_DEPTH, encode_note
from rpcnet._handlers.threads import limiter
from rpcnet._net.rpc.server_session import ServerSession
from rpcnet._util.context import call_depth, served_call
from rpcnet.testing import run

pytestmark = pytest.mark.slow
LANE = bytes([StreamKind.LANE])
KINDS = [FrameKind.CALL, FrameKind.CALL_WITH_METADATA, FrameKind.LOOSE_CALL_WITH_METADATA, FrameKind.CALL_WITH_KEY]


@rpcnet.service
class Reader:
    running = most = 0

    @rpcnet.rpc
    async def read(self, number: int) -> tuple[int, int, bool, dict[str, str]]:
        return number, *served_call.get().note, dict(rpcnet.current_call().metadata)

    @rpcnet.rpc
    async def pause(self) -> None:
        await trio.sleep(1)

    @rpcnet.rpc
    def wait(self) -> None:
        self.running += 1
        self.most = max(self.most, self.running)
        rpcnet.ext.sync.current_node().call(Reader.pause)
        self.running -= 1


def random_call(rng, call_id, number, can_move):
    """Return a frame and its result; None if it is malformed."""
    kind, body = rng.choice(KINDS), cbor2.dumps([call_id])
    if kind is FrameKind.CALL:
        return encode_frame(kind, call_id, number, 0, body), [call_id, 0, not can_move, {}]
    depth, stays, metadata = rng.choice([0, 1, 15, 16, MAX_DEPTH]), rng.random() < 0.5, rng.choice([{}, {"a": "b"}])
    note, result = encode_note(depth, stays=stays), [call_id, depth, stays or not can_move, metadata]
    head = note + (cbor2.dumps(metadata) if metadata else b"")
    if rng.random() < 0.2:
        head, result = rng.choice([note[:1], note[:3], note + note]), None
    body = join_key(1, 1, head, body) if kind is FrameKind.CALL_WITH_KEY else join_metadata(head, body)
    return encode_frame(kind, call_id, number, 0, body), result


@pytest.mark.parametrize("can_move", [False, True])
def test_notes_survive_cuts_a_late_hello_and_other_traffic(can_move):
    async def main(cluster):
        async def keep_calling():
            while True:
                assert await other.node.stub(Reader, node=host.name).read(7) == (7, 0, True, {})
                await trio.sleep(0.03)

        rng = Random(can_move)
        host, other = await cluster.start(2, services=lambda _: [Reader()])
        await cluster.converged()
        [service] = [each for each in host.node._running.table.entries if each.name == "Reader"]
        [number] = [each.number for each in service.methods if each.name == "read"]
        calls = {call_id: random_call(rng, call_id, number, can_move) for call_id in range(1, 150)}
        async with open_raw_peer(cluster.security) as peer, trio.open_nursery() as nursery:
            nursery.start_soon(keep_calling)
            connection = await peer.dial(host.address)
            control, lane = connection.open(bytes([StreamKind.CONTROL])), connection.open(LANE)
            for call_id, (frame, _) in calls.items():
                if call_id == 20:
                    connection.send(control, hello(knows_notes=can_move))
                for start, end in pairwise([0, *rng.sample(range(1, len(frame)), rng.random() < 0.3), len(frame)]):
                    connection.send(lane, frame[start:end])
                    await trio.sleep(rng.choice([0, 0.01]))
            await trio.sleep(0.1)
            for answer in connection.frames(lane):
                if (result := calls.pop(answer.call_id)[1]) is None:
                    assert isinstance(status_error_of(answer), rpcnet.InvalidArgument)
                else:
                    assert cbor2.loads(answer.body) == result
            assert not calls
            # The first byte of the next frame would complete this note.
            cut = encode_frame(FrameKind.CALL_WITH_METADATA, 200, number, 0, b"\0\0\0\4\xff\0\1")
            connection.send(lane, cut + b"\0")
            with trio.fail_after(1):
                await connection.ended.wait()
            nursery.cancel_scope.cancel()

    run(main)


def test_pinned_and_nested_calls_and_those_with_a_token_are_not_accepted_one_by_one(monkeypatch):
    async def main(cluster):
        config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(lanes=1))
        [host] = await cluster.start(services=lambda _: [Reader()], config=config)
        stub = host.node.stub(Reader, node=host.name)
        await stub.read(0)
        monkeypatch.delattr(ServerSession, "_accept")
        call_depth.set(3)
        assert await stub.read(1) == (1, 3, True, {})
        signed = host.node.stub(Reader, node=host.name, metadata={"token": "sesame"})
        assert await signed.read(2) == (2, 3, True, {"token": "sesame"})

    run(main)


def test_a_caller_that_overstates_its_depth_gets_a_bounded_number_of_threads(monkeypatch):
    async def main(cluster):
        reader, config = Reader(), rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_threads=2))
        [host] = await cluster.start(services=lambda _: [reader], config=config)
        call_depth.set(MAX_DEPTH)
        async with trio.open_nursery() as nursery:
            for _ in range(12):
                nursery.start_soon(host.node.stub(Reader).wait)
        assert reader.most == 2 + 3

    monkeypatch.setattr(limiter, "_MAX_ASIDE", 3)
    run(main)
