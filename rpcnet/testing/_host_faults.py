"""The methods of ``SimulatedCluster`` that disturb a host: pauses, lag, wrong clocks, failing disks and stores.

A simulated host runs one *process* at a time: the tree of Trio tasks of one node. A restart of the node replaces that
process. ``node.task`` is the root of the tree.

To pause a process, the scheduler's queue *freezes* its tasks, which means that it holds them back until they are
*thawed*. *Lag* is a series of short pauses. ``_pausing.py`` implements both, and ``_clocks.py`` implements clock drift.

The rules of this file:

* A pause ends with its process: a node that crashes while it is paused runs normally after its restart. Lag, a wrong
  clock, a failing disk and an outage of the store belong to the host, so they survive a restart.
* An invalid argument raises a ConfigError before anything is changed or recorded in the trace.
"""

from __future__ import annotations

from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from random import Random

import trio

from rpcnet._simulator.net.latency import AnyLatency, as_latency
from rpcnet._simulator.net.memory import MemoryNetwork
from rpcnet._simulator.net.memory_store import STORE_STATES, StoreState
from rpcnet._simulator.traces.fields import HostChange
from rpcnet._simulator.traces.recorder import Recorder
from rpcnet._util.checks import check_number
from rpcnet.errors import ConfigError

from ._arguments import check_node, nodes_of
from ._cluster_state import ClusterState
from ._nodes import SimulatedNode, simulated_environment
from ._pausing import LAG, FreezableQueue, lag

_MIN_LAG = 0.001
_MAX_LAG = 60.0
_MAX_SLOW = 0.9
_MAX_FAST = 9.0
"""With these limits on its drift, a clock runs between a tenth and ten times as fast as it should."""
_MAX_OFFSET = 1e9


