"""The part of OpenAI's API that lists models and completes chats, translated into calls of ``Chat``."""

import hashlib
import json
import logging
import time
import uuid
from collections.abc import AsyncIterator
from typing import Annotated, Any

import pydantic
from fastapi import Depends, FastAPI, Request
from fastapi.responses import JSONResponse, Response, StreamingResponse

import rpcnet

from .chat import Chat, Message, Token

app = FastAPI()
log = logging.getLogger(__name__)


class Completion(pydantic.BaseModel):
    """A request. The model always takes the most likely token, so fields such as ``temperature`` are ignored."""

    model: str
    messages: list[Message]
    stream: bool = False
    max_tokens: int = pydantic.Field(200, validation_alias=pydantic.AliasChoices("max_completion_tokens", "max_tokens"))
    prompt_cache_key: str | None = None

    def conversation(self) -> str:
        """Return the id of the conversation: the client's own, or a hash of its first question."""
        first = next((message.content for message in self.messages if message.role == "user"), "")
        return self.prompt_cache_key or hashlib.sha256(first.encode(errors="replace")).hexdigest()


def chat_of(request: Request) -> Any:
    """Return the stub of ``Chat`` that ``web.py`` has stored at startup."""
    return request.app.state.chat


Stub = Annotated[Chat, Depends(chat_of)]


@app.get("/models")
async def models(chat: Stub) -> dict[str, Any]:
    entries = [{"id": name, "object": "model", "created": 0, "owned_by": "rpcnet"} for name in await chat.models()]
    return {"object": "list", "data": entries}


@app.post("/chat/completions")
async def complete(asked: Completion, chat: Stub) -> Response:
    head = {"id": f"chatcmpl-{uuid.uuid4().hex}", "created": int(time.time()), "model": asked.model}
    if asked.stream:
        return StreamingResponse(events(asked, chat, head), media_type="text/event-stream")
    async with chat.reply(asked.conversation(), asked.model, asked.messages, asked.max_tokens) as stream:
        tokens = [token async for token in stream]
    message = {"role": "assistant", "content": "".join(token.text for token in tokens)}
    return JSONResponse(head | {"object": "chat.completion"} | ending(asked, tokens, message=message))


async def events(asked: Completion, chat: Chat, head: dict[str, Any]) -> AsyncIterator[str]:
    """Yield server-sent events, each with the fields in ``head``.

    The HTTP status has been sent already, so a failure is reported as the last event.
    """
    head = head | {"object": "chat.completion.chunk"}
    tokens = list[Token]()
    try:
        async with chat.reply(asked.conversation(), asked.model, asked.messages, asked.max_tokens) as stream:
            async for token in stream:
                delta = {"content": token.text} | ({} if tokens else {"role": "assistant"})
                tokens.append(token)
                yield event(head | {"choices": [{"index": 0, "delta": delta, "finish_reason": None}]})
    except rpcnet.RpcNetError as error:
        yield event(describe(error)[1])
    else:
        yield event(head | ending(asked, tokens, delta={})) + "data: [DONE]\n\n"


def event(value: dict[str, Any]) -> str:
    return f"data: {json.dumps(value)}\n\n"


def ending(asked: Completion, tokens: list[Token], **choice: object) -> dict[str, Any]:
    """Return the fields that say why the answer has ended, and how many tokens it took. ``choice`` has its content."""
    usage = {
        "prompt_tokens": tokens[0].prompt_tokens,
        "completion_tokens": len(tokens),
        "total_tokens": tokens[0].prompt_tokens + len(tokens),
        "prompt_tokens_details": {"cached_tokens": tokens[0].cached_tokens},
    }
    reason = "length" if len(tokens) == asked.max_tokens else "stop"
    return {"choices": [{"index": 0, "finish_reason": reason, **choice}], "usage": usage}


def describe(error: Exception) -> tuple[int, dict[str, Any]]:
    """Return the HTTP status and the body of an error. Only the client's own mistakes are explained to it."""
    if isinstance(error, rpcnet.NotFound | rpcnet.InvalidArgument):
        status = 404 if isinstance(error, rpcnet.NotFound) else 400
        return status, {"error": {"type": "invalid_request_error", "message": error.message}}
    log.warning("the chat service has failed: %s", error)
    return 503, {"error": {"type": "server_error", "message": "the model is not available; try again"}}


@app.exception_handler(rpcnet.RpcNetError)
def on_error(_: Request, error: Exception) -> JSONResponse:
    status, body = describe(error)
    return JSONResponse(body, status)
