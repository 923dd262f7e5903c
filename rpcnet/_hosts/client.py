"""A client whose workers are the hosts that it starts.

The rules of this file:

* Each host is a cluster of one node. The client follows all of them, and keeps their records in one registry.
* The client opens when every host has started or failed. One that has failed by then is left out for good. One that is
  lost later is started again, with exponential backoff, for as long as the client is open.
* Only a few connections of ssh are opened concurrently, because an sshd, such as that of a jump host, drops some once
  ten have not logged in yet (``MaxStartups``).
"""

from __future__ import annotations

import functools
import logging
import os
import sys
import textwrap
from collections.abc import AsyncGenerator, Iterable
from contextlib import ExitStack, asynccontextmanager
from random import Random
from typing import TYPE_CHECKING, NoReturn, cast

import attrs
import trio

from rpcnet._assembly.client import ClientAssembly
from rpcnet._assembly.lifetime import serving
from rpcnet._assembly.local_pool import LocalPool
from rpcnet._builtin.cluster import Cluster
from rpcnet._clients.demand import UnseenDemand
from rpcnet._clients.one_peer import OnePeer, OnePeerCaller
from rpcnet._clients.registries import NodeRegistry
from rpcnet._clients.stubs import make_stub
from rpcnet._clients.targets import Target
from rpcnet._core.balancing.resilience import RetryPolicy
from rpcnet._core.registry.following import ClusterReport, FollowedCluster, NodeEntry, ReportKind
from rpcnet._handlers.processes.logs import log_levels
from rpcnet._net.addresses import format_address
from rpcnet._net.client_ports import ClientPorts
from rpcnet._net.environment import current_environment
from rpcnet._net.security.identity import Security, export_security
from rpcnet._tasks.bus import Bus
from rpcnet._tasks.channels.subscriptions import SubscriptionHub
from rpcnet._util.log_text import on_one_line
from rpcnet._util.randomness import child
from rpcnet.client import ClusterClient
from rpcnet.config import RpcConfig, SupervisionConfig
from rpcnet.errors import ConfigError, NodeCrashed, RpcNetError
from rpcnet.events import NodeState
from rpcnet.selectors import Selector

from . import packages
from .code import collect_code, own_module_files
from .host import Host, hosts_by_name, is_local
from .keeper.main import ABANDONED_AFTER
from .launcher import uses_ssh
from .plan import Plan
from .selection import checked_paths, find_project
from .session import HostLost, Session
from .tunnel import TunnelPort

if TYPE_CHECKING:
    from .mirror.rounds import Mirror

log = logging.getLogger("rpcnet.client")
_SILENCE_TIMEOUT = 30.0
"""Longer than in a cluster, because TCP survives an outage of seconds, and a lost host loses its running jobs."""
_CONCURRENT_LOGINS = 8
_EXECUTOR = "rpcnet.ext.futures."
"""Its service gets functions as bytecode, which belongs to one minor version of Python."""
_FIRST_PAUSE, _LONGEST_PAUSE = 1.0, 30.0


