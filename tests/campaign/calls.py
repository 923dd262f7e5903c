"""Make unary calls: small and large, with deadlines and cancellations, idempotent or not, some of which fail.

The rules of this file:

* Every call has a number, and every run of its handler is recorded: where, for whom, and how it ended.
* A call ends by its deadline with the result of its handler, the handler's error, or a documented error for a cluster
  with faults.
* A call that is not idempotent runs at most once, and not at all if the error says ``never_ran``.
* If the link between two nodes has been undisturbed for long and there is enough time, a call succeeds.
* If the caller gives up, the handler is cancelled: soon if the link is undisturbed, and eventually in any case.
* A node that was asked to drain starts no more handlers.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterator
from contextlib import contextmanager

import attrs
import trio

import rpcnet
from rpcnet.testing import on_exit

from .world import Load, Start, World

__all__ = ["Calls", "Failing", "Run", "Workshop", "result_of"]

EXPECTED = (rpcnet.Unavailable, rpcnet.NoWorkers, rpcnet.DeadlineExceeded)
"""Acceptable errors when nodes and networks fail."""
SLACK = 0.5
"""Virtual seconds by which a call may exceed its deadline."""
_FOREVER = 10_000.0
_CANCEL_BOUND = 5.0
_LAST_CALLS = 4


class Failing(rpcnet.ApplicationError):
    """A declared error of some handlers."""

    code: int


@attrs.define(eq=False)
class Run:
    """One run of a handler."""

    node: str
    """The node."""
    peer: str
    """The caller, according to its certificate."""
    begun: float
    """The start."""
    ended: float | None = None
    """The end; None while it runs."""
    has_returned: bool = False
    """Whether it returned a result."""


@attrs.define(eq=False)
class _Call:
    """One call, with everything recorded about it."""

    number: int
    caller: Start
    target: Start | None
    """The only acceptable node; None for any node."""
    method: str
    data: bytes
    size: int
    """The size of the result in bytes."""
    seconds: float
    """The duration of the handler."""
    timeout: float
    """Seconds until the caller's deadline."""
    gives_up_after: float
    """Seconds until the caller is cancelled."""
    begun: float = 0.0
    runs: list[Run] = attrs.field(factory=list)
    outcome: object = None
    """Its result or error."""
    ended: float | None = None

    @property
    def may_run_twice(self) -> bool:
        return self.method == "again"

    def __str__(self) -> str:
        where = "any node" if self.target is None else self.target.name
        return f"call {self.number}, {self.method} from {self.caller.name} to {where} at {self.begun:.3f}"


def result_of(number: int, data: bytes, size: int) -> bytes:
    """Return the correct result for these arguments."""
    return hashlib.shake_128(number.to_bytes(8, "big") + data).digest(size)


@rpcnet.service(name="workshop")
class Workshop:
    """The called service, with one object for each start of a node."""

    def __init__(self, calls: Calls, name: str) -> None:
        self._calls = calls
        self._name = name

    @rpcnet.rpc
    async def once(self, number: int, data: bytes, size: int, seconds: float) -> bytes:
        """Return the result after a while; must not run twice."""
        return await self._work(number, data, size, seconds)

    @rpcnet.rpc(idempotent=True)
    async def again(self, number: int, data: bytes, size: int, seconds: float) -> bytes:
        """Return the result after a while; may run twice."""
        return await self._work(number, data, size, seconds)

    @rpcnet.rpc(raises=[Failing])
    async def fail(self, number: int, data: bytes, size: int, seconds: float) -> bytes:
        """Fail after a while, in one of three ways."""
        with self._calls.noted(number, self._name):
            await trio.sleep(seconds)
            match number % 3:
                case 0:
                    raise Failing(code=number)
                case 1:
                    raise rpcnet.NotFound(f"number {number}")
                case _:
                    raise ZeroDivisionError("planned")

    async def _work(self, number: int, data: bytes, size: int, seconds: float) -> bytes:
        with self._calls.noted(number, self._name) as run:
            await trio.sleep(seconds)
            run.has_returned = True
        return result_of(number, data, size)


