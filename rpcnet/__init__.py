"""rpcnet serves Python classes on many processes and machines, and lets other programs call their methods.

Calls have types, deadlines and failover. Nodes find each other by gossip and talk over encrypted QUIC, so there is no
broker, head node or generated code. Services and callers can be blocking code, asyncio or Trio.

A class is a service. ``rpcnet run greeter:Greeter`` serves this one, from the file ``greeter.py``:

    import rpcnet

    @rpcnet.service
    class Greeter:
        @rpcnet.rpc
        def hello(self, name: str) -> str:
            return f"Hello, {name}!"

Calling a method of its stub calls a node that serves it:

    import rpcnet.ext.sync
    from greeter import Greeter

    greeter = rpcnet.ext.sync.connect_cluster(["127.0.0.1:7946"]).stub(Greeter, timeout=30)
    print(greeter.hello("world"))

Deadlines and cancellation propagate to the handler. A call that fails raises one :class:`RpcNetError`. A program is a
member of the cluster inside the block ``async with rpcnet.Node(...)`` in Trio, or ``rpcnet.ext.asyncio.Node(...)`` in
asyncio.
"""

import importlib
import sys
from types import ModuleType
from typing import TYPE_CHECKING

__version__: str
"""Imported on first use, like the other names."""

if TYPE_CHECKING:  # for type checkers and editors; at run time, _HOMES lists the same names
    # isort: off
    from ._builtin.admin_contract import (
        Admin as Admin,
        EventReport as EventReport,
        KeyRings as KeyRings,
        MemberReport as MemberReport,
        MethodReport as MethodReport,
        NodeReport as NodeReport,
        QueryReport as QueryReport,
        RttReport as RttReport,
    )
    from ._handlers.call_listing import CallListing as CallListing, CallReport as CallReport
    from ._builtin.broadcaster import QueryAnswers as QueryAnswers
    from ._builtin.keys import (
        ClusterKeys as ClusterKeys,
        KeyReport as KeyReport,
        KeyUse as KeyUse,
        NodeKeys as NodeKeys,
    )
    from ._clients.middleware import ClientAttempt as ClientAttempt, ClientCall as ClientCall
    from ._clients.nursery import ClusterNursery as ClusterNursery, RemoteTask as RemoteTask
    from ._clients.registries import NodeRegistry as NodeRegistry, WorkerRegistry as WorkerRegistry
    from ._clients.scatter.scatter import ScatterResults as ScatterResults, scatter as scatter
    from ._core.balancing.affinity import ConsistentHash as ConsistentHash
    from ._core.balancing.balancing import (
        LeastConnections as LeastConnections,
        LoadBalancingStrategy as LoadBalancingStrategy,
        Random as Random,
        RoundRobin as RoundRobin,
        WorkerView as WorkerView,
    )
    from ._core.balancing.breaker import CircuitBreaker as CircuitBreaker
    from ._core.balancing.hedging import HedgePolicy as HedgePolicy
    from ._core.scheduling.load_limit import LoadLimit as LoadLimit
    from ._core.balancing.resilience import RetryPolicy as RetryPolicy
    from ._core.balancing.strategies import (
        LatencyAware as LatencyAware,
        PowerOfTwoChoices as PowerOfTwoChoices,
        PreferZone as PreferZone,
        Weighted as Weighted,
    )
    from ._core.balancing.warm_policy import WarmPolicy as WarmPolicy
    from ._core.builtin_contracts import (
        Health as Health,
        HealthStatus as HealthStatus,
        KeyInfo as KeyInfo,
        KeyListing as KeyListing,
        Keys as Keys,
        Reflection as Reflection,
        ServiceSummary as ServiceSummary,
    )
    from ._core.detector.accrual import PhiAccrualDetector as PhiAccrualDetector
    from ._net.security.identity import Security as Security
    from ._net.seeds.seed_sources import SeedSource as SeedSource
    from ._services.alarms import alarm as alarm
    from ._services.around import around_calls as around_calls
    from ._services.batched import batched as batched
    from ._services.loaded import LoadedValue as LoadedValue, loaded as loaded
    from ._services.periodic import periodic as periodic
    from ._services.stored import StoredValue as StoredValue, stored as stored, together as together
    from ._types.registration import register_type as register_type
    from ._util.context import detached as detached
    from ._util.logs import LogFields as LogFields
    from ._middleware.hooks import hook as hook
    from ._middleware.middleware import Call as Call, Middleware as Middleware, Proceed as Proceed
    from .call import Peer as Peer, ServerCall as ServerCall, current_call as current_call, current_node as current_node
    from .client import ClusterClient as ClusterClient
    from .cluster_connection import connect_cluster as connect_cluster
    from .config import (
        DetectorConfig as DetectorConfig,
        GossipConfig as GossipConfig,
        NodeConfig as NodeConfig,
        PartitionConfig as PartitionConfig,
        RpcConfig as RpcConfig,
        SupervisionConfig as SupervisionConfig,
    )
    from .connection import Connection as Connection, connect as connect
    from .errors import (
        Aborted as Aborted,
        AlreadyExists as AlreadyExists,
        ApplicationError as ApplicationError,
        CallCancelled as CallCancelled,
        ConfigError as ConfigError,
        DataLoss as DataLoss,
        DeadlineExceeded as DeadlineExceeded,
        FailedPrecondition as FailedPrecondition,
        Hop as Hop,
        Internal as Internal,
        InvalidArgument as InvalidArgument,
        JoinError as JoinError,
        NameConflict as NameConflict,
        NodeCrashed as NodeCrashed,
        NotFound as NotFound,
        NoWorkers as NoWorkers,
        OutOfRange as OutOfRange,
        PermissionDenied as PermissionDenied,
        ProtocolError as ProtocolError,
        ResourceExhausted as ResourceExhausted,
        RpcNetError as RpcNetError,
        SecurityError as SecurityError,
        Status as Status,
        StatusError as StatusError,
        Unauthenticated as Unauthenticated,
        Unavailable as Unavailable,
        Unimplemented as Unimplemented,
        Unknown as Unknown,
        VersionMismatch as VersionMismatch,
    )
    from .events import (
        ClusterEvent as ClusterEvent,
        EventsDropped as EventsDropped,
        LinkDegraded as LinkDegraded,
        LocalDegraded as LocalDegraded,
        NameConflictDetected as NameConflictDetected,
        NodeEvent as NodeEvent,
        NodeFailed as NodeFailed,
        NodeInfo as NodeInfo,
        NodeJoined as NodeJoined,
        NodeLeft as NodeLeft,
        NodeReaped as NodeReaped,
        NodeRecovered as NodeRecovered,
        NodeReplaced as NodeReplaced,
        NodeState as NodeState,
        NodeSuspected as NodeSuspected,
        NodeUpdated as NodeUpdated,
        PartitionDetected as PartitionDetected,
        PartitionHealed as PartitionHealed,
        PartitionStatus as PartitionStatus,
        PartitionSuspected as PartitionSuspected,
        QueryReceived as QueryReceived,
        SelfIsolated as SelfIsolated,
        UserEvent as UserEvent,
        WritableChanged as WritableChanged,
    )
    from .files import partial_size as partial_size, read_file as read_file, save_file as save_file
    from .node import Node as Node
    from .processes import ProcessPool as ProcessPool, ProcessStatistics as ProcessStatistics
    from .quorum import (
        KeepMajority as KeepMajority,
        KeepOldest as KeepOldest,
        LeaseQuorum as LeaseQuorum,
        QuorumStrategy as QuorumStrategy,
        StaticQuorum as StaticQuorum,
    )
    from .server import Server as Server
    from .services import rpc as rpc, service as service
    from .slow_calls import LogSlowCalls as LogSlowCalls
    from .views import (
        ClusterHealth as ClusterHealth,
        ClusterMembership as ClusterMembership,
        PartitionView as PartitionView,
    )

