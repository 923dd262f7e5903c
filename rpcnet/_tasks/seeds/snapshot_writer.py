"""The snapshot writer: keeps the file of ``Node(snapshot=...)`` up to date.

That file stores some of the nodes that the node knows, and its *boot id*: the time of its start, by which other nodes
tell its newest process from earlier ones. After a restart, the node can then find its cluster without seeds, and choose
a higher boot id even if the clock was set back.

The rules of this file:

* The nodes to save are read from the state that membership has posted on the bus. Events only trigger a write.
* The file is first written when the task starts, so that the boot id is saved before other nodes see it. It is written
  again after changes, with a pause after each write, and at the end. A failed write is retried after the pause.
* Live members are saved first. Failed members follow, because they may be the other side of a partition.
* A node that is alone also keeps the nodes from its previous file, except for nodes that it has seen leave.
* Every write has a timeout, so that a disk that does not answer cannot hold up the start or the end of the node.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._core.membership.members import MemberRecord
from rpcnet._net.seeds.snapshot_file import MAX_PEERS, KnownPeer, Snapshot, SnapshotFile
from rpcnet._tasks.bus import Bus
from rpcnet._tasks.channels.snapshots import MembershipSnapshot
from rpcnet.events import NodeEvent, NodeInfo, NodeState

log = logging.getLogger("rpcnet.membership")
_PAUSE = 5.0
_WRITE_TIMEOUT = 2.0


def snapshot_of(last: Snapshot | None, local: MemberRecord, nodes: Iterable[NodeInfo]) -> Snapshot:
    """Return the snapshot that a node should save.

    Args:
        last: the previous snapshot; None if there is none.
        local: the node's own record.
        nodes: every node that this node knows.
    """
    others = [node for node in nodes if node.id != local.id]
    present = [node for node in others if node.state in (NodeState.ALIVE, NodeState.SUSPECT)]
    failed = [node for node in others if node.state is NodeState.FAILED]
    peers = [*_nearest(present, local), *_nearest(failed, local)]
    if not present and last is not None:
        # Add the previously saved nodes about which nothing newer is known.
        known = {node.id for node in others}
        peers += [peer for peer in last.peers if peer.id not in known]
    return Snapshot(local.boot_id, local.incarnation, tuple(peers[:MAX_PEERS]))


def _nearest(nodes: list[NodeInfo], local: MemberRecord) -> list[KnownPeer]:
    """Return at most ``MAX_PEERS`` nodes, ordered by the XOR distance of their ids from this node's id.

    This order stays the same while other nodes come and go, and it is different on each node.
    """
    own_id = int(local.id, 16)
    ordered = sorted(nodes, key=lambda node: int(node.id, 16) ^ own_id)
    return [KnownPeer(node.id, node.name, node.address) for node in ordered[:MAX_PEERS]]


class SnapshotWriter:
    """Writes the snapshot file of a node.

    Args:
        bus: the source of the events about nodes, and of membership's state.
        file: the file, already loaded.
        local: this node's record at the start of the process.
        is_killed: returns whether the node ends as if its process were killed, without a last write.
        pause: seconds between two writes.
    """

    def __init__(
        self,
        *,
        bus: Bus,
        file: SnapshotFile,
        local: MemberRecord,
        is_killed: Callable[[], bool] = lambda: False,
        pause: float = _PAUSE,
    ) -> None:
        self._bus = bus
        self._file = file
        self._local = local
        self._is_killed = is_killed
        self._pause = pause
        self._mailbox = bus.mailbox("snapshot writer", NodeEvent)
        self._changed = trio.Event()
        self._is_late = False
        """Whether the previous write has timed out. Only the first of several timeouts in a row is logged."""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled; then write once more, within two seconds."""
        await self._save()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._read_inbox, name="rpcnet snapshot inbox")
                task_status.started()
                await self._save_changes()
        finally:
            if not self._is_killed():
                with trio.CancelScope(shield=True):
                    await self._save()

    @enable_ki_protection
    async def _read_inbox(self) -> None:
        while True:
            await self._mailbox.get()
            self._changed.set()

    @enable_ki_protection
    async def _save_changes(self) -> None:
        while True:
            await self._changed.wait()
            self._changed = trio.Event()
            await self._save()
            await trio.sleep(self._pause)

    @enable_ki_protection
    async def _save(self) -> None:
        membership = self._bus.latest(MembershipSnapshot)
        local = self._local if membership is None else membership.local
        nodes = () if membership is None else membership.nodes
        is_done = False
        with trio.move_on_after(_WRITE_TIMEOUT) as scope:
            is_done = await self._file.save(snapshot_of(self._file.last, local, nodes))
        if not is_done:
            self._changed.set()  # Try again after the pause.
        if scope.cancelled_caught and not self._is_late:
            log.warning("the snapshot file could not be written within %g s", _WRITE_TIMEOUT)
        self._is_late = scope.cancelled_caught
