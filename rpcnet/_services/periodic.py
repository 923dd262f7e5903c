"""``@periodic``: a method that a node calls on itself at intervals.

This file has the decorator, and finds the periodic methods of a class. ``_handlers/periodic_calls.py`` makes the calls.

The rules of this file:

* The decorator only stores the schedule on the method. The method is not a part of the service's *contract*, the
  methods that callers see, so stubs do not have it.
* An override keeps the schedule of the original method, unless the override has its own ``@periodic``.

What the nodes do with a schedule:

* A node only starts a run while it is ``writable`` and does not drain. With ``on="one"``, only the *chosen* node runs
  the method. Among the writable nodes that have the method, that is the node that started first. Nodes that are not
  ready are only considered if no node is ready. Nodes announce their periodic methods in the tag ``rpcnet.periodic``,
  so a rolling upgrade can add such a method. A ``Server`` has no cluster, and always runs the method.
* A node whose link flaps leaves its methods to other nodes. If it is halted again within 30 s of becoming writable, it
  is only chosen after it has been writable for 30 s, or if no other ready node has the method. If a run became due
  meanwhile, the node takes the method back 5 s before the next run.
* A run finishes before a handover. If another node is chosen meanwhile, the running node announces its run in the tag
  ``rpcnet.running``, and the chosen node waits for its end. So give a method that may hang a ``timeout``.
* A node cancels its run if it is no longer writable, or if the chosen node runs the method too, as after a long pause.
  It warns that it "no longer has the turn". A plain method can notice the cancellation by calling
  ``trio.from_thread.check_cancelled()``.
* A node that drains gives its run ``drain_timeout``, and then cancels the run in the same way. A long run can end early
  on ``current_call().draining``. With ``on="one"``, the draining node announces its run too.
* A run is a call of the node to itself. It has ``current_call()``, appears in the metrics, and counts towards
  ``max_threads`` and the ``method_limits`` of its service. It does not wait for ``max_running_handlers``. Other nodes,
  clients and the gateway can neither see nor call the method.
* A reload lets a run finish, and cannot add a periodic method or change the arguments of ``@rpcnet.periodic``.
* If a run ignores its cancellation, it overlaps with the runs of the next node for as long as it lasts.
"""

from __future__ import annotations

import functools
import inspect
import types
from collections.abc import Callable, Collection, Mapping
from typing import Any, Literal

from rpcnet._util.checks import check_number
from rpcnet._util.introspection import signature_of
from rpcnet.errors import ConfigError

from .decorators import awaitable, hidden_functions
from .definitions import Kind, MethodDefinition, Parameter, Schedule, Shape
from .loaded import LOADER

SCHEDULE = "__rpcnet_periodic__"
"""The attribute of a periodic method that holds its ``Schedule``."""
# The limits of `every` and `timeout`, in seconds.
SHORTEST = 0.01
LONGEST = 366 * 86400


def periodic[F: Callable[[Any], object]](
    method: None = None,
    /,
    *,
    every: float | None = None,
    on: Literal["one", "each"] = "one",
    timeout: float | None = None,
    processes: Literal["one", "all"] | None = None,
) -> Callable[[F], F]:
    """Let the nodes that serve a service call one of its methods at intervals: ``@periodic(every=60)``.

    The method has no parameters, and may be plain or async. It runs like a handler, but only its own node can call it.
    Runs on one node never overlap, except in different worker processes with ``processes="all"``. A failed run is
    logged, and does not prevent the next run. A node only starts a run while it is ``writable`` and does not drain. If
    it is no longer ``writable``, the node cancels its run. At a graceful shutdown, a run has ``drain_timeout`` to
    finish.

    Args:
        method: must not be given; the decorator is written with parentheses.
        every: seconds between the starts of two runs; required. Runs start when the Unix time is a multiple of it.
        on: whether the method runs on one of the nodes with the service, or on each. Around the failure of a node, it
            may briefly run on two nodes or on none.
        timeout: seconds after which a run is cancelled, like a call at its deadline; None for never.
        processes: with ``on="each"``, whether ``"one"`` worker process of each node runs the method, or ``"all"`` do.
            A node with several worker processes does not start without this choice.

    Raises:
        ConfigError: a setting is invalid, or the method cannot be called in this way; the message names it.
    """
    if method is not None:
        raise ConfigError(f"{getattr(method, '__qualname__', 'periodic')}: write @periodic(every=60), in seconds")

    def decorate(method: F, /) -> F:
        where = getattr(method, "__qualname__", "periodic")
        check_number(f"{where}: every", every, SHORTEST, LONGEST)
        if timeout is not None:
            check_number(f"{where}: timeout", timeout, SHORTEST, LONGEST)
        if on not in ("one", "each"):
            raise ConfigError(f"{where}: on = {on!r}: must be 'one' or 'each'")
        if processes not in (None, "one", "all"):
            raise ConfigError(f"{where}: processes = {processes!r}: must be 'one' or 'all'")
        if processes == "all" and on == "one":
            raise ConfigError(f"{where}: processes='all' needs on='each'")
        if hasattr(method, SCHEDULE):
            raise ConfigError(f"{where}: @periodic must be its only decorator of rpcnet")
        schedule = Schedule(
            float(every or 0),
            on_each=on == "each",
            timeout=None if timeout is None else float(timeout),
            processes=processes,
        )
        check_own_method(method, schedule, where)
        setattr(method, SCHEDULE, schedule)
        return method

    return decorate


