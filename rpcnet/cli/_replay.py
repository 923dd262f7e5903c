"""``rpcnet sim replay``: show a trace that ``rpcnet.testing.run`` has saved, as lines of text or as an SVG timeline.

A *trace* is the record of a simulated run: its events, faults, calls, log lines and datagrams, each as one entry.

The exit code is 0, or 2 if the file does not contain a trace or an option is invalid.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, NoReturn

import click
from rich.console import Console
from rich.text import Text

from rpcnet import ConfigError
from rpcnet._simulator.traces.timeline import LOST_WORDS, Selection, Timeline
from rpcnet._simulator.traces.timeline_drawing import draw_timeline
from rpcnet._simulator.traces.trace import MAX_AT, TraceEntry, TraceHeader, read_trace

from ._outcomes import one_line
from ._parameters import Number, argument, option, path_type

_STYLES = {"event": "", "fault": "bold", "message": "dim", "gap": "reverse", "call": "cyan", "log": "italic"}
"""The style of a line on a terminal, by the kind of its entry."""
_WORDS = {
    "NodeJoined": "green",
    "NodeRecovered": "green",
    "NodeSuspected": "yellow",
    "NodeFailed": "red",
    "NodeLeft": "blue",
    **dict.fromkeys(LOST_WORDS, "red"),
}
"""The colour of the first word of an entry."""


def replay(
    file: Annotated[Path, argument(help="A file that a trace was saved to.", type=path_type(dir_okay=False))],
    *,
    nodes: Annotated[
        list[str] | None,
        option(
            "--node",
            help="Only this node, with messages from and to it; repeatable.",
            show_default=False,
            multiple=True,
        ),
    ] = None,
    start: Annotated[
        float, option("--from", help="From this virtual second on.", type=Number(min=0.0, max=MAX_AT))
    ] = 0.0,
    end: Annotated[
        float | None,
        option("--to", help="Up to this virtual second.", show_default="the end", type=Number(min=0.0)),
    ] = None,
    kinds: Annotated[
        list[str] | None,
        option(
            "--kind",
            help="Only entries of this kind (event, fault, call, log, message), or that begin with this word "
            "(as NodeFailed, crashes, lost), or messages of this sort (membership, handshake, connection); repeatable.",
            show_default=False,
            multiple=True,
        ),
    ] = None,
    messages: Annotated[bool, option("--messages", help="Show datagrams too.", is_flag=True)] = False,
    svg: Annotated[
        Path | None,
        option("--svg", help="Draw a timeline to this file instead.", type=path_type(dir_okay=False)),
    ] = None,
) -> None:
    """Show the events of a simulated cluster, from a file written by ``trace.save()`` or by a failing test."""
    until = math.inf if end is None else end
    if not start < until:
        _refuse(f"--to {until:g}: must be after --from, which is {start:g}")
    words = frozenset(kind.casefold() for kind in kinds or ())
    selection = Selection(frozenset(nodes or ()), start, until, words, has_messages=messages)
    try:
        header, entries = read_trace(file)
        if svg is None:
            _show(header, entries, selection)
        else:
            _draw(file, header, Timeline(entries, selection=selection), svg)
    except BrokenPipeError:
        raise  # The reader has closed the pipe, and Click ends the command silently.
    except OSError as error:
        _refuse(f"{error.filename or file}: {error.strerror}")
    except ConfigError as error:
        _refuse(str(error))


def _refuse(message: str) -> NoReturn:
    """Print an error, and end the command with code 2."""
    click.echo(message, err=True)
    raise click.exceptions.Exit(2)


def _about(header: TraceHeader) -> str:
    """Return the heading that describes a trace."""
    seed = "an unknown seed" if header.seed is None else f"seed {header.seed}"
    return f"{seed}, {len(header.nodes)} nodes, rpcnet {header.rpcnet}"


def _show(header: TraceHeader, entries: Iterable[TraceEntry], selection: Selection) -> None:
    """Print the selected entries, one per line."""
    console = Console(highlight=False, soft_wrap=True)
    _say(console, Text(one_line(_about(header)), style="bold"))
    shown = 0
    for entry in entries:
        if selection.takes(entry):
            shown += 1
            _say(console, _line(entry))
    if not shown:
        click.echo("no entry matches", err=True)


def _say(console: Console, line: Text) -> None:
    if console.is_terminal:
        console.print(line)
    else:
        click.echo(line.plain)


def _line(entry: TraceEntry) -> Text:
    line = Text(one_line(str(entry)), style=_STYLES[entry.kind])
    colour = _WORDS.get(entry.word)
    if colour is not None:
        line.highlight_words([entry.word], colour)
    return line


def _draw(file: Path, header: TraceHeader, timeline: Timeline, path: Path) -> None:
    """Write the picture of the trace in ``file`` to ``path``."""
    picture = draw_timeline(timeline, nodes=header.nodes, title=f"{file.name}: {_about(header)}")
    path.write_text(picture, encoding="utf-8")
    count = len(timeline.notes)
    click.echo(f"{path}: {count} steps of calls, events and faults, {timeline.messages} messages")