if hasattr(sys, "get_lazy_imports") and sys.get_lazy_imports() == "all":
    importlib.import_module(f"{__name__}._util.eager_imports").keep_own_imports_eager()

_HOMES: dict[str, tuple[str, ...]] = {
    "_builtin.broadcaster": ("QueryAnswers",),
    "_builtin.keys": ("ClusterKeys", "KeyReport", "KeyUse", "NodeKeys"),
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
    "_handlers.call_listing": ("CallListing", "CallReport"),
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
    "_clients.registries": ("NodeRegistry", "WorkerRegistry"),
    "_clients.scatter.scatter": ("ScatterResults", "scatter"),
    "_services.alarms": ("alarm",),
    "_services.around": ("around_calls",),
    "_services.batched": ("batched",),
    "_services.loaded": ("LoadedValue", "loaded"),
    "_services.periodic": ("periodic",),
    "_services.stored": ("StoredValue", "stored", "together"),
    "_types.registration": ("register_type",),
    "_util.context": ("detached",),
    "_core.detector.accrual": ("PhiAccrualDetector",),
    "_core.balancing.affinity": ("ConsistentHash",),
    "_core.balancing.balancing": ("LeastConnections", "LoadBalancingStrategy", "Random", "RoundRobin", "WorkerView"),
    "_core.balancing.breaker": ("CircuitBreaker",),
    "_core.balancing.hedging": ("HedgePolicy",),
    "_core.scheduling.load_limit": ("LoadLimit",),
    "_core.balancing.resilience": ("RetryPolicy",),
    "_core.balancing.strategies": ("LatencyAware", "PowerOfTwoChoices", "PreferZone", "Weighted"),
    "_core.balancing.warm_policy": ("WarmPolicy",),
    "_util.logs": ("LogFields",),
    "_middleware.hooks": ("hook",),
    "_middleware.middleware": ("Call", "Middleware", "Proceed"),
    "_net.security.identity": ("Security",),
    "_net.seeds.seed_sources": ("SeedSource",),
    "call": ("Peer", "ServerCall", "current_call", "current_node"),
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
    "ext": (),
    "files": ("partial_size", "read_file", "save_file"),
    "node": ("Node",),
    "processes": ("ProcessPool", "ProcessStatistics"),
    "quorum": ("KeepMajority", "KeepOldest", "LeaseQuorum", "QuorumStrategy", "StaticQuorum"),
    "selectors": (),
    "server": ("Server",),
    "services": ("rpc", "service"),
    "slow_calls": ("LogSlowCalls",),
    "views": ("ClusterHealth", "ClusterMembership", "PartitionView"),
}
"""The public names of each module. A module is imported when one of its names is first used.

So a program only loads what it uses: a health check, which runs every few seconds, imports neither Trio nor QUIC.

No module may have the name of a public function, because ``lazy from rpcnet import NAME`` would prefer the module.
"""


