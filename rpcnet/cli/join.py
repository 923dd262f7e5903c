"""``rpcnet join``: make a node join a cluster."""

from __future__ import annotations

from typing import Annotated

import rpcnet

from ._asking import Question, StubMaker, asking
from ._options import split_seeds
from ._parameters import argument

__all__ = ["join"]


@asking
def join(
    question: Question,
    others: Annotated[
        list[str],
        argument(metavar="HOST:PORT...", help="Nodes of the cluster; one of them has to answer.", nargs=-1),
    ],
) -> None:
    """Make a node join other nodes; this also merges two clusters.

    It applies to the local node, or to the one given by --node. By default, only callers on the node's own machine may
    do this.
    """

    async def ask(stub_of: StubMaker) -> None:
        alive = await stub_of(rpcnet.Admin).join(list(split_seeds(others)))
        await question.show({"alive": alive}, f"joined; {alive} members are alive")

    question.ask(ask, changes_it=True)
