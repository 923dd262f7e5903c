"""Keeps the list of members up to date in a client that is not a member of the cluster.

Such a client takes no part in gossip. Instead, it *follows* one node at a time: it calls ``Cluster.watch`` there (see
``cluster.py``), and receives that node's complete list of members, and then every change.

The main loop works in *rounds*. A round tries a list of *routes*, which are addresses to dial, and follows the first
node that answers, for as long as that works. Then the next round begins. For example:

1. The first round only has the *seeds*, the addresses that the user has configured. Node A answers, and lists the
   members A, B and C.
2. A shuts down, and so ends the stream. The client keeps its list of members, so calls continue in the meantime.
3. The second round tries the members that were alive, in random order, and then the seeds. B answers, and its list
   replaces the old one.

The start of the client has three states. ``enter`` waits until the first state is over::

    state                               `_is_start_decided`     `_has_begun`
    the first round is trying seeds     unset                   False
    the first round has failed          set                     False
    any round has followed a node       set                     True

The rules of this file:

* The client only gives up if its very first round fails, and it was not told to join in the background.
* If a round has found no node to follow, or has ended quickly, the next round waits with exponential backoff. Meanwhile
  the sources of the seeds, such as DNS, are queried again.
* The followed node may be on the minority side of a partition. So if it has lost most members, the client looks for a
  node that sees more of them; see ``_find_larger_side``.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Sequence
from contextlib import suppress
from random import Random

import attrs
import trio
from trio.lowlevel import enable_ki_protection

from rpcnet._clients.jobs.demand import REPORT_INTERVAL, UnseenDemand
from rpcnet._clients.one_peer import OnePeer, OnePeerCaller
from rpcnet._clients.stubs import Stubs
from rpcnet._core.balancing.load_estimator import NO_REPORTS, ReportedLoads
from rpcnet._core.balancing.redialling import DialKey, Redialling
from rpcnet._core.balancing.resilience import RetryPolicy
from rpcnet._core.registry.following import ClusterReport, FollowedCluster, ReportKind
from rpcnet._net.client_ports import ClientPorts, Route, first_to_answer
from rpcnet._net.environment import clean_context
from rpcnet._net.seeds.seeds import SeedBook
from rpcnet._tasks.bus import Bus
from rpcnet._tasks.channels.subscriptions import SubscriptionHub
from rpcnet._util.randomness import child
from rpcnet.config import RpcConfig
from rpcnet.errors import JoinError, RpcNetError, Unavailable
from rpcnet.events import ClusterEvent, NodeFailed, NodeLeft, NodeReplaced, NodeState, NodeSuspected

from .cluster import Cluster

log = logging.getLogger("rpcnet.client")
_ONCE = RetryPolicy(max_attempts=1)
_MIN_FOLLOWED = 1.0
"""The minimum number of seconds that a node must have been followed for the next round to start immediately."""
# The pauses between rounds come from `Redialling`, a class that was made to compute a backoff for each failing address.
# Here there is only one backoff, so these two values stand in for the address and for its error.
_ROUNDS: DialKey = ("", None)
_NONE_FOLLOWED = Unavailable("no node could be followed")
_ASK_INTERVAL = 30.0
"""Seconds between two queries of the seed sources, plus or minus a fifth."""
_LOST_ASKED = 3
"""How many of the lost members are asked at a time whether they see more nodes than the followed node."""
# The first and the longest pause between two such attempts to find a larger side, in seconds.
_FIRST_SEARCH_PAUSE = 1.0
_LONGEST_SEARCH_PAUSE = 60.0
_ANSWER_TIMEOUT = 1.0
"""Seconds that a round waits for the seed sources after its pause. A later answer is used by the next round."""


@attrs.define(eq=False, kw_only=True)
class ClusterFollower(ClientPorts):
    """The ports of a client, and the tasks that keep its *registry* up to date, which is its list of members.

    The base class has ``endpoints``: the UDP ports with their connections. There may be one for IPv4 and one for IPv6,
    until ``keep_only`` chooses between them. ``endpoint`` is the endpoint in use.
    """

    book: SeedBook
    """The sources of the seeds, which are queried again periodically, and after each failed round."""
    seeds: Sequence[Route]
    """The routes to the latest addresses of the seeds."""
    answers: dict[str, str]
    """Why each seed could not be followed in the first round, by its address."""
    keeps_trying: Sequence[str] | None = None
    """What the client does if the first round fails:

    * None: it gives up, and ``enter`` raises ``JoinError``.
    * A list of addresses, even an empty list: it joins in the background, with these addresses as its seeds.
    """
    begins_after: trio.Event | None = None
    """No seed is tried before this event is set. A worker process uses this to wait for its node."""
    config: RpcConfig
    rng: Random
    bus: Bus
    """Holds the latest snapshot of the registry and the members' loads, for the rest of the client to read."""
    hub: SubscriptionHub
    """The application's subscriptions to events."""
    demand: UnseenDemand
    """Counts the calls that wait in this client and that no server knows of. They are reported to the followed node."""
    _node: Cluster | None = None
    """A stub for the node that is being followed, or was followed last."""
    _is_reporting: bool = False
    """Whether the task that reports the waiting calls is running."""
    _followed: FollowedCluster = attrs.field(factory=FollowedCluster)
    """The state machine that turns the node's reports into snapshots and events."""
    _rounds: Redialling = attrs.field(init=False)
    """Computes the pause after a failed round."""
    _is_start_decided: trio.Event = attrs.field(factory=trio.Event)
    """Set when a node is followed for the first time, or when the first round has failed."""
    _query_requested: trio.Event = attrs.field(factory=trio.Event)
    """Set by ``_pause`` to ask for an early query of the seed sources."""
    _query_finished: trio.Event = attrs.field(factory=trio.Event)
    """Set by ``_query_sources`` when the requested query has finished."""
    _has_begun: bool = False
    """Whether any node has ever sent its complete state."""
    _is_closing: bool = False
    _followed_since: float = 0.0
    """When the followed node last sent its complete state."""
    _followed_until: float = 0.0
    """When the last round that followed a node ended."""
    _unreachable_since: float | None = None
    """The value of ``_followed_until`` once a later round has tried every route in vain; otherwise None."""
    _has_lost_node: trio.Event = attrs.field(factory=trio.Event)
    """Set when the followed node reports that it suspects a member, or that a member has failed."""
    _larger_side: Sequence[Route] = ()
    """The route to a node that sees more members than the followed node, if one was found; otherwise empty."""

    def __attrs_post_init__(self) -> None:
        """Post an empty registry, and create the backoff for the pauses between rounds."""
        self.bus.post(self._followed.snapshot())
        self._rounds = Redialling(self.config.reconnect_min, self.config.reconnect_max, child(self.rng))

    def start_more(self, nursery: trio.Nursery) -> None:
        """Start following a node, and querying the sources of the seeds."""
        self.demand.on_wait = functools.partial(self._start_reporting, nursery)
        nursery.start_soon(self._keep_following, name="rpcnet cluster link")
        if not self.book.is_static:
            nursery.start_soon(self._query_sources, name="rpcnet seeds of a client")

    async def enter(self) -> None:
        """Wait until a seed is followed, or every seed was tried. A checkpoint.

        Raises:
            JoinError: no seed could be followed; the message lists each seed with its answer.
        """
        await self._is_start_decided.wait()
        if not self._has_begun:
            listed = "; ".join(f"{seed}: {answer}" for seed, answer in self.answers.items())
            problem = f"no node of the cluster could be reached: {listed}"
            if self.keeps_trying is None:
                raise JoinError(problem, self.answers)
            log.warning("%s; the client keeps trying", problem)

    async def goodbye(self) -> None:
        """Close all connections."""
        self._is_closing = True
        await super().goodbye()

    def close(self) -> None:
        """Close the ports and end all subscriptions."""
        super().close()
        self.hub.close()

    def unreachable_for(self) -> float:
        """Return the seconds since the client has lost the whole cluster, or 0. Any thread may call this.

        The registry is out of date meanwhile. The result stays 0 until every route has failed, because a round can
        spend a long time on dead members while calls to the other members succeed.
        """
        since = self._unreachable_since
        return 0.0 if since is None else self.endpoint.pump.clock.current_time() - since

    # --- querying the sources of the seeds
    #
    # Between two rounds, the main loop (in `_pause`) requests a query from the task `_query_sources`. A Trio event
    # cannot be cleared, so each request uses up two events:
    #
    # 1. `_pause` creates a new `_query_finished`, and sets `_query_requested`.
    # 2. `_query_sources` wakes up, and creates a new `_query_requested` for the next request.
    # 3. `_query_sources` queries the sources, updates `seeds`, and sets the `_query_finished` of step 1.
    # 4. `_pause` has slept meanwhile. It waits up to `_ANSWER_TIMEOUT` longer for that event, and returns.
    #
    # If an earlier query is still running at step 1, steps 2 and 3 follow when that query has ended.

    async def _query_sources(self) -> None:
        """Query the sources of the seeds at intervals, and whenever a round has failed."""
        while True:
            with trio.move_on_after(_ASK_INTERVAL * self.rng.uniform(0.8, 1.2)):
                await self._query_requested.wait()
            self._query_requested = trio.Event()
            # Take the event before the query begins, so that this query cannot answer a later request.
            this_query_finished = self._query_finished
            routes = [Route(self.endpoint, address) for address in await self.book.addresses()]
            # While the client still has two ports, it is not known from which of them a new address should be dialled.
            if routes and len(self.endpoints) == 1:
                self.seeds = routes
            this_query_finished.set()

    async def _pause(self, seconds: float) -> None:
        """Wait between two rounds, and let the sources of the seeds be queried meanwhile."""
        self._query_finished = trio.Event()
        self._query_requested.set()
        await trio.sleep(seconds)
        if not self.book.is_static:
            with trio.move_on_after(_ANSWER_TIMEOUT):
                await self._query_finished.wait()

    # --- reporting the waiting calls, so that an autoscaler can see them in the metrics of the followed node

    def _start_reporting(self, nursery: trio.Nursery) -> None:
        """Start the task that reports waiting calls, unless it runs already. This is called when a call has to wait."""
        if not self._is_reporting:
            self._is_reporting = True
            with suppress(RuntimeError):  # The client has been closed.
                # The task must not inherit the context variables of the application's call.
                clean_context().run(nursery.start_soon, self._report_demand)

    @enable_ki_protection
    async def _report_demand(self) -> None:
        """Report the waiting calls that no server counts, at intervals.

        The task runs while any call waits, even a call that a server counts, because that server may go away.
        """
        demand: dict[str, int] = {}
        while self._is_reporting:
            await trio.sleep(REPORT_INTERVAL)
            previous_demand = demand
            demand = self.demand.total(trio.current_time())
            # An empty report is only sent to withdraw the previous report.
            if self._node is not None and (demand or previous_demand):
                with trio.move_on_after(2 * REPORT_INTERVAL), suppress(RpcNetError):
                    await self._node.report_demand(demand)
            self._is_reporting = bool(demand) or self.demand.has_waiting_calls

    # --- following

    @enable_ki_protection
    async def _keep_following(self) -> None:
        """Run one round after another, until cancelled or until the client gives up. This is the main loop.

        ``_query_sources`` may replace ``seeds`` at any time. If a round is followed by a pause, the seeds that have
        appeared during that round or pause are the *new seeds*. The next round tries them before the known members.
        """
        if self.begins_after is not None:
            await self.begins_after.wait()
        new_seeds: list[Route] = []
        while True:
            addresses_before_round = {seed.address for seed in self.seeds}
            has_followed = await self._round(self._routes(first=new_seeds))
            new_seeds = []  # A seed counts as new for one round only.

            # A round that follows a node decides the start, in `_note_following`. So if the start is still undecided,
            # this was the first round, and it has followed no node.
            has_first_round_failed = not self._is_start_decided.is_set()
            if has_first_round_failed:
                self._is_start_decided.set()
                if self.keeps_trying is None:
                    return  # The client gives up: `enter` raises `JoinError`.
                self._settle_on_one_port(self.keeps_trying)

            now = trio.current_time()
            if has_followed:
                self._followed_until = now
            elif self._has_begun:
                self._unreachable_since = self._followed_until

            # Start the next round immediately if this round has followed a node for a while. Otherwise back off.
            if has_followed and now - self._followed_since >= _MIN_FOLLOWED:
                self._rounds.succeeded(_ROUNDS)
            else:
                self._rounds.failed(_ROUNDS, _NONE_FOLLOWED, now)
                await self._pause(self._rounds.pause(_ROUNDS, now))
                new_seeds = [seed for seed in self.seeds if seed.address not in addresses_before_round]

    def _settle_on_one_port(self, addresses: Sequence[str]) -> None:
        """Keep either the IPv4 or the IPv6 port although no node has answered, and make ``addresses`` the seeds.

        The choice cannot wait for an answer: when ``enter`` returns, ``connect_cluster`` creates the application's
        ``ClusterClient``, which can only use one port. IPv4 is preferred, because nodes default to it.
        """
        # An IPv6 address starts with a bracket, and False sorts before True.
        self.keep_only(min(self.endpoints, key=lambda endpoint: endpoint.address.startswith("[")))
        self.seeds = [Route(self.endpoint, address) for address in addresses]

    def _routes(self, *, first: Sequence[Route]) -> list[Route]:
        """Return the routes for the next round, the most promising first.

        The order is: a node on a larger side of a partition, the new seeds in ``first``, the live members, and the
        remaining seeds.

        A member is dialled with its name, which it must prove. If its address is also a seed, that address is tried
        again without a name, because it may belong to a new node by now.
        """
        nodes = list(self._followed.snapshot().alive())
        self.rng.shuffle(nodes)
        known = [Route(self.endpoint, node.address, node.name) for node in nodes]
        larger_side = self._larger_side
        self._larger_side = ()
        return [*larger_side, *first, *known, *[seed for seed in self.seeds if seed not in first]]

    async def _round(self, routes: Sequence[Route]) -> bool:
        """Follow the first node that answers, for as long as possible. Return whether any node could be followed."""
        untried = list(routes)
        while untried:
            winner, failures = await first_to_answer(untried)
            for route, error in failures.items():
                self._log_failure(route, str(error))
            if winner is None:
                return False
            if await self._follow(winner):
                return True
            # The winner has accepted the connection, but has sent no state. Try the routes that have not failed yet.
            untried = [route for route in untried if route is not winner and route not in failures]
        return False

    async def _follow(self, route: Route) -> bool:
        """Follow one node for as long as possible. Return whether the node ever sent its complete state.

        Two tasks race: this task listens to the node, and the other waits for a reason to give the node up. The task
        that ends first logs why, and cancels the other.
        """
        has_state = trio.Event()
        async with trio.open_nursery() as nursery:

            @enable_ki_protection
            async def stop_if_unsuitable() -> None:
                """End the following if the node sends no state in time, or turns out to be in a minority."""
                with trio.move_on_after(self.config.connect_timeout):
                    await has_state.wait()
                if has_state.is_set():
                    await self._find_larger_side()  # This only returns if there is a better node.
                    self._log_failure(route, f"sees fewer nodes than {self._larger_side[0].name}")
                else:
                    self._log_failure(route, f"sent no state within {self.config.connect_timeout:g} s")
                nursery.cancel_scope.cancel()

            nursery.start_soon(stop_if_unsuitable)
            try:
                await self._listen(route, has_state)
                # A stream only ends without an error if its node shuts down.
                self._log_failure(route, "is draining, and accepts no followers", is_usual=True)
            except RpcNetError as error:
                self._log_failure(route, str(error))
            nursery.cancel_scope.cancel()
        return has_state.is_set()

    async def _find_larger_side(self) -> None:
        """Wait until there is a better node to follow, and store the route to that node in ``_larger_side``.

        If the followed node has lost most members, it may be on the minority side of a partition. So a few of the lost
        members are asked, with exponential backoff. A member is better if it sees more live nodes.
        """
        pause = 0.0  # It stays 0 while the followed node sees at least half of the members.
        while not self._larger_side:  # `_compare_side` sets it, and `_routes` clears it for the next round.
            await trio.sleep(pause)
            snapshot = self._followed.snapshot()
            self._has_lost_node = trio.Event()
            lost = [node for node in snapshot.nodes if node.state in (NodeState.SUSPECT, NodeState.FAILED)]
            is_in_minority = len(lost) > len(snapshot.alive())
            if not is_in_minority:
                pause = 0.0
                await self._has_lost_node.wait()
                continue
            pause = min(2 * pause, _LONGEST_SEARCH_PAUSE) if pause else _FIRST_SEARCH_PAUSE
            with trio.move_on_after(self.config.connect_timeout) as scope:
                async with trio.open_nursery() as nursery:
                    for node in self.rng.sample(lost, min(len(lost), _LOST_ASKED)):
                        nursery.start_soon(self._compare_side, Route(self.endpoint, node.address, node.name), scope)

    @enable_ki_protection
    async def _compare_side(self, route: Route, search: trio.CancelScope) -> None:
        """Count the live nodes that another node sees. If there are more than here, record it and end the search."""
        alive = 0
        with suppress(RpcNetError):
            async with self._stub(route).watch() as watched:
                async for news in watched:
                    alive += sum(node.state is NodeState.ALIVE for node in news.nodes)
                    if news.kind is ReportKind.LAST_PIECE:  # The list of members is complete.
                        break
            if alive > len(self._followed.snapshot().alive()):
                self._larger_side = [route]
                search.cancel()

    def _stub(self, route: Route) -> Cluster:
        caller = OnePeerCaller(route.endpoint, OnePeer(route.address, route.name), _ONCE, child(self.rng))
        return Stubs(caller, self.config).make(Cluster)

    async def _listen(self, route: Route, has_state: trio.Event) -> None:
        """Apply the reports of a node until its stream ends. Set ``has_state`` once its complete state has arrived."""
        self._followed.begin()
        stub = self._stub(route)
        async with stub.watch() as reports:
            async for report in reports:
                self._apply(report, route.name or route.address)
                if report.kind is ReportKind.LAST_PIECE:  # The complete state arrives in several pieces.
                    self._node = stub
                    self._note_following(route)
                    has_state.set()

    def _note_following(self, route: Route) -> None:
        """Record that a node has sent its complete state. The first such node decides which port the client keeps."""
        self._followed_since = trio.current_time()
        self._unreachable_since = None
        if not self._has_begun:
            self._has_begun = True
            self.keep_only(route.endpoint)
            self.seeds = [seed for seed in self.seeds if seed.endpoint is route.endpoint]
            self._is_start_decided.set()

    def _log_failure(self, route: Route, answer: str, *, is_usual: bool = False) -> None:
        """Log why a node is not followed. During the first round, also keep the reason for the ``JoinError``."""
        if not self._is_start_decided.is_set():
            self.answers[route.address] = answer
        # A worker process follows the node that has started it, and may lose that node during an ordinary shutdown. If
        # anything else is wrong, the node logs that itself.
        is_worker_process = self.begins_after is not None
        level = logging.DEBUG if is_usual or is_worker_process or self._is_closing else logging.INFO
        log.log(level, "the cluster is not followed through %s: %s", route.name or route.address, answer)

    def _apply(self, report: ClusterReport, source: str) -> None:
        """Apply one report of the followed node: post the new snapshot, handle each event, and post the new loads."""
        events = self._followed.take(report, source, trio.current_time())
        self.bus.post(self._followed.snapshot())

        # Choose the table of the members' loads that the events will update. None always means "start from the empty
        # table", `NO_REPORTS`. A complete state starts from there, because the node then sends all loads again. The
        # very first report does too, because the bus has no table yet.
        loads = None if report.kind is ReportKind.LAST_PIECE else self.bus.latest(ReportedLoads)
        for event in events:
            loads = (loads or NO_REPORTS).after(event)
            self.hub.publish(event)  # Tell the application.
            # If the event is about the loss of a member, the client itself reacts too.
            self._close_connections(event)
            if isinstance(event, (NodeSuspected, NodeFailed)):
                self._has_lost_node.set()  # Wakes `_find_larger_side`.
        self.bus.post(loads or NO_REPORTS)

    def _close_connections(self, event: ClusterEvent) -> None:
        """Close the connections to a node that has failed, left or restarted, as a member of the cluster would do.

        ``NodeFailed`` is also published for a node that is merely missing from the followed node's list. Such a node
        may still be alive, so its connections stay open.
        """
        # `cut` closes the connections to a name up to a boot id. Its last argument says why they were closed.
        match event:
            case NodeFailed(node=node) if self._followed.knows(node.id):
                self.endpoint.cut(node.name, node.boot_id, f"{node.name} was declared failed")
            case NodeLeft(node=node):
                self.endpoint.cut(node.name, node.boot_id, f"{node.name} has left")
            case NodeReplaced(node=node):
                # The boot id grows with each restart, so this only closes the connections to earlier runs of the node.
                self.endpoint.cut(node.name, node.boot_id - 1, f"{node.name} was restarted")
