"""The client of a script with ``hosts=``: starts a node on each host, calls those nodes, and restarts lost hosts.

The *script* is the user's program, and a *host* is a machine on which it starts workers, usually through ssh. A *job*
is a call of those workers. With ``hosts=["m1", "m2"]``, this happens:

1. :func:`make_plan` checks the arguments, and collects what the hosts get.
2. :class:`_Hosts` starts one Trio task for each host. The task runs a ``Session``, which is one run of the ssh command.
   The host *greets* when Python runs there, and later reports that its node is ready.
3. The client connects to that node, and adds it to its *registry*, the list of the nodes that it can call.
4. If m1 is lost, its calls fail, and its task starts a new session.

A host has one of these states. An executor passes a *roster* (``roster.py``), in which it can read them::

    state         set by             when                                                  do jobs wait for the host?
    STARTING      start_more         the client begins to open                             yes
    LEFT_OUT      _lose              the first start has failed                            no
    RUNNING       _update            its node has sent a report                            yes
    RESTARTING    _lose              a running host is lost                                yes
    LOST          _check_patience    it is still away at `expected_until`, and has not     no
                                     greeted; its task goes on restarting it

The rules of this file:

* Each host is a cluster of one node. The client follows all these clusters, and merges their records in one registry.
* The client opens when at least one host runs, and every host with ``wait=True`` has either started or failed.
* A host whose first start fails is left out for good. A host that is lost later is started again, with exponential
  backoff, for as long as the client is open.
* Jobs wait for a lost host, because its new command may be waiting in the queue of a batch system such as Slurm. They
  wait for the longest ``start_timeout`` of all hosts, and at least as long as during an outage of a cluster.
"""

from __future__ import annotations

import functools
import logging
import os
import sys
import textwrap
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import ExitStack, asynccontextmanager
from random import Random
from typing import TYPE_CHECKING, NoReturn

import attrs
import trio

from rpcnet._assembly.client import ClientAssembly
from rpcnet._assembly.lifetime import serving
from rpcnet._assembly.local_pool import LocalPool
from rpcnet._builtin.cluster import Cluster
from rpcnet._clients.jobs import waiting
from rpcnet._clients.jobs.demand import UnseenDemand
from rpcnet._clients.one_peer import OnePeer, OnePeerCaller
from rpcnet._clients.registries import NodeRegistry
from rpcnet._clients.stubs import Stubs
from rpcnet._clients.targets import Target
from rpcnet._core.balancing.resilience import RetryPolicy
from rpcnet._core.registry.following import ClusterReport, FollowedCluster, NodeEntry, ReportKind
from rpcnet._net.addresses import format_address
from rpcnet._net.client_ports import ClientPorts
from rpcnet._net.environment import current_environment
from rpcnet._net.security.identity import Security, export_security
from rpcnet._processes import open_files
from rpcnet._processes.logs import log_levels
from rpcnet._tasks.bus import Bus
from rpcnet._tasks.channels.subscriptions import SubscriptionHub
from rpcnet._util.log_text import on_one_line
from rpcnet._util.randomness import child
from rpcnet.client import ClusterClient
from rpcnet.config import RpcConfig, SupervisionConfig
from rpcnet.errors import ConfigError, NodeCrashed, RpcNetError
from rpcnet.events import NodeState

from . import packages
from .code import collect_code, own_module_files
from .host import Host, hosts_by_name, is_local
from .keeper.environments import Installation
from .keeper.frames import digest_of_variable
from .keeper.main import ABANDONED_AFTER
from .launcher import uses_ssh
from .plan import Plan
from .roster import NAME_TAG, Entry, HostState, Roster
from .selection import checked_paths, find_project
from .session import HostLost, Session, VariablesDiffer
from .tunnel import TunnelPort
from .variables import Variables, hash_seed, initial_environment, named_in_program, set_by_program

if TYPE_CHECKING:
    from .mirror.rounds import Mirror

log = logging.getLogger("rpcnet.client")
_SILENCE_TIMEOUT = 30.0
"""Longer than in a cluster, because TCP survives an outage of seconds, and a lost host loses its running jobs."""
_CONCURRENT_LOGINS = 8
"""An sshd, such as that of a jump host, drops some connections once ten have not logged in yet (``MaxStartups``)."""
_NAME_AWAITED_AFTER = 5.0
"""Seconds after which a warning names the hosts that have not answered yet."""
_FIRST_PAUSE = 1.0
_LONGEST_PAUSE = 30.0


