"""How a halted node finds out whose voters are newer than its own.

The rules of this file:

* Only a node that is sure lets generations expire. So the later a node was sure, the newer its voters are. Nodes
  exchange this time as an age, and need no common clock.
* Halted nodes ask a few of those that are halted by their own count, and one that is not halted, in turns.
* A writable node asks only while it may miss a cut and its voters change, to learn which of them it reaches.
* A node that is sure *vouches* for an asker that is in all of its generations, with a hash of the newest one.
* A halted node ignores a late answer. Any other delay makes the answering node seem newer, which halts the asker.

Layout, strings of a datagram's user section, with the size of each part in bytes::

    ASK_STANDING  8 | sender 16, the asker's time 8
    STANDING      9 | sender 16, the asker's time 8, seconds since the sender was sure 8, hash or zeros 8
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from hashlib import blake2b

import attrs

from rpcnet._core.membership.messages import MessageError

STANDING_KINDS = _ASK, _ANSWER = b"\x08", b"\x09"
"""The first bytes of the two strings."""

_QUESTION, _STANDING = struct.Struct("!c16sd"), struct.Struct("!c16sdd8s")


@attrs.frozen
class AskStanding:
    sender: str
    asked_at: float


@attrs.frozen
class Standing:
    sender: str
    asked_at: float
    age: float
    """Seconds since the sender was last sure and writable; infinite if it never was."""
    voters: bytes = bytes(8)
    """The hash of its voters, if it vouches for the asker."""


def hash_of(node_ids: Iterable[str]) -> bytes:
    return blake2b("".join(sorted(node_ids)).encode(), digest_size=8).digest()


def encode_standing(message: AskStanding | Standing) -> bytes:
    if isinstance(message, AskStanding):
        return _QUESTION.pack(_ASK, bytes.fromhex(message.sender), message.asked_at)
    return _STANDING.pack(_ANSWER, bytes.fromhex(message.sender), message.asked_at, message.age, message.voters)


def decode_standing(text: bytes) -> AskStanding | Standing:
    """Decode a string that begins with one of ``STANDING_KINDS``.

    Raises:
        MessageError: it is malformed.
    """
    layout, kind = (_QUESTION, AskStanding) if text[:1] == _ASK else (_STANDING, Standing)
    if len(text) != layout.size:
        raise MessageError(f"a standing of {len(text)} bytes")
    _, sender, *fields = layout.unpack(text)
    message = kind(sender.hex(), *fields)
    if isinstance(message, Standing) and not message.age >= 0:
        raise MessageError(f"a standing with an age of {message.age} s")
    return message
