"""Captures the arguments of calls that start later than they were requested, in ``scatter`` and in cluster nurseries.

A call must send its arguments as they were when the application handed them over. But a generator may fill one buffer
again and again, and a loop may change one object for each child of a nursery.

The rules of this file:

* An ordinary call is encoded right away, and keeps the bytes. So does a call that only has *hooks*, the simple
  middleware that runs before and after a call.
* A call has *layers* if it has a stream, or middleware other than hooks. Layers need the arguments as objects, so the
  arguments are copied instead. ``scatter`` only copies the item early. The other arguments are the same for all of its
  calls, and are read when each call starts.
* A nursery may have any number of waiting children, which may all share one huge array. So it only copies up to
  ``MAX_COPIED_BYTES``.
* Arguments beyond that budget, and arguments that cannot be copied, are kept as they are, with a checksum. The call
  fails if they have changed by the time it starts.
* *Bulky* arguments have so many objects that encoding them would block the event loop. ``scatter`` and
  ``nursery.start`` leave them to a thread, because the application waits meanwhile. ``start_soon`` cannot wait, and the
  application may change the arguments in its next statement, so it encodes them on the spot.

``scatter`` uses :func:`prepare_call`, and a nursery uses :class:`ArgumentCopies`. Each takes the first case that
applies, and keeps this until the call starts::

    prepare_call             the call has no layers          the encoded arguments
                             the item cannot change          the originals
                             otherwise                       a snapshot of the item, and the other originals

    ArgumentCopies.capture   bulky, and the caller waits     copies of the arguments
                             all arguments are immutable     the originals
                             the budget is exceeded          the originals and a checksum
                             the call has no layers          the encoded arguments
                             otherwise                       a snapshot of all arguments

A *snapshot* is a deep copy or, if copying fails, the originals and a checksum. ``Arguments`` is a pair of positional
and keyword arguments.
"""

from __future__ import annotations

import copy
import zlib
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias

import msgspec

from rpcnet._core.codec.bulky import Bulky
from rpcnet._core.codec.shared_parts import own_bytes
from rpcnet._core.codec.snapshots import copy_now
from rpcnet._core.codec.typed_arrays import Parts
from rpcnet.errors import InvalidArgument

from .argument_copies import Arguments, copied_arguments
from .stubs import RemoteMethod
from .targets import OnAttempt

CallInTask: TypeAlias = Callable[["OnAttempt | None"], Awaitable[object]]
"""Makes a call in a Trio task. Its argument, unless it is None, is called before each attempt of the call."""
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
    """Prepare a unary call that starts later. This works in any thread.

    Args:
        remote: the method.
        args: the arguments.
        kwargs: the keyword arguments.
        may_block: whether bulky arguments may be encoded or copied here.
        item_may_change: whether the last argument, an item of ``scatter``, may change before a task makes the call.

    Returns:
        The encoded arguments for ``Caller.start_call`` or, if the call needs a Trio task, the function that makes it.

    Raises:
        Bulky: the arguments are bulky, and ``may_block`` is False. A thread must call this function again.
        InvalidArgument: the arguments are invalid, and no middleware has to see that.
    """
    if not remote.has_layers:
        try:
            return remote.target.keys.encode_arguments(args, kwargs, may_block)
        except Exception as error:
            if isinstance(error, Bulky) or not remote.caller.middleware:
                raise
            # Middleware without layers consists of hooks. The hooks must see the error, so return a call that runs the
            # hooks and fails with that error.
            return partial(_without_attempts, remote.caller.unencoded(remote.target, error, args, kwargs))
    # The call has layers, and so needs objects. Only an item that may change is copied before the call starts.
    if not item_may_change:
        return partial(_with_originals, remote, (args, kwargs))
    if not may_block:
        _check_not_bulky(remote, (args, kwargs))
    # The item is the last positional argument.
    return partial(_with_copies, remote, _snapshot(remote, args[-1:], {}, fixed=(args[:-1], kwargs)))


def _without_attempts(fail: Callable[[], Awaitable[object]], _: OnAttempt | None) -> Awaitable[object]:
    """Make a call that fails before its first attempt. The second argument is ignored: there is nothing to watch."""
    return fail()


def _with_originals(remote: RemoteMethod, arguments: Arguments, on_attempt: OnAttempt | None) -> Any:
    """Make a call with the application's own objects, which the call copies if it needs to."""
    call = remote if on_attempt is None else remote.watched(on_attempt)
    args, kwargs = arguments
    return call(*args, **kwargs)


def _with_copies(remote: RemoteMethod, copies: Callable[[], Arguments], on_attempt: OnAttempt | None) -> Any:
    """Make a call with the result of :func:`_snapshot`, which need not be copied again."""
    args, kwargs = copies()
    return remote.watched(on_attempt, copies=False)(*args, **kwargs)


