"""Lets code outside the membership task read whether the node is writable, and wait for a proof.

With ``StaticQuorum`` and ``LeaseQuorum``, a node is only writable while it has a *proof*: recent answers from a quorum
of nodes (see ``_core/partition/prover.py``). The membership task posts the proof as part of its ``PartitionSnapshot``.
But a proof expires after a fixed time, and the task may be late just then. So readers do not take the snapshot as it
is: :func:`partition_of` first compares it with the clock.

``snapshot.proof`` describes the node's efforts to get a proof. It is None only if the strategy needs no proofs.

A node with ``LeaseQuorum`` is also not writable until it has joined. :func:`partition_of` does not include that, so its
callers ask :func:`is_joining` too.
"""

from __future__ import annotations

from collections.abc import Callable

import attrs
import trio

from rpcnet._core.partition.partition import PartitionSnapshot
from rpcnet._tasks.bus import Bus

PROOF_PATIENCE = 1.0
"""Seconds to wait for a missing proof: enough for a round trip, and for one repetition of the question."""


@attrs.frozen
class NodeTime:
    """Posted on the bus: the clock against which the times in snapshots are compared."""

    now: Callable[[], float]
    """Returns the node's Trio time, in any thread."""


@attrs.frozen
class RequiredJoin:
    """Posted on the bus: whether a node with ``LeaseQuorum`` still has to join its cluster.

    Before it has joined, such a node is the only member that it knows, and so is a quorum by itself. It must not count
    as writable. Only the node's own readers see this restriction. If the node announced that it is not writable, other
    new nodes would follow it, and stop being writable too.
    """

    is_pending: bool


def is_joining(bus: Bus) -> bool:
    """Return whether the node must complete its join before it is writable."""
    join = bus.latest(RequiredJoin)
    return join is not None and join.is_pending


@attrs.frozen
class _NextProof:
    """Posted on the bus: an event that is set when the next snapshot with a proof is posted."""

    posted: trio.Event = attrs.field(factory=trio.Event)


def post_partition(bus: Bus, snapshot: PartitionSnapshot) -> None:
    """Post a snapshot, and wake the tasks that wait for a proof."""
    bus.post(snapshot)
    if snapshot.proof is None:
        return
    if (awaited := bus.latest(_NextProof)) is not None:
        awaited.posted.set()
    bus.post(_NextProof())


def partition_of(bus: Bus) -> PartitionSnapshot | None:
    """Return the partition state as of now; None before the node runs.

    If the proof in the latest snapshot has expired since, the result is not writable.
    """
    snapshot = bus.latest(PartitionSnapshot)
    time = bus.latest(NodeTime)
    if snapshot is None or snapshot.proof is None or time is None:
        return snapshot
    return snapshot.at(time.now())


async def await_proof(bus: Bus) -> None:
    """If enough nodes are alive but their answers are missing, wait briefly for them. A checkpoint only if it waits."""
    await _wait_while(bus, lambda seen: seen.lacks_only_proof, PROOF_PATIENCE)


async def await_first_proof(bus: Bus) -> None:
    """After a join, wait until ``writable`` is based on real answers; that usually takes one round trip.

    A node that begins to need a proof gets a grace period of ``proof.duration``, in which it is *presumed* writable.
    This function first waits until a proof arrives or that period ends. In the second case, the node is no longer
    writable, and :func:`await_proof` gives the answers one more second.
    """

    def is_presumed(seen: PartitionSnapshot) -> bool:
        return seen.writable and seen.proof is not None and seen.proof.is_provisional(trio.current_time())

    first = bus.latest(PartitionSnapshot)
    if first is not None and first.proof is not None:
        await _wait_while(bus, is_presumed, first.proof.duration)
        await await_proof(bus)


async def _wait_while(bus: Bus, is_pending: Callable[[PartitionSnapshot], bool], seconds: float) -> None:
    """Wait while a condition holds for the partition state, for at most ``seconds``. Each new proof is checked."""
    deadline = trio.current_time() + seconds
    while trio.current_time() < deadline:
        seen = partition_of(bus)
        awaited = bus.latest(_NextProof)
        if seen is None or awaited is None or not is_pending(seen):
            return
        with trio.move_on_at(deadline):
            await awaited.posted.wait()
