"""The parsers that a relay and its clients run on bytes from the network, as targets for fuzzing."""

from __future__ import annotations

import functools

import trio
from _decoders import Decoder
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

import rpcnet
from rpcnet._net.relay import frames
from rpcnet._net.relay.frames import MessageCodec, TunnelError, decode_frames, decode_members, encode_frame
from rpcnet._net.relay.handshake import TunnelKeys, challenge_of
from rpcnet._net.relay.server import Refusal, accept_upgrade

REQUEST = (
    b"GET /rpcnet HTTP/1.1\r\nHost: relay.test\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Protocol: rpcnet.relay.v1\r\n\r\n"
)
_MESSAGES = (
    encode_frame(frames.DATAGRAM, b"10.0.0.1:7946", b"@" * 200) + encode_frame(frames.REFUSED, b"[::1]:7946"),
    encode_frame(frames.FIND, data=b"a") + encode_frame(frames.MEMBERS, data=b"a.shop:7946 [::1]:1"),
)
_SECURITY = rpcnet.Security.shared_secret("the secret of the fuzzed relay 0123456789")
_CLIENT_KEY, _RELAY_KEY = (X25519PrivateKey.from_private_bytes(bytes([byte]) * 32) for byte in (1, 2))


def _frames(message):
    found = decode_frames(message)
    assert b"".join(encode_frame(*frame) for frame in found) == message
    return [decode_members(data) for kind, _, data in found if kind == frames.MEMBERS]


def _messages(data, *, is_client):
    """Read a stream at once and in pieces; if both succeed, they must see the same."""
    whole, in_pieces = MessageCodec(is_client=is_client), MessageCodec(is_client=is_client)
    seen = [message for at in range(0, len(data), 7) for message in in_pieces.decode(data[at : at + 7])]
    assert whole.decode(data) == seen
    assert all(len(message) <= frames.MAX_MESSAGE_BYTES for message in seen)


def _streams(mask):
    """Return valid streams: whole messages, and one in two parts with a ping between."""

    def frame(first, data):
        length = bytes([len(data) | 0x80 * mask]) if len(data) < 126 else bytes([126 | 0x80 * mask, 0, len(data)])
        return bytes([first]) + length + bytes(4 * mask) + data

    return b"".join(frame(0x82, one) for one in _MESSAGES), frame(0x02, b"a") + frame(0x89, b"p") + frame(0x80, b"b")


def _keys():
    client = TunnelKeys(_CLIENT_KEY, challenge_of(_RELAY_KEY), is_client=True)
    return client, TunnelKeys(_RELAY_KEY, challenge_of(_CLIENT_KEY), is_client=False)


async def _valid_proof():
    client, relay = _keys()
    return relay.open(client.prove(_SECURITY, "client"))


async def _check_proof(proof):
    """Anyone can encrypt a proof, so the bytes are those inside."""
    client, relay = _keys()
    assert relay.check(_SECURITY, client.seal(proof))[0] in _PROOF


_PROOF = trio.run(_valid_proof)

RELAY_DECODERS = {
    "relay frames": Decoder(_frames, _MESSAGES, (TunnelError,)),
    "relay messages of a client": Decoder(functools.partial(_messages, is_client=False), _streams(1), (TunnelError,)),
    "relay messages of a relay": Decoder(functools.partial(_messages, is_client=True), _streams(0), (TunnelError,)),
    "relay request": Decoder(functools.partial(accept_upgrade, is_ready=True), (REQUEST,), (Refusal,)),
    "relay proof": Decoder(functools.partial(trio.run, _check_proof), (_PROOF,), (TunnelError,)),
}
