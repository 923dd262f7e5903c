"""Finds where the handler of a call waits: in Trio, in asyncio, in a thread, or while it blocks the event loop.

``call_listing.py`` uses this for ``rpcnet calls``. One call may have several stacks, one for each task and thread that
works for it. The search starts at the call's own tasks and threads, and follows the futures that they wait for. For
example, this asyncio handler has three stacks::

    handler -> awaits gather() -+-> a task  -> its coroutine, which awaits a query
                                +-> a future of run_in_executor() -> the thread that works for it

The rules of this file:

* Nothing is recorded in advance, so calls pay nothing for this. A Trio task or a thread belongs to the call that is in
  its context variable ``served_call``. An asyncio task is found through the coroutine that waits for it: in what that
  coroutine awaits, or in its variables, as with a ``TaskGroup``.
* A stack has only file names, line numbers and function names. No code of the application runs, not even a ``repr``.
* This may run in another thread, so that it works while the event loop is blocked. But the loop may go on at any time,
  so each list or set of the loop is copied in one step before it is read.
"""

from __future__ import annotations

import gc
import sys
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from contextvars import Context
from threading import get_ident
from types import AsyncGeneratorType, CellType, CoroutineType, FrameType, GeneratorType
from typing import Any

from trio.lowlevel import Task

from rpcnet._net.rpc.incoming_call import IncomingCall
from rpcnet._util.context import served_call

from .running import RunningCall, drive

MAX_STACKS = 8
"""The most stacks that are shown for one call, after duplicates have been removed."""
MAX_FRAMES = 64
"""The most frames that are shown for one stack."""
_MAX_LINE = 300
"""The most characters in the line for one frame."""
_MAX_VISITED = 200
"""The number of tasks and futures that are followed for one call."""
_PLUMBING = frozenset({"rpcnet", "trio", "trio_asyncio", "asyncio", "outcome", "threading", "concurrent", "contextlib"})
"""The packages whose frames are left out of a stack."""
_ATTRIBUTES: dict[type, tuple[str, str]] = {
    CoroutineType: ("cr_frame", "cr_await"),
    GeneratorType: ("gi_frame", "gi_yieldfrom"),
    AsyncGeneratorType: ("ag_frame", "ag_await"),
}
"""For each kind of suspended function: the attributes that have its frame, and what it is waiting for."""
_Frames = Sequence[FrameType]
"""The frames of one stack, the outermost first."""


