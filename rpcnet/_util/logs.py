"""The fields of log records: the node and the call that a record belongs to.

The rules of this file:

* The fields are attributes of the record, like those set with ``extra``. Explicit values are kept, and missing ones are
  taken from the context.
* rpcnet's own records always have all fields, possibly empty, so that a format may refer to them.
"""

from __future__ import annotations

import logging

from .context import call_maker, logged_as, served_call

LOGGERS = (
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


class LogFields(logging.Filter):
    """Adds ``node``, ``peer``, ``method`` and ``call_id`` to log records: ``handler.addFilter(LogFields())``.

    rpcnet's own records have these fields without it. With it, records of the application have them too, which shows
    the call that a handler was serving. ``node`` is the name of the node, server or client; ``peer`` the other side of
    the call; ``method`` is ``"service.method"``; ``call_id`` is the id in the caller's :class:`Internal` error. Unknown
    fields are empty strings.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Add the fields; no record is dropped."""
        fields = record.__dict__
        if "node" not in fields:
            fields["node"] = logged_as.get()
        call, make = served_call.get(), call_maker.get()
        seen = None if call is None or make is None else make(call)
        if "method" not in fields:
            fields["method"] = "" if seen is None else seen.method
        if "peer" not in fields:
            fields["peer"] = "" if seen is None else seen.peer.name
        fields.setdefault("call_id", "")
        return True


for _name in LOGGERS:
    logging.getLogger(_name).addFilter(LogFields())
