"""Error reporting with sentry-sdk 2 or 3: ``sentry_sdk.init(integrations=[RpcNetIntegration()])``.

rpcnet logs each unexpected failure of a handler. The integration turns those log records into Sentry events, and adds
the method and the id of the call to each event.
"""

from __future__ import annotations

import logging
import sys
import threading
from traceback import walk_stack, walk_tb
from typing import TYPE_CHECKING

import sentry_sdk
from sentry_sdk.integrations import Integration
from sentry_sdk.integrations import logging as sentry_logging
from sentry_sdk.scope import add_global_event_processor
from sentry_sdk.utils import walk_exception_chain

from rpcnet._middleware.instruments import instruments
from rpcnet._util.context import call_maker, served_call
from rpcnet._util.logs import LOGGERS

if TYPE_CHECKING:
    from sentry_sdk._types import Event, Hint

__all__ = ["RpcNetIntegration"]

_REPORTED = "_rpcnet_reported"
"""The attribute that marks a log record or an exception as reported. A record keeps it when a worker process forwards
the record to its node, so that the node does not report it again."""


class RpcNetIntegration(Integration):
    """Reports each call that fails with an undeclared error, and all other errors that rpcnet logs, once.

    An event has the scopes of its call, the method as its transaction, and the tag ``rpcnet.call_id``.

    * Declared errors, and errors with a status such as ``NotFound`` or ``Internal``, are not reported. So a handler
      that passes on the failure of a nested call causes no second event. Sentry's ``LoggingIntegration`` adds none.
    * If a batch fails, each of its calls has an event with its own user and call id.
    * Each call, each batch and each load of a ``@loaded`` value has its own scopes and trace id. Data that the
      application puts on scopes other than the global scope at startup is only inherited under ``rpcnet run`` and in
      worker processes.
    * The variables of a frame that still runs in another thread, such as the thread of a pooled connection, are
      removed, because that thread may already be working for another user.
    """

    identifier = "rpcnet"

    @staticmethod
    def setup_once() -> None:
        """Attach to rpcnet's loggers; Sentry calls this."""
        for name in LOGGERS:
            # Use a filter, which sees each record as a handler would. But if the logger had a handler, Python would
            # no longer print errors in programs that have not set up logging.
            logging.getLogger(name).addFilter(_report)
        instruments.report = _report  # This gets the failures of handlers even if their logger is disabled.
        add_global_event_processor(_process)
        # Keep the access log out of Sentry's breadcrumbs. It is written outside of calls, so an event would get the
        # log lines of other users' calls.
        # The function that ignores a logger depends on the version of the SDK.
        getattr(sentry_logging, "ignore_logger_for_events", sentry_logging.ignore_logger)("rpcnet.access")


def _is_enabled() -> bool:
    return sentry_sdk.get_client().get_integration(RpcNetIntegration) is not None


def _report(record: logging.LogRecord) -> bool:
    """Send an event if a record is an error. Always return True, so that the logging filter drops no record."""
    if record.levelno >= logging.ERROR and not hasattr(record, _REPORTED) and _is_enabled():
        if record.exc_info and record.exc_info[1] is not None:
            marks = vars(record.exc_info[1])  # The attributes of the exception.
            if _REPORTED in marks:
                # The calls of a batch fail with one shared exception, and each call needs its own event. SDK 3 would
                # drop all but the first, because it marks a sent exception as `_handled_by_sentry`. Remove that mark.
                marks.pop("_handled_by_sentry", None)
            marks[_REPORTED] = True
        sentry_logging.EventHandler().emit(record)
        setattr(record, _REPORTED, True)
    return True


def _process(event: Event, hint: Hint) -> Event | None:
    """Add the method and the call id to an event. Return None for a duplicate from Sentry's ``LoggingIntegration``."""
    record = hint.get("log_record")
    if hasattr(record, _REPORTED):
        return None
    if not _is_enabled():
        return event
    _hide_other_threads(event, hint)
    # Any event from inside a handler gets the handler's method. `make_call` creates what `current_call()` returns.
    call = served_call.get()
    make_call = call_maker.get()
    if call is not None and make_call is not None:
        event.setdefault("transaction", make_call(call).method)
    # The log record of a failed call names the method and the call itself.
    if record is not None and record.name == "rpcnet.rpc" and getattr(record, "call_id", ""):
        event.setdefault("transaction", record.method)
        event.setdefault("tags", {})["rpcnet.call_id"] = record.call_id
        # The call has failed, so mark the last exception of the chain, if there is one, as unhandled.
        for raised in event.get("exception", {}).get("values", ())[-1:]:
            raised["mechanism"].update(type="rpcnet", handled=False)
    return event


def _hide_other_threads(event: Event, hint: Hint) -> None:
    """Remove from an event the local variables of frames that still run in another thread.

    Such a thread may work for another user by now, whose data must not appear in this event.
    """
    if not hint.get("exc_info"):
        return
    threads = sys._current_frames()  # noqa: SLF001 - documented
    threads.pop(threading.get_ident(), None)
    running = {frame for top in threads.values() for frame, _ in walk_stack(top)}
    # The event has no frame objects, so its frames are matched by function name and line number.
    raised = (entry for _, _, traceback in walk_exception_chain(hint["exc_info"]) for entry in walk_tb(traceback))
    hidden = {(frame.f_code.co_name, line) for frame, line in raised if frame in running}
    for value in event.get("exception", {}).get("values", ()):
        for shown in value.get("stacktrace", {}).get("frames", ()):
            if (shown.get("function"), shown.get("lineno")) in hidden:
                shown.pop("vars", None)