def make_plan(
    hosts: Iterable[str | Host],
    pool: LocalPool,
    security: Security,
    config: RpcConfig,
    *,
    workers: int | None,
    variables: Variables,
    install: bool | Sequence[str],
    include: Iterable[str | os.PathLike[str]],
    exclude: Iterable[str] = (),
    mirror: Mirror | None = None,
    roster: Roster | None = None,
    needs_same_python: bool = False,
) -> Plan:
    """Check the arguments of ``start_workers`` that concern hosts, and read the program's code.

    Raises:
        ConfigError: an argument is wrong, there is too much code, or this is Windows.
    """
    named = {name: _with_defaults(host, workers, variables) for name, host in hosts_by_name(hosts).items()}
    paths = checked_paths("include", include, "['settings.toml', 'sql']")
    exported = export_security(security)  # None for a subclass of `Security` that the application has defined.
    if sys.platform == "win32" or exported is None:
        raise ConfigError("hosts: a script on Windows cannot start them; use WSL")
    is_remote = not all(map(is_local, named.values()))
    installation = _installation(install, is_needed=is_remote)
    project = find_project((), exclude) if mirror is None else mirror.project
    code = collect_code(paths, project)
    # Only an executor has a roster. The workers of `start_workers` import the script, and so set its variables too.
    required = set_by_program(own_module_files(), initial_environment()) if is_remote and roster is not None else []
    return Plan(
        hosts=named,
        roster=roster,
        pool=pool,
        security=exported,
        config=attrs.evolve(
            config,
            # The session decides when a host is lost. QUIC must not give up first, even if the script is suspended.
            idle_timeout=ABANDONED_AFTER,
            silence_timeout=ABANDONED_AFTER,
            connect_timeout=max(config.connect_timeout, _SILENCE_TIMEOUT),
        ),
        silence_timeout=_silence_timeout(config),
        log_levels=log_levels(),
        code=code,
        project=project,
        mirror=mirror,
        installation=installation,
        imported=frozenset(packages.imported_names()),
        chosen_packages=packages.names_in(() if installation is None else installation.added),
        named_variables=named_in_program(own_module_files()) if is_remote else [],
        required_variables={name: digest_of_variable(name) for name in required},
        hash_seed=hash_seed(),
        needs_same_python=needs_same_python,
    )


def _silence_timeout(config: RpcConfig) -> float:
    """Return after how many seconds of silence a host is lost. Hosts have a longer default than a cluster."""
    is_default = config.silence_timeout == RpcConfig().silence_timeout
    return _SILENCE_TIMEOUT if is_default else config.silence_timeout


def _with_defaults(host: Host, workers: int | None, variables: Variables) -> Host:
    """Apply the client's ``workers`` and ``env`` to a host. A list in ``env`` implies a number of workers."""
    merged = Variables(variables.values, host.env)
    # The number of workers comes from the first of these that gives one: the host's `workers`, a list in the host's
    # `env`, the client's `workers`, and a list in the client's `env`.
    count = host.workers or Variables(host.env).workers or workers or merged.workers
    return attrs.evolve(host, workers=count, env=merged.values)


def _installation(install: object, *, is_needed: bool) -> Installation | None:
    """Check the argument ``install=``, and return what the hosts must install; None if they install nothing."""
    added = () if isinstance(install, bool) else install
    if not (isinstance(added, (list, tuple)) and all(isinstance(entry, str) for entry in added)):
        raise ConfigError(f"install = {install!r}: must be True or False, or a list such as ['torch==2.9.0']")
    if install is False or not is_needed:
        return None
    return packages.installation(own_module_files(), added)


class HostsAssembly(ClientAssembly):
    """The settings and the parts of a client of hosts."""

    @asynccontextmanager
    async def start_hosts(self, plan: Plan) -> AsyncGenerator[ClusterClient]:
        """Start the hosts, and yield a client of those that have started.

        Raises:
            NodeCrashed: none has started.
        """
        open_files.raise_limit(len(plan.hosts))  # a host needs fewer descriptors than a worker process
        environment = current_environment()
        # Build the parts of an ordinary cluster client, but on a port that sends its datagrams through the commands.
        self._rng = environment.rng()
        port = TunnelPort()
        supervision = SupervisionConfig()
        endpoint = self._endpoint(port, environment, self._choose_name(), follows_cluster=True)
        bus = Bus(supervision.inbox_size)
        self._hub = SubscriptionHub(supervision.subscription_size)
        self._registry = NodeRegistry(bus, self._hub)
        self._demand = UnseenDemand()
        self._hub.thread = endpoint.pump.thread
        self.ports = hosts = _Hosts(endpoints=[endpoint], plan=plan, port=port, bus=bus, hub=self._hub, rng=self._rng)
        # `serving` starts the tasks, also those of `hosts.start_more`, and awaits `hosts.enter` before the block.
        async with serving(hosts, hosts.enter):
            client = ClusterClient(self, retry=self._retry, middleware=self._middleware)
            # A call that finds no worker asks this function whether it should wait for one.
            client._caller.waiting.expects_workers = hosts.expects_workers  # noqa: SLF001 - private only for users
            yield client


