"""Prints tables with the library rich: once, or as a live view that refreshes until the user quits.

The rules of this file:

* Data from a node may contain control characters, which a terminal would interpret. :func:`text_of` escapes them, so
  every cell must go through that function.
* If the output is not a terminal, a program may be reading it. Then lines are never wrapped, and a live view is printed
  again whenever it changes, after an empty line.
"""

from __future__ import annotations

import os
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial

import trio
from rich.console import Console, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from ._keyboard import read_keys, unbuffered_keys
from ._lines import print_raw
from ._outcomes import one_line
from ._running import in_background

_WIDE = 10_000
"""A width at which no line is wrapped."""
_STYLES = {"alive": "green", "suspect": "yellow", "failed": "red", "left": "dim"}


def table(*columns: str, right: Iterable[str] = ()) -> Table:
    """Return an empty table.

    Args:
        columns: the column headers.
        right: the columns to align right, because they hold numbers.
    """
    empty = Table(box=None, pad_edge=False, header_style="bold")
    for column in columns:
        empty.add_column(column, justify="right" if column in right else "left", no_wrap=column == "name")
    return empty


def text_of(value: object) -> Text:
    """Return a table cell; states of nodes are coloured."""
    text = one_line(str(value))
    return Text(text, style=_STYLES.get(text, ""))


def rendered(shown: RenderableType) -> str:
    """Return a table as text, with colours if standard output is a terminal."""
    is_terminal = os.isatty(1)
    if sys.platform == "win32":
        is_terminal = is_terminal and not Console().legacy_windows  # An old console would print the escape codes.
    console = Console(force_terminal=is_terminal, width=None if is_terminal else _WIDE)
    with console.capture() as captured:
        console.print(shown)
    return "\n".join(line.rstrip() for line in captured.get().rstrip("\n").split("\n"))


async def print_table(shown: RenderableType) -> None:
    """Print a table. A checkpoint."""
    await print_raw(rendered(shown))


def listed(tags: Mapping[str, str]) -> str:
    """Return tags as they are written in options."""
    return " ".join(f"{key}={value}" for key, value in sorted(tags.items()))


def duration(seconds: float) -> str:
    """Return a duration in its largest unit: 12 s, 3 min, 5 h, 2 d."""
    for unit, size in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"


def call_time(seconds: float | None) -> str:
    """Return the duration of a call, which may be milliseconds or hours; empty if it is unknown."""
    if seconds is None or seconds < 1:
        return milliseconds(seconds)
    return f"{seconds:.1f} s" if seconds < 60 else duration(seconds)


def milliseconds(seconds: float | None) -> str:
    """Return a time in milliseconds; empty if unknown."""
    return "" if seconds is None else f"{seconds * 1000:.1f} ms"


async def watch_live(
    look: Callable[[], Awaitable[RenderableType]], *, interval: float = 1.0, count: int | None = None
) -> None:
    """Show the result of a function, and refresh it periodically.

    Args:
        look: returns the current view.
        interval: seconds between two updates.
        count: the number of updates; None for no limit.
    """
    if os.isatty(1):
        with open(os.dup(1), "w", encoding="utf-8") as terminal:  # noqa: PTH123, ASYNC230 - a descriptor, which does not block
            # On a terminal, the view is redrawn in place until the user presses q.
            console = Console(file=terminal, force_terminal=True)
            with Live(console=console, auto_refresh=False, vertical_overflow="crop") as live:
                async with until_q():
                    await _repeat(look, lambda shown: _update(live, shown), interval, count)
        return
    # The output is not a terminal, so print each view that differs from the previous one.
    last = ""

    async def print_change(shown: RenderableType) -> None:
        nonlocal last
        if (text := rendered(shown)) != last:
            await print_raw(f"\n{text}" if last else text)
            last = text

    await _repeat(look, print_change, interval, count)


@asynccontextmanager
async def until_q(terminal: int = 0) -> AsyncGenerator[None]:
    """Run a block until it ends or the user presses ``q`` at a terminal, by default standard input."""
    if not os.isatty(terminal):
        yield
        return
    with unbuffered_keys(terminal), trio.CancelScope() as scope:
        async with in_background(partial(_wait_for_q, terminal, scope)):
            yield


async def _wait_for_q(terminal: int, scope: trio.CancelScope) -> None:
    while keys := await read_keys(terminal):  # If the terminal is closed, a signal will end the process.
        if b"q" in keys.lower():
            scope.cancel()


async def _update(live: Live, shown: RenderableType) -> None:
    live.update(shown, refresh=True)


async def _repeat(
    look: Callable[[], Awaitable[RenderableType]],
    show: Callable[[RenderableType], Awaitable[None]],
    interval: float,
    count: int | None,
) -> None:
    """Get a view with ``look`` and pass it to ``show``, ``count`` times or forever."""
    done = 0
    while True:
        await show(await look())
        done += 1
        if done == count:
            return
        await trio.sleep(interval)
