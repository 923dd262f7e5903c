"""The option ``--store`` of ``rpcnet run``. Its value may be a URL with a password, which is never shown."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import click

from rpcnet._util.hidden import HiddenText

from ._parameters import option
from ._serving import Server, is_ours
from ._unused import source_of, warn_unused

StoreOption = Annotated[
    str | None,
    option(
        "--store",
        envvar="RPCNET_STORE",
        metavar="FILE|URL",
        help="Where stored values are kept: a SQLite file, or postgresql://USER@HOST/DATABASE. Put a URL with a "
        "password into the variable or the settings file.",
        type=HiddenText,
    ),
]


def without_store(words: Sequence[str]) -> list[str]:
    """Return a command line without ``--store`` and its value."""
    kept = []
    remaining = iter(words)
    for word in remaining:
        if word == "--store":
            next(remaining, None)
        elif not word.startswith("--store="):
            kept.append(word)
    return kept


def warn_of_unused_store(context: click.Context, application: str, server: Server) -> None:
    """Warn if a store is set for a server without stored values. With worker processes, only a running server knows."""
    source = source_of(context, "store")
    if source and is_ours(server) and server.statistics().store is None:
        warn_unused(source, f"{application} has no method with @rpcnet.stored")
