"""Calls that start later than they were requested, with the arguments as they were then.

A generator may fill one buffer again and again, and a loop may change one object for each child of a nursery.

The rules of this file:

* A call that needs nothing else keeps its encoded arguments. Middleware and streams need objects, so those are copied.
* A nursery may have any number of waiting children, which may share a huge array. So it copies within a budget.
* Arguments beyond the budget, and those that cannot be copied, are not: the call fails if they have changed when it
  starts.
* Bulky arguments are left to a thread wherever the application waits for it: in ``scatter`` and ``nursery.start``.
  ``start_soon`` cannot wait, and the application may change any part of its arguments next, so it converts them itself.
"""

from __future__ import annotations

import copy
import zlib
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias

import attrs

from rpcnet._core.codec.bulky import Bulky
from rpcnet._core.codec.private_copies import OuterCopy
from rpcnet._core.codec.shared_parts import own_bytes
from rpcnet._core.codec.typed_arrays import Parts
from rpcnet.errors import InvalidArgument

from .argument_copies import Arguments, copied_arguments
from .stubs import RemoteMethod
from .targets import OnAttempt

CallInTask: TypeAlias = Callable[["OnAttempt | None"], Awaitable[object]]
"""Makes a call in a Trio task, and reports each attempt."""
MAX_COPIED_BYTES = 64 << 20
"""The encoded size of the arguments that a nursery copies for children that have not ended."""
_IMMUTABLE = frozenset({type(None), bool, int, float, str, bytes})
_PIECE_BYTES = 1 << 20


def prepare_call(
    remote: RemoteMethod,
    args: tuple[object, ...],
    kwargs: Mapping[str, object],
    may_block: bool = True,  # noqa: FBT001, FBT002 - for speed
    item_may_change: bool = False,  # noqa: FBT001, FBT002
) -> bytes | CallInTask:
    """Choose the code path of a unary call. This works in any thread.

    Args:
        remote: the method.
        args: the arguments.
        kwargs: the keyword arguments.
        may_block: whether bulky arguments may be encoded or copied here.
        item_may_change: whether the last argument, an item of ``scatter``, may change before a task makes the call.

    Returns:
        The encoded arguments for ``Caller.start_call``, or a function for a task.

    Raises:
        Bulky: a thread must repeat this.
        InvalidArgument: the arguments are invalid, and no middleware has to see that.
    """
    if not remote.has_layers:
        try:
            return remote.target.keys.encode_arguments(args, kwargs, may_block)
        except Exception as error:
            if isinstance(error, Bulky) or not remote.caller.middleware:
                raise
            return partial(_without_attempts, remote.caller.unencoded(remote.target, error, args, kwargs))
    if not item_may_change:
        return partial(_with_originals, remote, (args, kwargs))
    if not may_block:
        _check_not_bulky(remote, (args, kwargs))
    return partial(_with_copies, remote, _snapshot(remote, args[-1:], {}, fixed=(args[:-1], kwargs)))


def _without_attempts(fail: Callable[[], Awaitable[object]], _: OnAttempt | None) -> Awaitable[object]:
    return fail()


def _with_originals(remote: RemoteMethod, arguments: Arguments, on_attempt: OnAttempt | None) -> Any:
    return (remote if on_attempt is None else remote.watched(on_attempt))(*arguments[0], **arguments[1])


def _with_copies(remote: RemoteMethod, copies: Callable[[], Arguments], on_attempt: OnAttempt | None) -> Any:
    args, kwargs = copies()
    return remote.watched(on_attempt, copies=False)(*args, **kwargs)


