"""Records the calls and the log messages of simulated processes in the trace.

Each endpoint, which is the RPC side of a node, server or client, gets a ``CallRecorder``. One call leaves entries at
its caller and at its server, and they share a number::

    n1  calls Shop.order('tea'), attempt 1 at n0  #7
    n0  serves Shop.order('tea')                  #7
    n0  returns 3 from Shop.order('tea')          #7
    n1  gets the result of Shop.order('tea')      #7

The rules of this file:

* Recording must not change the run: it sends no byte, draws no random number, and runs no code of the application. So
  values are shown as plain CBOR, as they are on the wire, and not as the application's classes.
* The number of a call is not sent. Instead, all recorders of a run share one ``Calls`` object. A retry finds its call
  there by the ``order`` that the attempts of a call share, and a handler by its request (``_call_identity.py``).
* Values are recorded up to ``_MAX_VALUE`` characters, so that a report can find an id inside an object. The report
  shortens them further.
* Real nodes must not pay for the trace. So ``watched_callers`` wraps three methods of the client during a run, where
  an ordinary hook would be on the path of every call.
* Calls of built-in services and rpcnet's own log are left out, because the events in the trace already say the same.

``_simulator/traces/`` recognizes these entries by their first word, such as "calls" or "serves".
"""

from __future__ import annotations

import functools
import logging
import reprlib
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from typing import Any

import attrs
import cbor2
import trio

from rpcnet._clients.attempt import Attempt
from rpcnet._clients.caller import Caller
from rpcnet._clients.retries import RetryingCaller
from rpcnet._clients.targets import Peer, status_of
from rpcnet._core.calls.calls import OutgoingCalls, Returned
from rpcnet._handlers.periodic_calls import is_own_call
from rpcnet._net.rpc.client_session import ClientSession
from rpcnet._net.rpc.expiries import Expiries, Expiry
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._services.definitions import BUILTIN_PREFIX
from rpcnet._simulator.net.patching import assigned
from rpcnet._simulator.traces.fields import CallStep, StepAction
from rpcnet._simulator.traces.recorder import MAX_ENTRIES
from rpcnet._util.blocks import Block
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.errors import RpcNetError, StatusError
from rpcnet.node import Node
from rpcnet.server import Server
from rpcnet.services import MethodDefinition

from ._call_identity import Port, Requests, content_of
from ._nodes import Process, current_process

_MAX_DECODED_BYTES = 16_384
"""Only the size of a longer body is shown."""
_MAX_CACHED_BYTES = 512
_MAX_VALUE = 1000
"""The maximum number of characters for the arguments or the result of a call."""
_MAX_TEXT = 200
"""The maximum number of characters for an error or a log message."""
_HAS_RUN_EARLIER = "_earlier_attempt_may_have_run"
"""The attribute that marks an error with ``never_ran``, if that is only true of the last attempt of its call."""
_INFRASTRUCTURE = ("rpcnet", "quic", "asyncio", "trio")
"""The loggers of rpcnet and of the libraries on which it runs."""
_REPR = reprlib.Repr()
# One long string or list must leave room for the fields that follow it.
_REPR.maxstring = _REPR.maxother = 100
_REPR.maxlist = _REPR.maxtuple = _REPR.maxset = _REPR.maxfrozenset = 32
_REPR.maxdict = 64


def shortened(text: str, most: int = _MAX_TEXT) -> str:
    """Return the beginning of the first line of a string."""
    line = text.partition("\n")[0]
    return line if len(line) <= most else f"{line[: most - 3]}..."


def described(error: BaseException) -> str:
    """Return the class and the message of an error, as one line."""
    with suppress(Exception):  # The `__str__` of an application's error may fail.
        return shortened(f"{type(error).__name__}: {error}".removesuffix(": "))
    return type(error).__name__


def no_attempt_ran(error: StatusError) -> bool:
    """Return whether no attempt of a failed call can have run. ``never_ran`` only describes the last attempt."""
    # Outside a simulation, no recorder marks the error. But the client adds a note if the attempts have differed.
    has_other_attempts = any(" attempts failed: " in note for note in getattr(error, "__notes__", ()))
    return error.never_ran and not has_other_attempts and not hasattr(error, _HAS_RUN_EARLIER)


