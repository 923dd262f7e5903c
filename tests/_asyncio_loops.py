"""Run one asyncio scenario in each of the ways in which rpcnet meets asyncio."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import sys
from collections.abc import Callable, Coroutine, Generator
from typing import Any

import pytest
import trio

import rpcnet.testing
from _stepping import PATIENCE, run_program
from rpcnet._asyncio.host import run_in_host
from rpcnet._asyncio.nested import open_nested_loop

if sys.platform != "win32":
    import uvloop


class LoopWithoutReaders(asyncio.SelectorEventLoop):
    """Cannot watch sockets, like the default loop on Windows."""

    def add_reader(self, *_: Any) -> None:
        raise NotImplementedError


@contextlib.contextmanager
def trio_steps() -> Generator[list[str]]:
    """Collect the task's name for each step of Trio, except the pauses after a handler's long step.

    On a busy machine, any step of a handler can be long.
    """
    names = []

    class Steps(trio.abc.Instrument):
        def before_task_step(self, task: trio.lowlevel.Task) -> None:
            if "AsyncioStepQueue" not in task.name:
                names.append(task.name)

    trio.lowlevel.add_instrument(steps := Steps())
    try:
        yield names
    finally:
        trio.lowlevel.remove_instrument(steps)


def run_in(way: str, scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    async def limited() -> None:
        async with asyncio.timeout(PATIENCE):
            await scenario()

    async def nested(*_: object) -> None:
        async with open_nested_loop("the test") as bridge:
            await run_in_host(bridge, limited)

    if way == "trio":
        trio.run(nested)
    elif way == "simulation":
        rpcnet.testing.run(nested)
    elif way == "uvloop":
        run_program(limited(), uvloop.new_event_loop)
    else:
        run_program(limited(), asyncio.SelectorEventLoop if way == "asyncio" else LoopWithoutReaders)


WAYS = {
    "asyncio": (),
    "uvloop": pytest.mark.skipif(sys.platform == "win32", reason="uvloop does not run on Windows"),
    "without-readers": (),
    "trio": (),
    "simulation": (),
}


def in_loops(*ways: str) -> Callable[[Callable[..., Coroutine[Any, Any, None]]], Callable[..., None]]:
    """Turn an asyncio function into one test for each of these ways; by default, for all."""

    def decorate(scenario: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
        def test(way: str, **fixtures: Any) -> None:
            run_in(way, functools.partial(scenario, **fixtures))

        signature = inspect.signature(scenario)
        way = inspect.Parameter("way", inspect.Parameter.KEYWORD_ONLY)
        test.__signature__ = signature.replace(parameters=[*signature.parameters.values(), way])
        test.__name__ = scenario.__name__
        return pytest.mark.parametrize("way", [pytest.param(way, marks=WAYS[way]) for way in ways or WAYS])(test)

    return decorate
