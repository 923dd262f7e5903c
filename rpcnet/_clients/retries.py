"""Takes a call through its attempts, until one succeeds or no further attempt is allowed.

A *peer* is a node or a server, and an *attempt* is one try of a call on one peer. ``caller.py`` sends each attempt. A
call only comes here if its first attempt has not succeeded immediately, or if it has a stream.

The rules of this file:

* A failed attempt is only retried if it cannot have run, or if the method may run twice; see :class:`RetryPolicy`.
* Three outcomes are not failures, because no handler has run. The call then chooses a peer again without a backoff,
  even if it is not idempotent:

  * ``Incompatible``: the peer has an incompatible version of the method; see ``contracts.py``.
  * ``KeyAnnounced``: the peer says that the method is routed by a key; see ``keys.py``.
  * ``Returned``: the peer is full; see ``jobs/waiting.py``.

* A streaming call is retried until a server has accepted it. Its iterator of requests is not read before that.
* An error names every node on its path. An error that the service declares is raised as its own class.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from random import Random
from typing import TypeAlias, TypeVar, cast

import msgspec
import trio

from rpcnet._core.balancing.resilience import OUTAGE_MEMORY, Prospect, RetryBudget, RetryPolicy, RetryState
from rpcnet._core.calls.framing import timeout_to_wire
from rpcnet._net.endpoint import Endpoint
from rpcnet._net.rpc.codec_threads import decoded
from rpcnet._services.keys import KeyRule
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet._util.context import served_call
from rpcnet._util.tracebacks import clear_own_frames
from rpcnet.errors import (
    ApplicationError,
    DeadlineExceeded,
    Hop,
    InvalidArgument,
    NoWorkers,
    ResourceExhausted,
    RpcNetError,
    StatusError,
    Unavailable,
)

from .attempt import Attempt
from .contracts import Incompatible, KeyAnnounced, explain_refusal
from .peer_choice import PeerChoice
from .targets import Peer, Request, Target, name_of

T = TypeVar("T")
P = TypeVar("P", bound=Peer)
Complete: TypeAlias = Callable[[Attempt[P], P], Awaitable[T]]
"""Waits for the outcome of an attempt on a peer: a result, or an open stream. Unrelated to ``Attempt.complete``."""
_MAX_METHODS = 1024
_NOT_STARTED = (NoWorkers, ResourceExhausted, DeadlineExceeded, Unavailable)
"""The errors of a call that has waited for a peer or a slot in vain."""
_INHERITED = (
    "the deadline is that of the call whose handler made this call or started its task; "
    "start work that outlives its call inside `with rpcnet.detached():`"
)


class RetryingCaller[P: Peer](PeerChoice[P]):
    """The part of ``Caller`` that retries calls, and explains their errors. The arguments are documented there."""

    def __init__(self, endpoint: Endpoint, retry: RetryPolicy, rng: Random) -> None:
        self._endpoint = endpoint
        self._retry = retry
        self._budget = RetryBudget(retry)
        self._rng = rng
        self._calls = self._retries = self._failures = 0
        self._idempotent: dict[tuple[str, str], bool] = {}
        """For methods that are called without a contract: whether their server says that they are idempotent."""
        self._down_until: BoundedDict[tuple[str, str], float] = BoundedDict(_MAX_METHODS)
        """By method: the time until which it is taken to be unavailable, because a call has failed for good."""
        self.announced_keys: dict[tuple[str, str], KeyRule] = {}
        """The keys that servers have announced for methods whose contract has none."""

    @abstractmethod
    def start_attempt(
        self, target: Target, body: bytes, deadline: float, *, peer: P | None = None, request: Request | None = None
    ) -> Attempt[P]:
        """Count an attempt, and send it if that needs no waiting."""

    # --- what a subclass may refine

    def _prospect(self, request: Request, peer: P, error: StatusError) -> Prospect:
        """Return whether another attempt can help an idempotent call that has failed on a peer.

        It can if the peer was unavailable, unless an earlier call has lately used up its attempts in the same way.
        """
        is_down = trio.current_time() < self._down_until.get(request.target.name, -inf)
        return Prospect.GOOD if isinstance(error, Unavailable) and not is_down else Prospect.NONE

    def _give_up(self, request: Request, error: StatusError) -> None:
        """Record that a call has failed in its last attempt, after which its method may count as down."""
        if isinstance(error, Unavailable) and not (error.never_ran or error.key_has_moved):
            self._down_until.renew(request.target.name, trio.current_time() + OUTAGE_MEMORY)

    # --- the first attempt

    async def _with_retries[T](self, attempt: Attempt[P], outcome_of: Complete[P, T]) -> T:
        """Wait for the first attempt of a call, retry as far as the policy allows, and return the outcome."""
        try:
            if attempt.peer is None and not await attempt.wait_for_start():
                # The call has no peer, and is not queued, so it needs a new attempt. If the queue has released the
                # call, for example because no worker can be reached, the call does not queue again.
                was_queued = attempt.waits_since is not None
                start = self._start_anywhere if was_queued else self._restart
                attempt = await start(self.request_of(attempt))
            try:
                return await outcome_of(attempt, cast("P", attempt.peer))
            except StatusError as error:
                return await self._retry_after(error, attempt, outcome_of)
        except RpcNetError as error:
            self._failures += 1
            served = served_call.get()
            if isinstance(error, DeadlineExceeded) and served is not None and served.deadline <= attempt.deadline < inf:
                error.add_note(_INHERITED)  # the application has set no such timeout, so say where it comes from
            raise

    async def _restart(self, request: Request, preferred: P | None = None) -> Attempt[P]:
        """Start an attempt for a call that has no peer: in the next free slot, or else on the next suitable peer."""
        return await self._start_in_turn(request, preferred) or await self._start_anywhere(request)

    async def _start_anywhere(self, request: Request) -> Attempt[P]:
        """Start an attempt as soon as there is a suitable peer, without waiting for a slot."""
        target = request.target
        body = request.body
        if request.deadline <= trio.current_time():
            await trio.lowlevel.checkpoint()  # if the caller itself is cancelled, the cancellation is raised here
            raise DeadlineExceeded(f"the deadline passed before {target.full_name} was called", never_ran=True)
        if self._endpoint.is_closed:
            raise Unavailable("the node or client has stopped; use it inside its block", never_ran=True)
        peer = self._select(target, body) or await self._wait_for_peer(target, body)
        return self._start_on(peer, request)

    def _start_on(self, peer: P, request: Request) -> Attempt[P]:
        return self.start_attempt(request.target, request.body, request.deadline, peer=peer, request=request)

    def request_of(self, attempt: Attempt[P]) -> Request:
        """Return the data that all attempts of a call share. It is created on demand, since most calls have one."""
        if attempt.request is None:
            is_member = self._endpoint.speaks_for_member
            state = RetryState(self._retry, self._budget, attempt.target.wait_for_worker, is_member=is_member)
            attempt.request = Request(attempt.target, attempt.body, attempt.deadline, state, order=attempt.order)
        return attempt.request

    # --- further attempts

    async def _retry_after[T](self, error: StatusError, attempt: Attempt[P], outcome_of: Complete[P, T]) -> T:
        """Retry after a failed attempt, as far as the policy allows, or raise its error."""
        try:
            return await self._retry_loop(error, attempt, outcome_of)
        except BaseException as last:
            clear_own_frames(last)
            raise
        finally:
            del error, attempt  # the traceback refers to this frame

    async def _retry_loop[T](self, error: StatusError, attempt: Attempt[P], outcome_of: Complete[P, T]) -> T:
        """Start further attempts until one succeeds. If no further attempt is possible, raise the last failure."""
        request = self.request_of(attempt)
        target = attempt.target
        # The latest real failure, with its peer. The first three outcomes below are not failures: no handler has run.
        last_failure: tuple[StatusError, P] | None = None
        while True:
            peer = cast("P", attempt.peer)
            if target.contract is None and isinstance(error, InvalidArgument) and error.never_ran:
                error = await self._explain_refusal(request, peer, error)

            # Start the following attempt, in the way that this kind of outcome needs. `state.avoid` makes further
            # attempts prefer other peers, and `state.forget` undoes that.
            following: Attempt[P] | None = None
            if isinstance(error, KeyAnnounced):
                request.state.forget(peer.id)  # the key may turn out to belong to this very peer
                request, keyed_peer = await self._choose_with_key(request, error.rule)
                following = self._start_on(keyed_peer, request)
            elif isinstance(error, Incompatible):
                request.state.avoid(peer.id)
                if (replacement := await self._replace_incompatible(request, peer, error, last_failure)) is not None:
                    following = self._start_on(replacement, request)
            elif self._goes_back(attempt, peer, error):  # the peer was full or gone, so the call queues again
                request.state.forget(peer.id)  # `hedging.py` may have called `avoid` while the attempt was running
                # `_restart` raises if no peer takes the call. An earlier real failure says more than that error, so in
                # that case `following` stays None, and the failure is raised below.
                outranked_errors = _NOT_STARTED if last_failure else ()
                with suppress(*outranked_errors):
                    following = await self._restart(request, attempt.preferred)
            else:  # a real failure
                request.state.avoid(peer.id)
                request.failed.add(name_of(peer, self._endpoint), error)
                following = await self._next_attempt(request, error, peer)
                last_failure = (error, peer)
                if following is not None:
                    self._retries += 1
            if following is None:
                error, peer = last_failure or (error, peer)
                raise request.failed.add_note_to(await self.explain(error, peer, target)) from None

            attempt = following
            try:
                return await outcome_of(attempt, cast("P", attempt.peer))
            except StatusError as next_error:
                error = next_error.with_traceback(None)  # which would refer to this frame

    async def _choose_with_key(self, request: Request, rule: KeyRule) -> tuple[Request, P]:
        """Use the key rule that a server has announced. Return the request with its key, and the peer for that key."""
        target = request.target
        self.announced_keys[target.name] = rule
        target.keys.use(rule)
        body = await target.keys.added_to(request.body)
        peer = self._select(target, body, request.state) or await self._wait_for_peer(target, body)
        return msgspec.structs.replace(request, body=body), peer

    async def _next_attempt(self, request: Request, error: StatusError, peer: P) -> Attempt[P] | None:
        """Wait for the time of the next attempt, and start it; None if there is no further attempt."""
        target = request.target
        deadline = request.deadline
        state = request.state
        if isinstance(error, DeadlineExceeded) and trio.current_time() >= deadline:
            await trio.lowlevel.checkpoint()  # if the caller's own deadline has passed, the cancellation is raised here
        if self._endpoint.is_closed:  # every further attempt would fail too, and nothing would pause between them
            return None
        now = trio.current_time()
        idempotent = self._may_run_twice(target)
        prospect = self._prospect(request, peer, error) if idempotent else Prospect.NONE
        delay = state.on_failure(
            error, idempotent=idempotent, rng=self._rng, now=now, deadline=deadline, prospect=prospect
        )
        if delay is None:
            self._give_up(request, error)
            return None
        if state.failures == 1 and self._is_cut_job(target, peer, error):
            # The job has failed because its connection broke, and may return to the same node. Otherwise, after an
            # outage of the network, all jobs of a large machine would queue for the small machines.
            state.forget(peer.id)
        with self._endpoint.move_on_at_close():
            await self._back_off(request, error, peer, delay)

        # A job queues for a slot again. Any other call takes the next suitable peer.
        try:
            if (attempt := await self._retry_in_turn(request, error, peer)) is not None:
                return attempt
        except ResourceExhausted:  # the error of the previous attempt says more
            return None
        chosen = self._select(target, request.body, state) or await self._peer_for_retry(target, request.body)
        return None if chosen is None else self._start_on(chosen, request)

    async def _peer_for_retry(self, target: Target, body: bytes) -> P | None:
        """Wait for a peer on which to retry a call, if the caller waits for workers; None if none appears."""
        if target.wait_for_worker:
            with suppress(NoWorkers):
                return await self._wait_for_peer(target, body)
        return None

    async def _replace_incompatible(
        self, request: Request, peer: P, refusal: Incompatible, last_failure: tuple[StatusError, P] | None
    ) -> P | None:
        """Return a replacement for a peer whose version is incompatible; None if the call has to fail."""
        if trio.current_time() >= request.deadline:
            name = request.target.full_name
            raise DeadlineExceeded(f"the deadline passed before {name} was called", never_ran=True)
        try:
            return await self._compatible_peer(request, peer, refusal)
        except NoWorkers:
            if last_failure is None:
                raise
            return None  # the error of an earlier attempt says more

    async def _explain_refusal(self, request: Request, peer: P, error: StatusError) -> StatusError:
        """Return why a peer rejected the arguments of a call without a contract: its version may be incompatible."""
        session = self._endpoint.session(peer.address, peer.name)
        if session is None or error.is_local:
            return error
        timeout = timeout_to_wire(request.deadline - trio.current_time())
        with suppress(StatusError, ValueError):  # the original error is good enough
            return await explain_refusal(session, request.target, request.body, error, timeout)
        return error

    def _may_run_twice(self, target: Target) -> bool:
        """Return whether a method may run twice, according to the contract or, without one, to a server."""
        return self._idempotent.get(target.name, False) if target.idempotent is None else target.idempotent

    async def explain(self, error: StatusError, peer: P, target: Target) -> StatusError:
        """Return the error that the application gets: in its declared class, and with the peer at the head of its path.

        A checkpoint only if the fields of a declared error are so bulky that a thread decodes them.
        """
        if isinstance(error, Incompatible):
            error = error.answer
        fields = error.wire_fields  # for a declared error: the name of its class, and its encoded fields
        declared = None
        if fields is not None:
            decode = partial(target.codec.decode_application_error, fields[0], message=error.message)
            declared = await decoded(decode, fields[1])
        answer = declared or error
        if fields is not None and not isinstance(error, ApplicationError):
            error.wire_fields = None  # Only an `ApplicationError` keeps the encoded fields.
        answer.call_id = error.call_id
        if not error.never_ran:  # The path only lists the nodes on which the call may have run.
            # The id names a log record. If a deeper hop has the same id, the record is there, and not on this peer.
            is_passed_on = any(hop.call_id == error.call_id for hop in error.hops)
            hop = Hop(name_of(peer, self._endpoint), target.full_name, None if is_passed_on else error.call_id)
            answer.hops = (hop, *error.hops)
        if error.remote_traceback is not None:
            answer.remote_traceback = error.remote_traceback
            answer.add_note(f"Traceback on {name_of(peer, self._endpoint)}:\n{error.remote_traceback}")
        return answer