def _shown(body: bytes, *, is_list: bool = False) -> str:
    """Return a short text for a serialized result, or for serialized arguments if ``is_list`` is true."""
    if len(body) <= _MAX_DECODED_BYTES:
        decode = _decoded_with_cache if len(body) <= _MAX_CACHED_BYTES else _decoded
        with suppress(Exception):
            return decode(bytes(body), is_list=is_list)
    return f"<{len(body)} bytes>" if body else ""


def _decoded(body: bytes, *, is_list: bool) -> str:
    value = cbor2.loads(body)
    return shortened(", ".join(map(_REPR.repr, value if is_list else [value])), _MAX_VALUE)


# A search makes many of the same calls under each fault schedule.
_decoded_with_cache = functools.lru_cache(maxsize=4096)(_decoded)


@attrs.define(eq=False)
class _Call:
    """One call, with all its attempts and handlers."""

    number: int
    method: str
    arguments: str
    attempts: int = 0
    n_harmless: int = 0
    """How many of the attempts have failed with ``never_ran``."""
    is_waiting: bool = False
    """Whether the call waits for a worker or a slot, so that no attempt would record its failure."""

    @property
    def text(self) -> str:
        """The method and its arguments, as in ``Shop.order('tea')``."""
        return f"{self.method}({self.arguments})"


class Calls:
    """The calls of all endpoints of one run, through which retries and handlers find their call.

    Args:
        parameters: receives the names of the parameters of each method that is served.
    """

    def __init__(self, parameters: dict[str, tuple[str, ...]]) -> None:
        self._numbers = count(1)
        self.parameters = parameters
        self.by_order: BoundedDict[int, _Call] = BoundedDict(MAX_ENTRIES)
        """The calls that may get another attempt, by the number with which clients sort waiting calls."""
        self.requests: Requests[_Call] = Requests()

    def new(self, method: str, body: bytes) -> _Call:
        """Give a call its number."""
        return _Call(next(self._numbers), method, _shown(body, is_list=True))


def _order_of(attempt: Attempt[Any]) -> int:
    """Return the ``order`` of the first attempt of a call. The shared ``request`` keeps it, once there is one."""
    return (attempt.request or attempt).order


