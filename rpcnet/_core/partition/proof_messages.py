"""The questions and answers from which a node gets its proof (``prover.py``).

With ``StaticQuorum`` and ``LeaseQuorum``, a node may only write while it has a *proof*: a recent time since which a
quorum has answered it. The nodes whose answers count are its *witnesses*. A node *presumes* a quorum, without a proof,
while it alone is a quorum or a witness is too old to answer, and for a limited time afterwards.

Two more terms belong to ``LeaseQuorum``. A witness is *lost* if it has been declared failed, but may still be running.
The *claimant* is the node in whose name one side of a partition requests the external lease.

Nodes share no clock. So an answer repeats the time of its question, and gives all other times as ages. A *boot id*
changes whenever a node starts, and so tells its processes apart.

Each message is one byte string in a membership datagram's section for user data. The layouts, with sizes in bytes::

    ASK_PROOF  10 | sender 16, its boot id 8, its time 8, digest of its strategy 8, digest of its witnesses 8
    PROOF      11 | sender 16, its boot id 8, the asker's boot id 8, the asker's time 8, age of the proof 8,
                    has the same strategy 1, is a witness 1, is presuming 1, claimant 16, age of its answer 8,
                    up to MAX_NAMED named witnesses
                    each named witness: id 16, boot id 8, seconds since it was lost 4, is dead 1
"""

from __future__ import annotations

import math
import struct

import msgspec

from rpcnet._core.membership.message_reader import Reader
from rpcnet._core.membership.messages import MessageError

PROOF_KINDS = _ASK, _ANSWER = b"\x0a", b"\x0b"
"""The first bytes of the two messages."""

MAX_NAMED = 32
"""How many witnesses an answer names at most, so that it fits into a datagram."""

_QUESTION = struct.Struct("!c16sQd8s8s")
_ANSWER_HEAD = struct.Struct("!c16sQQdd???16sd")
_NAMED = struct.Struct("!16sQf?")


class AskProof(msgspec.Struct, frozen=True):
    """A question, which any node answers with a :class:`ProofAnswer`."""

    sender: str
    boot_id: int
    asked_at: float
    """The sender's Trio time."""
    strategy: bytes
    """Identifies the sender's strategy."""
    digest: bytes
    """Identifies the sender's witnesses."""


class NamedWitness(msgspec.Struct, frozen=True):
    """A witness that an answer mentions, because the asker may not know it."""

    id: str
    boot_id: int
    lost_for: float
    """Seconds since it was lost; 0 for a member."""
    is_dead: bool = False
    """Whether the process is known to be gone, and so is no longer a witness."""


class ProofAnswer(msgspec.Struct, frozen=True):
    """The answer to :class:`AskProof`."""

    sender: str
    boot_id: int
    asker_boot_id: int
    asked_at: float
    """The time in the question, by the asker's clock."""
    proof_age: float = math.inf
    """Seconds since the time of the sender's proof; infinite if it has none."""
    has_same_strategy: bool = False
    """Whether the sender has the same strategy as the asker. If not, the following fields have their defaults."""
    is_witness: bool = True
    """Whether the sender counts towards the quorum. The asker may not have heard that its tags have changed."""
    is_presuming: bool = True
    """Whether the sender needs no proof, or is still waiting for its first one."""
    claimant: str = "0" * 32
    """The id for which the sender would claim the lease."""
    claimant_age: float = math.inf
    """The age of the claimant's latest answer in seconds; infinite if there is none."""
    named: tuple[NamedWitness, ...] = ()
    """Witnesses that the asker may not know."""


def encode_proof_message(message: AskProof | ProofAnswer) -> bytes:
    sender = bytes.fromhex(message.sender)
    if isinstance(message, AskProof):
        return _QUESTION.pack(_ASK, sender, message.boot_id, message.asked_at, message.strategy, message.digest)
    head = _ANSWER_HEAD.pack(
        _ANSWER,
        sender,
        message.boot_id,
        message.asker_boot_id,
        message.asked_at,
        message.proof_age,
        message.has_same_strategy,
        message.is_witness,
        message.is_presuming,
        bytes.fromhex(message.claimant),
        message.claimant_age,
    )
    named = [
        _NAMED.pack(bytes.fromhex(witness.id), witness.boot_id, witness.lost_for, witness.is_dead)
        for witness in message.named
    ]
    return head + b"".join(named)


def decode_proof_message(text: bytes) -> AskProof | ProofAnswer:
    """Decode a string that begins with one of ``PROOF_KINDS``.

    Raises:
        MessageError: it is malformed.
    """
    if text[:1] == _ASK:
        if len(text) != _QUESTION.size:
            raise MessageError(f"a question for a proof with {len(text)} bytes")
        _, sender, boot_id, asked_at, strategy, digest = _QUESTION.unpack(text)
        return AskProof(sender.hex(), boot_id, asked_at, strategy, digest)
    _, sender, boot_id, asker_boot_id, asked_at, proof_age, *flags, claimant, claimant_age = Reader(text).unpack(
        _ANSWER_HEAD
    )
    has_same_strategy, is_witness, is_presuming = flags
    if not (proof_age >= 0 and claimant_age >= 0):  # Written in this way, the test also rejects NaN.
        raise MessageError(f"an answer with ages of {proof_age} s and {claimant_age} s")
    return ProofAnswer(
        sender=sender.hex(),
        boot_id=boot_id,
        asker_boot_id=asker_boot_id,
        asked_at=asked_at,
        proof_age=proof_age,
        has_same_strategy=has_same_strategy,
        is_witness=is_witness,
        is_presuming=is_presuming,
        claimant=claimant.hex(),
        claimant_age=claimant_age,
        named=_decode_named(text[_ANSWER_HEAD.size :]),
    )


def _decode_named(text: bytes) -> tuple[NamedWitness, ...]:
    if len(text) % _NAMED.size or len(text) > MAX_NAMED * _NAMED.size:
        raise MessageError(f"an answer with {len(text)} bytes of witnesses")
    named = []
    for node_id, boot_id, lost_for, is_dead in _NAMED.iter_unpack(text):
        if not 0 <= lost_for < math.inf:
            raise MessageError(f"a witness that has been lost for {lost_for} s")
        named.append(NamedWitness(node_id.hex(), boot_id, lost_for, is_dead))
    return tuple(named)
