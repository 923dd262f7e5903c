"""Hedging: if an attempt takes too long, a second attempt of the same call races against it on another node.

An *attempt* is one try of a call on one node. For example, a ``HedgePolicy`` has a delay of 50 ms, and node A has not
responded after that time. The client then starts a second attempt, a *hedge*, on node B. If B responds first, the call
returns B's result, and the attempt on A is cancelled.

:class:`HedgingCaller` lies between ``Caller``, which makes and retries attempts, and ``ClusterCaller``, which chooses
nodes. It also has the client's ``Watch``, which observes all attempts, and *ejects* bad nodes so that calls avoid them.
The watch reports an attempt as *overdue* if the attempt is much slower than usual, or if its node is *silent*: the node
has stopped acknowledging packets.

The rules of this file:

* Only a client with a ``HedgePolicy`` hedges, because the losing attempt can take effect after the caller's next call.
* A hedge starts when the policy's delay has passed. The policy's own *budget*, which limits hedges to a share of all
  calls, pays for such a hedge.
* If the call has a deadline, a hedge also starts when all running attempts are overdue, unless the call has reached
  ``max_attempts``. The retry budget pays for such a hedge. Both kinds of hedges count as attempts.
* A slow attempt is not given up, since it may still win. The first result ends the race, and so does an error that
  another node would return too. If all attempts fail, the call is retried like any other.
* Most calls end before a hedge is due. So the nursery of a race is only opened when it may be needed.
* However a call ends, its other attempts are cancelled, on their servers too, and have ended when the call returns.
* An attempt that is still dialling a silent node has sent nothing. So it can move to another node, even if its method
  is not idempotent.

The steps of a hedged call:

1. The first attempt begins. If the policy has a delay for its method, ``_begin_hedged`` sets a timer.
2. That timer or ``on_overdue`` calls ``attempt.wake``, which resumes the task or callback that waits for the call.
3. ``_result_of`` opens a ``_Race``, with one task for each attempt (``_take_part``), and one task that starts the
   hedges (``_hedge_when_due``). From now on, ``attempt.wake`` wakes that last task instead.
4. ``_Race.end`` stores the deciding outcome and cancels all tasks. ``_result_of`` returns or raises that outcome.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from random import Random
from typing import Any

import msgspec
import trio

from rpcnet._core.balancing.breaker import CircuitBreaker
from rpcnet._core.balancing.ejections import Nodes, Tie
from rpcnet._core.balancing.hedging import HedgePolicy, Hedging
from rpcnet._core.balancing.resilience import Prospect, RetryPolicy, is_doubtful
from rpcnet._middleware.middleware import Middleware
from rpcnet._net.endpoint import Endpoint
from rpcnet._net.rpc.client_session import ClientSession
from rpcnet._net.rpc.expiries import Expiry, withdraw
from rpcnet._services.keys import NEVER
from rpcnet._util.checks import policy_or_none
from rpcnet.errors import Internal, StatusError, Unavailable
from rpcnet.events import NodeInfo
from rpcnet.services import Shape

from .attempt import Attempt, AttemptStage
from .caller import Caller
from .jobs.dial_order import DialOrder
from .targets import Request, Target, status_of
from .watch import Watch


class _Race(msgspec.Struct, eq=False):
    """The attempts of one call that run side by side."""

    request: Request
    nursery: trio.Nursery
    running: list[Attempt[NodeInfo]] = msgspec.field(default_factory=list)
    changed: trio.Event = msgspec.field(default_factory=trio.Event)
    """Set when an attempt ends or becomes overdue. ``_hedge_when_due`` replaces the event before each wait."""
    outcome: list[tuple[NodeInfo, bytes | BaseException]] = msgspec.field(default_factory=list)
    """Empty until the race ends. Then its only entry has the deciding node, and that node's result or error."""

    def add(self, attempt: Attempt[NodeInfo], peer: NodeInfo) -> None:
        """Let an attempt join the race, and keep further attempts away from its node."""
        self.request.state.avoid(peer.id)
        self.running.append(attempt)
        # From now on, `attempt.wake()` wakes the task in `_hedge_when_due`, not the task that waits for the attempt.
        attempt.on_wake = lambda: self.changed.set()  # noqa: PLW0108 - the event is replaced

    def end(self, peer: NodeInfo, outcome: bytes | BaseException) -> None:
        """Store an outcome if it is the first, and cancel the other attempts."""
        if not self.outcome:
            self.outcome = [(peer, outcome)]
        self.nursery.cancel_scope.cancel()