@attrs.define(eq=False)
class CallRecorder:
    """Records the calls that one endpoint makes and serves. It implements the endpoint's ``CallObserver``."""

    _port: Port
    """The name and the address of the endpoint."""
    _calls: Calls
    _note: Callable[[str, CallStep, int], None]
    """Adds an entry to the trace, given its description, its fields and the number of its call."""
    _report: Callable[[BaseException, str, int], None]
    """Reports an undeclared exception, given the method that raised it and the number of its call."""
    _process: Process
    """The process that has opened the endpoint."""
    _expiries: Expiries
    """The endpoint's own timer for the deadlines of calls."""
    _serving: dict[IncomingCall, _Call] = attrs.field(factory=dict, init=False)
    """The calls whose handlers are running here."""

    def on_attempt(self, attempt: Attempt[Any], *, is_first: bool) -> None:
        """At the caller, record that one attempt of a call begins, and arrange to record its end.

        ``attempt.peer`` is the server that the client has chosen; None if it has found no suitable server.
        """
        if attempt.target.is_builtin:
            return
        calls = self._calls
        order = _order_of(attempt)
        earlier = None if is_first else calls.by_order.get(order)
        call = earlier or calls.new(attempt.target.full_name, attempt.body)
        calls.by_order[order] = call
        # The client's own callback for the end of the attempt. It is None if the attempt has no server.
        client_on_end = attempt.count_end

        if attempt.peer is None or client_on_end is None:
            call.is_waiting = True
            where = "" if attempt.target.node is None else f" at {attempt.target.node}"
            self._note(
                f"finds no free worker for {call.text}{where}",
                CallStep("finds", call.method, call.arguments, attempt.target.node or ""),
                call.number,
            )
            return
        call.is_waiting = False
        call.attempts += 1
        where = attempt.peer.name or attempt.peer.address
        self._note(
            f"calls {call.text}, attempt {call.attempts} at {where}",
            CallStep("calls", call.method, call.arguments, where),
            call.number,
        )

        def end(peer: Peer, error: StatusError | None) -> None:
            """Record the outcome of the attempt, and then pass it on to the client."""
            step = CallStep("gets")
            if error is None:
                calls.by_order.pop(order, None)
                text = f"gets the result of {call.text}"
            elif isinstance(error, Returned):
                # The server had no free slot, so the call goes back into its queue. That does not count as an attempt.
                call.attempts -= 1
                call.is_waiting = True
                text = f"gets no slot for {call.text}"
            else:
                if error.never_ran:
                    call.n_harmless += 1
                step = CallStep("fails", outcome=described(error))
                text = f"fails {call.text}: {step.outcome}"
            self._note(text, step, call.number)
            client_on_end(peer, error)

        attempt.count_end = end  # Wrap the client's callback, to learn when the attempt ends.

    def on_send(self, attempt: Attempt[Any], session: ClientSession) -> None:
        """At the caller, note that the current task is about to send an attempt on a connection."""
        call = self._calls.by_order.get(_order_of(attempt))
        if call is not None and attempt.peer is not None:
            content = content_of(attempt.target.full_name, attempt.body)
            self._calls.requests.will_send(self._port, attempt.peer.name or "", session, call, content)

    def until_the_end[T](self, attempt: Attempt[Any], retries: Awaitable[T]) -> Awaitable[T]:
        """At the caller, wrap the wait for all attempts of a call, to record a failure while it has no worker."""
        call = self._calls.by_order.get(_order_of(attempt))
        return retries if call is None else self._await_retries(call, attempt.deadline, retries)

    async def _await_retries[T](self, call: _Call, deadline: float, retries: Awaitable[T]) -> T:
        try:
            return await retries
        except (RpcNetError, trio.Cancelled) as error:
            if call.is_waiting:
                reason = described(error if isinstance(error, RpcNetError) else status_of(error, deadline))
                self._note(f"fails {call.text}: {reason}", CallStep("fails", outcome=reason), call.number)
            if isinstance(error, StatusError) and error.never_ran and call.n_harmless < call.attempts:
                setattr(error, _HAS_RUN_EARLIER, True)
            raise

    def add_expiry(self, at: float, expire: Callable[[], None]) -> Expiry:
        """Set the timer that calls ``expire`` at the deadline of a call, or when it is time to hedge the call.

        This records nothing. The client sets its timers through the recorder so that the simulation can choose which
        process they belong to.
        """
        # The test itself may call through a node that is paused, and whose timers stand still. That call must time out
        # nevertheless, so it uses a timer of the calling process.
        caller = current_process() or self._process
        expiries = self._expiries if caller is self._process else caller.expiries
        return expiries.add(at, expire)

    def on_start(self, call: IncomingCall, method: MethodDefinition) -> None:
        """At the server, record that a handler starts, under the number that the caller has given to the call."""
        name = method.full_name
        calls = self._calls
        if name.startswith(BUILTIN_PREFIX):
            return
        if name not in calls.parameters:
            calls.parameters[name] = tuple(parameter.name for parameter in method.parameters)
        served = calls.requests.find(self._port, call, name) or calls.new(name, call.body)
        self._serving[call] = served
        verb: StepAction = "runs" if is_own_call(call) else "serves"  # A periodic method has no caller.
        self._note(f"{verb} {served.text}", CallStep(verb, served.method, served.arguments), served.number)

    def on_error(self, call: IncomingCall, error: BaseException) -> None:
        """At the server, report an exception that a handler has raised without declaring it."""
        if (served := self._serving.get(call)) is not None:
            self._report(error, served.method, served.number)

    def on_end(self, call: IncomingCall, answer: bytes | Exception | None) -> None:
        """At the server, record the end of a handler. ``answer`` is its serialized result, its error, or None.

        None means that the handler was cancelled.
        """
        if (served := self._serving.pop(call, None)) is None:
            return
        if answer is None:
            self._note(f"cancels {served.text}", CallStep("cancels"), served.number)
        elif isinstance(answer, Exception):
            step = CallStep("answers", outcome=described(answer))
            self._note(f"answers {served.text} with {step.outcome}", step, served.number)
        else:
            step = CallStep("returns", outcome=_shown(answer) or "None")
            self._note(f"returns {step.outcome} from {served.text}", step, served.number)


