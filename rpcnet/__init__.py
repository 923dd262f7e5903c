"""rpcnet: distributed programs in the style of Trio.

A node is an ``async with`` block. Inside the block, the process is a member of a cluster. A class is a service, and
calling a method of its stub calls a worker:

    import trio
    import rpcnet

    @rpcnet.service
    class Greeter:
        @rpcnet.rpc
        async def hello(self, name: str) -> str:
            return f"Hello, {name}!"

    async def main() -> None:
        async with rpcnet.Node("a", services=[Greeter()]) as a:
            async with rpcnet.Node("b", seeds=[a.address]) as b:
                print(await b.stub(Greeter).hello("world"))

    trio.run(main)

Nodes find each other by gossip, detect failures, and make encrypted calls over QUIC, on one UDP port each. Deadlines
are Trio's (``with trio.fail_after(0.5): ...``) and propagate to the handler, as does cancellation. A call that fails
raises one :class:`StatusError`. ``async with node.events() as events`` subscribes to changes of the cluster.
"""

import gc
import importlib
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ._assembly.broadcaster import QueryAnswers
    from ._assembly.keys import ClusterKeys, KeyReport, KeyUse, NodeKeys
    from ._builtin.admin_contract import (
        Admin,
        EventReport,
        KeyRings,
        MemberReport,
        MethodReport,
        NodeReport,
        QueryReport,
        RttReport,
    )
    from ._clients.middleware import ClientAttempt, ClientCall
    from ._clients.nursery import ClusterNursery, RemoteTask
    from ._clients.scatter import ScatterResults, scatter
    from ._core.balancing.balancing import LeastConnections, LoadBalancingStrategy, Random, RoundRobin, WorkerView
    from ._core.balancing.breaker import CircuitBreaker
    from ._core.balancing.hedging import HedgePolicy
    from ._core.balancing.in_flight_limiter import LoadLimit
    from ._core.balancing.resilience import RetryPolicy
    from ._core.balancing.strategies import ConsistentHash, LatencyAware, PowerOfTwoChoices, PreferZone, Weighted
    from ._core.balancing.warm_policy import WarmPolicy
    from ._core.builtin_contracts import Health, HealthStatus, KeyInfo, KeyListing, Keys, Reflection, ServiceSummary
    from ._core.detector.accrual import PhiAccrualDetector
    from ._net.security.identity import Security
    from ._net.seeds.seed_sources import SeedSource
    from ._util.context import detached
    from ._util.logs import LogFields
    from ._util.middleware import Call, Middleware, Proceed
    from .call import Peer, ServerCall, current_call
    from .client import ClusterClient
    from .cluster_connection import connect_cluster
    from .config import DetectorConfig, GossipConfig, NodeConfig, PartitionConfig, RpcConfig, SupervisionConfig
    from .connection import Connection, connect
    from .errors import (
        Aborted,
        AlreadyExists,
        ApplicationError,
        CallCancelled,
        ConfigError,
        DataLoss,
        DeadlineExceeded,
        FailedPrecondition,
        Hop,
        Internal,
        InvalidArgument,
        JoinError,
        NameConflict,
        NodeCrashed,
        NotFound,
        NoWorkers,
        OutOfRange,
        PermissionDenied,
        ProtocolError,
        ResourceExhausted,
        RpcNetError,
        SecurityError,
        Status,
        StatusError,
        Unauthenticated,
        Unavailable,
        Unimplemented,
        Unknown,
        VersionMismatch,
    )
    from .events import (
        ClusterEvent,
        EventsDropped,
        LinkDegraded,
        LocalDegraded,
        NameConflictDetected,
        NodeEvent,
        NodeFailed,
        NodeInfo,
        NodeJoined,
        NodeLeft,
        NodeReaped,
        NodeRecovered,
        NodeReplaced,
        NodeState,
        NodeSuspected,
        NodeUpdated,
        PartitionDetected,
        PartitionHealed,
        PartitionStatus,
        PartitionSuspected,
        QueryReceived,
        SelfIsolated,
        UserEvent,
        WritableChanged,
    )
    from .files import partial_size, read_file, save_file
    from .node import Node
    from .quorum import KeepMajority, KeepOldest, LeaseQuorum, QuorumStrategy, StaticQuorum
    from .server import Server
    from .service import rpc, service
    from .slow_calls import LogSlowCalls
    from .views import ClusterHealth, ClusterMembership, NodeRegistry, PartitionView, WorkerRegistry