class HedgingCaller(Caller[NodeInfo]):
    """Watches the attempts on the nodes that a subclass chooses, and calls further nodes if one takes too long."""

    def __init__(
        self,
        endpoint: Endpoint,
        retry: RetryPolicy,
        rng: Random,
        middleware: Iterable[Middleware[Any]],
        *,
        hedge: HedgePolicy | None,
        breaker: CircuitBreaker | None,
    ) -> None:
        super().__init__(endpoint, retry, rng, middleware)
        hedge = policy_or_none("hedge", hedge, HedgePolicy)
        breaker = policy_or_none("breaker", breaker, CircuitBreaker)
        self._hedging = None if hedge is None else Hedging(hedge)
        self.watch: Watch = Watch(self, endpoint, rng, breaker, self._workers_changed)
        # `Caller` calls this at the start of each attempt.
        self._on_begin = self.watch.begin if self._hedging is None else partial(self._begin_hedged, self._hedging)
        self._dial_order = DialOrder()
        self.hedges: int = 0
        """How many hedges were started."""
        self.hedges_won: int = 0
        """How many hedges have returned the result of their call."""

    # --- what the watch needs from its client, and what a subclass provides

    @abstractmethod
    def workers_of(self, target: Target) -> Nodes:
        """Return the nodes among which the calls of a target are balanced, including ejected ones."""

    @abstractmethod
    def load_of(self, node: NodeInfo) -> int:
        """Estimate the calls in progress on a node, from all clients."""

    @abstractmethod
    def is_job(self, target: Target) -> bool:
        """Return whether a call is a *job*: its method declares ``concurrency``, and the call can choose its worker."""

    @abstractmethod
    def _workers_changed(self) -> None:
        """Let waiting calls look for a node again."""

    def is_repeatable(self, target: Target) -> bool:
        """Return whether a call that has reached a handler may get another attempt on another node."""
        return self._retry.max_attempts > 1 and self._can_race(target)

    def _can_race(self, target: Target) -> bool:
        """Return whether two attempts of a call may run at the same time, on different nodes."""
        return target.shape is Shape.UNARY and target.node is None and self._may_run_twice(target)

    def tie_of(self, target: Target, body: bytes) -> Tie:
        """Return how firmly a call belongs to the node that owns its routing key.

        The calls with a key may *spill over* to another node while the key's own node is too busy. The calls with a
        strict key never do.
        """
        if target.keys.of(body) is None:
            return Tie.NONE
        # The load at which calls spill over. If the balancing strategy sets it for all keys (`self._spill_over`), that
        # value overrides the method's own.
        spill_over = target.keys.spill_over if self._spill_over is None else self._spill_over
        return Tie.STRICT_KEY if spill_over == NEVER else Tie.KEY

    def on_overdue(self, attempt: Attempt[NodeInfo]) -> None:
        """If the call of an overdue attempt may get a hedge, mark the attempt, and wake the code that starts hedges."""
        if self._hedging is not None and attempt.deadline != inf and self.is_repeatable(attempt.target):
            attempt.is_overdue = True
            attempt.wake()

    def _prospect(self, request: Request, peer: NodeInfo, error: StatusError) -> Prospect:
        """Return how many retries can help an idempotent call that has failed on a node: none, one, or the usual."""
        target = request.target
        prospect = super()._prospect(request, peer, error)
        if prospect is not Prospect.NONE or target.node is not None or not is_doubtful(error):
            return prospect
        # The error is *doubtful*: either the call or this node may have caused it. Retry once if the method is known to
        # work on other nodes.
        if self.watch.works_elsewhere(target, peer, self.tie_of(target, request.body)):
            return Prospect.ONCE
        return prospect

    # --- dials

    async def _connect(self, attempt: Attempt[NodeInfo], peer: NodeInfo, *, is_early: bool = False) -> ClientSession:
        """Return the connection for an attempt. During a dial, the watch may move the attempt to another node.

        With ``is_early``, a connection that can only send early data (0-RTT) so far is good enough.
        """
        if (session := self._endpoint.session(peer.address, peer.name)) is not None:
            return session
        name = attempt.target.name
        with trio.CancelScope() as scope, self._dial_order.waiting((peer.id, name), attempt) as let_oldest_pass:
            attempt.leave_dial = partial(self._leave_dial, attempt, scope)
            try:
                session = await super()._connect(attempt, peer, is_early=is_early)
                method = session.methods.get(name)
                has_no_key = self.tie_of(attempt.target, attempt.body) is Tie.NONE
                if has_no_key and method is not None and method.concurrency and method.slots:
                    # The node runs only `method.slots.slots` calls of this method concurrently, say three. More calls
                    # may have waited for this dial, and Trio wakes them in any order. So the three oldest calls return
                    # from the next line immediately, and the others only when those three have left this `with` block.
                    await let_oldest_pass(method.slots.slots)
            finally:
                attempt.leave_dial = None
            # Restart the attempt's clock, so that the watch does not take a handshake for a slow handler. The times of
            # the policy's hedges were computed before the dial, and do not move.
            attempt.begun = self.pump.clock.current_time()
            return session
        # `_leave_dial` has cancelled the scope.
        raise Unavailable(f"{peer.name} does not answer", never_ran=True)

    def _leave_dial(self, attempt: Attempt[NodeInfo], scope: trio.CancelScope) -> None:
        """Stop waiting for the dial of a silent node, if another worker is connected and the call can be retried."""
        others = (node for node in self.workers_of(attempt.target) if not self.watch.is_ejected(attempt.target, node))
        has_choice = any(self._endpoint.session(node.address, node.name) for node in others)
        if has_choice and self.request_of(attempt).state.has_attempts_left():
            scope.cancel()

    # --- the delay of a policy

    def _begin_hedged(self, hedging: Hedging, attempt: Attempt[NodeInfo], peer: NodeInfo) -> None:
        """Watch an attempt. If it is the first of its call, set a timer for the policy's delay.

        The timer resumes the task or callback that waits for the call, which then opens a race in :meth:`_result_of`.
        """
        self.watch.begin(attempt, peer)
        # A call only gets a `request`, the state that its attempts share, once it may need several attempts.
        is_first = attempt.request is None or not (attempt.request.state.failures or attempt.request.state.hedges)
        if is_first and self._can_race(attempt.target):
            delay = hedging.begin(attempt.target.name)
            timer = None
            if delay is not None:
                attempt.hedge_delay = delay
                timer = self._add_expiry(attempt.begun + delay, attempt.wake)
            # `judge` is called when the attempt ends. `_end_hedged` passes the outcome on to the watch.
            attempt.judge = partial(self._end_hedged, hedging, timer)

    def _end_hedged(
        self,
        hedging: Hedging,
        timer: Expiry | None,
        attempt: Attempt[NodeInfo],
        peer: NodeInfo,
        error: StatusError | None,
    ) -> None:
        """Judge a first attempt, and give its duration to the policy, which derives later delays from it."""
        self.watch.end(attempt, peer, error)
        if timer is not None:
            withdraw(timer)
        seconds = self.pump.clock.current_time() - attempt.begun
        if error is None:
            hedging.answered(attempt.target.name, seconds)
        else:
            # The attempt has failed or was cancelled. Its duration only counts if it was longer than the delay.
            hedging.abandoned(attempt.target.name, seconds, attempt.hedge_delay)

    # --- races

    async def _result_of(self, attempt: Attempt[NodeInfo], peer: NodeInfo) -> bytes:
        """Wait for the encoded result of an attempt, or of a hedge that wins against it.

        A race is opened unless the client has no policy, the attempt has ended, or the call can never get a hedge. In
        those three cases, the base class waits for the attempt alone.
        """
        if self._hedging is None:
            return await super()._result_of(attempt, peer)

        # A hedge has two possible causes: the policy's delay passes, or the attempt becomes overdue. If the policy has
        # no delay for this call, wait for the attempt without a race, until it ends or becomes overdue.
        has_delay = attempt.hedge_delay != inf
        if attempt.stage is AttemptStage.SENT and not attempt.is_overdue and not has_delay:
            await attempt.wait_end()  # `on_overdue` ends this wait too.

        if attempt.stage is AttemptStage.ENDED:
            return await super()._result_of(attempt, peer)

        if not has_delay:
            # The attempt is overdue now, or it has not been sent yet and may become overdue later.
            may_hedge_if_overdue = attempt.deadline != inf and self._can_race(attempt.target)
            if not may_hedge_if_overdue:
                return await super()._result_of(attempt, peer)

        # This task waits for the first attempt, while a child task adds each hedge when it is due.
        try:
            async with trio.open_nursery() as nursery:
                race = _Race(self.request_of(attempt), nursery)
                race.add(attempt, peer)
                nursery.start_soon(self._hedge_when_due, self._hedging, race, attempt, peer)
                await self._take_part(race, attempt, peer)
        except BaseExceptionGroup:  # the caller was cancelled, and all attempts with it
            await trio.lowlevel.checkpoint_if_cancelled()  # Raise a plain `Cancelled` instead of the group.
            raise
        attempt.peer, outcome = race.outcome.pop()  # The call now counts as answered by the deciding node.
        if isinstance(outcome, BaseException):
            try:
                raise outcome
            finally:
                del outcome  # its traceback refers to this frame, and the cycle would wait for garbage collection
        if attempt.peer is not peer:
            self.hedges_won += 1
        return outcome

    async def _hedge_when_due(self, hedging: Hedging, race: _Race, first: Attempt[NodeInfo], peer: NodeInfo) -> None:
        """Start a hedge whenever one is due, until the race has ended."""
        count = hedging.policy.max_hedges
        # The times at which the policy starts hedges, as a stack. For two hedges with a delay of 1 s, and a first
        # attempt that began at 10 s, it is `[inf, 12, 11]`. Infinity means "never", and is not popped. Without a delay,
        # all of the times are infinite.
        due_times = [inf, *[first.begun + number * first.hedge_delay for number in range(count, 0, -1)]]
        try:
            # An attempt may already have its result although its task has not ended the race yet.
            while not race.outcome and all(attempt.result is None for attempt in race.running):
                await trio.lowlevel.checkpoint_if_cancelled()
                if trio.current_time() >= due_times[-1]:  # The policy's delay has passed, and the policy's budget pays.
                    due_times.pop()
                    self._try_hedge(race, hedging.may_hedge)
                # If all attempts are overdue, the retry budget pays.
                if all(attempt.is_overdue for attempt in race.running) and race.request.state.has_attempts_left():
                    self._try_hedge(race, self._budget.withdraw)
                race.changed = trio.Event()
                with trio.move_on_at(due_times[-1]):
                    await race.changed.wait()
        except (Exception, KeyboardInterrupt) as error:  # noqa: BLE001 - a strategy's error is raised without a group
            race.end(peer, error)

    def _try_hedge(self, race: _Race, pay: Callable[[], bool]) -> None:
        """Start a hedge if there is an untried node, and if ``pay`` can take a token from its budget."""
        request = race.request
        target = request.target
        state = request.state
        peer = self._select(target, request.body, state)
        if peer is not None and not state.avoids(peer.id) and pay():
            self.hedges += 1
            state.hedges += 1
            attempt = self.start_attempt(target, request.body, request.deadline, peer=peer, request=request)
            race.add(attempt, peer)
            race.nursery.start_soon(self._take_part, race, attempt, peer)

    async def _take_part(self, race: _Race, attempt: Attempt[NodeInfo], peer: NodeInfo) -> None:
        """Wait for one attempt, and report its outcome to the race."""
        try:
            result = await super()._result_of(attempt, peer)
        except (Exception, KeyboardInterrupt) as error:  # noqa: BLE001 - raised for the caller, without a group
            status = status_of(error)
            # While other attempts run, an error that may be this node's fault does not end the race.
            if len(race.running) > 1 and (status.never_ran or isinstance(status, (Unavailable, Internal))):
                race.request.failed.add(peer.name, status)  # another attempt may still succeed
            else:
                race.end(peer, error)
            del status  # its traceback refers to this frame
        else:
            # If the oldest attempt has lost, the watch counts that against its node. There is no need to check here
            # whether the oldest attempt is the winner: `overtaken` ignores an attempt that has ended.
            self.watch.overtaken(race.running[0])
            race.end(peer, result)
        finally:
            attempt.on_wake = None
            race.running.remove(attempt)
            race.changed.set()