class StackFinder:
    """The tasks and threads of this process at one moment.

    Args:
        root: the root task of the run of Trio.
        loop_thread: the thread of that run.
    """

    def __init__(self, root: Task, loop_thread: int) -> None:
        self._parts = defaultdict[object, list[Any]](list)
        """Maps each *owner* to the *parts* that work for it.

        An owner is a call, or the ``concurrent.futures.Future`` of a thread pool. A part is the coroutine of a Trio
        task, or the frames of a thread as a tuple.
        """
        self._loop_stack: _Frames = ()
        """The stack of the event loop's thread, if that is not the current thread."""
        for thread, frames in _other_threads().items():
            self._add_thread(frames)
            if thread == loop_thread:
                self._loop_stack = frames
        tasks = [root]  # this list grows during the loop, until it has the whole tree of tasks
        for task in tasks:
            for nursery in task.child_nurseries:
                tasks += getattr(nursery, "child_tasks", ())  # the event loop may be in the middle of creating it
            for call in _served_in(task.context):
                self._parts[call].append(task.coro)

    def _add_thread(self, frames: _Frames) -> None:
        """Record a thread under its owners, if it has any. The frames outside of its work for them are left out."""
        for index, frame in enumerate(frames):
            if owners := _owners_of(frame):
                for owner in owners:
                    self._parts[owner].append(frames[index:])
                return

    def stacks_of(self, call: IncomingCall, running: RunningCall | None) -> list[list[str]]:
        """Return the stacks of a call, as lines.

        ``running`` is the node's record of the call, which has the handler's coroutine. It is None unless the handler
        has suspended.

        Only stacks with code of the application are returned. If there are none, one stack inside rpcnet is.
        """
        stacks: list[_Frames] = []
        # A breadth-first search through coroutines, threads and futures. A thread or a coroutine gives one stack. A
        # future has no stack, but leads on to the threads, coroutines and futures that it waits for.
        own_coroutine = None if running is None else running.coroutine
        to_visit = deque([own_coroutine, *self._parts.get(call, ())])
        seen = dict[int, object]()
        while to_visit and len(seen) < _MAX_VISITED:
            part: Any = to_visit.popleft()
            if part is None or id(part) in seen:
                continue
            seen[id(part)] = part  # keeps the part alive, so that its id stays unique
            if type(part) is tuple:  # the frames of a thread
                stacks.append(part)
            elif _is_future(part):
                to_visit += [*self._parts.get(part, ()), *_behind(part)]
            else:
                stacks.append(self._follow(part, to_visit))  # This also extends `to_visit`.

        shown = [frames for frames in map(_without_plumbing, stacks) if frames]
        if not shown:
            shown = [frames for frames in stacks if frames][:1]
        distinct = dict.fromkeys(_lines(frames) for frames in shown)
        return [list(lines) for lines in distinct][:MAX_STACKS]

    def _follow(self, awaited: Any, to_visit: deque[Any]) -> _Frames:
        """Return the stack of a coroutine, by following its chain of awaits to the innermost frame.

        In each iteration, ``awaited`` is the next link of the chain. It is one of these:

        * A suspended coroutine or generator. It adds its frame to the stack, and the chain goes on with what it awaits.
        * A running coroutine. The chain ends, because the loop's thread has the rest of the stack.
        * The iterator of a future, or a step of an async generator. It has no frame, but refers to the future or the
          generator. The chain goes on with the generator.

        The futures and asyncio tasks that a link waits for are not a part of this stack. They are appended to
        ``to_visit``, the queue of :meth:`stacks_of`.
        """
        frames: list[FrameType] = []
        while awaited is not None:
            variables = _variables_of(awaited)
            has_frame = type(awaited) in _ATTRIBUTES
            if not has_frame:
                to_visit += filter(_is_future, [awaited, *variables])
                awaited = next((value for value in variables if type(value) in _ATTRIBUTES), None)
                continue
            frame_attribute, awaited_attribute = _ATTRIBUTES[type(awaited)]
            frame = getattr(awaited, frame_attribute)
            if frame is None or frame in frames:  # the coroutine has ended, or the chain leads in a circle
                break
            if frame in self._loop_stack:  # the coroutine is running
                return [*frames, *self._loop_stack[self._loop_stack.index(frame) :]]
            frames.append(frame)
            awaited = getattr(awaited, awaited_attribute)
            to_visit += _tasks_among(variables, is_inside_asyncio=_package_of(frame) == "asyncio")
            # rpcnet's `drive` steps through the handler by hand, instead of awaiting it. So Python's chain of awaits
            # does not lead to the handler, and the search goes on with the coroutine in the frame's `RunningCall`.
            if frame.f_code is drive.__code__:
                awaited = next((value.coroutine for value in variables if type(value) is RunningCall), None)
        return frames


def _variables_of(link: object) -> list[Any]:
    """Return the objects that a link in a chain of awaits refers to, with closure cells replaced by their contents."""
    held = [gc.get_referents(ref) if type(ref) is CellType else [ref] for ref in gc.get_referents(link)]
    return [value for values in held for value in values]


def _other_threads() -> dict[int, _Frames]:
    """Return the stack of every thread except the current one, by thread id."""
    threads = sys._current_frames()  # noqa: SLF001 - documented
    # The entry of the current thread is this very frame, which would refer to itself through `threads`.
    del threads[get_ident()]
    return {thread: tuple(_callers(innermost))[::-1] for thread, innermost in threads.items()}


