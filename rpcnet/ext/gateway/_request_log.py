"""Adds the fields of the current request, such as its peer and trace id, to log records; and writes the access log.

The rules of this file:

* Every request is logged, even if it is refused for its token or origin. Its query is not, because that has arguments.
* If the user has listed ``x-request-id`` among the headers to log, every request gets an id. The gateway generates one
  if the header is missing, and returns the id in the same header of the response.
"""

from __future__ import annotations

import logging
import time
import uuid
from collections.abc import Awaitable, Mapping, Sequence

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from rpcnet._util.log_text import check_logged_keys, field_text
from rpcnet._util.logs import access_log, configure_logs, current_trace_id, fields_of, log_access, request_fields
from rpcnet.errors import Status

from ._access import header_values

_REQUEST_ID = b"x-request-id"
_NO_RESPONSE = 499
"""The HTTP status that is logged for a request that got no response, as in nginx."""


def note_field(name: str, value: str) -> None:
    """Set a log field of the current request. This does nothing if the request is not logged or traced."""
    if (fields := request_fields.get()) is not None:
        fields[name] = value


class RequestLog:
    """Runs an application with the log fields of each request.

    Args:
        app: the application.
        keys: the headers that become fields.
        has_access_log: whether to log each request.
    """

    def __init__(self, app: ASGIApp, keys: Sequence[str], *, has_access_log: bool) -> None:
        check_logged_keys("log_metadata", keys)
        configure_logs(keys, has_access_log=has_access_log)
        self._app = app
        self._keys = keys
        self._has_access_log = has_access_log
        self._has_ids = _REQUEST_ID.decode() in keys
        self.is_enabled = has_access_log or bool(keys)

    async def answer(self, scope: Scope, receive: Receive, send: Send, trace: Mapping[str, str]) -> None:
        """Answer an HTTP request. ``trace`` has its headers ``traceparent`` and ``tracestate``, if they are valid."""
        if self._has_ids and not any(header_values(scope, _REQUEST_ID)):
            _add_request_id(scope)
        fields = self._fields(scope, trace)
        begun = time.monotonic()
        http_status = _NO_RESPONSE

        def send_and_note(message: Message) -> Awaitable[None]:
            nonlocal http_status
            if message["type"] == "http.response.start":
                http_status = message["status"]
                if self._has_ids:
                    message["headers"] = [*message["headers"], (_REQUEST_ID, fields["x_request_id"].encode())]
            return send(message)

        token = request_fields.set(fields)
        try:
            await self._app(scope, receive, send_and_note)
        finally:
            request_fields.reset(token)
            if self._has_access_log and access_log.isEnabledFor(logging.INFO):
                _log(scope, fields, http_status, time.monotonic() - begun)

    def _fields(self, scope: Scope, trace: Mapping[str, str]) -> dict[str, str]:
        """Return the log fields of a request: the listed headers, the client's address and the trace id."""
        headers = {key: ", ".join(header_values(scope, key.encode())) for key in self._keys}
        fields = fields_of({**headers, **trace}, self._keys)
        peer = field_text((scope.get("client") or ("-",))[0])
        return {**fields, "peer": peer, "trace_id": current_trace_id() or fields["trace_id"]}


def _add_request_id(scope: Scope) -> None:
    if not isinstance(scope["headers"], list):
        scope["headers"] = list(scope["headers"])
    others = [header for header in scope["headers"] if header[0] != _REQUEST_ID]
    # Change the list in place. The gateway later hides the tokens in this list from tracebacks. If it got a new list,
    # the server's original would still show them.
    scope["headers"][:] = [*others, (_REQUEST_ID, uuid.uuid4().hex.encode())]


def _log(scope: Scope, fields: Mapping[str, str], http_status: int, seconds: float) -> None:
    verb = field_text(scope["method"])
    path = field_text(scope["path"])
    # The field "status" has the RPC status of an error. The only error without it is the refusal of a CORS preflight.
    status = fields.get("status") or (Status.OK if http_status < 400 else Status.PERMISSION_DENIED).name
    more = {"http_method": verb, "path": path, "http_status": http_status, "status": status, "seconds": seconds}
    log_access(
        {**fields, **more}, "%s %s %s %d %s %.1f ms", fields["peer"], verb, path, http_status, status, seconds * 1000
    )
