"""Decodes the arguments of a call on a server.

The rules of this file:

* Decoding runs the validators of the application. So it comes after all hooks and middleware, which may refuse the
  caller, unless they ask for the arguments themselves.
* Validators may use what their module has created in the main thread. If the event loop has left that thread to a
  service, the arguments of that service are decoded there.
* Invalid arguments are reported in the same way wherever they are found.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeVar

import trio

from rpcnet._core.codec.bulky import is_bulky
from rpcnet._core.codec.method_codec import MethodCodec
from rpcnet._net.rpc.codec_threads import decode_in_thread
from rpcnet._net.rpc.server_session import IncomingCall
from rpcnet._types.annotations import parts
from rpcnet._types.forms import Form
from rpcnet._util.home_thread import HomeThread
from rpcnet.errors import StatusError

from .capture import Captured, in_trio
from .handlers import Invoke

T = TypeVar("T")
_WITH_CODE = (Form.CLASS, Form.CUSTOM)


def note_undecodable(call: IncomingCall, error: StatusError) -> None:
    """Let the caller get an error of decoding unchanged, if the call ends with it before its handler has run."""
    if not call.may_have_run:
        error.never_ran, call.final_error = True, error


def decoder_at_home(codec: MethodCodec, home: HomeThread | None) -> Callable[[bytes], list[object]] | None:
    """Return a function that decodes arguments in the main thread; None if they do not need one."""
    forms = (part.form for each in codec.definition.parameters for part in parts(each.annotation))
    if home is None or not home.is_main or not any(form in _WITH_CODE for form in forms):
        return None

    def decode(body: bytes) -> list[object]:
        if home.is_busy:  # the event loop must not wait for a handler, which may be waiting for the loop
            return codec.decode_arguments(body)
        return home.call_blocking(partial(codec.decode_arguments, body))

    return decode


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
