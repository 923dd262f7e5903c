"""A pytest plugin that fails a test, by name, if it leaves state behind that would break later tests.

It looks for a Trio run, a running asyncio event loop, and changed globals of the process: environment variables, the
working directory, signal handlers, hooks, and the functions of the modules in ``WATCHED``. Whatever it finds is
restored, so that the next test starts from the same state.
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trio
from trio._core._run import GLOBAL_RUN_CONTEXT

WATCHED = (
    *("asyncio", "asyncio.events", "os", "random", "signal", "socket", "ssl", "subprocess", "threading", "time"),
    *("trio", "trio.lowlevel", "trio.socket"),
)
SIGNALS = sorted(signal.valid_signals() - {getattr(signal, "SIGALRM", None)})  # which belongs to pytest-timeout
HOOKS = ("excepthook", "unraisablehook", "displayhook", "breakpointhook")

_before = pytest.StashKey[dict[str, dict[Any, Any]]]()
_shared: set[tuple[str, Any]] = set()
"""What fixtures of a module or of the session have changed: it lasts longer than a test, and they restore it."""


def state() -> dict[str, dict[Any, Any]]:
    """Return the globals that a test must not change."""
    return {
        "environment variable": {key: value for key, value in os.environ.items() if key != "PYTEST_CURRENT_TEST"},
        "working directory": {"": _working_directory()},
        "signal handler": {number: signal.getsignal(number) for number in SIGNALS},
        "hook": {name: getattr(sys, name) for name in HOOKS},
        "garbage collector": {"enabled": gc.isenabled(), "threshold": gc.get_threshold()},
        **{name: vars(sys.modules[name]).copy() for name in WATCHED},
    }


def _working_directory() -> Path | None:
    with suppress(FileNotFoundError):  # a test may have removed the directory
        return Path.cwd()
    return None


def restore(before: dict[str, dict[Any, Any]]) -> list[str]:
    """Restore the state of the process, and return what was left behind."""
    found: list[str] = []
    if trio.lowlevel.in_trio_run():
        GLOBAL_RUN_CONTEXT.__dict__.clear()
        found.append("a Trio run")
    if (loop := asyncio._get_running_loop()) is not None:
        if (task := asyncio.current_task(loop)) is not None:
            asyncio._leave_task(loop, task)  # since Python 3.14, it would remain the current task of the thread
        asyncio._set_running_loop(None)
        found.append("a running asyncio event loop")
    if signal.set_wakeup_fd(-1) != -1:
        found.append("the file descriptor that signals write to")
    now = state()
    if now == before:
        return found
    for kind, values in before.items():
        for key in sorted(values.keys() | now[kind].keys(), key=str):
            was, became = values.get(key), now[kind].get(key)
            if was is became or was == became or (kind, key) in _shared:
                continue
            if kind not in WATCHED:
                _reset(kind, key, was)
                found.append(f"a changed {kind} {getattr(key, 'name', key)}".rstrip())
            elif callable(was):  # other values of a module do not matter, nor do new names
                setattr(sys.modules[kind], key, was)
                found.append(f"a replaced {kind}.{key}")
    return found


def _reset(kind: str, key: Any, value: Any) -> None:
    match kind:
        case "environment variable" if value is None:
            del os.environ[key]
        case "environment variable":
            os.environ[key] = value
        case "working directory":
            os.chdir(value)
        case "signal handler" if value is not None:  # None: not installed from Python
            signal.signal(key, value)
        case "hook":
            setattr(sys, key, value)
        case "garbage collector" if key == "enabled":
            (gc.enable if value else gc.disable)()
        case "garbage collector":
            gc.set_threshold(*value)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[object]) -> Generator[None, object, object]:
    if fixturedef.scope == "function":
        return (yield)
    before = state()
    try:
        return (yield)
    finally:
        for kind, values in state().items():
            was = before[kind]
            _shared.update((kind, key) for key in values.keys() | was.keys() if values.get(key) != was.get(key))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None, None, None]:
    item.stash[_before] = state()
    yield


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None, None, None]:
    try:
        yield
    finally:
        found = restore(item.stash[_before])
    if found:
        pytest.fail(f"{item.nodeid} leaves {', '.join(found)} behind", pytrace=False)
