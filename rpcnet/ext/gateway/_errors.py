"""Errors as HTTP clients see them, in the format of the Connect protocol.

Connect is a protocol for RPC over plain HTTP. The body of an error is ``{"code": "not_found", "message": "..."}``, and
may also have a list of ``details``.

The rules of this file:

* A client gets the message of an error only if it is about the request. That is true of an error that the method
  declares with ``@rpc(raises=...)``, and of a status in ``_PUBLIC`` that the called service has raised itself.
* Other messages may name nodes, addresses or other services. So they go to the log, and the client gets a fixed text.
* Tracebacks, and the chain of nodes through which an error has passed, never reach a client. The call id does, because
  it is only a reference to a node's log.
"""

from __future__ import annotations

import asyncio
import base64
import json
import logging
import re
from collections.abc import Mapping, Sequence
from typing import Any

from starlette.responses import Response
from starlette.types import Message, Send

from rpcnet._core.calls.bodies import MAX_MESSAGE_CHARS
from rpcnet._json.invalid import InvalidInput
from rpcnet._util.json_budget import TOO_REPETITIVE
from rpcnet.errors import NodeCrashed, NoWorkers, ResourceExhausted, RpcNetError, Status, StatusError

log = logging.getLogger("rpcnet.gateway")

HTTP_STATUS = {
    Status.CANCELLED: 499,
    Status.UNKNOWN: 500,
    Status.INVALID_ARGUMENT: 400,
    Status.DEADLINE_EXCEEDED: 504,
    Status.NOT_FOUND: 404,
    Status.ALREADY_EXISTS: 409,
    Status.PERMISSION_DENIED: 403,
    Status.RESOURCE_EXHAUSTED: 429,
    Status.FAILED_PRECONDITION: 400,
    Status.ABORTED: 409,
    Status.OUT_OF_RANGE: 400,
    Status.UNIMPLEMENTED: 501,
    Status.INTERNAL: 500,
    Status.UNAVAILABLE: 503,
    Status.DATA_LOSS: 500,
    Status.UNAUTHENTICATED: 401,
}
"""As in the Connect protocol."""
_PUBLIC = (
    *(Status.INVALID_ARGUMENT, Status.NOT_FOUND, Status.ALREADY_EXISTS),
    *(Status.FAILED_PRECONDITION, Status.ABORTED, Status.OUT_OF_RANGE),
)
"""The statuses that blame the request, so that their message may be shown."""
_TEXTS = {
    Status.CANCELLED: "the call was cancelled",
    Status.DEADLINE_EXCEEDED: "the deadline has passed",
    Status.RESOURCE_EXHAUSTED: "a limit of the service was reached",
    Status.UNAVAILABLE: "the service is unavailable",
    Status.INTERNAL: "internal error",
}
"""The texts that replace a private message. Any other status is replaced by its name."""
WRITE_TIMEOUT = 10.0
"""Seconds that a client has for reading a response that is not the result of a call."""
_RESULT = re.compile(r"\bresult (has|of)\b|\bin the result\b")
"""Recognizes the messages which say that a result was too large, and not a request."""


class ResponseAborted(Exception):
    """A response cannot be completed. Raising is how an ASGI application makes its server close the connection."""


async def send_in_time(send: Send, message: Message) -> None:
    """Send a part of a response that no deadline of a call covers.

    Raises:
        ResponseAborted: the client does not read it.
    """
    try:
        async with asyncio.timeout(WRITE_TIMEOUT):
            await send(message)
    except TimeoutError:
        raise ResponseAborted("the client does not read") from None


def to_json_bytes(data: Any) -> bytes:
    """Return data as JSON on one line. It is ASCII, so that no character can end a line of a server-sent event."""
    return _ENCODER.encode(data).encode()


_ENCODER = json.JSONEncoder(separators=(",", ":"), allow_nan=False)


def code_of(status: Status) -> str:
    """Return the name of a status in the Connect protocol."""
    return "canceled" if status is Status.CANCELLED else status.name.lower()


