"""``rpcnet rtt``: show the round-trip time between two nodes."""

from __future__ import annotations

from typing import Annotated

import rpcnet

from ._asking import Question, StubMaker, asking
from ._lines import data_of
from ._outcomes import one_line
from ._parameters import WholeNumber, argument, option
from ._tables import milliseconds

__all__ = ["rtt"]


@asking
def rtt(
    question: Question,
    target: Annotated[str, argument(metavar="NAME", help="The node at the other end.")],
    *,
    count: Annotated[int, option("--count", help="How many calls to measure.", type=WholeNumber(min=1, max=100))] = 3,
) -> None:
    """Show the round-trip time from the queried node to another one, estimated and measured.

    The estimate needs no packets: it is computed from network coordinates that all nodes learn. The measured values are
    the durations of calls between the two nodes, the shortest first.
    """

    async def ask(stub_of: StubMaker) -> None:
        report = await stub_of(rpcnet.Admin).rtt(target, count)
        measured = ", ".join(milliseconds(seconds) for seconds in sorted(report.measured))
        estimated = milliseconds(report.estimated) or "unknown"
        text = f"{one_line(report.node)}: estimated {estimated}, measured {measured}"
        await question.show(data_of(report), text)

    question.ask(ask)
