"""The options of ``rpcnet run`` for worker processes."""

from __future__ import annotations

import re
from typing import Annotated

import click

from rpcnet._util.late_regex import compile_later

from ._parameters import option

_SIZE = compile_later(r"(\d{1,18}(?:\.\d{1,9})?) ?([KMGT])(?:I?B|I)?", re.IGNORECASE)
_UNIT_BYTES = {"K": 1 << 10, "M": 1 << 20, "G": 1 << 30, "T": 1 << 40}


def _read_size(text: str) -> int:
    """Return the bytes of a size such as ``512M`` or ``1.5GiB``. The unit is required: a bare number is ambiguous."""
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        raise click.BadParameter("write a number with one of the units K, M, G and T, as in 512M or 1.5G")
    number, unit = match.groups()
    return int(float(number) * _UNIT_BYTES[unit.upper()])


WorkersOption = Annotated[
    str | None,
    option(
        "--workers",
        envvar="RPCNET_WORKERS",
        metavar="N|auto",
        show_default="none",
        help="Run the handlers in N worker processes; 'auto' for one per CPU core.",
    ),
]
KillAfterOption = Annotated[
    float | None,
    option(
        "--kill-after",
        envvar="RPCNET_KILL_AFTER",
        metavar="SECONDS",
        show_default="30",
        help="Replace a worker process that is blocked, or still runs a cancelled handler, after this long.",
        type=float,
    ),
]
MaxCallsOption = Annotated[
    int | None,
    option(
        "--max-calls", envvar="RPCNET_MAX_CALLS", metavar="N", help="Recycle a worker process after N calls.", type=int
    ),
]
MaxCallsJitterOption = Annotated[
    int | None,
    option(
        "--max-calls-jitter",
        envvar="RPCNET_MAX_CALLS_JITTER",
        metavar="N",
        help="Add random jitter of up to N to --max-calls, for each worker process.",
        type=int,
    ),
]
MaxMemoryOption = Annotated[
    int | None,
    option(
        "--max-memory",
        envvar="RPCNET_MAX_MEMORY",
        metavar="SIZE",
        help="Recycle a worker process whose resident memory exceeds this size, as in 512M or 1.5G.",
        type=_read_size,
    ),
]