@contextmanager
def watched_callers(calls: Calls) -> Iterator[None]:
    """Inside the block, let the recorders see when a client sends a request, and when it gives a call up."""
    with_head = Caller._with_head  # noqa: SLF001 - It builds the frame of every request.
    with_retries = RetryingCaller._with_retries  # noqa: SLF001 - It runs unless a call succeeds immediately.
    begin = OutgoingCalls.begin

    def watched_with_head(caller: Any, session: ClientSession, method: Any, target: Any, attempt: Any) -> Any:
        if isinstance(recorder := caller._observer, CallRecorder):  # noqa: SLF001 - as above
            recorder.on_send(attempt, session)
        return with_head(caller, session, method, target, attempt)

    def watched_with_retries(caller: Any, attempt: Any, outcome_of: Any) -> Any:
        retries = with_retries(caller, attempt, outcome_of)
        if isinstance(recorder := caller._observer, CallRecorder):  # noqa: SLF001 - as above
            return recorder.until_the_end(attempt, retries)
        return retries

    def watched_begin(table: Any, waiter: Any) -> int:
        request_id = begin(table, waiter)
        calls.requests.note_request(table, request_id)
        return request_id

    with (
        assigned(Caller, "_with_head", watched_with_head),
        assigned(RetryingCaller, "_with_retries", watched_with_retries),
        assigned(OutgoingCalls, "begin", watched_begin),
    ):
        yield


@contextmanager
def watched_exits(note: Callable[[BaseException], None]) -> Iterator[None]:
    """Inside the block, call ``note`` with each exception that begins to leave the block of a node, server or client.

    Such a block ends gracefully, which takes time. So the exception only reaches the simulation after that time. If
    the block is cancelled because a task beside it has failed, ``note`` gets the exception of that task.
    """

    def watched[T](usual_exit: Callable[..., T]) -> Callable[..., T]:
        def watched_exit(manager: object, kind: object, error: BaseException | None, traceback: object) -> T:
            if error is not None and trio.lowlevel.in_trio_task() and current_process() is not None:
                for cause in _errors_in_nurseries() if isinstance(error, trio.Cancelled) else [error]:
                    note(cause)
            return usual_exit(manager, kind, error, traceback)

        return watched_exit

    with ExitStack() as patches:
        for owner in (Node, Server, Block):
            patches.enter_context(assigned(owner, "__aexit__", watched(vars(owner)["__aexit__"])))
        yield


def _errors_in_nurseries() -> Iterator[BaseException]:
    """Yield the exceptions that wait in the nurseries of the current task and of its ancestors."""
    task = trio.lowlevel.current_task()
    nurseries = list(task.child_nurseries)
    while task.parent_nursery is not None:
        task = task.parent_nursery.parent_task
        nurseries += task.child_nurseries
    for nursery in nurseries:
        errors = getattr(nursery, "_pending_excs", ())  # Trio has no public name for this list.
        yield from (error for error in errors if not isinstance(error, trio.Cancelled))


@contextmanager
def watched_log_level(note: Callable[[int], None]) -> Iterator[None]:
    """Inside the block, call ``note`` with the level of each record that only the level of the root logger prevents."""
    is_enabled_for = logging.Logger.isEnabledFor

    def watched(logger: logging.Logger, level: int) -> bool:
        if is_enabled_for(logger, level):
            return True
        if logger.name.partition(".")[0] not in _INFRASTRUCTURE and current_process() is not None:
            is_disabled = logger.disabled or level <= logger.manager.disable
            if not is_disabled and _has_level_of_root(logger):
                note(level)
        return False

    with assigned(logging.Logger, "isEnabledFor", watched):
        yield


def _has_level_of_root(logger: logging.Logger) -> bool:
    while logger.parent is not None and logger.level == logging.NOTSET:
        logger = logger.parent
    return logger is logging.root


@contextmanager
def recorded_log(note: Callable[[Process, str], None]) -> Iterator[None]:
    """Inside the block, call ``note`` with each message that a simulated process logs.

    This replaces the factory of log records. A logging handler would miss loggers that do not propagate. Its presence
    would also disable ``logging.basicConfig`` and ``logging.lastResort``.
    """
    usual_factory = logging.getLogRecordFactory()

    def make(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = usual_factory(*args, **kwargs)
        is_from_rpcnet = str(record.name).partition(".")[0] == "rpcnet"
        if not is_from_rpcnet and (process := current_process()) is not None:
            with suppress(Exception):  # If the format of the message is wrong, logging reports that itself.
                error = record.exc_info[1] if record.exc_info else None
                reason = "" if error is None else f" ({described(error)})"
                note(process, f"{record.levelname} {shortened(record.getMessage())}{reason}")
        return record

    logging.setLogRecordFactory(make)
    try:
        yield
    finally:
        logging.setLogRecordFactory(usual_factory)
