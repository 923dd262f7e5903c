"""The messages by which a node finds out whether another node's voters are newer than its own.

The *voters* are the nodes whose majority decides whether a side of a partition is *writable* or *halted*. On a writable
side, they change over time, in *generations* (``generations.py``). When a partition moves or heals, nodes with
different voters meet, and the newest voters must decide. So a node asks another node for its *standing*: when that
node was last *sure*, which means writable for long enough to trust its own count. ``renewal.py`` sends and processes
the messages; this file defines and encodes them.

That time shows how new the voters are. An old generation keeps deciding beside a new generation until it *expires*, and
only a node that is sure lets it expire. A halted node keeps the voters that it had. So the later a node was sure, the
newer its voters are. Nodes exchange this time as an age, and need no common clock.

An answer can give the asker three things::

    field of Standing   who needs it       what for
    age                 a halted node      to learn whether the sender's voters are newer than its own
    voters              a halted node      to adopt the sender's voters, which ends its halt
    tally               a writable node    to learn which voters have answered the sender, and when

The rules of the protocol:

* A halted node regularly asks a few halted members, to learn how new their voters are. It leaves out the members that
  are only halted because other nodes are. It also asks one writable member, which may vouch for it. It asks different
  members each time.
* If the answering node is sure, and all of its generations contain the asker, it *vouches* for the asker: it sends a
  hash of its newest generation in ``voters``.
* A writable node only asks if it might not notice a partition in time, as when its event loop keeps stalling. Such a
  node lets an old generation expire only after a majority of that generation has answered. An answer may include a
  *tally*: the answers that its sender has collected itself (``confirmations.py``).
* A node that was cut off asks all members, only to learn that it reaches them (``roll_call.py``).
* A halted node ignores a very late answer. A shorter delay is safe, because it only makes the sender's voters seem
  newer than they are. At worst, the asker wrongly takes its own voters for outdated, and halts.

Each message is one byte string in a membership datagram's section for user data. A *digest* names a generation in a
question or a tally, and covers the ids and the boot ids of its voters. The *hash* that vouches covers only the ids
(:func:`hash_of`). The layouts follow, each with its first byte before the bar, and with sizes in bytes::

    ASK_STANDING  0x08 | sender 16, the asker's time 8, digests of generations 8 each
    STANDING      0x09 | sender 16, the asker's time 8, seconds since the sender was sure 8, hash or zeros 8, [tally]
    tally              | is collecting 1, unit 8, count 1, (digest 8, age 1) for each generation, age 1 for each voter
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable
from hashlib import blake2b

import msgspec

from rpcnet._core.membership.message_reader import Reader
from rpcnet._core.membership.messages import MessageError

STANDING_KINDS = _ASK, _ANSWER = b"\x08", b"\x09"
"""The first bytes of the two strings."""

MAX_DIGESTS = 24
"""How many generations a question or a tally lists at most, so that it fits into a datagram."""
MAX_TALLIED = 880
"""How many voters a tally lists at most, for the same reason."""
NO_ANSWER = 255
"""The age in a tally of a voter that has not answered."""

_DIGEST = struct.Struct("8s")
_TALLY = struct.Struct("!?dB")
_GENERATION = struct.Struct("8sB")
_QUESTION = struct.Struct("!c16sd")
_STANDING = struct.Struct("!c16sdd8s")


class AskStanding(msgspec.Struct, frozen=True):
    """A question, which is answered with a :class:`Standing`."""

    sender: str
    asked_at: float
    """The sender's Trio time."""
    generations: tuple[bytes, ...] = ()
    """The digests of the generations for which the sender wants a tally."""


class Tally(msgspec.Struct, frozen=True):
    """The answers that a node has collected. Ages are rounded down to whole units."""

    is_collecting: bool
    """Whether the node is still asking other nodes, because a change of its own voters is not confirmed yet."""
    unit: float
    """The seconds that one unit of an age stands for."""
    generations: tuple[tuple[bytes, int], ...]
    """For each requested generation that the node has: its digest, and the time since it began there. Never empty."""
    answers: bytes
    """For each voter of the first generation, in the order of their ids: the age of its answer, or ``NO_ANSWER``."""


class Standing(msgspec.Struct, frozen=True):
    """The answer to :class:`AskStanding`."""

    sender: str
    asked_at: float
    """The time in the question, by the asker's clock."""
    age: float
    """Seconds since the sender was last sure and writable; infinite if it never was."""
    voters: bytes = bytes(8)
    """The hash of the sender's newest voters, if the sender vouches for the asker; otherwise zeros."""
    tally: Tally | None = None


def hash_of(node_ids: Iterable[str]) -> bytes:
    """Return eight bytes that identify a set of nodes."""
    return blake2b("".join(sorted(node_ids)).encode(), digest_size=8).digest()


def encode_standing(message: AskStanding | Standing) -> bytes:
    if isinstance(message, AskStanding):
        return _QUESTION.pack(_ASK, bytes.fromhex(message.sender), message.asked_at) + b"".join(message.generations)
    text = _STANDING.pack(_ANSWER, bytes.fromhex(message.sender), message.asked_at, message.age, message.voters)
    if (tally := message.tally) is None:
        return text
    generations = b"".join(_GENERATION.pack(*generation) for generation in tally.generations)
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
    if not age >= 0:  # Unlike ``age < 0``, this also rejects NaN.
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
