"""``rpcnet event``: send an event to all nodes."""

from __future__ import annotations

from typing import Annotated

import rpcnet

from ._asking import Question, StubMaker, asking
from ._parameters import argument

__all__ = ["event"]


@asking
def event(
    question: Question,
    name: Annotated[str, argument(metavar="NAME", help="The name of the event.")],
    payload: Annotated[str, argument(metavar="[TEXT]", help="Its payload, up to about 500 bytes.")] = "",
) -> None:
    """Broadcast a small event to every node of the cluster; applications receive it as a UserEvent.

    It spreads by gossip, without acknowledgement. 'rpcnet monitor' shows it.
    """

    async def ask(stub_of: StubMaker) -> None:
        await stub_of(rpcnet.Admin).publish(name, payload.encode())

    question.ask(ask)
