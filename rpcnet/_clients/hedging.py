"""Hedging: slow calls are also sent to a second peer.

The rules of this file:

* ``_core/balancing/hedging.py`` decides when to hedge. Calls are not hedged if they may not run twice, or if there are
  no measurements of their method yet.
* The attempts of a hedged call race. The first result ends the race, and so does the first error from a handler,
  because it is an answer. An attempt that did not reach a handler, or can be retried, only ends it if no other attempt
  is in flight.
* Most calls end before a second attempt is due, so the first one is made without a nursery. If it is slow or fails, it
  joins the race.
* Whatever ends a call, its other attempts are cancelled, on their servers too, and have ended when it returns.
* Failed attempts are retried as in any other call, on peers that this call has not used yet. All attempts share the
  deadline and the number of retries.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable
from random import Random
from typing import Any, Generic, TypeVar

import attrs
import trio

from rpcnet._core.balancing.hedging import HedgePolicy, Hedging
from rpcnet._core.balancing.resilience import RetryPolicy, may_retry
from rpcnet._net.endpoint import Endpoint
from rpcnet._net.rpc.codec_threads import decoded, encoded
from rpcnet._util.checks import policy_or_none
from rpcnet._util.middleware import Middleware
from rpcnet.errors import RpcNetError, StatusError

from .attempt import Attempt
from .caller import Caller
from .targets import Peer, Request, Target

P = TypeVar("P", bound=Peer)


@attrs.define(eq=False)
class _Race(Generic[P]):
    """One hedged call."""

    request: Request
    first: P
    delay: float
    begun: float
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    running: int = 1
    winner: P | None = None
    result: bytes = b""
    error: BaseException | None = None

    def end(self, peer: P | None, result: bytes = b"", error: BaseException | None = None) -> None:
        """Store an answer if it is the first, and cancel the other attempts."""
        if self.scope.cancel_called:
            return
        self.winner, self.result, self.error = peer, result, error
        self.scope.cancel()


class HedgingCaller(Caller[P]):
    """Calls methods on peers that a subclass chooses, on several peers if a call is slow.

    Args:
        endpoint: owns the connections.
        retry: when a failed attempt is retried.
        rng: for the pauses between attempts.
        middleware: runs around every call, the outermost first.
        hedge: when another peer is called as well; None for never.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        retry: RetryPolicy,
        rng: Random,
        middleware: Iterable[Middleware[Any]] = (),
        *,
        hedge: HedgePolicy | None = None,
    ) -> None:
        super().__init__(endpoint, retry, rng, middleware)
        hedge = policy_or_none("hedge", hedge, HedgePolicy)
        self._hedging = None if hedge is None else Hedging(hedge)

    @property
    def hedges(self) -> tuple[int, int]:
        """How many hedges were sent, and how many of them returned the result."""
        return (0, 0) if self._hedging is None else (self._hedging.hedges, self._hedging.wins)

    def unary(self, target: Target) -> Callable[..., Coroutine[Any, Any, object]]:
        """Return a function that calls a method with one result; without hedging if that cannot apply."""
        if self._hedging is None or target.idempotent is False or target.node is not None:
            return self.call
        return self._call_hedged

    async def _call_hedged(self, target: Target, /, *args: object, **kwargs: object) -> object:
        """Call a unary method, and also send it to another peer if it is slow. A checkpoint."""
        hedging = self._hedging
        if hedging is None or not self._may_run_twice(target):
            return await self.call(target, *args, **kwargs)
        begun = trio.current_time()
        delay = hedging.begin(target.name)
        if delay is None:
            answer = await self.call(target, *args, **kwargs)
            hedging.answered(target.name, trio.current_time() - begun)
            return answer
        body = await encoded(target.keys.encode_arguments, args, kwargs)
        first = self.start_attempt(target, body, self.deadline())
        try:
            result = await self._hedged_result(hedging, first, begun, delay)
        except RpcNetError:
            self._failures += 1
            raise
        return await decoded(target.codec.decode_result, result)

    async def _hedged_result(self, hedging: Hedging, first: Attempt[P], begun: float, delay: float) -> bytes:
        """Return the result of the first attempt if it comes within the delay, and otherwise that of a race."""
        peer = first.peer
        if peer is None:
            first, peer = await self._restart(first)
        if first.is_in_flight:
            ended = trio.Event()
            first.on_end = lambda _: ended.set()
            try:
                with trio.move_on_after(delay):
                    await ended.wait()
            except BaseException:
                first.cancel()
                raise
        if first.result is None:
            return await self._run(hedging, _Race(self._request(first), peer, delay, begun), first)
        hedging.answered(first.target.name, trio.current_time() - begun)
        return first.result

    async def _run(self, hedging: Hedging, race: _Race[P], first: Attempt[P]) -> bytes:
        """Run the race, in which the first attempt may already be in flight, and return the result."""
        target, state = race.request.target, race.request.state
        state.avoid(race.first.id)
        try:
            with race.scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._hedge, hedging, race, nursery)
                    await self._take_part(race, first, race.first)
        except BaseExceptionGroup:  # the caller was cancelled, and all attempts with it
            await trio.lowlevel.checkpoint_if_cancelled()
            raise
        finally:
            taken = trio.current_time() - race.begun
            if race.winner is not race.first:
                hedging.abandoned(target.name, taken, race.delay)
            elif race.error is None:
                hedging.answered(target.name, taken)
        error, race.error = race.error, None
        if error is not None:
            try:
                raise error
            finally:
                del error  # its traceback refers to this frame, and the cycle would wait for garbage collection
        hedging.wins += race.winner is not race.first
        return race.result

    async def _hedge(self, hedging: Hedging, race: _Race[P], nursery: trio.Nursery) -> None:
        """Start further attempts, one after each delay."""
        request, state = race.request, race.request.state
        for number in range(1, hedging.policy.max_hedges + 1):
            await trio.sleep_until(race.begun + number * race.delay)
            peer = self._select(request.target, request.body, state)
            if peer is None or state.avoids(peer.id) or not hedging.may_hedge():
                return
            state.avoid(peer.id)
            race.running += 1
            attempt = self.start_attempt(request.target, request.body, request.deadline, peer=peer)
            nursery.start_soon(self._take_part, race, attempt, peer)

    async def _take_part(self, race: _Race[P], attempt: Attempt[P], peer: P) -> None:
        """Wait for one attempt, retry if it fails, and report the outcome to the race."""
        try:
            try:
                result = await self._result_of(attempt, peer)
            except StatusError as error:
                result = await self._retry_after(error, race.request, peer, self._result_of)
        except RpcNetError as error:
            race.running -= 1
            is_answer = isinstance(error, StatusError) and not error.never_ran and not may_retry(error, idempotent=True)
            if is_answer or not race.running:
                race.end(peer, error=error)
        except (Exception, KeyboardInterrupt) as error:  # noqa: BLE001 - raised for the caller, without a group
            race.end(peer, error=error)
        else:
            race.end(peer, result)