def _callers(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield a frame and its callers, the innermost first."""
    while frame is not None:
        yield frame
        frame = frame.f_back


def _owners_of(frame: FrameType) -> Sequence[object]:
    """Return the calls or the future for which a thread works, if that work begins in this frame."""
    match _package_of(frame), frame.f_code.co_qualname:
        case "rpcnet", "RunningCall.take_first_step":  # a handler blocks the event loop before it first suspends
            return [frame.f_locals.get("call")]
        case "outcome", "capture":  # the thread of a plain def, which calls `capture(context.run, ...)`
            # `sync_fn` is that bound method `context.run`, so its `__self__` is the context.
            return _served_in(getattr(frame.f_locals.get("sync_fn"), "__self__", None))
        case "trio", name if name.endswith(".worker_fn"):  # `trio.to_thread.run_sync`
            return _served_in(frame.f_locals.get("context"))
        case "concurrent", "_WorkItem.run":  # a `ThreadPoolExecutor`, as with `asyncio.to_thread`
            return [getattr(frame.f_locals.get("self"), "future", None)]
    return ()


def _served_in(context: object) -> Sequence[IncomingCall]:
    """Return the call that a context serves, or all calls of a *batch*, which one run of a handler serves together."""
    served = context.get(served_call) if isinstance(context, Context) else None
    if isinstance(served, IncomingCall):
        return [served]
    return [member.call for member in getattr(served, "members", ())]  # a batch has `members`; None has none


def _is_instance(value: object, module: str, name: str) -> bool:
    """Check a type without importing its module, and without asking a lazy proxy for its ``__class__``."""
    # If the module is not imported, no such value can exist. The default `()` then matches no class.
    return issubclass(type(value), getattr(sys.modules.get(module), name, ()))


def _is_future(value: object) -> bool:
    return _is_instance(value, "asyncio", "Future") or _is_instance(value, "concurrent.futures", "Future")


def _behind(future: Any) -> Iterator[object]:
    """Yield what an asyncio future is waiting for: the coroutine of a task, or other futures."""
    if _is_instance(future, "asyncio", "Task"):
        yield future.get_coro()
        return
    yield from getattr(future, "_children", ())[:_MAX_VISITED]  # the future of `gather`
    # `shield` and `wrap_future` add a callback to their future, and its closure has the future that they wrap.
    for callback, _ in tuple(getattr(future, "_callbacks", None) or ()):
        yield from filter(_is_future, gc.get_referents(*getattr(callback, "__closure__", None) or ()))


def _tasks_among(variables: Iterable[Any], *, is_inside_asyncio: bool) -> Iterator[object]:
    """Yield the asyncio tasks that a frame owns, given its variables.

    A frame inside asyncio itself, such as ``wait_for``, is taken to wait for every future in its variables,
    so those futures are yielded too.
    """
    for value in variables:
        if _is_instance(value, "rpcnet._asyncio.host", "_HostedTask"):  # an asyncio task that a Trio task waits for
            yield value._task  # noqa: SLF001 - only read
        elif _is_instance(value, "asyncio", "TaskGroup"):
            yield from tuple(getattr(value, "_tasks", ()))[:_MAX_VISITED]
        elif is_inside_asyncio:
            candidates = tuple(value)[:_MAX_VISITED] if type(value) is set else [value]  # `wait` has a set
            yield from filter(_is_future, candidates)


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _without_plumbing(frames: _Frames) -> _Frames:
    """Return the frames of the application and its libraries, and the function that the last of them has called."""
    kept = [index for index, frame in enumerate(frames) if _package_of(frame) not in _PLUMBING]
    if not kept:
        return ()
    after_last = kept[-1] + 1
    return [*(frames[index] for index in kept), *frames[after_last : after_last + 1]]


def _lines(frames: _Frames) -> tuple[str, ...]:
    """Return a stack as text. A deep stack loses its middle, and a long line its beginning."""
    if len(frames) > MAX_FRAMES:
        half = MAX_FRAMES // 2
        return (*_lines(frames[:half]), f"... {len(frames) - MAX_FRAMES} more frames", *_lines(frames[-half:]))
    lines = (f"{frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_qualname}" for frame in frames)
    return tuple(line.encode(errors="backslashreplace").decode()[-_MAX_LINE:] for line in lines)
