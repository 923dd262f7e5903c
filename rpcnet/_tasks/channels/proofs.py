"""Reading the proof of a quorum (``_core/partition/prover.py``) from outside the membership task."""

from __future__ import annotations

from collections.abc import Callable

import attrs
import trio

from rpcnet._core.partition.partition import PartitionSnapshot
from rpcnet._tasks.bus import Bus

PROOF_PATIENCE = 1.0
"""Seconds for which a proof is expected: a round trip, and one repetition."""


@attrs.frozen
class NodeTime:
    """The clock against which the times in snapshots are compared."""

    now: Callable[[], float]
    """Returns the node's Trio time, in any thread."""


@attrs.frozen
class RequiredJoin:
    """The join without which a node with ``LeaseQuorum`` is not writable, because alone it is its own quorum.

    Only the node's own readers see this. If it published a halt, other new nodes would follow it.
    """

    is_pending: bool


def is_joining(bus: Bus) -> bool:
    """Return whether the node must complete its join before it is writable."""
    join = bus.latest(RequiredJoin)
    return join is not None and join.is_pending


@attrs.frozen
class _NextProof:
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
    """Return the partition state as of now: a proof also expires while the membership task does not run."""
    last = bus.latest(PartitionSnapshot)
    time = bus.latest(NodeTime)
    if last is None or last.proof is None or time is None:
        return last
    return last.at(time.now())


async def await_proof(bus: Bus) -> None:
    """If the node has found its quorum but lacks the answers, wait briefly for them. Only then a checkpoint."""
    await _wait_while(bus, lambda seen: seen.lacks_only_proof, PROOF_PATIENCE)


async def await_first_proof(bus: Bus) -> None:
    """Wait until ``writable`` tells which side the node has joined; that usually takes one round trip."""

    def is_presumed(seen: PartitionSnapshot) -> bool:
        return seen.writable and seen.proof is not None and seen.proof.is_provisional(trio.current_time())

    first = bus.latest(PartitionSnapshot)
    if first is not None and first.proof is not None:
        await _wait_while(bus, is_presumed, first.proof.duration)
        await await_proof(bus)


async def _wait_while(bus: Bus, is_pending: Callable[[PartitionSnapshot], bool], seconds: float) -> None:
    deadline = trio.current_time() + seconds
    while trio.current_time() < deadline:
        seen = partition_of(bus)
        awaited = bus.latest(_NextProof)
        if seen is None or awaited is None or not is_pending(seen):
            return
        with trio.move_on_at(deadline):
            await awaited.posted.wait()
