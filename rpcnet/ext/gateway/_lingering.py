"""Reads the rest of a request that was answered early, before its connection is closed.

If a socket is closed while data arrives, the client gets a reset. A client that sends its whole body before it reads,
as urllib does, then never sees the answer. nginx calls this a lingering close, and has the same time limits.
"""

from __future__ import annotations

import asyncio
import contextlib

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from ._errors import send_in_time

LINGER_TIMEOUT = 30.0
"""Seconds for reading the rest of a request."""
_SILENCE_TIMEOUT = 5.0
"""Seconds without data after which the reading stops early."""


def closes_after_a_body(scope: Scope) -> bool:
    """Return whether a request has a body, and may be the last one on its connection."""
    headers = dict(scope["headers"])
    is_last = scope.get("http_version") == "1.0" or b"close" in headers.get(b"connection", b"").lower()
    # With `Expect: 100-continue`, an early answer closes the connection too, because the body may or may not follow.
    return (is_last or b"expect" in headers) and (b"content-length" in headers or b"transfer-encoding" in headers)


async def answer_and_linger(app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
    """Run an application, and then read the rest of the request.

    The whole response is sent immediately. But its last part claims that more follows, so that the server keeps the
    connection open. The response is ended when the request has been read.
    """
    has_more = True  # Whether more of the request's body is to come.
    is_held = False  # Whether the end of the response has been held back.

    async def receive_and_note() -> Message:
        nonlocal has_more
        message = await receive()
        has_more = message.get("more_body", False)
        return message

    async def send_and_hold(message: Message) -> None:
        nonlocal is_held
        if has_more and message["type"] == "http.response.body" and not message.get("more_body", False):
            message = {**message, "more_body": True}
            is_held = True
        await send(message)

    await app(scope, receive_and_note, send_and_hold)
    if is_held:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LINGER_TIMEOUT):
                while has_more:
                    async with asyncio.timeout(_SILENCE_TIMEOUT):
                        await receive_and_note()
        await send_in_time(send, {"type": "http.response.body", "body": b""})
