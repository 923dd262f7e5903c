"""``rpcnet demo``: run a cluster on this machine, kill one of its workers, and check that nothing is lost.

This file has the options, the signals and the exit code. ``run.py`` is the coordinator, ``workers.py`` the worker
processes, ``job.py`` the work that they do, and ``view.py`` the display.
"""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path
from typing import Annotated

import click
import trio
from rich.console import Console

import rpcnet
from rpcnet.cli._outcomes import BROKEN_PIPE_CODE
from rpcnet.cli._parameters import WholeNumber, option, path_type
from rpcnet.cli._running import receive_signals

from .job import Snapshot, snapshot, standard_library
from .run import DemoFailed, Summary, as_text, run, worker_names
from .view import View
from .workers import Workers, messages

__all__ = ["demo"]

_ENDING_SIGNALS = [number for number in signal.Signals if number.name in ("SIGINT", "SIGTERM", "SIGHUP")]
"""These are selected by name, because Windows has no SIGHUP."""


def demo(
    *,
    input_path: Annotated[
        Path | None,
        option(
            "--input",
            help="Analyse every file under this directory. "
            "Without it: the running Python's standard library without its tests, some 12 MB.",
            type=path_type(exists=True, file_okay=False, resolve_path=True),
        ),
    ] = None,
    workers: Annotated[int, option(help="The initial number of workers.", type=WholeNumber(min=2, max=64))] = 4,
    as_json: Annotated[
        bool, option("--json", help="Print the summary as JSON and nothing else.", is_flag=True)
    ] = False,
) -> None:
    """Run a cluster on this machine, kill one of its workers, and check that nothing is lost.

    One coordinator and several workers, each in a process of its own, find each other by gossip. The workers count the
    lines, words and repeated passages of files and hash them. After a third of the work, one worker is killed with
    SIGKILL; a new one takes its place. The result is compared with the same job done serially: the exit code is 0 if
    they are equal, and 1 otherwise.
    """
    files = standard_library() if input_path is None else snapshot(input_path)
    if not files.files:
        raise click.BadParameter(f"there is no file under {files.root}", param_hint="--input")
    result = _run(files, workers, _PipedConsole(quiet=as_json))
    if isinstance(result, int):
        raise click.exceptions.Exit(result)
    click.echo(json.dumps(result.as_data(), indent=2) if as_json else "\n" + as_text(result))
    raise click.exceptions.Exit(0 if result.ok else 1)


class _PipedConsole(Console):
    """A console that survives if the reader of its output has gone, as after ``| head``."""

    def on_broken_pipe(self) -> None:
        """Raise an error, so that the demo can end its workers. By default, rich would end the process."""
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # Otherwise Python's own flush would fail again at exit.
        raise BrokenPipeError


def _run(files: Snapshot, workers: int, console: Console) -> Summary | int:
    """Return the summary, or the exit code if a signal or a broken pipe has interrupted the demo.

    Raises:
        click.exceptions.Exit: the demo has failed, and its errors have been printed.
    """
    problems = ""
    try:
        with Workers(worker_names(workers), files.root) as processes, View(console) as view:
            return trio.run(_run_until_signal, files, workers, view, processes)
    except* (DemoFailed, rpcnet.RpcNetError) as group:
        problems = messages(group)
    except* BrokenPipeError:
        pass  # An `except*` block cannot return, so both cases are handled below.
    if not problems:  # The only error was the broken pipe.
        return BROKEN_PIPE_CODE
    click.echo(problems, err=True)
    raise click.exceptions.Exit(1)


async def _run_until_signal(files: Snapshot, workers: int, view: View, processes: Workers) -> Summary | int:
    """Run the demo, and return its summary. If a signal arrives, end the demo gracefully and return the exit code."""
    result: list[Summary | int] = []  # The first item wins: the summary, or the exit code of a signal.
    # A signal that this process ignores, as under `nohup`, stays ignored.
    not_ignored = [number for number in _ENDING_SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
    with receive_signals(*not_ignored) as signals:
        async with trio.open_nursery() as nursery:

            async def stop_on_signal() -> None:
                result.append(128 + await anext(signals))
                nursery.cancel_scope.cancel()

            nursery.start_soon(stop_on_signal)
            result.append(await run(files, workers, view, processes))
            nursery.cancel_scope.cancel()
    return result[0]