__all__ = [
    "Aborted",
    "Admin",
    "AlreadyExists",
    "ApplicationError",
    "Call",
    "CallCancelled",
    "CircuitBreaker",
    "ClientAttempt",
    "ClientCall",
    "ClusterClient",
    "ClusterEvent",
    "ClusterHealth",
    "ClusterKeys",
    "ClusterMembership",
    "ClusterNursery",
    "ConfigError",
    "Connection",
    "ConsistentHash",
    "DataLoss",
    "DeadlineExceeded",
    "DetectorConfig",
    "EventReport",
    "EventsDropped",
    "FailedPrecondition",
    "GossipConfig",
    "Health",
    "HealthStatus",
    "HedgePolicy",
    "Hop",
    "Internal",
    "InvalidArgument",
    "JoinError",
    "KeepMajority",
    "KeepOldest",
    "KeyInfo",
    "KeyListing",
    "KeyReport",
    "KeyRings",
    "KeyUse",
    "Keys",
    "LatencyAware",
    "LeaseQuorum",
    "LeastConnections",
    "LinkDegraded",
    "LoadBalancingStrategy",
    "LoadLimit",
    "LocalDegraded",
    "LogFields",
    "LogSlowCalls",
    "MemberReport",
    "MethodReport",
    "Middleware",
    "NameConflict",
    "NameConflictDetected",
    "NoWorkers",
    "Node",
    "NodeConfig",
    "NodeCrashed",
    "NodeEvent",
    "NodeFailed",
    "NodeInfo",
    "NodeJoined",
    "NodeKeys",
    "NodeLeft",
    "NodeReaped",
    "NodeRecovered",
    "NodeRegistry",
    "NodeReplaced",
    "NodeReport",
    "NodeState",
    "NodeSuspected",
    "NodeUpdated",
    "NotFound",
    "OutOfRange",
    "PartitionConfig",
    "PartitionDetected",
    "PartitionHealed",
    "PartitionStatus",
    "PartitionSuspected",
    "PartitionView",
    "Peer",
    "PermissionDenied",
    "PhiAccrualDetector",
    "PowerOfTwoChoices",
    "PreferZone",
    "Proceed",
    "ProtocolError",
    "QueryAnswers",
    "QueryReceived",
    "QueryReport",
    "QuorumStrategy",
    "Random",
    "Reflection",
    "RemoteTask",
    "ResourceExhausted",
    "RetryPolicy",
    "RoundRobin",
    "RpcConfig",
    "RpcNetError",
    "RttReport",
    "ScatterResults",
    "Security",
    "SecurityError",
    "SeedSource",
    "SelfIsolated",
    "Server",
    "ServerCall",
    "ServiceSummary",
    "StaticQuorum",
    "Status",
    "StatusError",
    "SupervisionConfig",
    "Unauthenticated",
    "Unavailable",
    "Unimplemented",
    "Unknown",
    "UserEvent",
    "VersionMismatch",
    "WarmPolicy",
    "Weighted",
    "WorkerRegistry",
    "WorkerView",
    "WritableChanged",
    "connect",
    "connect_cluster",
    "current_call",
    "detached",
    "partial_size",
    "read_file",
    "rpc",
    "save_file",
    "scatter",
    "service",
]

