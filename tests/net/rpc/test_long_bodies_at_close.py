"""Only a long message that lacks some of its bytes counts as cut off, because its call is then sent again."""

import pytest

from rpcnet._net.rpc.long_bodies import LongBodies


class Link:
    """Collects what is passed to QUIC."""

    def __init__(self):
        self.buffered_bytes = 0
        self.sent = b""

    def send(self, stream_id, data, *, end=False):
        self.buffered_bytes += len(data)
        self.sent += bytes(data) if stream_id == 4 else b""


@pytest.mark.parametrize("size", [101, 125, 150, 200])
@pytest.mark.parametrize("acknowledgements", range(8))
def test_a_message_is_cut_off_until_its_last_byte_is_passed_on(size, acknowledgements):
    link, bodies = Link(), LongBodies(watermark=100)
    bodies.add(link, 4, b"h", bytes(size))
    bodies.add(link, 8, b"h", bytes(1000))
    for _ in range(acknowledgements):
        link.buffered_bytes -= 25
        bodies.feed(link, others_wait=False)
    bodies.close()
    assert bodies.cut_off == ({8} if len(link.sent) == 1 + size else {4, 8})