def make_plan(
    hosts: Iterable[str | Host],
    pool: LocalPool,
    security: Security,
    config: RpcConfig,
    *,
    workers: int | None,
    install: bool,
    include: Iterable[str | os.PathLike[str]],
    exclude: Iterable[str] = (),
    mirror: Mirror | None = None,
) -> Plan:
    """Check the arguments of ``start_workers`` that concern hosts, and read the program's code.

    Raises:
        ConfigError: an argument is wrong, there is too much code, or this is Windows.
    """
    named = hosts_by_name(hosts)
    paths = checked_paths("include", include, "['settings.toml', 'sql']")
    if not isinstance(cast("object", install), bool):
        raise ConfigError(f"install = {install!r}: must be True or False")
    exported = export_security(security)
    if sys.platform == "win32" or exported is None:
        raise ConfigError("hosts: a script on Windows cannot start them; use WSL")
    timeout = _SILENCE_TIMEOUT if config.silence_timeout == RpcConfig().silence_timeout else config.silence_timeout
    installs = install and not all(map(is_local, named.values()))
    project = find_project((), exclude) if mirror is None else mirror.project
    code = collect_code(paths, project)
    if code.modules_of_home and not project.exclude and not all(map(is_local, named.values())):
        log.warning(
            "the hosts get the modules of the whole home directory, such as %r (%d in all); give the script a "
            "directory of its own, or leave out other projects with exclude=",
            code.modules_of_home[0],
            len(code.modules_of_home),
        )
    return Plan(
        hosts=named,
        workers=workers,
        pool=pool,
        security=exported,
        config=attrs.evolve(
            config,
            # The session decides when a host is lost. QUIC must outlast a suspended script.
            idle_timeout=ABANDONED_AFTER,
            silence_timeout=ABANDONED_AFTER,
            connect_timeout=max(config.connect_timeout, _SILENCE_TIMEOUT),
        ),
        silence_timeout=timeout,
        log_levels=log_levels(),
        code=code,
        project=project,
        mirror=mirror,
        installation=packages.installation(own_module_files()) if installs else None,
        imported=frozenset(packages.imported_names()),
        needs_same_python=pool.app.startswith(_EXECUTOR),
    )


class HostsAssembly(ClientAssembly):
    """The settings and the parts of a client of hosts."""

    @asynccontextmanager
    async def start_hosts(self, plan: Plan) -> AsyncGenerator[ClusterClient, None]:
        """Start the hosts, and yield a client of those that have started.

        Raises:
            NodeCrashed: none has started.
        """
        environment = current_environment()
        self._rng = environment.rng()
        port, supervision = TunnelPort(), SupervisionConfig()
        endpoint = self._endpoint(port, environment, self._choose_name(), follows_cluster=True)
        bus, self._hub = Bus(supervision.inbox_size), SubscriptionHub(supervision.subscription_size)
        self._registry, self._demand = NodeRegistry(bus, self._hub), UnseenDemand()
        self._hub.thread = endpoint.pump.thread
        self.ports = hosts = _Hosts(endpoints=[endpoint], plan=plan, port=port, bus=bus, hub=self._hub, rng=self._rng)
        async with serving(hosts, hosts.enter):
            yield ClusterClient(self, retry=self._retry, middleware=self._middleware)


@attrs.define(eq=False)
class _HostState:
    name: str
    has_settled: trio.Event = attrs.field(factory=trio.Event)
    """Set when the first start has succeeded or failed."""
    node: NodeEntry | None = None
    """Its latest record; None if it has never started."""
    problem: str = ""
    """Why it does not run."""
    directory: str | None = None
    versions: dict[str, object] = attrs.field(factory=dict)