def _publish(module: object, names: tuple[str, ...]) -> None:
    """Export names of a module from this package, and show the public path in tracebacks and reprs."""
    for name in names:
        if hasattr(module, name):  # False while another thread is importing the module
            globals()[name] = value = getattr(module, name)
            value.__module__ = __name__  # For example, `rpcnet.errors.NotFound` then appears as `rpcnet.NotFound`.


def _load(home: str) -> ModuleType:
    """Import the module of this package that is called ``home``, and return it.

    The import may load other modules too, so the public names of all loaded modules are exported afterwards.
    """
    from ._util.collector import importing  # noqa: PLC0415 - `import rpcnet` loads no other module

    path = f"{__name__}.{home}"
    if path in sys.modules:
        # Every `Node(...)` comes here. `importing` resets the collector's counters, so a process that often creates
        # nodes would never have a full collection.
        module = importlib.import_module(path)  # This waits if another thread is still importing the module.
    else:
        with importing():
            module = importlib.import_module(path)
    for module_name, names in _HOMES.items():
        _publish(sys.modules.get(f"{__name__}.{module_name}"), names)
    return module


if not TYPE_CHECKING:  # type checkers would otherwise accept any attribute of rpcnet
    __all__ = sorted(name for names in _HOMES.values() for name in names)  # noqa: PLE0605 - a list

    def __dir__() -> list[str]:
        return __all__

    def __getattr__(name: str) -> object:
        if name == "__version__":
            return importlib.import_module(f"{__name__}._version").__version__
        # The name may be a public name, or the name of a module, as in `rpcnet.errors`.
        home = next((home for home, names in _HOMES.items() if name == home or name in names), None)
        if home is None:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        module = _load(home)
        return globals()[name] if name in _HOMES[home] else module
