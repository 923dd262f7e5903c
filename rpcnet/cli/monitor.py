"""``rpcnet monitor``: print the events of the cluster as they happen."""

from __future__ import annotations

import datetime as dt
from typing import Annotated

import rpcnet
from rpcnet._builtin.event_forms import timed

from ._asking import Question, StubMaker, asking
from ._lines import print_json, print_text
from ._outcomes import one_line
from ._parameters import WholeNumber, option

__all__ = ["monitor"]


@asking
def monitor(
    question: Question,
    *,
    count: Annotated[
        int | None,
        option("--count", help="Exit after this many events.", show_default="no end", type=WholeNumber(min=1)),
    ] = None,
) -> None:
    """Print the events of the cluster, one per line, until Ctrl-C.

    The output begins with a line for each known member. With --json, each line is an object with 'event', 'time' and
    the fields of the event, as in 'rpcnet agent --json'. The command ends with code 0 when the queried node drains.
    """

    async def ask(stub_of: StubMaker) -> None:
        printed = 0
        async with stub_of(rpcnet.Admin).events() as events:
            async for event in events:
                now = dt.datetime.now(dt.UTC)
                if question.as_json:
                    await print_json(timed(event.kind, event.fields, age=event.age, now=now))
                else:
                    time = (now - dt.timedelta(seconds=event.age)).astimezone().strftime("%H:%M:%S")
                    await print_text(f"{time} {one_line(event.text)}")
                printed += 1
                if printed == count:
                    return

    question.ask(ask)
