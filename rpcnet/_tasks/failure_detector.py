"""The failure-detector task: drives the ``DetectorMachine``, which decides whom to probe and whom to declare failed.

The task has a loop, which passes the events from its mailbox to the machine, and a timer, which fires for the machine's
next timer or the next *tick*. Ticks are how a node notices its own *stalls*: a blocked event loop delays the tick, and
the machine is told by how much. Both the loop and the timer publish the events that the machine returns.

The rules of this file:

* The task posts its snapshot only once. Unlike the other snapshots on the bus, that snapshot is a live view of the
  machine, so that a question such as ``node.membership.phi()`` needs no copy of what is known about every node.
* Regular probes coincide with ticks, and so does other periodic work of the node, so that they share their wake-ups.
* While the machine is *calm*, which means that all probes are answered and nothing stalls, the task ticks five times
  less often. Waking an idle process costs more than the work that it then does. A probe without an answer, or a first
  stall, restores the regular interval.
* A punctual timer may fire in a callback of the loop around Trio (``periodic_timer``), so it must not need a task.
* If a handler has blocked the event loop, the RPC server publishes its name. So after a late tick, the mailbox is read
  first, and the event about the stall can name that handler.
"""

from __future__ import annotations

import random

import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._core.detector.detector import DetectorMachine
from rpcnet._core.signals import IsolationEnded
from rpcnet._core.timers import WakeUps
from rpcnet._net.host_loop import periodic_timer
from rpcnet.config import DetectorConfig, GossipConfig
from rpcnet.events import ClusterEvent, EventsDropped

from .bus import Bus
from .channels.routes import DETECTOR_EVENTS
from .channels.snapshots import nodes_of

_CALM_FACTOR = 5
"""How many times longer the interval between ticks is while the machine is calm."""


class FailureDetectorTask:
    """Decides which nodes to probe and which to declare failed.

    Args:
        bus: the node's bus. The task receives the events in ``DETECTOR_EVENTS``. It publishes ``ProbeDue``,
            ``Suspicion``, ``Verdict``, ``OwnVitals``, ``ProbesSlowed``, ``SelfIsolated``, ``IsolationEnded``,
            ``LinkDegraded`` and ``LocalDegraded``.
        local_id: this node's id, which is never probed.
        config: detector settings.
        gossip: gossip settings, which determine the dissemination time.
        rng: the node's random generator.
        wake_ups: the node's schedule of regular wake-ups, which this task sets and other periodic work follows.
        is_restart: whether a previous task has failed. That task may have reported that this node is isolated, and can
            no longer report the end of the isolation, so the new task does.
    """

    def __init__(
        self,
        *,
        bus: Bus,
        local_id: str,
        config: DetectorConfig,
        gossip: GossipConfig,
        rng: random.Random,
        wake_ups: WakeUps,
        is_restart: bool = False,
    ) -> None:
        self._bus = bus
        self._wake_ups = wake_ups
        wake_ups.step = _CALM_FACTOR * config.tick_interval
        self._tick_interval = config.tick_interval
        self._mailbox = bus.mailbox("failure detector", *DETECTOR_EVENTS)
        now = trio.current_time()
        self._machine = DetectorMachine(local_id=local_id, config=config, gossip=gossip, rng=rng, now=now)
        self._machine.reset(nodes_of(bus), now)
        self._tick_at: float
        """When the next tick is due."""
        self._was_calm_when_scheduled: bool
        """Whether the machine was calm when ``_tick_at`` was chosen, so that this tick has the longer interval."""
        self._schedule_tick(now)  # This sets both.
        self._has_late_tick = False
        """Whether :meth:`_tick_late` is waiting to tick. The timer rests meanwhile."""
        self._timer = periodic_timer(self._due, bus.membership_time.measured(self._on_timer))
        self._nursery: trio.Nursery
        """Is set by :meth:`run`, before the timer starts."""
        if is_restart:
            bus.publish(IsolationEnded(now, at=now))

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._bus.post(self._machine.snapshot())
            nursery.start_soon(self._read_inbox, name="rpcnet detector inbox")
            nursery.start_soon(self._timer.run, name="rpcnet detector timer")
            task_status.started()

    @enable_ki_protection
    async def _read_inbox(self) -> None:
        handle_event = self._bus.membership_time.measured(self._handle_event)
        while True:
            handle_event(await self._mailbox.get())

    def _handle_event(self, event: ClusterEvent | None) -> None:
        """Process an event, and all other events that wait in the mailbox."""
        now = trio.current_time()
        resulting_events: list[ClusterEvent] = []
        while event is not None:
            if isinstance(event, EventsDropped):
                self._machine.reset(nodes_of(self._bus), now)
            else:
                resulting_events += self._machine.handle(event, now)
            event = self._mailbox.get_nowait()
        self._bus.publish(*resulting_events)
        self._timer.rearm()

    def _on_timer(self, now: float) -> None:
        """Run the machine's timers that are due, and then the tick if it is due."""
        lateness = now - self._tick_at  # Negative if a timer is due before the tick.
        due = self._machine.next_timer()
        if due is not None and now >= due:
            self._bus.publish(*self._machine.on_timer(now))
        if lateness > self._tick_interval:
            self._has_late_tick = True
            self._nursery.start_soon(self._tick_late, lateness, name="rpcnet detector late tick")
        elif lateness >= 0.0:
            self._tick(lateness, now)

    @enable_ki_protection
    async def _tick_late(self, lateness: float) -> None:
        """Tick after two iterations of the scheduler, because a handler may have blocked the loop.

        The RPC server publishes the handler's name in the first iteration, in which this task starts. ``_read_inbox``
        reads the name in the second.
        """
        await trio.lowlevel.checkpoint()
        self._bus.membership_time.measured(self._tick)(lateness, trio.current_time())
        self._has_late_tick = False
        self._timer.rearm()

    def _tick(self, lateness: float, now: float) -> None:
        events = self._machine.on_tick(lateness, now)
        self._schedule_tick(now)
        self._bus.publish(*events)

    def _due(self) -> float | None:
        """Return when the machine's next timer or the next tick is due. Move the tick if its interval has changed."""
        if self._has_late_tick:
            return None
        if self._machine.is_calm is not self._was_calm_when_scheduled:
            # A tick that is already late is not moved, so that its delay is still measured.
            now = trio.current_time()
            if now < self._tick_at:
                self._schedule_tick(now)
        timer = self._machine.next_timer()
        return self._tick_at if timer is None else min(self._tick_at, timer)

    def _schedule_tick(self, now: float) -> None:
        """Choose the time of the next tick, aligned with the regular probes, and tell the machine to expect it."""
        self._was_calm_when_scheduled = self._machine.is_calm
        interval = self._tick_interval * (_CALM_FACTOR if self._was_calm_when_scheduled else 1)
        self._wake_ups.start = self._machine.period_at
        self._tick_at = self._wake_ups.next(interval, now)
        self._machine.expect_tick(self._tick_at)
