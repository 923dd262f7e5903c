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
* The number of a call is not sent, so the server's recorder cannot know it. Instead, all recorders of a run share one
  ``Calls`` object. A retry or a handler finds its call there by the *key* of the call: the caller, the method and the
  arguments. Concurrent calls with equal keys may therefore swap their numbers.
* Calls of built-in services and rpcnet's own log are left out, because the events in the trace already say the same.

``_simulator/traces/`` recognizes these entries by their first word, such as "calls" or "serves".
"""

from __future__ import annotations

import functools
import logging
import reprlib
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from typing import Any

import attrs
import cbor2

from rpcnet._clients.attempt import Attempt
from rpcnet._clients.targets import Peer
from rpcnet._core.calls.calls import Returned
from rpcnet._handlers.periodic_calls import is_own_call
from rpcnet._net.rpc.expiries import Expiries, Expiry
from rpcnet._net.rpc.server_session import IncomingCall
from rpcnet._services.definitions import BUILTIN_PREFIX
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.errors import StatusError
from rpcnet.service import MethodDefinition

from ._nodes import Process, current_process

_MAX_MATCHED = 4096
"""How many recent calls are remembered for matching."""
_MAX_DECODED_BYTES = 512
"""Only the size of a longer body is shown."""
_MAX_VALUE = 60
"""The maximum number of characters for the arguments or the result of a call."""
_MAX_TEXT = 200
"""The maximum number of characters for an error or a log message."""
_REPR = reprlib.Repr()
_REPR.maxstring = _REPR.maxother = 48


def shortened(text: str, most: int = _MAX_TEXT) -> str:
    """Return the beginning of the first line of a string."""
    line = text.partition("\n")[0]
    return line if len(line) <= most else f"{line[: most - 3]}..."


def described(error: BaseException) -> str:
    """Return the class and the message of an error, as one line."""
    with suppress(Exception):  # The `__str__` of an application's error may fail.
        return shortened(f"{type(error).__name__}: {error}".removesuffix(": "))
    return type(error).__name__


def _shown(body: bytes, *, is_list: bool = False) -> str:
    """Return a short text for a serialized result, or for serialized arguments if ``is_list`` is true."""
    if len(body) <= _MAX_DECODED_BYTES:
        with suppress(Exception):
            return _decoded(bytes(body), is_list=is_list)
    return f"<{len(body)} bytes>" if body else ""


@functools.lru_cache(maxsize=_MAX_MATCHED)  # A search with Hypothesis makes the same calls under each fault schedule.
def _decoded(body: bytes, *, is_list: bool) -> str:
    value = cbor2.loads(body)
    return shortened(", ".join(map(_REPR.repr, value if is_list else [value])), _MAX_VALUE)


@attrs.define(eq=False)
class _Call:
    """One call, with all its attempts and handlers."""

    number: int
    text: str
    """The method and its arguments, as in ``Shop.order('tea')``."""
    attempts: int = 0


class Calls:
    """The recent calls of all endpoints of one run, through which retries and handlers find their call.

    Each attempt of a call goes through these steps:

    1. ``on_attempt`` of the caller's recorder creates the call, or finds it in ``latest`` if this is a retry. It stores
       the call in ``latest``, and also in ``unserved`` if the attempt has a server.
    2. ``on_start`` of the server's recorder takes the call out of ``unserved``, and keeps it until ``on_end``.
    3. The attempt ends at the caller, and the call leaves ``unserved`` if no handler has taken it. After an error, the
       call is stored in ``latest`` again for its next attempt, because an equal call may have replaced it there.
    """

    def __init__(self) -> None:
        self._numbers = count(1)
        self.latest: BoundedDict[Hashable, _Call] = BoundedDict(_MAX_MATCHED)
        """The latest call under each identifier. A call is stored under up to three, the most precise first:

        1. its ``order``, the unique number by which the client sorts the calls that wait for a free slot of a server.
           It is only stored after an attempt has found no server or no slot, and the next attempt removes it;
        2. its key together with its deadline;
        3. its key alone.
        """
        self.unserved: BoundedDict[Hashable, dict[_Call, None]] = BoundedDict(_MAX_MATCHED)
        """The calls that were sent but whose handler has not started, by (key, name of the server), oldest first."""

    def new(self, method: str, body: bytes) -> _Call:
        """Give a call its number."""
        return _Call(next(self._numbers), f"{method}({_shown(body, is_list=True)})")


@attrs.define(eq=False)
class CallRecorder:
    """Records the calls that one endpoint makes and serves. It implements the endpoint's ``CallObserver``."""

    _name: str
    """The name of the endpoint."""
    _calls: Calls
    _note: Callable[[str, int], None]
    """Adds an entry to the trace, given its description and the number of its call."""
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
        method = attempt.target.full_name
        # The client's own callback for the end of the attempt. It is None if the attempt has no server.
        client_on_end = attempt.count_end

        # Find the call that a retry belongs to, by the most precise identifier that is known.
        key = _key(self._name, method, attempt.body)
        key_and_deadline = (key, attempt.deadline)
        # All attempts of a call have the `order` of the first. Their shared `request` keeps it, once there is one.
        order = (attempt.request or attempt).order
        earlier = None
        if not is_first:
            earlier = calls.latest.pop(order, None) or calls.latest.get(key_and_deadline) or calls.latest.get(key)
        call = earlier or calls.new(method, attempt.body)
        calls.latest[key] = call
        calls.latest[key_and_deadline] = call

        if attempt.peer is None or client_on_end is None:
            # Nothing was sent. Store the call under its order too, so that its next attempt finds it.
            calls.latest[order] = call
            self._note(f"finds no free worker for {call.text}", call.number)
            return
        call.attempts += 1
        where = attempt.peer.name or attempt.peer.address
        self._note(f"calls {call.text}, attempt {call.attempts} at {where}", call.number)

        # Leave the call where the server's recorder will look for it, in `on_start`.
        unserved = calls.unserved.get((key, attempt.peer.name), {})
        calls.unserved[key, attempt.peer.name] = unserved
        unserved[call] = None  # The dict serves as a set that keeps its order.

        def end(peer: Peer, error: StatusError | None) -> None:
            """Record the outcome of the attempt, and then pass it on to the client."""
            unserved.pop(call, None)
            if error is None:
                text = f"gets the result of {call.text}"
            elif isinstance(error, Returned):
                # The server had no free slot, so the call goes back into its queue. That does not count as an attempt.
                calls.latest[order] = call
                call.attempts -= 1
                text = f"gets no slot for {call.text}"
            else:
                # An equal call may have replaced this call in `latest`. The next retry belongs to the call that failed.
                calls.latest[key_and_deadline] = call
                text = f"fails {call.text}: {described(error)}"
            self._note(text, call.number)
            client_on_end(peer, error)

        attempt.count_end = end  # Wrap the client's callback, to learn when the attempt ends.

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
        key = _key(call.session.peer_name, name, call.body)
        # A caller that knows the server only by its address has left the call under an empty name.
        unserved = calls.unserved.get((key, self._name)) or calls.unserved.get((key, ""), {})
        # Take the oldest call that waits for this server, or else the latest call with this key, or else a new call.
        served = next(iter(unserved), None) or calls.latest.get(key) or calls.new(name, call.body)
        self._serving[call] = served
        unserved.pop(served, None)
        verb = "runs" if is_own_call(call) else "serves"  # A periodic method has no caller.
        self._note(f"{verb} {served.text}", served.number)

    def on_error(self, call: IncomingCall, error: BaseException) -> None:
        """At the server, report an exception that a handler has raised without declaring it."""
        if (served := self._serving.get(call)) is not None:
            self._report(error, served.text.partition("(")[0], served.number)  # The method, without the arguments.

    def on_end(self, call: IncomingCall, answer: bytes | Exception | None) -> None:
        """At the server, record the end of a handler. ``answer`` is its serialized result, its error, or None.

        None means that the handler was cancelled.
        """
        if (served := self._serving.pop(call, None)) is None:
            return
        if answer is None:
            self._note(f"cancels {served.text}", served.number)
        elif isinstance(answer, Exception):
            self._note(f"answers {served.text} with {described(answer)}", served.number)
        else:
            self._note(f"returns {_shown(answer) or None} from {served.text}", served.number)


def _key(caller: str | None, method: str, body: bytes) -> Hashable:
    """Return what both the caller and the server know about a call. Only the beginning of a long body is compared."""
    return caller, method, len(body), bytes(body[:_MAX_DECODED_BYTES])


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
