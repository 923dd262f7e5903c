"""The access log of a server: one record for each call, when it ends.

The node writes this log, even for methods that run in worker processes. So the log also has the calls that were
refused, or whose worker process crashed.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Any

from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._util.log_text import field_text, on_one_line
from rpcnet._util.logs import access_log, log_access
from rpcnet.errors import Status, StatusError

from .handler_table import HandlerTable


def log_call(node: str, table: HandlerTable, call: IncomingCall, seconds: float, status: int) -> None:
    """Log a call that has ended, unless it belongs to a built-in service."""
    handler = table.get(call.number)
    if handler is None or handler.is_builtin or not access_log.isEnabledFor(logging.INFO):
        return
    method = handler.definition.full_name
    peer = call.session.peer_name or ""
    outcome = Status(status).name
    fields = {"node": node, "method": method, "peer": on_one_line(peer), "status": outcome, "seconds": seconds}
    # Add the trace id and the logged metadata. That fails if the call was refused because of its metadata.
    with suppress(StatusError):
        view: Any = table.call_of(call)
        fields |= view._log_fields()  # noqa: SLF001 - private only for users
    log_access(fields, "%s %s %s %.1f ms", field_text(peer), method, outcome, seconds * 1000)