class HostFaults(ClusterState):
    """Operations on the hosts of a cluster."""

    def __init__(self, nursery: trio.Nursery, network: MemoryNetwork, recorder: Recorder) -> None:
        super().__init__(nursery, network, recorder)
        self._queue = FreezableQueue.install()
        self._environment = simulated_environment()

    # --- processes

    def pause(self, node: SimulatedNode) -> None:
        """Pause a node, as SIGSTOP does: its tasks stop, and datagrams sent to it wait in its socket.

        The node's clock continues, so all its timers are late when it resumes. Calls that the scenario itself makes
        through the node continue as far as they can without the node's tasks. Pausing a node that is down has no effect
        other than an entry in the trace.
        """
        check_node(node, self._network, "pause")
        if node.task is None or node.ended.is_set():
            self._note_fault(node.name, "is down, so it cannot be paused")
            return
        self._note_fault(node.name, "is paused", HostChange("pause"))
        node.is_paused = True
        self._queue.freeze(node.task)

    def resume(self, node: SimulatedNode) -> None:
        """Resume a paused node. This has no effect on a node that is not paused."""
        check_node(node, self._network, "resume")
        self._note_fault(node.name, "resumes", HostChange("resume"))
        node.is_paused = False
        self._thaw(node)

    def _thaw(self, node: SimulatedNode, reason: str | None = "") -> None:
        """Remove one reason for which a node's tasks are frozen: ``LAG``, or the empty string, which ``pause`` uses.

        A node can be paused and lagging at the same time. Its tasks only run when no reason is left.
        """
        if node.task is not None:
            self._queue.thaw(node.task, reason)

    # --- slowness

    def set_lag(self, node: SimulatedNode, seconds: float) -> None:
        """Make a node lag, as under CPU starvation: each iteration of its event loop is late by up to ``seconds``.

        The lag survives a crash. Pass 0 to end it.

        Raises:
            ConfigError: the number is out of range.
        """
        check_node(node, self._network, "set_lag")
        if seconds != 0:
            check_number("set_lag, 0 or seconds", seconds, _MIN_LAG, _MAX_LAG)
        self._note_fault(node.name, f"lags by up to {seconds} s" if seconds else "no longer lags")
        node.lag = seconds
        self._end_lag(node)
        if node.is_running:
            self._begin_lag(node)

    def _begin_lag(self, node: SimulatedNode) -> None:
        """Apply the lag of a host, if it has one, to its current process. Each start of the node calls this too."""
        if node.lag and node.task is not None:
            node.lagging = trio.CancelScope()
            self._nursery.start_soon(self._lag, node.lagging, node.task, node.lag, self._environment.rng())

    def _end_lag(self, node: SimulatedNode) -> None:
        """Stop the task that makes a node lag. That task may be in the middle of a pause, so end that pause too."""
        if node.lagging is not None:
            node.lagging.cancel()
            node.lagging = None
            self._thaw(node, LAG)

    async def _lag(self, scope: trio.CancelScope, root: trio.lowlevel.Task, seconds: float, rng: Random) -> None:
        with scope:
            await lag(self._queue, root, seconds, rng)

    def set_thread_time(self, latency: AnyLatency | float) -> None:
        """Set how long a synchronous function takes in virtual time, in addition to its own sleeps.

        This applies to every host. It affects synchronous handlers and everything passed to ``trio.to_thread``.

        Args:
            latency: a distribution, or seconds.

        Raises:
            ConfigError: the latency is neither of these, or is out of range.
        """
        latency = as_latency(latency, "set_thread_time")
        self._note_fault("cluster", f"synchronous functions take {latency}")
        for environment in (self._environment, *(node.environment for node in self.nodes)):
            environment.thread_time = latency

    # --- clocks

    def set_clock_skew(self, node: SimulatedNode, offset: float = 0.0, drift: float = 0.0) -> None:
        """Make the clocks of a node's host wrong. This survives a crash; call it without numbers to end it.

        Args:
            node: the node.
            offset: seconds by which its wall clock is ahead; negative if behind. Affects boot ids and the validity of
                certificates.
            drift: the fraction by which its clock runs fast, so that timers expire early; negative if it runs slow. The
                time gained remains when the drift ends. See :meth:`SimulatedCluster.run_on` for calls through such a
                node.

        Raises:
            ConfigError: a number is out of range.
        """
        check_node(node, self._network, "set_clock_skew")
        check_number("offset", offset, -_MAX_OFFSET, _MAX_OFFSET)
        check_number("drift", drift, -_MAX_SLOW, _MAX_FAST)
        self._note_fault(node.name, f"clock is off by {offset} s and drifts by {drift}")
        node.environment.offset = offset
        if node.clock.rate != 1.0 + drift:
            self._clocks.set_rate(node.clock, 1.0 + drift)

    def _local_time(self, node: SimulatedNode) -> float:
        """Return the time that the clock of a node's host shows now. This is the clock of the node's environment."""
        return node.clock.local(self._clocks.true_time())

    # --- disks

    def set_disk(self, node: SimulatedNode, *, full: bool = False, broken: bool = False) -> None:
        """Make a node's disk fail; without arguments, it works again.

        Args:
            node: the node.
            full: writes fail; existing files can still be read.
            broken: reads and writes fail.
        """
        check_node(node, self._network, "set_disk")
        if broken:
            state = "broken"
        elif full:
            state = "full"
        else:
            state = "in order"
        self._note_fault(node.name, f"disk is {state}")
        node.disk.is_full = full
        node.disk.is_broken = broken

    # --- the store

    def set_store(
        self, nodes: SimulatedNode | Sequence[SimulatedNode] | AbstractSet[SimulatedNode] | None, state: StoreState
    ) -> None:
        """Begin or end an outage of the store of ``@rpcnet.stored``. The store keeps its data.

        Args:
            nodes: the nodes that are affected; None for every host, including the hosts that start later.
            state: ``"down"`` lets requests fail without an effect. ``"hung"`` holds them back, so that they time out,
                and delivers them within a second after the outage, even if their node has given up or crashed.
                ``"lossy"`` applies commits, but loses their answers. ``"up"`` ends the outage.

        Raises:
            ConfigError: an argument is none of these.
        """
        if state not in STORE_STATES:
            raise ConfigError(f"set_store: state = {state!r}: must be one of {', '.join(map(repr, STORE_STATES))}")
        if nodes is None:
            self._note_fault("cluster", f"store is {state}")
            for environment in (self._environment, *(node.environment for node in self.nodes)):
                environment.stores.set_state(state)
            return
        for node in nodes_of(nodes, self.nodes, self._network, "set_store"):
            self._note_fault(node.name, f"store is {state}")
            node.environment.stores.set_state(state)

    def set_store_latency(self, latency: AnyLatency | float) -> None:
        """Set how long a request takes from any host to the store, and how long its answer takes.

        Args:
            latency: a distribution, or seconds. The default is about a millisecond.

        Raises:
            ConfigError: the latency is neither of these, or is out of range.
        """
        latency = as_latency(latency, "set_store_latency")
        self._note_fault("cluster", f"store has the latency {latency}")
        self._environment.stores.shared.latency = latency
