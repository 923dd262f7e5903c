"""The fields of log records: the node and the call that a record belongs to.

The rules of this file:

* The fields are attributes of the record, like those set with ``extra``. Explicit values are kept, and missing ones are
  taken from the context.
* rpcnet's own records always have all fields, possibly empty, so that a format may refer to them.
"""

from __future__ import annotations

import logging
import sys
import traceback
from collections.abc import Iterable, Mapping
from contextvars import Context, ContextVar

from .context import call_maker, logged_as, served_call
from .log_text import field_name, field_text, on_one_line, trace_id_of

LOGGERS = (
    "rpcnet.access",
    "rpcnet.cli",
    "rpcnet.client",
    "rpcnet.dashboard",
    "rpcnet.gateway",
    "rpcnet.http",
    "rpcnet.membership",
    "rpcnet.node",
    "rpcnet.partition",
    "rpcnet.quic",
    "rpcnet.relay",
    "rpcnet.rpc",
    "rpcnet.security",
)
"""All loggers that rpcnet logs to."""

access_log = logging.getLogger("rpcnet.access")
request_fields: ContextVar[dict[str, str] | None] = ContextVar("rpcnet request fields", default=None)
"""The fields of the HTTP request that a gateway answers in the current task."""
_field_names: dict[str, str] = {}
"""The attribute of log records for each logged metadata key. It is global, because log formats are global too."""


def configure_logs(keys: Iterable[str], *, has_access_log: bool = False) -> None:
    """Give all records a field for some metadata keys, and let access records pass the level of the root logger."""
    _field_names.update({key: field_name(key) for key in keys})
    if has_access_log:
        access_log.disabled = False  # dictConfig disables existing loggers by default
        access_log.setLevel(access_log.level or logging.INFO)


def request_field_names() -> tuple[str, ...]:
    """Return the fields that identify a request across nodes."""
    return (*_field_names.values(), "trace_id")


def fields_of(metadata: Mapping[str, str], keys: Iterable[str]) -> dict[str, str]:
    """Return the fields for some keys of a call's metadata, and for its trace."""
    fields = {field_name(key): field_text(metadata.get(key) or metadata.get(key.lower(), "")) for key in keys}
    return {**fields, "trace_id": trace_id_of(metadata.get("traceparent", ""))}


def note_trace(trace_id: int) -> None:
    """Remember the trace of the current call or request, for the records that are logged outside its span."""
    if not trace_id:
        return
    if (call := served_call.get()) is not None and call.context is not None:
        call.context._note_trace(trace_id)  # noqa: SLF001 - private only for users
    elif (fields := request_fields.get()) is not None:
        fields["trace_id"] = f"{trace_id:032x}"


def current_trace_id() -> str:
    """Return the trace id of OpenTelemetry's current span; empty if there is none."""
    current_span = getattr(sys.modules.get("opentelemetry.trace"), "get_current_span", None)
    trace_id = 0 if current_span is None else current_span().get_span_context().trace_id
    return f"{trace_id:032x}" if trace_id else ""


def log_access(fields: Mapping[str, object], message: str, *args: object) -> None:
    """Write an access record.

    This uses an empty context, because a call can end in the task of another call, whose fields must not be added.
    """
    try:
        record = Context().run(access_log.makeRecord, access_log.name, logging.INFO, __file__, 0, message, args, None)
        vars(record).update(fields)  # `extra` would refuse a field that the application's record factory has set
        Context().run(access_log.handle, record)
    except Exception:  # noqa: BLE001 - a filter of the application must not end the server
        traceback.print_exc()


class LogFields(logging.Filter):
    """Adds the node, the call and the trace to log records: ``handler.addFilter(LogFields())``.

    rpcnet's own records have these fields without it. With it, records of the application have them too, which shows
    the call that a handler was serving. ``node`` is the name of the node, server or client; ``peer`` the other side of
    the call; ``method`` is ``"service.method"``; ``call_id`` is the id in the caller's :class:`Internal` error;
    ``trace_id`` is that of the current span, or of the call. Each key of ``RpcConfig.log_metadata`` is a field too, as
    in ``x_request_id``. Unknown fields are empty strings.

    ``rpcnet run``, ``rpcnet gateway`` and worker processes add this filter to the handlers of the root logger.

    A key's field has the first 200 characters of the value, percent-encoded. A bearer token or a JWT is logged as
    ``<hidden>``. In the gateway, ``peer`` is the client's IP address. Without OpenTelemetry, propagate ``traceparent``,
    so that the logs of later hops have the trace id. In the commands and in worker processes, rpcnet's own records are
    escaped under any format string, but not by a subclass of ``Formatter``. A root handler that was installed before
    the command started only replaces the default log if it writes to the console.

    A record of the access log has the further fields ``status`` and ``seconds``, and in the gateway ``http_method``,
    ``path`` and ``http_status`` (499 if no response was sent). It has the level ``INFO``, whatever the level of the
    root logger, and is written outside the call's context. Each attempt is logged, also if it is refused. Built-in
    services, calls that exceed a limit of their connection, health checks, malformed HTTP and query strings are not
    logged.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Add the fields; no record is dropped."""
        fields = record.__dict__
        if "node" not in fields:
            fields["node"] = logged_as.get()
        call = served_call.get()
        make = call_maker.get()
        if call is not None and make is not None:
            served = make(call)
            known = served._log_fields()  # noqa: SLF001 - private only for users
        else:
            known = request_fields.get() or {}  # A gateway may be answering an HTTP request.
        if "trace_id" not in fields:
            fields["trace_id"] = current_trace_id() or known.get("trace_id", "")
        for name in ("method", "peer", "call_id", *_field_names.values()):
            fields.setdefault(name, known.get(name, ""))
        return True


class _OwnFields(LogFields):
    """The filter of rpcnet's own loggers."""

    def filter(self, record: logging.LogRecord) -> bool:
        """Also escape the name of the peer, which a caller with the shared secret chooses freely."""
        peer = vars(record).get("peer")
        if isinstance(peer, str) and not peer.isprintable() and isinstance(record.args, tuple):
            record.peer = escaped = on_one_line(peer)
            record.args = tuple(escaped if argument is peer else argument for argument in record.args)
        return super().filter(record)


for _name in LOGGERS:
    logging.getLogger(_name).addFilter(_OwnFields())
