"""Decodes the arguments of a call on a server.

Decoding may run *validators*: constructors, checks and converters that the application has written for its types. So it
matters when and in which thread the arguments are decoded. Normally the event loop does it, just before the handler.

A service may have a *home*, the only thread in which it runs. If that is the main thread, the event loop moves to
another thread. The first line that applies says where arguments are decoded:

1. *Bulky* arguments, which have very many objects: in a thread.
2. Arguments with validators, if :func:`home_of_validators` has chosen the main thread, and no handler occupies that
   thread: in the main thread.
3. All other arguments: in the event loop.

The rules of this file:

* Decoding comes after all middleware, unless the middleware asks for the arguments itself. So a caller whom the
  middleware refuses cannot make validators run.
* Validators may use objects that their module has created in the main thread, and that only work there. So an event
  loop that has moved to another thread has the main thread decode the arguments.
* Validators may also share objects with each other, and should not be split between two threads. So if the services
  have any validator that cannot run in the main thread, the event loop decodes all arguments itself.
* The event loop must not be blocked, whatever the validators need. So it neither waits for a busy main thread, nor
  decodes bulky arguments.
* Invalid arguments are reported in the same way wherever they are found; see :func:`note_undecodable`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import trio

from rpcnet._core.codec.method_codec import MethodCodec
from rpcnet._net.rpc.codec_threads import decode_in_thread
from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._types.annotations import parts
from rpcnet._types.forms import Form
from rpcnet._util.concurrency.home_thread import HomeThread
from rpcnet.errors import StatusError
from rpcnet.services import definition_of

from .capture import Captured, in_trio
from .handlers import Invoke

_WITH_CODE = (Form.CLASS, Form.CUSTOM)
"""The kinds of types whose decoding may run a constructor, a validator or a converter of the application."""


def note_undecodable(call: IncomingCall, error: StatusError) -> None:
    """Mark an error of decoding as a refusal, so that the caller gets it unchanged and knows that no handler ran.

    The error is not marked if the call has already been passed to its handler or to a worker process.
    """
    if not call.may_have_run:
        error.never_ran = True
        call.final_error = error


def _may_run_code(annotations: Iterable[Any]) -> bool:
    """Return whether decoding values of these types may run code of the application."""
    return any(part.form in _WITH_CODE for annotation in annotations for part in parts(annotation))


def home_of_validators(services: Sequence[object], home_of: Callable[[object], HomeThread | None]) -> HomeThread | None:
    """Return the main thread if the arguments with validators are to be decoded there; None for the event loop.

    The main thread is only chosen if it is the home of a service, and all validators can run there. Two kinds of
    arguments rule that out if they have validators, because they may arrive while a handler occupies the main thread:
    streams of requests, and the arguments of a service whose home is not the main thread.
    """
    main = None
    for service in services:
        home = home_of(service)
        methods = definition_of(service).methods.values()
        # Collect the types that cannot be decoded in the main thread, beginning with streams of requests.
        elsewhere = [method.requests for method in methods if method.requests is not None]
        if home is not None and home.is_main:
            main = home
        else:  # The service runs in other threads, so its parameters count too.
            elsewhere += [parameter.annotation for method in methods for parameter in method.parameters]
        if _may_run_code(elsewhere):
            return None
    return main


def decoder_at_home(codec: MethodCodec, home: HomeThread | None) -> Callable[[bytes], list[object]] | None:
    """Return a function that decodes a method's arguments in ``home``; None if the event loop can decode them."""
    if home is None or not _may_run_code(parameter.annotation for parameter in codec.definition.parameters):
        return None

    def decode(body: bytes) -> list[object]:
        if home.is_busy:  # the event loop must not wait for a handler, which may be waiting for the loop
            return codec.decode_arguments(body)
        return home.call_blocking(partial(codec.decode_arguments, body))

    return decode


def decoding[T](codec: MethodCodec | None, run: Invoke[T]) -> Invoke[T]:
    """Return a function that decodes the arguments in Trio or asyncio, and then runs a handler with them.

    Args:
        codec: decodes the arguments from the call's body, which replace the ``arguments`` that the returned function
            gets; None if a worker process decodes them.
        run: runs the handler.
    """

    async def invoke(call: IncomingCall, arguments: list[object]) -> Captured[T]:
        if codec is not None:
            try:
                is_slow = codec.are_arguments_bulky(call.body)
                arguments = await in_trio(_in_thread, codec, call) if is_slow else codec.decode_arguments(call.body)
            except StatusError as error:
                note_undecodable(call, error)
                raise
        call.may_have_run = True
        return await run(call, arguments)

    return invoke


async def _in_thread(codec: MethodCodec, call: IncomingCall) -> list[object]:
    """Decode bulky arguments in a thread. Raise ``Cancelled`` afterwards if the call was cancelled meanwhile."""
    arguments = await decode_in_thread(codec.decode_arguments, call.body)
    await trio.lowlevel.checkpoint_if_cancelled()
    return arguments
