"""The base class of ``SimulatedCluster``, with the state that all of its operations share.

The operations are spread over several files, each with a class that derives from ``ClusterState``: ``_host_faults.py``,
``_network_faults.py`` and ``_processes.py``. ``_cluster.py`` combines them.
"""

from __future__ import annotations

import trio

from rpcnet._simulator.net.memory import MemoryNetwork
from rpcnet._simulator.traces.fields import Fields
from rpcnet._simulator.traces.recorder import Recorder
from rpcnet._simulator.traces.trace import EntryKind, Trace

from ._clocks import NodeClocks
from ._nodes import SimulatedNode


class ClusterState:
    """The nodes of a cluster, and the record of what happens to them.

    Args:
        nursery: the nursery in which the nodes run.
        network: the network that connects them.
        recorder: records the trace.
    """

    def __init__(self, nursery: trio.Nursery, network: MemoryNetwork, recorder: Recorder) -> None:
        self._nursery = nursery
        self._network = network
        self._recorder = recorder
        self._clocks = NodeClocks()
        self._nodes: list[SimulatedNode] = []
        self._changed = trio.Event()
        """Set, and replaced by a new event, whenever something happens that ``converged`` may be waiting for."""
        self._is_over = False
        network.clock = self._clocks.true_time

    @property
    def nodes(self) -> tuple[SimulatedNode, ...]:
        """Every node that was ever started, in order."""
        return tuple(self._nodes)

    @property
    def running(self) -> tuple[SimulatedNode, ...]:
        """The nodes that are running now, in order."""
        return tuple(node for node in self._nodes if node.is_running)

    @property
    def trace(self) -> Trace:
        """All events and faults so far, in order; also messages, if :meth:`trace_messages` was called."""
        return self._recorder.trace

    def trace_messages(self) -> None:
        """Record the fate of each datagram in the trace from now on."""
        self._recorder.show_messages()
        self._network.observer = self._recorder.carry

    def _check_goes_on(self) -> None:
        """Raise RuntimeError if the run is over."""
        if self._is_over:
            raise RuntimeError("the run of this cluster is over")

    def _note_fault(self, node: str, what: str, fields: Fields | None = None) -> None:
        """Record an operation of the test in the trace; raise RuntimeError if the run is over."""
        self._check_goes_on()
        self._note(node, what, fields=fields)

    def _note(
        self, node: str, what: str, kind: EntryKind = "fault", cause: int = 0, *, fields: Fields | None = None
    ) -> None:
        """Add an entry to the trace. The arguments are the attributes of ``TraceEntry``."""
        self._recorder.note(self._clocks.true_time(), node, what, kind, cause, fields=fields)
        self._notify()

    def _notify(self) -> None:
        """Wake the tasks that wait for a change."""
        self._changed.set()
        self._changed = trio.Event()
