"""``rpcnet query``: ask all nodes a question."""

from __future__ import annotations

from typing import Annotated

import typer

import rpcnet

from ._asking import Question, StubMaker, asking
from ._lines import data_of, print_json, print_text
from ._outcomes import one_line

__all__ = ["query"]


@asking
def query(
    question: Question,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name of the query.", show_default=False)],
    payload: Annotated[str, typer.Argument(metavar="TEXT", help="Its payload, up to about 500 bytes.")] = "",
    *,
    where: Annotated[
        str, typer.Option("--where", metavar="SELECTOR", help="Ask only nodes whose tags match, as in 'role=worker'.")
    ] = "",
    wait: Annotated[
        float | None,
        typer.Option(
            "--wait", metavar="SECONDS", show_default="grows with the cluster", help="How long to collect responses."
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
                typer.echo(f"{problem} {one_line(', '.join(nodes))}", err=True)

    question.ask(ask)
