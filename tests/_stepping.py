"""Run asyncio programs in tests, and cancel their tasks at one await after the other."""

from __future__ import annotations

import asyncio
import itertools
import types
from collections.abc import Callable, Coroutine, Generator
from typing import Any, TypeVar

from rpcnet._asyncio import guest as _guest

T = TypeVar("T")
PATIENCE = 120
"""Seconds after which a test gives up; nothing waits that long when things are well."""


def run_program(main: Coroutine[Any, Any, T], new_loop: Callable[[], Any] = asyncio.SelectorEventLoop) -> T:
    """Run an asyncio program in asyncio's own event loop; check that nothing of Trio is left afterwards."""
    with asyncio.Runner(loop_factory=new_loop) as runner:
        result = runner.run(main)
        assert _guest._here.guest is None
        return result


@types.coroutine
def cancelled_at(coroutine: Coroutine[Any, Any, None], step: int, *, late: bool) -> Generator[Any, Any, None]:
    """Run a coroutine, and cancel its task at the await with this number.

    Args:
        coroutine: what to run.
        step: the number of the await, from 1.
        late: cancel after the awaited event but before the task has resumed, not when the task begins to wait.
    """
    task = asyncio.current_task()
    assert task is not None
    resume: Callable[[], Any] = lambda: coroutine.send(None)  # noqa: E731 - replaced below
    for number in itertools.count(1):
        try:
            future = resume()
        except StopIteration:
            return
        if number == step and late and future is not None:
            future.add_done_callback(lambda _: task.cancel())
        elif number == step:
            task.cancel()
        try:
            yield future
        except BaseException as error:  # noqa: BLE001 - it is the coroutine's
            resume = lambda error=error: coroutine.throw(error)  # type: ignore[misc]  # noqa: E731
        else:
            resume = lambda: coroutine.send(None)  # noqa: E731


def cancelled_at_every_step(make: Callable[[], Coroutine[Any, Any, None]], check: Callable[[], None]) -> int:
    """Run what ``make`` returns, cancelled at its first await, then at its second one and so on; return their number.

    After each run nothing of Trio or asyncio may be left; ``check`` may test more.
    """
    for step in itertools.count(1):
        ends = [run_cancelled(make, step, late=late) for late in (False, True)]
        check()
        if ends == [False, False]:
            return step - 1
    raise AssertionError


def run_cancelled(make: Callable[[], Coroutine[Any, Any, None]], step: int, *, late: bool) -> bool:
    """Return whether the cancellation arrived."""

    async def main() -> bool:
        async def run() -> None:
            await cancelled_at(make(), step, late=late)

        task = asyncio.create_task(run())
        done, _ = await asyncio.wait([task], timeout=PATIENCE)
        assert done, f"a cancellation at step {step} leaves the task hanging"
        assert asyncio.all_tasks() == {asyncio.current_task()}
        if not task.cancelled():
            task.result()
        return task.cancelled()

    return run_program(main())
