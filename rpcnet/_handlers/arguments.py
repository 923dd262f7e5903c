"""Decodes the arguments of a call on a server.

The rules of this file:

* Decoding runs the validators of the application. So it comes after all hooks and middleware, which may refuse the
  caller, unless they ask for the arguments themselves.
* Invalid arguments are reported in the same way wherever they are found.
"""

from __future__ import annotations

from typing import TypeVar

import trio

from rpcnet._core.codec.bulky import is_bulky
from rpcnet._core.codec.method_codec import MethodCodec
from rpcnet._net.rpc.codec_threads import decode_in_thread
from rpcnet._net.rpc.server_session import IncomingCall
from rpcnet.errors import StatusError

from .capture import Captured, in_trio
from .handlers import Invoke

T = TypeVar("T")


def note_undecodable(call: IncomingCall, error: StatusError) -> None:
    """Let the caller get an error of decoding unchanged, if the call ends with it before its handler has run."""
    if not call.may_have_run:
        error.never_ran, call.final_error = True, error


def decoding(codec: MethodCodec | None, run: Invoke[T]) -> Invoke[T]:
    """Return a function that decodes the arguments in Trio or asyncio, and then runs a handler with them.

    Args:
        codec: decodes them; None if a worker process does.
        run: runs the handler.
    """

    async def invoke(call: IncomingCall, arguments: list[object]) -> Captured[T]:
        if codec is not None:
            try:
                is_slow = is_bulky(call.body)
                arguments = await in_trio(_in_thread, codec, call) if is_slow else codec.decode_arguments(call.body)
            except StatusError as error:
                note_undecodable(call, error)
                raise
        call.may_have_run = True
        return await run(call, arguments)

    return invoke


async def _in_thread(codec: MethodCodec, call: IncomingCall) -> list[object]:
    arguments = await decode_in_thread(codec.decode_arguments, call.body)
    await trio.lowlevel.checkpoint_if_cancelled()
    return arguments
