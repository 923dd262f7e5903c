"""Crash random tasks inside nodes.

The rules of this file:

* A crash is injected into a method that a task calls; the error is raised before the call or after it, so that the
  result is lost. Or any descendant of a supervised task is interrupted where it waits, except for the workers that run
  handlers.
* An internal crash does not end the node: no node declares it failed (:mod:`campaign.membership` checks this),
  unrelated calls succeed, and the task is restarted. The node counts each restart.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import attrs
import trio
import trio.testing

from rpcnet._assembly.node import NodeAssembly
from rpcnet._core.detector.detector import DetectorMachine
from rpcnet._core.membership.swim import SwimMachine
from rpcnet._tasks.membership import MembershipTask
from rpcnet._tasks.registry import RegistryTask
from rpcnet._tasks.rpc_server import RpcServerTask

from .leftovers import tasks
from .world import Load, Start, World

__all__ = ["Injected", "Supervision"]

_PAUSE = 4.0
_WORKER = "rpcnet._handlers.dispatch.Dispatcher._work"
_SUPERVISE = NodeAssembly._supervise.__code__


class Injected(Exception):
    """The injected error."""


@attrs.frozen
class _Step:
    """A method in which a task can crash."""

    task: str
    """The name of the task in the statistics."""
    owner: type
    """The class of the method."""
    method: str
    """The name of the method."""
    is_of: Callable[[Any, Start], bool]
    """Returns whether an object belongs to a start of a node."""


def _is_swim(machine: Any, start: Start) -> bool:
    return bool(machine.local.name == start.name)


def _is_detector(machine: Any, start: Start) -> bool:
    return bool(machine._local_id == start.node.id)


def _has_bus(task: Any, start: Start) -> bool:
    return bool(task._bus is start.node._running.bus)


STEPS = (
    _Step("membership", SwimMachine, "on_timer", _is_swim),
    _Step("membership", SwimMachine, "handle_datagram", _is_swim),
    _Step("membership", SwimMachine, "probe_due", _is_swim),
    _Step("membership", MembershipTask, "_perform", _has_bus),
    _Step("failure detector", DetectorMachine, "on_timer", _is_detector),
    _Step("failure detector", DetectorMachine, "on_tick", _is_detector),
    _Step("failure detector", DetectorMachine, "handle", _is_detector),
    _Step("registry", RegistryTask, "_take", _has_bus),
    _Step("RPC server", RpcServerTask, "_take", _has_bus),
)
"""All methods in which a crash is injected."""


class Supervision(Load):
    """Crashes tasks of nodes."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._crashes: Counter[tuple[Start, str]] = Counter()

    async def run(self) -> None:
        """Run until the plan ends."""
        world = self.world
        while trio.current_time() < world.over_at:
            await trio.sleep(self.rng.expovariate(0.4 * world.plan.intensity))
            starts = [start for start in world.up() if not start.is_paused]
            if starts and self.rng.random() < 0.3:
                await self._strike_anywhere(self.rng.choice(starts))
            elif starts:
                await self._strike(self.rng.choice(starts), self.rng.choice(STEPS))

    async def _strike(self, start: Start, step: _Step) -> None:
        """Crash one of the next calls of a method, if there is one soon."""
        struck = trio.Event()
        with _failing(step, start, self.rng.randrange(20), struck, is_before=self.rng.random() < 0.5):
            with trio.move_on_after(_PAUSE):
                await struck.wait()
        if struck.is_set():  # perhaps in the next start of the node, whose machines have the same name
            self._count(self.world.current[start.number], step.task)

    async def _strike_anywhere(self, start: Start) -> None:
        """Crash a random task inside a node where it waits."""
        name, victim = self.rng.choice(inner_tasks(start))

        def fail() -> None:
            raise Injected(f"{victim.name} of {start.name}")

        if victim._abort_func is not None:
            victim._attempt_abort(fail)
            self._count(start, name)
            await trio.testing.wait_all_tasks_blocked()

    def _count(self, start: Start, task: str) -> None:
        self._crashes[start, task] += 1
        self.world.counts["task crashes"] += 1
        if task == "RPC server":
            start.lost_handlers_at = trio.current_time()

    async def settled(self) -> None:
        """Check that the nodes counted exactly the injected crashes."""
        for start in self.world.up():
            expected = {task: self._crashes[start, task] for task in {step.task: None for step in STEPS}}
            counted = dict(start.node.statistics().restarts)
            if counted != expected:
                self.world.violate("supervision", f"{start.name} restarted {counted}, and {expected} have crashed")


def inner_tasks(start: Start) -> list[tuple[str, trio.lowlevel.Task]]:
    """Return the supervised tasks of a node, with the name of the supervised ancestor."""
    found = []
    for task in sorted(tasks(), key=_age):
        frame = task.coro.cr_frame if task.coro.cr_code is _SUPERVISE else None
        if frame is not None and frame.f_locals["self"] is start.node._running:
            below = sorted(tasks(task), key=_age)
            found += [(frame.f_locals["name"], each) for each in below if each.name != _WORKER]
    return found


def _age(task: trio.lowlevel.Task) -> int:
    return task._counter


@contextmanager
def _failing(step: _Step, start: Start, after: int, struck: trio.Event, *, is_before: bool) -> Iterator[None]:
    """Crash one call of a method of a node, after a number of successful ones."""
    original, left, is_armed = getattr(step.owner, step.method), after, True

    def take(owner: Any, *args: Any, **kwargs: Any) -> Any:
        nonlocal left
        if not is_armed or struck.is_set() or not step.is_of(owner, start):
            return original(owner, *args, **kwargs)
        left -= 1
        if left >= 0:
            return original(owner, *args, **kwargs)
        struck.set()
        if not is_before:
            original(owner, *args, **kwargs)
        raise Injected(f"{step.method} of {start.name}")

    setattr(step.owner, step.method, take)
    try:
        yield
    finally:
        is_armed = False  # a waiting task may hold a reference to this function
        setattr(step.owner, step.method, original)
