"""The parts of a node: those that serve calls, and those that make it a member of a cluster."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Awaitable, Callable

import attrs
import trio

from rpcnet._builtin.followers import Followers
from rpcnet._core.membership.members import MemberRecord
from rpcnet._core.signals import Leave, UpdateRecord
from rpcnet._dashboard import ClusterSource
from rpcnet._net.seeds.seeds import SeedBook
from rpcnet._net.seeds.snapshot_file import SnapshotFile
from rpcnet._tasks.failure_detector import FailureDetectorTask
from rpcnet._tasks.joining import Joiner, SeedTask
from rpcnet._tasks.membership import MembershipTask
from rpcnet._tasks.registry import RegistryTask
from rpcnet._tasks.snapshot_writer import SnapshotWriter
from rpcnet._tasks.snapshots import MembershipSnapshot
from rpcnet._tasks.subscriptions import SubscriptionHub
from rpcnet._tasks.supervisor import NodeTask
from rpcnet.errors import ConfigError, JoinError

from .common import child
from .server_parts import ServerParts

log = logging.getLogger("rpcnet.node")


@attrs.define(eq=False, kw_only=True)
class NodeParts(ServerParts):
    """The parts of a running node."""

    hub: SubscriptionHub
    followers: Followers
    local: MemberRecord
    publish_readiness: Callable[[], Awaitable[None]]
    """Publishes the tags, with the current readiness."""
    joiner: Joiner
    seeds: SeedBook
    """The configured seeds, and the nodes that this one knew before its restart."""
    must_join: bool
    """Whether any seeds were configured."""
    file: SnapshotFile | None
    """The snapshot file, already loaded; None if there is none."""
    dashboard: Callable[..., Awaitable[None]] | None
    """Serves the dashboard; None if there is none."""
    dashboard_source: Callable[[], ClusterSource]
    """Returns the dashboard's source of data."""
    dashboard_url: str | None = attrs.field(default=None, init=False)
    """The URL of the dashboard."""
    _dashboard_error: ConfigError | None = attrs.field(default=None, init=False)
    """Why it could not be served; raised outside the nursery, which would add a group."""
    _has_left: bool = False
    _leave_requested: trio.Event = attrs.field(factory=trio.Event)

    async def start_more(self, nursery: trio.Nursery) -> None:
        """Start the tasks for readiness, seeds and the snapshot file; join in the background if requested."""
        book = self.seeds
        await nursery.start(self._follow_readiness)
        if self.file is not None:
            writer = SnapshotWriter(bus=self.bus, file=self.file, local=self.local, is_killed=lambda: self.is_killed)
            await nursery.start(writer.run)
        seeding = SeedTask(bus=self.bus, seeds=book, config=self.config.gossip, rng=child(self.rng))
        await nursery.start(seeding.run)
        if book and self.config.join == "background":
            nursery.start_soon(self.joiner.keep_joining, book)
        nursery.start_soon(self._leave_on_request, name="rpcnet leaving")
        if self.dashboard is not None:
            try:
                self.dashboard_url = await nursery.start(self.dashboard, self.dashboard_source())
            except ConfigError as error:
                self._dashboard_error = error

    async def _follow_readiness(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Tell the cluster about each change of readiness; the node does not join before the first is recorded."""
        published = self.health.not_ready()
        if published:
            await self.publish_readiness()
        task_status.started()
        with contextlib.suppress(RuntimeError):  # membership has crashed
            while True:
                await self.health.wait_not_ready_changed(published)
                published = self.health.not_ready()
                await self.publish_readiness()

    def leave_soon(self) -> None:
        """Leave in the background."""
        self._leave_requested.set()

    async def _leave_on_request(self) -> None:
        await self._leave_requested.wait()
        await self.leave()

    def tasks(self) -> dict[str, Callable[[bool], NodeTask]]:
        """Return factories for the four tasks."""
        config, bus, rng = self.config, self.bus, self.rng
        return {
            "membership": lambda _: MembershipTask(
                bus=bus,
                port=self.endpoint.membership,
                local=self.local,
                config=config,
                rng=child(rng),
            ),
            "failure detector": lambda _: FailureDetectorTask(
                bus=bus,
                local_id=self.local.id,
                config=config.detector,
                gossip=config.gossip,
                rng=child(rng),
                wake_ups=self.endpoint.wake_ups,
            ),
            "registry": lambda restart: RegistryTask(bus=bus, hub=self.hub, is_restart=restart),
            **super().tasks(),
        }

    async def enter(self) -> None:
        """Join through the seeds, if there are any."""
        if self._dashboard_error is not None:
            raise self._dashboard_error
        book = self.seeds
        if not book or self.config.join != "required":
            await trio.lowlevel.checkpoint()
            return
        try:
            await self.joiner.join(book)
        except JoinError as error:
            if self.must_join:
                raise
            log.warning("%s found none of the nodes it knew and starts alone: %s", self.name, error)

    @property
    def record(self) -> MemberRecord:
        """This node's record, as membership has it."""
        snapshot = self.bus.latest(MembershipSnapshot)
        return self.local if snapshot is None else snapshot.local

    async def begin_draining(self) -> None:
        """Reject new calls, and notify callers, the cluster and the clients that follow it. A checkpoint."""
        await super().begin_draining()
        self.followers.end()
        with contextlib.suppress(RuntimeError):  # membership has crashed
            await self.bus.changes.request(UpdateRecord(services=(), at=trio.current_time()))

    async def leave(self) -> None:
        """Drain and say goodbye, within ``drain_timeout`` and ``leave_timeout``; repeated only if it was cancelled."""
        if self._has_left:
            return
        await super().leave()
        with trio.move_on_after(self.config.leave_timeout), contextlib.suppress(RuntimeError):
            await self.bus.changes.request(Leave(at=trio.current_time()))
            await self.endpoint.membership.left.wait()
        self._has_left = True

    def close(self) -> None:
        """Close the port and end all subscriptions."""
        super().close()
        self.hub.close()
