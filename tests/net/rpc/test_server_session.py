"""When a server sends its answers."""

from __future__ import annotations

import pytest
from _session_bench import SMALL, Link, Pump, as_pump
from _session_programs import GREETING, HELLO, frames_of

from rpcnet._core.calls.framing import FrameKind, StreamKind, encode_frame
from rpcnet._net.endpoint import CallQueue
from rpcnet._net.rpc.server_session import ServerSession


class DirectPump(Pump):
    def send_at_once(self, link, stream_id, data):
        link.send(stream_id, data)
        return True


@pytest.mark.parametrize(("calls", "before_the_flush"), [(1, 1), (3, 0)])
async def test_answers_wait_for_a_flush_only_if_others_may_share_it(calls, before_the_flush):
    pump = DirectPump()
    queue = CallQueue()
    link = Link(is_client=False)
    session = ServerSession(as_pump(pump), SMALL, HELLO, calls=queue, states=lambda _: None, on_end=lambda _: None)
    link.attach(session)
    link.take(0, bytes([StreamKind.CONTROL]) + GREETING)
    link.take(4, bytes([StreamKind.LANE]) + b"".join(encode_frame(FrameKind.CALL, number) for number in range(calls)))
    while queue.waiting:
        call = queue.waiting.popleft()
        session.answer(call, b"\0")
        queue.end(call)
    assert len(frames_of(link, 4)) == before_the_flush
    pump.flush()
    assert [frame.call_id for frame in frames_of(link, 4)] == list(range(calls))
