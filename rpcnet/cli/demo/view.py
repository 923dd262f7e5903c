"""Display the progress of the demo: a live table on a terminal, and lines elsewhere."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Self

import attrs
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

__all__ = ["NodeRow", "View"]

SHOWN_LINES = 8
"""The number of recent lines in the live view."""
_STYLES = {"alive": "green", "suspect": "yellow", "failed": "red", "left": "dim"}


@attrs.frozen
class NodeRow:
    """The state of one node, as the coordinator sees it."""

    name: str
    state: str
    phi: float | None
    """How improbable the node's silence is, according to the failure detector; None for the coordinator itself."""
    running: int
    """The number of running calls."""
    done: int
    """The number of answered calls."""


class View:
    """Displays the progress.

    On a terminal, a progress bar, the table of nodes and the latest messages are updated in place. Elsewhere, every
    message is a line, and so is every tenth of the work.
    """

    def __init__(self, console: Console) -> None:
        self._console = console
        is_live = console.is_terminal and not console.is_dumb_terminal
        self._live = Live(console=console, auto_refresh=False) if is_live else None
        self._lines: list[str] = []
        self._tenths = 0
        """Without a terminal, how many tenths of the work have been reported."""
        self.picture: RenderableType = ""
        """What the live view shows."""

    def __enter__(self) -> Self:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Keep the last view on the screen, with the cursor below it."""
        if self._live is not None:
            self._live.stop()

    def show(self, done: int, total: int, nodes: Sequence[NodeRow] = ()) -> None:
        """Display how many files are done, and the state of the nodes."""
        tenths = 10 * done // max(total, 1)
        if self._live is not None:
            progress = Table.grid(padding=(0, 1))
            progress.add_row(ProgressBar(max(total, 1), done, width=50), f"{done} of {total} files")
            lines = (Text(line, no_wrap=True, overflow="ellipsis") for line in self._lines)
            self.picture = Group(progress, _table(nodes), *lines)
            self._live.update(self.picture, refresh=True)
        elif tenths > self._tenths:
            self._tenths = tenths
            self._write(f"           {done} of {total} files done")

    def say(self, seconds: float, line: str) -> None:
        """Display a message with its time, in seconds since the start. The live view shows it at its next update."""
        if self._live is None:
            self._write(f"{seconds:8.2f} s {line}")
        self._lines = [*self._lines, f"{seconds:8.2f} s  {line}"][-SHOWN_LINES:]

    def _write(self, line: str) -> None:
        self._console.print(line, markup=False, highlight=False, soft_wrap=True)


def _table(nodes: Sequence[NodeRow]) -> Table:
    table = Table("node", "state")
    for heading in ("phi", "calls running", "calls done"):
        table.add_column(heading, justify="right")
    for node in nodes:
        phi = "" if node.phi is None else f"{node.phi:.1f}"
        state = Text(node.state, style=_STYLES.get(node.state, ""))
        table.add_row(node.name, state, phi, str(node.running), str(node.done))
    return table