class Calls(Load):
    """Makes random calls, and checks their outcomes."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._calls: list[_Call] = []
        self._nursery = world.nursery

    def services(self, name: str) -> list[object]:
        """Return a workshop."""
        return [Workshop(self, name)]

    # --- at the handler

    @contextmanager
    def noted(self, number: int, name: str) -> Iterator[Run]:
        """Record a run of a handler."""
        world, peer = self.world, rpcnet.current_call().peer
        run = Run(name, peer.name, trio.current_time())
        start = next(start for start in world.current if start.name == name)
        if all(peer.name != other.name for other in world.current):
            world.violate("authentication", f"a handler of {name} runs for {peer.name!r}")
        elif number < len(self._calls):
            self._check_begin(self._calls[number], run)
        if start.drained_for > 0.0:
            world.violate("drain", f"{name} began call {number}, {start.drained_for:.3f} s after it was told to drain")

        def end() -> None:
            run.ended = run.ended or trio.current_time()

        on_exit(end)
        try:
            yield run
        finally:
            end()

    def _check_begin(self, call: _Call, run: Run) -> None:
        call.runs.append(run)
        self.world.counts["handlers"] += 1
        if len(call.runs) > 1 and not call.may_run_twice:
            places = [each.node for each in call.runs]
            self.world.violate("runs once", f"{call} ran {len(call.runs)} times, on {places}")

    # --- at the caller

    async def run(self) -> None:
        """Make calls until the plan ends, and wait until all have ended."""
        world = self.world
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            while trio.current_time() < world.over_at:
                await trio.sleep(self.rng.expovariate(3.0 * world.plan.intensity))
                starts = world.up()
                if starts:
                    call = self._draw(self.rng.choice(starts), starts)
                    self._calls.append(call)
                    nursery.start_soon(self._make, call)

    def _draw(self, caller: Start, starts: list[Start]) -> _Call:
        rng = self.rng
        gives_up = rng.choice((math.inf, math.inf, math.inf, 0.0, 0.01, 0.5, 3.0))
        return _Call(
            number=len(self._calls),
            caller=caller,
            target=rng.choice((None, rng.choice(starts))),
            method=rng.choice(("once", "once", "again", "again", "fail")),
            data=rng.randbytes(rng.choice((0, 10, 1000, 1000, 16_380, 50_000))),
            size=rng.choice((0, 10, 1000, 1000, 16_380, 50_000)),
            seconds=_FOREVER if gives_up < math.inf else rng.choice((0.0, 0.0, 0.01, 0.3, 2.0)),
            timeout=rng.choice((math.inf, 0.05, 1.0, 10.0, 30.0)),
            gives_up_after=gives_up,
        )

    async def _make(self, call: _Call) -> None:
        call.begun = trio.current_time()
        stub = call.caller.node.stub(Workshop, node=call.target.name if call.target else None)
        method = getattr(stub, call.method)
        try:
            with call.caller.inside(), trio.CancelScope() as scope, trio.fail_after(call.timeout):
                if call.gives_up_after < math.inf:
                    self._nursery.start_soon(_cancel_after, scope, call.gives_up_after)
                call.outcome = await method(call.number, call.data, call.size, call.seconds)
        except (rpcnet.RpcNetError, trio.TooSlowError, RuntimeError) as error:
            call.outcome = error
        call.ended = trio.current_time()
        self.world.counts["calls"] += 1
        self._check_end(call)

    def _check_end(self, call: _Call) -> None:
        assert call.ended is not None
        late = call.ended - call.begun - min(call.timeout, call.gives_up_after)
        if late > SLACK:
            self.world.violate("deadline", f"{call} ended {late:.3f} s after its deadline")
        objection = self._objection(call)
        if objection is not None:
            self.world.violate("outcome", f"{call}: {objection}")
        if call.outcome is None or isinstance(call.outcome, trio.TooSlowError):
            self._nursery.start_soon(self._check_cancelled, call)
        elif isinstance(call.outcome, EXPECTED):
            self.world.counts["errors"] += 1
        else:
            self.world.counts["results"] += 1
        if isinstance(call.outcome, (trio.TooSlowError, *EXPECTED)):
            self._check_liveness(call)

    def before_end(self, start: Start) -> None:
        """Make some calls that are running when the node ends."""
        others = [other for other in self.world.up() if other is not start]
        for _ in range(_LAST_CALLS if others and trio.current_time() < self.world.over_at else 0):
            call = self._draw(self.rng.choice(others), [start])
            call.gives_up_after, call.seconds = math.inf, self.rng.choice((0.0, 0.3, 2.0))
            call.timeout = self.rng.choice((math.inf, 30.0))
            self._calls.append(call)
            self._nursery.start_soon(self._make, call)

    def before_drain(self, start: Start) -> None:
        """Make some calls that arrive while the node begins to drain."""
        self.before_end(start)

    def _objection(self, call: _Call) -> str | None:
        """Return what is wrong with the outcome of a call; None if nothing is."""
        match call.outcome:
            case bytes():
                if call.method == "fail" or call.outcome != result_of(call.number, call.data, call.size):
                    return "it has another result than its handler"
                return (
                    None if any(run.has_returned for run in call.runs) else "it has a result, and no handler returned"
                )
            case rpcnet.StatusError(never_ran=True) if call.runs and not call.may_run_twice:
                return f"it ran, and its error says that it never did: {call.outcome!r}"
            case None | trio.TooSlowError():
                return None
            case rpcnet.Unavailable() | rpcnet.NoWorkers() | rpcnet.DeadlineExceeded():
                return None
            case RuntimeError() if not call.caller.is_up:
                return None
            case error if call.method == "fail" and call.runs and _is_planned(call.number, error):
                return None
        return f"it ended with {call.outcome!r}"

    def _check_liveness(self, call: _Call) -> None:
        """Check that an undisturbed call succeeded."""
        plan, target = self.world.plan, call.target
        if target is None or target is call.caller or call.seconds + 8 > call.timeout or plan.loss > 0.1:
            return
        if isinstance(call.outcome, rpcnet.Unavailable) and target.lost_handlers_at >= call.begun:
            return
        since = max(self.world.disturbances.quiet_since(call.caller.number, target.number), call.caller.at, target.at)
        is_there = call.caller.is_up and target.is_up and target.drained_at is None
        if is_there and call.begun - since > plan.bound and call.gives_up_after == math.inf:
            self.world.violate("liveness", f"{call} ended with {call.outcome!r}, on an undisturbed link")

    async def _check_cancelled(self, call: _Call) -> None:
        """Check that the handlers of an abandoned call end soon."""
        assert call.ended is not None
        await trio.sleep(_CANCEL_BOUND)
        world = self.world
        for run in call.runs:
            number = next(start.number for start in world.current if start.name == run.node)
            is_quiet = world.disturbances.quiet_since(call.caller.number, number) < call.begun - 1
            if run.ended is None and is_quiet and world.plan.loss <= 0.1 and call.caller.is_up:
                world.violate("cancellation", f"{call} was given up at {call.ended:.3f}, and its handler still runs")

    async def settled(self) -> None:
        """Check that all calls have ended, and all handlers."""
        await self.world.until(lambda: not self._unended(), within=_IDLE)
        for call in self._unended():
            where = [run.node for run in call.runs if run.ended is None]
            self.world.violate("cancellation", f"{call} has ended with {call.outcome!r}, and runs still on {where}")

    def _unended(self) -> list[_Call]:
        return [call for call in self._calls if call.ended is None or any(run.ended is None for run in call.runs)]


_IDLE = 90.0
"""Seconds after which a dead connection has ended at both sides, with its handlers."""


async def _cancel_after(scope: trio.CancelScope, seconds: float) -> None:
    """Cancel a call without telling the server in advance, unlike a deadline."""
    await trio.sleep(seconds)
    scope.cancel(reason="the caller gives up")


def _is_planned(number: int, error: object) -> bool:
    match number % 3:
        case 0:
            return isinstance(error, Failing) and error.code == number
        case 1:
            return isinstance(error, rpcnet.NotFound) and error.message == f"number {number}"
        case _:
            return isinstance(error, rpcnet.Internal) and "ZeroDivisionError" in error.message
