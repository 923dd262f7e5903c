"""Computes the *slots* of a method: how many of its calls a node can run concurrently, and how many could start now.

That is the least of four limits: the method's ``concurrency``, ``max_threads``, ``method_limits`` and
``max_running_handlers``. The first two apply to each process, so they are multiplied by the number of worker processes.
For example, ``concurrency=2`` in 4 processes gives 8 slots, or 5 if ``method_limits`` allows only 5 calls.

``SlotKeeper`` and its *scheduler* use the results to offer free slots to callers. Calls normally wait for such an offer
at their callers, whereas a *held* call waits at this node.

The free slots are computed in steps. ``room`` is the number of further calls that the steps so far allow:

1. The argument ``room`` starts as what ``max_running_handlers`` allows.
2. If the whole service has a ``concurrency``, :meth:`ServiceSlots.allowed` may lower that number.
3. ``_free`` lowers it to what the threads, the method's ``concurrency``, ``method_limits`` and ``vacant`` allow.

``ActiveCalls`` asks :meth:`MethodSlots.free` whether an arriving call can start immediately. The scheduler needs more
numbers, and gets them from :meth:`MethodSlots.capacity`.

Users can rely on these details of ``concurrency``:

* A method with its own ``concurrency`` also obeys the limit of its service. A subclass inherits the service's limit,
  and changes it by being decorated with the same ``name``. An overriding method may change its own.
* A call keeps its slot from its first hook until its work has ended. Calling a method directly on the service object
  takes no slot.
* A worker process that is stalled or not ready has no slots, unless all worker processes are in that state.
* A call with a key waits inside its worker process. If that process dies, the waiting call counts as started.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence

import attrs
import msgspec

from rpcnet._core.calls.bodies import SlotKind, SlotRule
from rpcnet._core.calls.queue_policy import QueuePolicy
from rpcnet._core.scheduling.messages import PATIENT_AFTER
from rpcnet._core.scheduling.slots import Capacity, SlotScheduler
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._net.rpc.server_session import ServerSession
from rpcnet.config import RpcConfig


class RunLimit(msgspec.Struct, eq=False):
    """How many handlers of one kind may run at once on a node."""

    what: str
    """What is limited: a service or a method."""
    most: int
    """The limit."""
    setting: str
    """The setting that defines the limit."""
    running: int = 0
    """How many are running."""

    def __str__(self) -> str:
        """Return the message for a caller that exceeds the limit."""
        return f"{self.what} is full: {self.running} calls run, and RpcConfig.{self.setting} allows {self.most}"


Usage = tuple[int, int, int, int, int | None]
"""The state of the processes that run a method, the node's own or those of a pool, in a plain tuple for speed:

0. ``processes``: how many processes take calls. A process and its successor count as one.
1. ``threads``: the calls that have a thread in those processes, or wait for one.
2. ``correction``: makes ``concurrency * processes + correction - running`` the number of further calls that the
   method's ``concurrency`` allows. It has two parts:

   * +1 for each call that counts as running but uses no slot, such as a call that is queued for the process of its key.
   * -1 for each free slot that cannot be used, as in a process that is paused because its calls keep failing.