@attrs.define(eq=False)
class _Record:
    """What the client knows about one host."""

    name: str
    state: HostState = HostState.STARTING
    session: Session | None = None
    """Set while the host's command runs."""
    expected_until: float = 0.0
    """Until when jobs wait for the host after it was lost."""
    node: NodeEntry | None = None
    """The latest record of its node. It stays when the host is lost, so None means that the host has never started."""
    problem: str = ""
    """Why the host does not run, as the rest of a sentence that begins with its name; empty unless it has failed."""
    needs_variables: bool = False
    """Whether that problem is a variable which the script has set. Only the user can solve that."""
    directory: str | None = None
    """The temporary directory of its last run, which the next run cleans up."""
    versions: dict[str, object] = attrs.field(factory=dict)
    """The versions of the host's packages, by name."""
    missing_variables: list[str] = attrs.field(factory=list)
    """The environment variables that the program names and the script has, but the host lacks."""

    @property
    def described(self) -> str:
        """The name of the host and its problem, for a message."""
        return _indented(f"{self.name} {self.problem}")


@attrs.define(eq=False, kw_only=True)
class _Hosts(ClientPorts):
    """Runs the hosts of a client, each in its own task, and carries the client's datagrams to them."""

    plan: Plan
    port: TunnelPort
    bus: Bus
    hub: SubscriptionHub
    rng: Random
    _records: list[_Record] = attrs.field(factory=list)
    _changes: trio.lowlevel.ParkingLot = attrs.field(factory=trio.lowlevel.ParkingLot)
    """Where :meth:`enter` waits for a host to change its state."""
    _is_open: bool = False
    """Whether :meth:`enter` has finished, which reports on all first starts so far. ``_move`` reports on later ones."""
    _followed: FollowedCluster = attrs.field(factory=FollowedCluster)
    """The merged records of the nodes of all hosts."""
    _logins: trio.Semaphore = attrs.field(factory=lambda: trio.Semaphore(_CONCURRENT_LOGINS))
    """Limits the ssh commands that have started, but whose hosts have not greeted yet."""

    def start_more(self, nursery: trio.Nursery) -> None:
        """Start all hosts."""
        self.bus.post(self._followed.snapshot())  # The registry reads its snapshots from the bus. The first is empty.
        self._records = [_Record(name) for name in self.plan.hosts]
        for host in self._records:
            self._move(host, HostState.STARTING)  # The state does not change, but this enters the host in the roster.
            nursery.start_soon(self._keep_running, host, name=f"rpcnet host {host.name}")

    async def enter(self) -> None:
        """Wait for the hosts that the client needs to open, and report on them.

        Raises:
            ConfigError: a host lacks a variable that the script has set.
            NodeCrashed: none has started.
        """
        with trio.move_on_after(_NAME_AWAITED_AFTER):
            await self._wait_for_hosts()
        # If that has taken long, tell the user which hosts are silent, and go on waiting.
        unanswered = [
            _indented(f"{host.name}\n{host.session.last_words()}").strip()
            for host in self._awaited()
            if host.session is not None and not host.session.has_greeted
        ]
        if unanswered:
            # `Host(wait=False)` is only worth suggesting if there are other hosts, and if an awaited host lacks it.
            may_skip = len(self._records) > 1 and any(self.plan.hosts[host.name].wait for host in self._awaited())
            remedy = "; with Host(wait=False), the others begin without them" if may_skip else ""
            log.warning("waiting for hosts that have not answered yet%s: %s", remedy, "\n".join(unanswered))
        await self._wait_for_hosts()
        for host in self._records:
            if host.needs_variables:
                raise ConfigError(host.described)
        if all(host.node is None for host in self._records):
            raise NodeCrashed("no host has started:\n" + "\n".join(host.described for host in self._records))
        self._is_open = True
        self._report_starts(self._records)

    async def _wait_for_hosts(self) -> None:
        while self._awaited():
            await self._changes.park()

    def _awaited(self) -> list[_Record]:
        """Return the starting hosts that keep the client from opening.

        These are the hosts with ``wait=True``. If none of them is starting, the client still needs one started host.
        """
        starting = [host for host in self._records if host.state is HostState.STARTING]
        needed = [host for host in starting if self.plan.hosts[host.name].wait]
        if needed or any(host.node is not None for host in self._records):
            return needed
        return starting  # No host has started yet, so any of these may be the first.

    def _report_starts(self, hosts: list[_Record]) -> None:
        """Warn of the hosts that have failed to start, or that differ from the script's machine."""
        plan = self.plan
        differing = []
        lacking = []
        for host in hosts:
            if host.state is HostState.LEFT_OUT:
                log.warning("a host is left out: %s", host.described)
            elif host.state is not HostState.STARTING:
                versions = {
                    name: version for name, version in host.versions.items() if name not in plan.chosen_packages
                }
                if differences := packages.differences(versions, plan.imported):
                    differing.append(f"{host.name} has {', '.join(differences)}")
                if host.missing_variables:
                    lacking.append(f"{host.name} lacks {', '.join(host.missing_variables)}")
        if differing:
            if plan.installation is None:
                remedy = "install=True gives the hosts the script's versions"
            else:
                remedy = "choose the versions with install=[...]"
            log.warning("results may differ between machines, because %s; %s", "; ".join(differing), remedy)
        if lacking:
            text = "the program names environment variables that the script has, but %s; if jobs need them, pass env="
            log.warning(text, "; ".join(lacking))

    def expects_workers(self, target: Target) -> bool:
        """Return whether a call should wait for a worker, because a host that matches its tags runs or is expected.

        With a roster, only running hosts count, because the executor that owns the roster waits for the others itself.
        """
        return any(
            target.where.matches(self._tags_of(host))
            for host in self._records
            if host.state is HostState.RUNNING or (host.state.is_expected and self.plan.roster is None)
        )

    def _tags_of(self, host: _Record) -> dict[str, str]:
        """Return the tags of a host. With a roster they include its name, so that an executor can choose the host."""
        tags = self.plan.hosts[host.name].tags if host.node is None else host.node.tags
        return dict(tags) if self.plan.roster is None else {**tags, NAME_TAG: host.name}

    def _move(self, host: _Record, state: HostState) -> None:
        """Change the state of a host, and publish it."""
        before = host.state
        host.state = state
        if self.plan.roster is not None:
            self.plan.roster.update(host.name, Entry(state, None if host.node is None else host.node.boot_id))
        if state is not before:
            log.debug("%s is %s", host.name, state)
            self._changes.unpark_all()
            if before is HostState.STARTING and self._is_open:
                self._report_starts([host])

    def close(self) -> None:
        """Close the port and end all subscriptions."""
        super().close()
        self.hub.close()

    async def _keep_running(self, host: _Record) -> None:
        """Run a host again whenever it is lost, with exponential backoff."""
        pause = _FIRST_PAUSE
        while True:
            began = trio.current_time()
            await self._run_once(host)
            # A timer calls `_check_patience` only once, at `expected_until`, and spares a host that has greeted. The
            # run that has just ended may have been spared in that way, so check again.
            self._check_patience(host)
            if host.node is None:
                return  # It has never started, so it is left out.
            if trio.current_time() > began + 2 * _LONGEST_PAUSE:
                pause = _FIRST_PAUSE  # It has run for a while.
            await trio.sleep(pause * self.rng.uniform(0.5, 1))
            pause = min(2 * pause, _LONGEST_PAUSE)

    async def _run_once(self, host: _Record) -> None:
        """Run one session of a host, until the host is lost.

        ``Session.run`` and :meth:`_follow` run side by side. Either task reports the loss by raising ``HostLost``.
        """
        session = Session(self.plan, host.name, self.port, host.directory)
        try:
            with ExitStack() as login:
                if uses_ssh(self.plan.hosts[host.name]):
                    await self._logins.acquire()
                    login.callback(self._logins.release)
                await session.open()
                host.session = session
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._follow, host, session)
                    await session.run(login.close)  # When the host greets, `login.close` releases the semaphore.
        except* HostLost as group:
            host.needs_variables = isinstance(_first(group), VariablesDiffer)
            self._lose(host, str(_first(group)))
        finally:
            if host.session is not None:
                host.session = None
                await session.close()
            host.directory = session.directory

    async def _follow(self, host: _Record, session: Session) -> NoReturn:
        """Keep the record of a host's node up to date.

        This watches the node's built-in service ``Cluster``, and raises ``HostLost`` when that stream ends.
        """
        await session.is_ready.wait()
        address = format_address(session.address)
        caller = OnePeerCaller(self.endpoint, OnePeer(address, host.name), RetryPolicy(max_attempts=1), child(self.rng))
        cluster = Stubs(caller, self.plan.config).make(Cluster)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._ping, address, host.name)
            problem = "has stopped its node"
            try:
                async with cluster.watch() as reports:
                    async for report in reports:
                        # Send the *mirrored* files, the script's files of which hosts keep copies. That may take long,
                        # and only the pings keep the host from seeming silent meanwhile. So the transfer waits for the
                        # first report, which shows that the connection for the pings works.
                        await session.join_mirror()
                        for node in report.nodes:
                            if node.name == host.name:
                                # The client reaches the node at the address of its tunnel, not at the node's own.
                                self._update(host, attrs.evolve(node, address=address), session)
            except RpcNetError as error:
                problem = f"has lost its node: {on_one_line(str(error))}"
            # The session usually learns a better reason from the host, and raises `HostLost` with it, which cancels
            # this task. Give it a second for that.
            await trio.sleep(1)
            raise HostLost(problem)

    async def _ping(self, address: str, name: str) -> None:
        """Ping a node regularly. Its answers show the session that the node lives, even while it is idle."""
        while True:
            await trio.sleep(min(self.plan.silence_timeout / 4, 2))
            if (connection := self.endpoint.session(address, name)) is not None:
                connection.link.ping()

    def _update(self, host: _Record, node: NodeEntry, session: Session) -> None:
        """Take a new record of a host's node, which shows that the host runs."""
        if host.problem and host.node is not None:  # This is the first report after a loss.
            log.warning("%s has started again", host.name)
            # The registry expects a restarted node to have a higher boot id. But the boot id comes from the host's
            # clock, which may have gone back. So forget the old record first.
            self._apply(ClusterReport(ReportKind.CHANGE, [], forgotten=[host.node.id]), host)
        host.node = node  # `_tags_of` reads it below, where the record gets its final tags.
        host.problem = ""
        host.versions = session.versions
        host.missing_variables = session.missing_variables
        host.node = attrs.evolve(node, tags=self._tags_of(host))
        self._apply(ClusterReport(ReportKind.CHANGE, [host.node]), host)
        self._move(host, HostState.RUNNING)

    def _check_patience(self, host: _Record) -> None:
        """Move a host from ``RESTARTING`` to ``LOST`` if jobs have waited long enough for it.

        A host that has greeted is spared, because it is already preparing and starting its node.
        """
        has_answered = host.session is not None and host.session.has_greeted
        if host.state is HostState.RESTARTING and trio.current_time() >= host.expected_until and not has_answered:
            self._move(host, HostState.LOST)

    def _lose(self, host: _Record, problem: str) -> None:
        """Record that a session has failed.

        There are three cases:

        * The host has never started. It is left out.
        * The host was running. Its calls fail, and jobs begin to wait for its restart.
        * The host was already away, so a restart has failed. Only its problem changes.
        """
        previous_problem = host.problem
        host.problem = problem
        if host.node is None:
            self._move(host, HostState.LEFT_OUT)
            return
        if problem != previous_problem:  # A restart that fails in the same way is not logged again.
            log.warning("a host is lost, and will be started again: %s", host.described)
        if host.state is HostState.RUNNING:
            patience = max(waiting.OUTAGE_TIMEOUT, *(settings.start_timeout for settings in self.plan.hosts.values()))
            host.expected_until = trio.current_time() + patience
            self.endpoint.expiries.add(host.expected_until, functools.partial(self._check_patience, host))
            self._move(host, HostState.RESTARTING)
            failed = attrs.evolve(host.node, state=NodeState.FAILED)
            self._apply(ClusterReport(ReportKind.CHANGE, [failed], reason=problem), host)
            # Close the connections with the node, which fails their calls with the first line of the problem.
            self.endpoint.cut(host.name, failed.boot_id, f"{host.name} {problem.splitlines()[0].rstrip(':')}")

    def _apply(self, report: ClusterReport, host: _Record) -> None:
        """Apply a report about a node to the client's registry, and publish the resulting events."""
        events = self._followed.take(report, host.name, trio.current_time())
        self.bus.post(self._followed.snapshot())
        for event in events:
            self.hub.publish(event)


def _first(error: BaseException) -> BaseException:
    """Return the first exception in a possibly nested group."""
    return _first(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error


def _indented(problem: str) -> str:
    return textwrap.indent(problem, "    ").lstrip()
