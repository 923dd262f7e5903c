"""Deterministic simulation of a cluster: one process, virtual time, reproducible from a seed.

``run(scenario, seed=7)`` runs an async function with a :class:`SimulatedCluster`. Every node runs the whole stack,
including QUIC and TLS, over an in-memory network. The clock is virtual: idle time is skipped.

``simulate(scenario, seed=7)`` runs a :class:`Scenario`, which is data, with the membership protocol alone. A minute of
a cluster of a thousand nodes takes less than a minute. ``SCENARIOS`` holds the scenarios that come with rpcnet.

The same seed gives the same trace.

``History`` records the operations of clients, and checks that they are linearizable.

``local_cluster`` and ``open_local_cluster`` start real nodes instead, for plain functions and for asyncio tests.
``call_plain`` calls a plain method of a service object without any node.

``check_service``, ``check_balancing``, ``check_seed_source``, ``check_datagram_port`` and ``check_environment`` test
your own service, balancing strategy, seed source, port or environment against the rules of its interface. Install a
custom port or environment with ``use_environment``.
"""

from rpcnet._net.environment import current_environment
from rpcnet._net.ports import DatagramPort, Environment, PortStatistics, ServiceRecord
from rpcnet._net.udp.udp import RealEnvironment
from rpcnet._simulator.membership.invariants import InvariantBroken
from rpcnet._simulator.membership.plot import plot
from rpcnet._simulator.membership.running import SimulationResult, simulate
from rpcnet._simulator.membership.scenario import (
    Block,
    BusyLoop,
    HostGone,
    Latency,
    Leave,
    Partition,
    Pause,
    ProcessKilled,
    Requirement,
    Restart,
    Scenario,
    UpdateTags,
)
from rpcnet._simulator.membership.scenario_json import scenario_from_json, scenario_to_json
from rpcnet._simulator.membership.scenarios import SCENARIOS
from rpcnet._simulator.net.latency import LatencyMixture
from rpcnet._simulator.net.memory import Link, LinkSettings, SimulatedDisk
from rpcnet._simulator.traces.trace import Message, Trace, TraceEntry

from ._cluster import SimulatedCluster, SimulatedNode
from ._conformance.balancing import check_balancing
from ._conformance.environment import check_environment, use_environment
from ._conformance.port import check_datagram_port
from ._conformance.seeds import check_seed_source
from ._conformance.service import check_service
from ._determinism import Difference, NotDeterministic, first_difference
from ._history import CheckInconclusive, History, NotLinearizable
from ._local import BlockingLocalCluster, LocalCluster, local_cluster, open_local_cluster
from ._nodes import on_disk_loss, on_exit
from ._plain_calls import call_plain
from ._random_schedules import random_schedule
from ._run import run
from ._schedules import (
    Bounce,
    ClockDrift,
    Duplication,
    FaultSchedule,
    Hold,
    Lag,
    Loss,
    LostCommitAnswers,
    Reordering,
    SlowLink,
    StoreOutage,
)
from ._watchdog import ScenarioStuck

__all__ = [
    "SCENARIOS",
    "Block",
    "BlockingLocalCluster",
    "Bounce",
    "BusyLoop",
    "CheckInconclusive",
    "ClockDrift",
    "DatagramPort",
    "Difference",
    "Duplication",
    "Environment",
    "FaultSchedule",
    "History",
    "Hold",
    "HostGone",
    "InvariantBroken",
    "Lag",
    "Latency",
    "LatencyMixture",
    "Leave",
    "Link",
    "LinkSettings",
    "LocalCluster",
    "Loss",
    "LostCommitAnswers",
    "Message",
    "NotDeterministic",
    "NotLinearizable",
    "Partition",
    "Pause",
    "PortStatistics",
    "ProcessKilled",
    "RealEnvironment",
    "Reordering",
    "Requirement",
    "Restart",
    "Scenario",
    "ScenarioStuck",
    "ServiceRecord",
    "SimulatedCluster",
    "SimulatedDisk",
    "SimulatedNode",
    "SimulationResult",
    "SlowLink",
    "StoreOutage",
    "Trace",
    "TraceEntry",
    "UpdateTags",
    "call_plain",
    "check_balancing",
    "check_datagram_port",
    "check_environment",
    "check_seed_source",
    "check_service",
    "current_environment",
    "first_difference",
    "local_cluster",
    "on_disk_loss",
    "on_exit",
    "open_local_cluster",
    "plot",
    "random_schedule",
    "run",
    "scenario_from_json",
    "scenario_to_json",
    "simulate",
    "use_environment",
]

for _name in __all__:
    if _name != "SCENARIOS":
        globals()[_name].__module__ = "rpcnet.testing"
del _name
