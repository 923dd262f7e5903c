"""How a halted node finds out whose voters are newer than its own.

The rules of this file:

* Only a node that is sure lets generations expire. So the later a node was sure, the newer its voters are. Nodes
  exchange this time as an age, and need no common clock.
* Halted nodes ask a few of those that are halted by their own count, and one that is not halted, in turns.
* A writable node asks only while it may miss a cut and its voters change, to learn which of them it reaches.
* A node that is sure *vouches* for an asker that is in all of its generations, with a hash of the newest one.
* A halted node ignores a late answer. Any other delay makes the answering node seem newer, which halts the asker.

Layout, strings of a datagram's user section, with the size of each part in bytes::

    ASK_STANDING  8 | sender 16, the asker's time 8, digests of generations 8 each
    STANDING      9 | sender 16, the asker's time 8, seconds since the sender was sure 8, hash or zeros 8, [tally]
    tally           | is collecting 1, unit 8, count 1, (digest 8, age 1) for each generation, age 1 for each voter

Nodes up to version 0.6 accept neither digests nor tallies (``confirmations.py``).
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable
from hashlib import blake2b

import attrs

from rpcnet._core.membership.message_reader import Reader
from rpcnet._core.membership.messages import MessageError

STANDING_KINDS = _ASK, _ANSWER = b"\x08", b"\x09"
"""The first bytes of the two strings."""

MAX_DIGESTS = 24
MAX_TALLIED = 880
"""How many generations and voters a tally lists at most, so that it fits into a datagram."""
NO_ANSWER = 255

_DIGEST = struct.Struct("8s")
_TALLY = struct.Struct("!?dB")
_GENERATION = struct.Struct("8sB")
_QUESTION = struct.Struct("!c16sd")
_STANDING = struct.Struct("!c16sdd8s")


@attrs.frozen
class AskStanding:
    sender: str
    asked_at: float
    generations: tuple[bytes, ...] = ()
    """The digests of the generations for which it wants a tally."""


@attrs.frozen
class Tally:
    """The answers that a node has collected. Ages are rounded down to whole units."""

    is_collecting: bool
    """Whether the node still asks for more."""
    unit: float
    """Seconds."""
    generations: tuple[tuple[bytes, int], ...]
    """The digest and age of each requested generation that the node has; never empty."""
    answers: bytes
    """For each voter of the first of these, the age of its answer, or ``NO_ANSWER``."""


@attrs.frozen
class Standing:
    sender: str
    asked_at: float
    age: float
    """Seconds since the sender was last sure and writable; infinite if it never was."""
    voters: bytes = bytes(8)
    """The hash of its voters, if it vouches for the asker."""
    tally: Tally | None = None


def hash_of(node_ids: Iterable[str]) -> bytes:
    return blake2b("".join(sorted(node_ids)).encode(), digest_size=8).digest()


def encode_standing(message: AskStanding | Standing) -> bytes:
    if isinstance(message, AskStanding):
        return _QUESTION.pack(_ASK, bytes.fromhex(message.sender), message.asked_at) + b"".join(message.generations)
    text = _STANDING.pack(_ANSWER, bytes.fromhex(message.sender), message.asked_at, message.age, message.voters)
    if (tally := message.tally) is None:
        return text
    generations = b"".join(_GENERATION.pack(*each) for each in tally.generations)
    return text + _TALLY.pack(tally.is_collecting, tally.unit, len(tally.generations)) + generations + tally.answers


def decode_standing(text: bytes) -> AskStanding | Standing:
    """Decode a string that begins with one of ``STANDING_KINDS``.

    Raises:
        MessageError: it is malformed.
    """
    if text[:1] == _ASK:
        _, sender, asked_at = Reader(text).unpack(_QUESTION)
        return AskStanding(sender.hex(), asked_at, _decode_digests(text[_QUESTION.size :]))
    _, sender, asked_at, age, voters = Reader(text).unpack(_STANDING)
    if not age >= 0:
        raise MessageError(f"a standing with an age of {age} s")
    rest = text[_STANDING.size :]
    return Standing(sender.hex(), asked_at, age, voters, _decode_tally(rest) if rest else None)


def _decode_digests(text: bytes) -> tuple[bytes, ...]:
    if len(text) % _DIGEST.size or len(text) > MAX_DIGESTS * _DIGEST.size:
        raise MessageError(f"a question with {len(text)} bytes of digests")
    return tuple(digest for (digest,) in _DIGEST.iter_unpack(text))


def _decode_tally(text: bytes) -> Tally:
    reader = Reader(text)
    is_collecting, unit, count = reader.unpack(_TALLY)
    if not (count and 0 < unit < math.inf):
        raise MessageError(f"a tally of {count} generations with a unit of {unit} s")
    generations = tuple(_GENERATION.iter_unpack(reader.take(count * _GENERATION.size)))
    return Tally(is_collecting, unit, generations, text[_TALLY.size + count * _GENERATION.size :])