3. ``service_correction``: the same, for the ``concurrency`` of the whole service.
4. ``vacant``: the processes without a call, if each call needs a process of its own; otherwise None.
"""


@attrs.define(eq=False, kw_only=True)
class MethodSlots:
    """The slots of one method.

    Methods without ``concurrency`` share one object if they compete for the same processes, threads and limits.
    """

    config: RpcConfig
    concurrency: int | None
    uses_threads: bool
    limits: Sequence[RunLimit]
    usage: Callable[[], Usage]
    """Returns the current state of the processes that run the calls."""
    running: int = 0
    """How many of the calls have started and not ended. ``ActiveCalls`` maintains this."""
    service: ServiceSlots | None = None
    """Set if the whole service has a ``concurrency``. Its methods then share those slots, and one scheduler."""
    scheduler: SlotScheduler[IncomingCall, ServerSession]
    policy: QueuePolicy = attrs.Factory(lambda self: QueuePolicy(1, self.scheduler.durations), takes_self=True)
    """Refuses the held calls that would be late. ``SlotKeeper`` replaces the 1 with the current number of slots."""

    def rule(self, processes: int) -> SlotRule | None:
        """Return the slots that the node announces to callers; None if callers should send calls without waiting.

        The ``SlotKind`` tells a caller which limit applies: the method's ``concurrency``, else ``method_limits``
        (``LIMIT``), else the limits that all methods of the node share (``SHARED``).
        """
        config = self.config
        slots = self._size(processes)
        timeout = math.inf if config.queue_timeout is None else config.queue_timeout
        if self.concurrency is not None or self.limits:
            kind = SlotKind.LIMIT if self.concurrency is None else SlotKind.CONCURRENCY
            return SlotRule(kind, slots, timeout)

        # Only the node's general limits apply. If the node's queue has a short timeout or few places, the application
        # wants calls to be refused. Announced slots would undo that, because the calls would wait at their callers.
        is_queue_short = timeout < PATIENT_AFTER or config.max_waiting_calls < config.max_calls_per_connection
        if is_queue_short:
            return None
        if slots >= config.max_calls_per_connection:  # A connection reaches its own limit before it fills the slots.
            return None
        return SlotRule(SlotKind.SHARED, slots, timeout)

    def _size(self, processes: int) -> int:
        """Return the number of slots, whether free or not, for this number of processes."""
        sizes = [self.config.max_running_handlers, *[limit.most for limit in self.limits]]
        if self.uses_threads:
            sizes.append(self.config.max_threads * processes)
        if self.concurrency is not None:
            sizes.append(self.concurrency * processes)
        return min(sizes)

    def free(self, room: int) -> int:
        """Return how many calls could start now, given how many ``max_running_handlers`` allows."""
        usage = self.usage()
        return self._free(room if self.service is None else min(room, self.service.allowed(usage)), usage)

    def _free(self, room: int, usage: Usage) -> int:
        """Reduce ``room`` to what each of the method's own limits still allows."""
        processes, threads, correction, _, vacant = usage
        if self.uses_threads and (left := self.config.max_threads * processes - threads) < room:
            room = left
        if self.concurrency is not None:
            room = min(room, self.concurrency * processes + correction - self.running)
        for limit in self.limits:
            room = min(room, limit.most - limit.running)
        return room if vacant is None else min(room, vacant)

    def own_capacity(self, room: int, usage: Usage | None = None) -> Capacity:
        """Return the capacity of this method alone, given what ``max_running_handlers`` and its service allow.

        The result has the number of slots, the free slots, and the calls that ``concurrency`` alone would still allow.
        ``room`` only affects the free slots, so a caller that wants the number of slots may pass 0. A caller that
        already has this method's ``usage`` may pass it, to save computing it again.
        """
        usage = usage or self.usage()
        processes, _, correction, _, _ = usage
        # How many more calls `concurrency` alone would allow.
        allowed = math.inf if self.concurrency is None else self.concurrency * processes + correction - self.running
        return Capacity(self._size(processes), self._free(room, usage), allowed)

    def capacity(self, room: int) -> Capacity:
        """Return the capacity for the scheduler, given how many more calls ``max_running_handlers`` allows.

        If the service has a ``concurrency``, one scheduler serves all its methods. The result is then the capacity of
        the whole service, with the function ``of_method``, from which the scheduler gets the capacity of each method.
        """
        if (service := self.service) is None:
            return self.own_capacity(room)
        usage = self.usage()
        allowed = service.allowed(usage)
        free = min(room, allowed)
        by_number = dict[int, Capacity]()

        def of_method(number: int) -> Capacity:  # cached by hand, because functools.cache is slow to set up
            if number not in by_number:
                slots = service.methods[number]
                # `usage` is that of this method. Any other method has to compute its own.
                by_number[number] = slots.own_capacity(free, usage if slots is self else None)
            return by_number[number]

        processes = usage[0]
        return Capacity(service.concurrency * processes, free, allowed, of_method)

    def held_calls(self) -> Collection[IncomingCall]:
        """Return the held calls, without those of the other methods of its service."""
        held = self.scheduler.held
        service = self.service
        return held if service is None else [call for call in held if service.methods[call.number] is self]


class ServiceSlots(msgspec.Struct, eq=False):
    """The slots of a service with ``concurrency``."""

    concurrency: int
    methods: dict[int, MethodSlots] = msgspec.field(default_factory=dict)
    """The slots of each of its methods, by method number."""

    def allowed(self, usage: Usage) -> int:
        """Return how many calls could start now as far as ``concurrency`` is concerned, given any method's usage."""
        processes, _, _, service_correction, _ = usage
        places = self.concurrency * processes + service_correction
        return places - sum([slots.running for slots in self.methods.values()])
