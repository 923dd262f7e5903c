"""Keeps errors out of reference cycles, so that a call that has failed is freed without the garbage collector.

An error refers to the frames of its traceback, and each frame refers to its variables and to the frame that called it.
If any of these variables leads back to the error, all of them stay in memory: arguments, bodies, tensors. The collector
counts objects and not bytes, so it may come hundreds of megabytes late.

The rules of this file:

* Where an error leaves rpcnet, or is finally handled, :func:`clear_own_frames` drops the variables of the frames that
  it has passed through. So the inner functions need not take care. Only the outermost function, whose frame still runs,
  and the objects that the application holds must drop their references to the error themselves.
* Clearing frames does not change the text of a traceback. The variables of the application's frames stay until the
  error has been reported.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import cast

from .error_copies import copy_of_error

_OWN_MODULES = ("rpcnet.", "trio.", "trio_asyncio.", "outcome.", "asyncio.", "contextlib.")
_kept: dict[object, BaseException] = {}
"""The errors inside a :func:`keeping_frames` block, each under a key of its own."""


def clear_own_frames(error: BaseException | None) -> None:
    """Drop the variables of the finished frames of an error that belong to rpcnet, Trio or asyncio."""
    for frame in _finished_frames(error):
        if _is_own(frame):
            frame.clear()


def drop_own_frames(error: BaseException) -> None:
    """Remove the outer frames of a traceback that belong to rpcnet, for an error whose cause is in another process."""
    traceback = error.__traceback__
    while traceback is not None and _is_own(traceback.tb_frame):
        traceback = traceback.tb_next
    error.with_traceback(traceback)


def _is_own(frame: FrameType) -> bool:
    return f"{frame.f_globals.get('__name__')}.".startswith(_OWN_MODULES)


def clear_all_frames(error: BaseException) -> None:
    """Drop the variables of all finished frames of an error that has been reported, including the application's."""
    kept = {frame for kept_error in _kept.copy().values() for frame in _finished_frames(kept_error)}
    for frame in _finished_frames(error):
        if frame not in kept:
            frame.clear()


@contextmanager
def keeping_frames(error: BaseException) -> Iterator[None]:
    """Keep :func:`clear_all_frames` from clearing the frames of an error during the block, for a debugger."""
    key = object()
    _kept[key] = error
    try:
        yield
    finally:
        del _kept[key]


def clear_variables(error: BaseException, *, until: BaseException | None) -> None:
    """Drop all variables and suppressed contexts of an error, because they may show a credential.

    Args:
        error: the error, whose causes and contexts are included.
        until: an earlier error that the caller was already handling. It is left alone.
    """
    for frame in _finished_frames(error, until):
        frame.clear()
    for chained in _with_causes(error, until):
        if chained.__suppress_context__:
            _drop_context(chained)  # a UnicodeError has the whole text in its repr


def as_result[E: BaseException](error: E) -> E:
    """Remove the traceback of an error that is stored in place of a result, and return the error.

    The frames of the traceback would refer to the object that stores the error, which would be a cycle.
    """
    clear_own_frames(error)
    if error.__suppress_context__:
        _drop_context(error)
    for cause in _with_causes(error.__cause__):
        # A cause whose frame still runs is being handled right now, and keeps its traceback.
        if cause.__traceback__ is not None and _has_finished(cause.__traceback__.tb_frame):
            cause.with_traceback(None)
    return error.with_traceback(None)


def without_traceback[E: BaseException](error: E) -> E:
    """Return a copy of an error without traceback and context, for an object that raises a stored error repeatedly."""
    copy = cast("E", copy_of_error(error, None))
    _drop_context(copy)
    return copy


def _drop_context(error: BaseException) -> None:
    # This is `error.__context__ = None`, which a frozen exception class would refuse.
    vars(BaseException)["__context__"].__set__(error, None)


def _has_finished(frame: FrameType) -> bool:
    """Return whether a frame has returned or raised."""
    # Until then, its thread or its generator owns the variables, and the garbage collector does not track the frame.
    return gc.is_tracked(frame)


def _finished_frames(error: BaseException | None, until: BaseException | None = None) -> dict[FrameType, None]:
    """Return the finished frames of an error and its causes, together with the finished frames that called them."""
    frames: dict[FrameType, None] = {}  # ordered, because finalizers run when they are cleared
    for chained in _with_causes(error, until):
        traceback = chained.__traceback__
        while traceback is not None:
            frame: FrameType | None = traceback.tb_frame
            # Stop at the first frame that has not finished, because clearing a suspended coroutine would close it.
            while frame is not None and frame not in frames and _has_finished(frame):
                frames[frame] = None
                frame = frame.f_back
            traceback = traceback.tb_next
    return frames


def _with_causes(error: BaseException | None, until: BaseException | None = None) -> Iterator[BaseException]:
    """Yield an error, and recursively its causes, its contexts and the members of its groups, but not ``until``."""
    pending = [error]
    seen = {id(until)}
    while pending:
        current = pending.pop()
        if current is None or id(current) in seen:
            continue
        seen.add(id(current))
        yield current
        pending += (current.__cause__, current.__context__)
        if isinstance(current, BaseExceptionGroup):
            pending += current.exceptions