class HttpError(Exception):
    """An error whose whole content may be shown to the client.

    Args:
        status: determines the code in the body.
        message: what happened.
        http_status: the status of the response, if HTTP has a more exact status than ``HTTP_STATUS`` gives.
        headers: more headers of the response.
        details: the details of the Connect protocol.
    """

    def __init__(
        self,
        status: Status,
        message: str,
        http_status: int | None = None,
        headers: Mapping[str, str] | None = None,
        details: Sequence[Mapping[str, Any]] = (),
    ) -> None:
        super().__init__(message)
        self.status = status
        self._http_status = http_status or HTTP_STATUS[status]
        self._headers = headers
        data = {"code": code_of(status), "message": message[:MAX_MESSAGE_CHARS]}
        self.body = to_json_bytes({**data, "details": details} if details else data)

    def response(self) -> Response:
        """Return the error as a response."""
        return Response(self.body, self._http_status, self._headers, "application/json")


def not_found() -> HttpError:
    """Return the error for a method that does not exist or is not exposed."""
    return HttpError(Status.UNIMPLEMENTED, "there is no such method; /openapi.json lists the methods", 404)


def overloaded(message: str) -> HttpError:
    """Return the error for a request that the gateway has no room for."""
    return HttpError(Status.RESOURCE_EXHAUSTED, message, headers={"retry-after": "1"})


def declared_error(error: StatusError, service: str, fields: Mapping[str, Any]) -> HttpError:
    """Return an error that the method declares, with its fields as a detail."""
    name = type(error).__name__
    # Connect requires a `value` in base64, and allows a readable `debug`. Both have the same fields.
    value = base64.b64encode(to_json_bytes(fields)).decode().rstrip("=")
    detail = {"type": f"{service}.{name}", "value": value, "debug": fields}
    return HttpError(error.status, error.message, details=[detail])


def public_error(error: Exception, path: str) -> HttpError:
    """Return what a client may know of an error, and log the rest. ``path`` is the request's path, for the log."""
    match error:
        case HttpError():
            return error
        case InvalidInput():
            return HttpError(Status.INVALID_ARGUMENT, str(error))
        case NoWorkers() | NodeCrashed():
            status = Status.UNAVAILABLE
        case ResourceExhausted() if is_own_error(error) and _is_about_size(error):
            return _too_large(error, path)
        case StatusError():
            status = error.status
            if status in _PUBLIC and is_own_error(error):
                return HttpError(status, error.message)
        case _:
            status = Status.INTERNAL
    # The message is private. Log it, and give the client a fixed text.
    has_moved = isinstance(error, StatusError) and error.key_has_moved  # A healthy cluster moves keys too.
    level = logging.WARNING if HTTP_STATUS[status] >= 500 and not has_moved else logging.INFO
    # An error of rpcnet is an expected outcome of a call. Any other exception is a bug, so its traceback is logged.
    traceback = None if isinstance(error, RpcNetError) else error
    log.log(level, "%r failed with %s: %r", path, type(error).__name__, str(error), exc_info=traceback)
    text = _TEXTS.get(status, status.name.lower().replace("_", " "))
    call_id = error.call_id if isinstance(error, StatusError) else None
    return HttpError(status, f"{text} [call {call_id}]" if call_id else text)


def is_own_error(error: StatusError) -> bool:
    """Return whether the called service has raised an error itself, and not passed it on from a call of its own."""
    # `hops` lists the nodes through which the error has passed, so an error of the service itself has at most one. But
    # if the service makes a call that is rejected before it runs, that call adds no hop. `is_passed_on` marks that.
    return len(error.hops) <= 1 and not error.is_passed_on


def _is_about_size(error: ResourceExhausted) -> bool:
    """Return whether a message was too large. An overload has the same status, so only the text can tell them apart.

    ``TOO_REPETITIVE`` is the message for a result that is compact on the wire, but would be too large as JSON.
    """
    return any(text in error.message for text in ("max_message_bytes", "max_metadata_bytes", TOO_REPETITIVE))


def _too_large(error: ResourceExhausted, path: str) -> HttpError:
    """Return the error for an oversized message. It must not have status 429, which would ask the client to retry.

    Oversized headers (431) and requests (413) are the client's fault. An oversized result (500) is the service's.
    """
    log.warning("%r failed with %s: %r", path, type(error).__name__, str(error))
    if "max_metadata_bytes" in error.message:
        return HttpError(error.status, "the forwarded headers are larger than the limit max_metadata_bytes", 431)
    if TOO_REPETITIVE in error.message:
        return HttpError(error.status, TOO_REPETITIVE, 500)
    what, http_status = ("result", 500) if _RESULT.search(error.message) else ("request", 413)
    return HttpError(error.status, f"the {what} is larger than the service's limit max_message_bytes", http_status)
