"""``rpcnet query``: ask all nodes a question."""

from __future__ import annotations

from typing import Annotated

import click

import rpcnet

from ._asking import Question, StubMaker, asking
from ._lines import data_of, print_json, print_text
from ._outcomes import one_line
from ._parameters import argument, option

__all__ = ["query"]


@asking
def query(
    question: Question,
    name: Annotated[str, argument(metavar="NAME", help="The name of the query.")],
    payload: Annotated[str, argument(metavar="[TEXT]", help="Its payload, up to about 500 bytes.")] = "",
    *,
    where: Annotated[
        str, option("--where", metavar="SELECTOR", help="Ask only nodes whose tags match, as in 'role=worker'.")
    ] = "",
    wait: Annotated[
        float | None,
        option(
            "--wait",
            metavar="SECONDS",
            show_default="grows with the cluster",
            help="How long to collect responses.",
            type=float,
        ),
    ] = None,
) -> None:
    """Query every node, and print the responses of their applications, one per line.

    Nodes that received the query but did not respond, and nodes that it did not reach, are listed on standard error.
    With --json, the output is one object, with responses in base64.
    """

    async def ask(stub_of: StubMaker) -> None:
        report = await stub_of(rpcnet.Admin).query(name, payload.encode(), where, wait)
        if question.as_json:
            await print_json(data_of(report))
            return
        for node, answer in report.answers.items():
            await print_text(f"{one_line(node)}: {answer.decode(errors='backslashreplace')}")
        for problem, nodes in (("no answer from", report.silent), ("not reached:", report.unreached)):
            if nodes:
                click.echo(f"{problem} {one_line(', '.join(nodes))}", err=True)

    question.ask(ask)