@attrs.define(eq=False, kw_only=True)
class _Hosts(ClientPorts):
    """The port of a client, and a task for each of its hosts."""

    plan: Plan
    port: TunnelPort
    bus: Bus
    hub: SubscriptionHub
    rng: Random
    _states: list[_HostState] = attrs.field(factory=list)
    _followed: FollowedCluster = attrs.field(factory=FollowedCluster)
    _logins: trio.Semaphore = attrs.field(factory=lambda: trio.Semaphore(_CONCURRENT_LOGINS))

    def start_more(self, nursery: trio.Nursery) -> None:
        """Start all hosts."""
        self.bus.post(self._followed.snapshot())
        self._states = [_HostState(name) for name in self.plan.hosts]
        for state in self._states:
            nursery.start_soon(self._keep_running, state, name=f"rpcnet host {state.name}")

    async def enter(self) -> None:
        """Wait until every host has started or failed, and report on them. A checkpoint.

        Raises:
            NodeCrashed: none has started.
        """
        for state in self._states:
            await state.has_settled.wait()
        failed = [f"{state.name} {state.problem}" for state in self._states if state.node is None]
        if len(failed) == len(self._states):
            raise NodeCrashed("no host has started:\n" + "\n".join(map(_indented, failed)))
        for problem in failed:
            log.warning("a host is left out: %s", _indented(problem))
        differing = [
            f"{state.name} has {', '.join(differences)}"
            for state in self._states
            if self.plan.installation is None
            and (differences := packages.differences(state.versions, self.plan.imported))
        ]
        if differing:
            remedy = "install=True gives the hosts the script's versions"
            log.warning("results may differ between machines, because %s; %s", "; ".join(differing), remedy)

    def close(self) -> None:
        """Close the port and end all subscriptions."""
        super().close()
        self.hub.close()

    async def _keep_running(self, state: _HostState) -> None:
        pause = _FIRST_PAUSE
        while True:
            began = trio.current_time()
            await self._run_once(state)
            if state.node is None:
                return
            pause = _FIRST_PAUSE if trio.current_time() > began + 2 * _LONGEST_PAUSE else pause
            await trio.sleep(pause * self.rng.uniform(0.5, 1))
            pause = min(2 * pause, _LONGEST_PAUSE)

    async def _run_once(self, state: _HostState) -> None:
        session, is_open = Session(self.plan, state.name, self.port, state.directory), False
        try:
            with ExitStack() as login:
                if uses_ssh(self.plan.hosts[state.name]):
                    await self._logins.acquire()
                    login.callback(self._logins.release)
                await session.open()
                is_open = True
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._follow, state, session)
                    await session.run(login.close)
        except* HostLost as group:
            self._lose(state, str(_first(group)))
        finally:
            if is_open:
                await session.close()
            state.directory = session.directory

    async def _follow(self, state: _HostState, session: Session) -> NoReturn:
        """Keep the record of a host's node up to date."""
        await session.is_ready.wait()
        address = format_address(session.address)
        caller = OnePeerCaller(
            self.endpoint, OnePeer(address, state.name), RetryPolicy(max_attempts=1), child(self.rng)
        )
        target = functools.partial(Target, where=Selector())
        cluster = cast("Cluster", make_stub(caller, Cluster, self.plan.config, target))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._ping, address, state.name)
            problem = "has stopped its node"
            try:
                async with cluster.watch() as reports:
                    async for report in reports:
                        await session.join_mirror()  # only now, because pings need the connection
                        for node in (each for each in report.nodes if each.name == state.name):
                            self._update(state, attrs.evolve(node, address=address), session)
            except RpcNetError as error:
                problem = f"has lost its node: {on_one_line(str(error))}"
            await trio.sleep(1)  # the keeper usually knows more
            raise HostLost(problem)

    async def _ping(self, address: str, name: str) -> None:
        """Make an idle node send something, by which its session knows that it lives."""
        while True:
            await trio.sleep(min(self.plan.silence_timeout / 4, 2))
            if (connection := self.endpoint.session(address, name)) is not None:
                connection.link.ping()

    def _update(self, state: _HostState, node: NodeEntry, session: Session) -> None:
        if state.problem and state.node is not None:
            log.warning("%s has started again", state.name)
            # The clock of the host may have gone back, and with it the boot id.
            self._apply(ClusterReport(ReportKind.CHANGE, [], forgotten=[state.node.id]), state)
        state.node, state.problem, state.versions = node, "", session.versions
        self._apply(ClusterReport(ReportKind.CHANGE, [node]), state)
        state.has_settled.set()

    def _lose(self, state: _HostState, problem: str) -> None:
        before, state.problem = state.problem, problem
        state.has_settled.set()
        if state.node is None or problem == before:
            return
        log.warning("a host is lost, and will be started again: %s", _indented(f"{state.name} {problem}"))
        if not before:
            failed = attrs.evolve(state.node, state=NodeState.FAILED)
            self._apply(ClusterReport(ReportKind.CHANGE, [failed], reason=problem), state)
            self.endpoint.cut(state.name, failed.boot_id, f"{state.name} {problem.splitlines()[0].rstrip(':')}")

    def _apply(self, report: ClusterReport, state: _HostState) -> None:
        events = self._followed.take(report, state.name, trio.current_time())
        self.bus.post(self._followed.snapshot())
        for event in events:
            self.hub.publish(event)


def _first(error: BaseException) -> BaseException:
    return _first(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error


def _indented(problem: str) -> str:
    return textwrap.indent(problem, "    ").lstrip()
