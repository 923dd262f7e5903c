"""Keep errors out of reference cycles, so that a call that has failed is freed without the garbage collector.

An error refers to the frames of its traceback, and each of those to its variables and to the frame that called it. If
any of these variables leads back to the error, all of them stay in memory: arguments, bodies, tensors. The collector
counts objects and not bytes, so it may come hundreds of megabytes late.

The rules of this file:

* Where an error leaves rpcnet, or ends in it, :func:`clear_own_frames` drops the variables of the frames that it has
  passed. So only the outermost function, and the objects that the application holds, must let go of it themselves.
* The traceback of an error that is raised keeps its text. The application's variables stay until it is reported.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import TypeVar, cast

from .error_copies import copy_of_error

E = TypeVar("E", bound=BaseException)
_OWN_MODULES = ("rpcnet.", "trio.", "trio_asyncio.", "outcome.", "asyncio.", "contextlib.")
_kept: dict[object, BaseException] = {}


def clear_own_frames(error: BaseException | None) -> None:
    """Drop the variables that rpcnet and its event loops have left behind an error."""
    for frame in _finished_frames(error):
        if _is_own(frame):
            _clear(frame)


def drop_own_frames(error: BaseException) -> None:
    """Remove the outer frames of a traceback that belong to rpcnet, for an error whose cause is in another process."""
    traceback = error.__traceback__
    while traceback is not None and _is_own(traceback.tb_frame):
        traceback = traceback.tb_next
    error.with_traceback(traceback)


def _is_own(frame: FrameType) -> bool:
    return f"{frame.f_globals.get('__name__')}.".startswith(_OWN_MODULES)


def clear_all_frames(error: BaseException) -> None:
    """Drop all variables behind an error that has been reported, including those of the application."""
    kept = {frame for each in _kept.copy().values() for frame in _finished_frames(each)}
    for frame in _finished_frames(error):
        if frame not in kept:
            _clear(frame)


@contextmanager
def keeping_frames(error: BaseException) -> Iterator[None]:
    """Keep the application's variables behind an error for a debugger, inside the block."""
    _kept[key := object()] = error
    try:
        yield
    finally:
        del _kept[key]


def clear_variables(error: BaseException, *, until: BaseException | None) -> None:
    """Drop all that may show a credential behind an error, up to the one that the caller was already handling."""
    for frame in _finished_frames(error, until):
        _clear(frame)
    for each in _with_causes(error, until):
        if each.__suppress_context__:
            _drop_context(each)  # a UnicodeError has the whole text in its repr


def as_result(error: E) -> E:
    """Return an error to be stored in place of a result, without the frames that would refer to that place."""
    clear_own_frames(error)
    if error.__suppress_context__:
        _drop_context(error)
    for cause in _with_causes(error.__cause__):
        if cause.__traceback__ is not None and _has_finished(cause.__traceback__.tb_frame):  # else it is being handled
            cause.with_traceback(None)
    return error.with_traceback(None)


def without_traceback(error: E) -> E:
    """Return a copy of an error, for an object that keeps the original to raise it again."""
    copy = cast("E", copy_of_error(error, None))
    _drop_context(copy)
    return copy


def _drop_context(error: BaseException) -> None:
    vars(BaseException)["__context__"].__set__(error, None)  # its class may be frozen


def _has_finished(frame: FrameType) -> bool:
    return gc.is_tracked(frame)  # until then, its thread or its generator owns the variables


def _clear(frame: FrameType) -> None:
    frame.clear()
    if sys.version_info < (3, 13):
        frame.f_locals  # noqa: B018 - refreshes the copy of the variables that an error tracker has caused


def _finished_frames(error: BaseException | None, until: BaseException | None = None) -> dict[FrameType, None]:
    frames: dict[FrameType, None] = {}  # ordered, because finalizers run when they are cleared
    for each in _with_causes(error, until):
        traceback = each.__traceback__
        while traceback is not None:
            frame: FrameType | None = traceback.tb_frame
            # Clearing a suspended coroutine would close it.
            while frame is not None and frame not in frames and _has_finished(frame):
                frames[frame] = None
                frame = frame.f_back
            traceback = traceback.tb_next
    return frames


def _with_causes(error: BaseException | None, until: BaseException | None = None) -> Iterator[BaseException]:
    left = [error]
    seen = {id(until)}
    while left:
        if (each := left.pop()) is not None and id(each) not in seen:
            seen.add(id(each))
            yield each
            left += (
                each.__cause__,
                each.__context__,
                *(each.exceptions if isinstance(each, BaseExceptionGroup) else ()),
            )