_HOMES: dict[str, tuple[str, ...]] = {
    "_assembly.broadcaster": ("QueryAnswers",),
    "_assembly.keys": ("ClusterKeys", "KeyReport", "KeyUse", "NodeKeys"),
    "_builtin.admin_contract": (
        "Admin",
        "EventReport",
        "KeyRings",
        "MemberReport",
        "MethodReport",
        "NodeReport",
        "QueryReport",
        "RttReport",
    ),
    "_core.builtin_contracts": (
        "Health",
        "HealthStatus",
        "KeyInfo",
        "KeyListing",
        "Keys",
        "Reflection",
        "ServiceSummary",
    ),
    "_clients.middleware": ("ClientAttempt", "ClientCall"),
    "_clients.nursery": ("ClusterNursery", "RemoteTask"),
    "_clients.scatter": ("ScatterResults", "scatter"),
    "_util.context": ("detached",),
    "_core.detector.accrual": ("PhiAccrualDetector",),
    "_core.balancing.balancing": ("LeastConnections", "LoadBalancingStrategy", "Random", "RoundRobin", "WorkerView"),
    "_core.balancing.breaker": ("CircuitBreaker",),
    "_core.balancing.hedging": ("HedgePolicy",),
    "_core.balancing.in_flight_limiter": ("LoadLimit",),
    "_core.balancing.resilience": ("RetryPolicy",),
    "_core.balancing.strategies": ("ConsistentHash", "LatencyAware", "PowerOfTwoChoices", "PreferZone", "Weighted"),
    "_core.balancing.warm_policy": ("WarmPolicy",),
    "_util.logs": ("LogFields",),
    "_util.middleware": ("Call", "Middleware", "Proceed"),
    "_net.security.identity": ("Security",),
    "_net.seeds.seed_sources": ("SeedSource",),
    "_assembly.node": (),  # imported by `Node()`; through this table, so that public classes get their path
    "_assembly.server": (),  # imported by `Server()`
    "call": ("Peer", "ServerCall", "current_call"),
    "client": ("ClusterClient",),
    "cluster_connection": ("connect_cluster",),
    "config": ("DetectorConfig", "GossipConfig", "NodeConfig", "PartitionConfig", "RpcConfig", "SupervisionConfig"),
    "connection": ("Connection", "connect"),
    "errors": (
        "Aborted",
        "AlreadyExists",
        "ApplicationError",
        "CallCancelled",
        "ConfigError",
        "DataLoss",
        "DeadlineExceeded",
        "FailedPrecondition",
        "Hop",
        "Internal",
        "InvalidArgument",
        "JoinError",
        "NameConflict",
        "NodeCrashed",
        "NotFound",
        "NoWorkers",
        "OutOfRange",
        "PermissionDenied",
        "ProtocolError",
        "ResourceExhausted",
        "RpcNetError",
        "SecurityError",
        "Status",
        "StatusError",
        "Unauthenticated",
        "Unavailable",
        "Unimplemented",
        "Unknown",
        "VersionMismatch",
    ),
    "events": (
        "ClusterEvent",
        "EventsDropped",
        "LinkDegraded",
        "LocalDegraded",
        "NameConflictDetected",
        "NodeEvent",
        "NodeFailed",
        "NodeInfo",
        "NodeJoined",
        "NodeLeft",
        "NodeReaped",
        "NodeRecovered",
        "NodeReplaced",
        "NodeState",
        "NodeSuspected",
        "NodeUpdated",
        "PartitionDetected",
        "PartitionHealed",
        "PartitionStatus",
        "PartitionSuspected",
        "QueryReceived",
        "SelfIsolated",
        "UserEvent",
        "WritableChanged",
    ),
    "files": ("partial_size", "read_file", "save_file"),
    "node": ("Node",),
    "quorum": ("KeepMajority", "KeepOldest", "LeaseQuorum", "QuorumStrategy", "StaticQuorum"),
    "selectors": (),
    "server": ("Server",),
    "service": ("rpc", "service"),
    "slow_calls": ("LogSlowCalls",),
    "views": ("ClusterHealth", "ClusterMembership", "NodeRegistry", "PartitionView", "WorkerRegistry"),
}
"""The public names of each module. A module is imported when one of its names is first used.

So a program only loads what it uses: a health check, which runs every few seconds, imports neither Trio nor QUIC.
"""


def _publish(module: object, names: tuple[str, ...]) -> None:
    """Export names of a module from this package, and show the public path in tracebacks and reprs."""
    for name in names:
        if hasattr(module, name):  # False while another thread is importing the module
            globals()[name] = value = getattr(module, name)
            value.__module__ = __name__


@contextmanager
def _collector_paused() -> Iterator[None]:
    """Pause the garbage collector, which takes a fifth of an import's time and finds nothing to free."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


if not TYPE_CHECKING:  # type checkers would otherwise accept any attribute of rpcnet

    def __getattr__(name: str) -> object:
        home = next((home for home, names in _HOMES.items() if name == home or name in names), None)
        if home is None:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        with _collector_paused():
            module = importlib.import_module(f"{__name__}.{home}")
        for each, names in _HOMES.items():  # names of modules that were imported along with it
            _publish(sys.modules.get(f"{__name__}.{each}"), names)
        return globals()[name] if name in _HOMES[home] else module  # a module, as in `rpcnet.errors`


def __dir__() -> list[str]:
    return __all__


class _Facade(ModuleType):
    """The type of this module. It keeps the import of ``service.py`` from replacing the decorator ``service``."""

    def __setattr__(self, name: str, value: object) -> None:
        if name != "service" or not isinstance(value, ModuleType):
            super().__setattr__(name, value)


sys.modules[__name__].__class__ = _Facade