def _snapshot(
    remote: RemoteMethod, args: tuple[object, ...], kwargs: Mapping[str, object], *, fixed: Arguments = ((), {})
) -> Callable[[], Arguments]:
    """Return a function that later provides the arguments of a call as they are now, ready for middleware.

    Args:
        remote: the method.
        args: the positional arguments to copy now. A stream of requests is not copied.
        kwargs: the keyword arguments to copy now.
        fixed: the arguments that all calls of a ``scatter`` share; the positional ones precede ``args``. They are read
            when the call starts, and are copied then if there is middleware.
    """
    codec = remote.target.codec

    def for_middleware(arguments: Arguments) -> Arguments:
        """Return copies if there is middleware, which may modify the arguments that it gets."""
        return copied_arguments(codec, *arguments) if remote.caller.middleware else arguments

    def with_fixed(copies: Arguments) -> Arguments:
        """Return all arguments of the call when it starts: the fixed arguments, followed by the copies."""
        fixed_args, fixed_kwargs = for_middleware(fixed)
        return (*fixed_args, *copies[0]), {**fixed_kwargs, **copies[1]}

    _, _, requests = codec.split_requests(args, kwargs)  # `requests` is the argument that is a stream, or None.

    # First choice: the codec's native copier, which returns NotImplemented if it cannot copy the arguments.
    if requests is None and (native_copy := codec.copier.copy((args, kwargs))) is not NotImplemented:
        return partial(with_fixed, native_copy)

    # Second choice: `copy.deepcopy` of each argument except the stream.
    with suppress(Exception):  # a class may refuse to be copied in any way
        copies = tuple(value if value is requests else _copy(value) for value in args)
        named = {name: value if value is requests else _copy(value) for name, value in kwargs.items()}
        return partial(with_fixed, (copies, named))

    # The arguments cannot be copied. Keep the originals, and check at the start of the call that they have not changed.
    arguments = (*fixed[0], *args), {**fixed[1], **kwargs}
    checksum = _checksum(_encode(remote, arguments))
    return lambda: for_middleware(_if_unchanged(remote, arguments, checksum))


def _check_not_bulky(remote: RemoteMethod, arguments: Arguments) -> None:
    """Raise ``Bulky`` if the arguments are too bulky to be copied in the event loop."""
    try:
        _encode(remote, arguments, may_block=False)
    except Exception as error:
        # Other errors are ignored here, because the call raises them later, where middleware sees them.
        if isinstance(error, Bulky):
            raise


def _copy(value: object) -> object:
    if type(value) is memoryview and value.itemsize == 1:  # `deepcopy` cannot copy a memoryview
        return memoryview(value.tobytes())
    return value if type(value) in _IMMUTABLE else copy.deepcopy(value)


class CapturedCall(msgspec.Struct, frozen=True, eq=False):
    """The call of a child of a nursery."""

    start: Callable[[], Any]
    """Makes the call."""
    size: int = 0
    """The bytes that were copied for it."""


class ArgumentCopies:
    """Keeps the arguments of the children of one nursery."""

    def __init__(self) -> None:
        self._size = 0
        """The bytes that are copied for children that have not ended."""

    def capture(self, remote: RemoteMethod, arguments: Arguments, *, caller_waits: bool = False) -> CapturedCall:
        """Check the arguments, and return a call that will send them as they are now. Pass that call to :meth:`run`.

        Args:
            remote: the method.
            arguments: the positional and keyword arguments.
            caller_waits: whether the application waits until the call has started. Bulky arguments are then treated
                as in an ordinary call: they are copied now, and the call checks them in a thread.

        Raises:
            InvalidArgument: the arguments do not match the annotations of the method.
            ResourceExhausted: the arguments are too large to send.
        """
        try:
            body = _encode(remote, arguments, may_block=not caller_waits)
        except Bulky:
            args, kwargs = copy_now(arguments)
            # This only happens with `caller_waits`. The caller cannot pile up such copies, so they use no budget.
            return CapturedCall(partial(remote, *args, **kwargs))
        args, kwargs = arguments
        if all(type(value) in _IMMUTABLE for value in (*args, *kwargs.values())):
            # Nothing can change, so nothing has to be captured.
            return CapturedCall(partial(remote, *args, **kwargs))
        # A call with layers keeps full copies, which are about as large as `body`. A call without layers keeps `body`
        # itself. Bodies share the bytes of a long argument that repeats, and `own_bytes` leaves the shared bytes out.
        size = len(body) if remote.has_layers else own_bytes(body)
        if self._size + size > MAX_COPIED_BYTES:  # over the budget, so keep only a checksum
            unchanged = partial(_if_unchanged, remote, arguments, _checksum(body))
            return CapturedCall(lambda: _with_originals(remote, unchanged(), None))
        self._size += size
        if not remote.has_layers:
            return CapturedCall(partial(remote.caller.call_encoded, remote.target, body), size)
        return CapturedCall(partial(_with_copies, remote, _snapshot(remote, args, kwargs), None), size)

    async def run(self, child: Callable[..., Awaitable[None]], call: CapturedCall, *more: object) -> None:
        """Await ``child(call.start, *more)``. Afterwards, the call's copies no longer count against the budget."""
        try:
            await child(call.start, *more)
        finally:
            self._size -= call.size


def _if_unchanged(remote: RemoteMethod, arguments: Arguments, checksum: int) -> Arguments:
    """Return the arguments if their encoding still has this checksum; otherwise raise ``InvalidArgument``."""
    if _checksum(_encode(remote, arguments)) != checksum:
        raise InvalidArgument(
            f"{remote.name}: an argument was changed before its call started. It was not copied, because it cannot be "
            f"or because a nursery copies at most {MAX_COPIED_BYTES >> 20} MiB: pass a new object to each call",
            never_ran=True,
        )
    return arguments


def _encode(remote: RemoteMethod, arguments: Arguments, *, may_block: bool = True) -> bytes:
    """Encode the arguments of a call, without its stream of requests."""
    args, kwargs, _ = remote.target.codec.split_requests(*arguments)
    return remote.target.keys.encode_arguments(args, kwargs, may_block)


def _checksum(body: bytes | Parts) -> int:
    checksum = 0
    for piece in body.pieces(_PIECE_BYTES) if isinstance(body, Parts) else [body]:
        checksum = zlib.crc32(piece, checksum)
    return checksum