def check_own_method(method: object, schedule: Schedule, where: str) -> None:
    """Reject a method that a node could not call by itself, periodically or as an alarm."""
    what = "a periodic method" if schedule.alarm is None else "an alarm"
    parameters = ["self"] if schedule.alarm is None else ["self", "the key", "the value"]
    if not isinstance(method, types.FunctionType):
        raise ConfigError(f"{where}: {what} must be written with def, and not be {type(method).__name__}")
    inner = inspect.unwrap(method)
    if inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner):
        raise ConfigError(f"{where}: {what} cannot be a generator")
    if any(hasattr(method, mark) for mark in ("__rpcnet_rpc__", "__rpcnet_batched__", LOADER)):
        raise ConfigError(f"{where}: {schedule.decorator} must be its only decorator of rpcnet")
    try:
        signature_of(method).bind(*parameters)
    except TypeError:
        arguments = "self alone" if schedule.alarm is None else "self, the key and the value"
        raise ConfigError(f"{where}: {what} is called with {arguments}") from None


def periodic_methods(
    cls: type, service: str, rpcs: Collection[str], *, asyncio: bool
) -> Mapping[str, MethodDefinition]:
    """Return the definitions of the periodic methods and the alarms of a class, sorted by name.

    Args:
        cls: the class.
        service: the name of its service.
        rpcs: the names of the methods in its contract.
        asyncio: whether its async methods run under asyncio.

    Raises:
        ConfigError: a periodic method is also an rpc, or would not run because of a decorator or an override.
    """
    # Collect the schedules, base classes first, so that the schedule of an override replaces the inherited one.
    schedules: dict[str, Schedule] = {}
    for base in reversed(cls.__mro__):
        for name, member in vars(base).copy().items():
            function = member.__func__ if isinstance(member, (staticmethod, classmethod)) else member
            schedule = inspect.getattr_static(function, SCHEDULE, None)
            if schedule is not None:
                schedules[name] = schedule
                continue
            for hidden in hidden_functions(member, f"{base.__qualname__}.{name}"):
                if hasattr(hidden, SCHEDULE):
                    ours = getattr(hidden, SCHEDULE).decorator
                    raise ConfigError(f"{base.__name__}.{name}: another decorator hides {ours}; put {ours} on top")

    # Check the method that will really be called, which may be an override without the decorator.
    definitions = {}
    for name, schedule in sorted(schedules.items()):
        where = f"{cls.__name__}.{name}"
        member = inspect.getattr_static(cls, name)
        if name in rpcs:
            what = "periodic" if schedule.alarm is None else "an alarm"
            raise ConfigError(f"{where}: a method cannot be both {what} and an rpc; let one call the other")
        check_own_method(member, schedule, where)
        # `awaitable` sees through a plain decorator around an `async def`.
        if inspect.iscoroutinefunction(awaitable(member, asyncio=asyncio)):
            kind = Kind.ASYNCIO if asyncio else Kind.ASYNC
        else:
            kind = Kind.THREAD
        definitions[name] = periodic_definition(service, name, schedule, kind)
    return types.MappingProxyType(definitions)


def periodic_definition(service: str, name: str, schedule: Schedule, kind: Kind = Kind.ASYNC) -> MethodDefinition:
    """Return the definition of a periodic method: it takes nothing, and returns nothing. An alarm takes its key."""
    parameters = () if schedule.alarm is None else (Parameter("key", bytes),)
    return MethodDefinition(
        name, service, Shape.UNARY, parameters, type(None), idempotent=False, kind=kind, schedule=schedule
    )


def check_choice_of_processes(method: MethodDefinition, n_processes: int) -> None:
    """Refuse a periodic method with ``on="each"`` that would silently leave out worker processes."""
    schedule = method.schedule
    if schedule is not None and schedule.on_each and schedule.processes is None and n_processes > 1:
        raise ConfigError(
            f"{method.full_name}: this node has {n_processes} worker processes, so say which of them run the method. "
            "Add processes='all' to @periodic if it works on the memory of a process, such as a buffer, or "
            "processes='one' if it must run once on each node, such as a backup"
        )


def without_result(service: object, method: MethodDefinition) -> Callable[[], Any]:
    """Return a function that calls a periodic method of an object, and drops its result."""
    bound = getattr(service, method.name)

    def call() -> None:
        bound()

    async def call_async(start: Callable[[], Any]) -> None:
        await start()

    if method.kind is Kind.THREAD:
        return call
    return functools.partial(call_async, awaitable(bound, asyncio=method.kind is Kind.ASYNCIO))