def _snapshot(
    remote: RemoteMethod, args: tuple[object, ...], kwargs: Mapping[str, object], *, fixed: Arguments = ((), {})
) -> Callable[[], Arguments]:
    """Return a function that returns the arguments of a call as they are now, ready for middleware.

    Args:
        remote: the method.
        args: the arguments. A stream of requests is not copied.
        kwargs: the keyword arguments.
        fixed: more arguments, which come first. They are shared by many calls, and only copied when one starts.
    """
    codec = remote.target.codec

    def for_middleware(arguments: Arguments) -> Arguments:
        return copied_arguments(codec, *arguments) if remote.caller.middleware else arguments

    def with_fixed(copies: Arguments) -> Arguments:
        first, named = for_middleware(fixed)
        return (*first, *copies[0]), {**named, **copies[1]}

    _, _, requests = codec.split_requests(args, kwargs)
    if requests is None and (made := codec.copier.copy((args, kwargs))) is not NotImplemented:
        return partial(with_fixed, made)
    with suppress(Exception):  # a class may refuse to be copied in any way
        copies = tuple(value if value is requests else _copy(value) for value in args)
        named = {name: value if value is requests else _copy(value) for name, value in kwargs.items()}
        return partial(with_fixed, (copies, named))
    arguments = (*fixed[0], *args), {**fixed[1], **kwargs}
    checksum = _checksum(_encode(remote, arguments))
    return lambda: for_middleware(_if_unchanged(remote, arguments, checksum))


def _check_not_bulky(remote: RemoteMethod, arguments: Arguments) -> None:
    try:
        _encode(remote, arguments, may_block=False)
    except Exception as error:
        if isinstance(error, Bulky):  # the call reports other errors, and middleware sees them
            raise


def _copy(value: object) -> object:
    if type(value) is memoryview and value.itemsize == 1:
        return memoryview(value.tobytes())
    return value if type(value) in _IMMUTABLE else copy.deepcopy(value)


@attrs.frozen(eq=False)
class CapturedCall:
    """The call of a child of a nursery."""

    start: Callable[[], Any]
    """Makes the call."""
    size: int = 0
    """The bytes that were copied for it."""


class ArgumentCopies:
    """Keeps the arguments of the children of one nursery."""

    def __init__(self) -> None:
        self._size = 0

    def capture(self, remote: RemoteMethod, arguments: Arguments, *, caller_waits: bool = False) -> CapturedCall:
        """Check arguments, and return a call with them as they are now. Pass it to :meth:`run`.

        Args:
            remote: the method.
            arguments: the positional and keyword arguments.
            caller_waits: whether the application waits until the call has started. Bulky arguments are then treated
                as in an ordinary call: only their outer parts are copied now, and the call checks them in a thread.

        Raises:
            InvalidArgument: they do not match the annotations of the method.
            ResourceExhausted: they are too large to send.
        """
        try:
            body = _encode(remote, arguments, may_block=not caller_waits)
        except Bulky:
            args, kwargs = OuterCopy().of(arguments)
            return CapturedCall(partial(remote, *args, **kwargs))
        args, kwargs = arguments
        if all(type(value) in _IMMUTABLE for value in (*args, *kwargs.values())):
            return CapturedCall(partial(remote, *args, **kwargs))
        size = len(body) if remote.has_layers else own_bytes(body)
        if self._size + size > MAX_COPIED_BYTES:
            unchanged = partial(_if_unchanged, remote, arguments, _checksum(body))
            return CapturedCall(lambda: _with_originals(remote, unchanged(), None))
        self._size += size
        if not remote.has_layers:
            return CapturedCall(partial(remote.caller.call_encoded, remote.target, body), size)
        return CapturedCall(partial(_with_copies, remote, _snapshot(remote, args, kwargs), None), size)

    async def run(self, child: Callable[..., Awaitable[None]], call: CapturedCall, *more: object) -> None:
        """Run a child with the function that makes its call and more arguments; then its copies no longer count."""
        try:
            await child(call.start, *more)
        finally:
            self._size -= call.size


def _if_unchanged(remote: RemoteMethod, arguments: Arguments, checksum: int) -> Arguments:
    if _checksum(_encode(remote, arguments)) != checksum:
        raise InvalidArgument(
            f"{remote.name}: an argument was changed before its call started. It was not copied, because it cannot be "
            f"or because a nursery copies at most {MAX_COPIED_BYTES >> 20} MiB: pass a new object to each call",
            never_ran=True,
        )
    return arguments


def _encode(remote: RemoteMethod, arguments: Arguments, *, may_block: bool = True) -> bytes:
    args, kwargs, _ = remote.target.codec.split_requests(*arguments)
    return remote.target.keys.encode_arguments(args, kwargs, may_block)


def _checksum(body: bytes | Parts) -> int:
    checksum = 0
    for piece in body.pieces(_PIECE_BYTES) if isinstance(body, Parts) else [body]:
        checksum = zlib.crc32(piece, checksum)
    return checksum
