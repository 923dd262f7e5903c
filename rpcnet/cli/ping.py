"""``rpcnet ping``: check whether a node answers, and whether it is healthy.

This is the thorough check, over a connection. ``rpcnet`` first tries the fast path in ``_quick_ping.py``, and only runs
this command if that cannot give an answer.
"""

from __future__ import annotations

from typing import Annotated

import attrs
import trio

import rpcnet
from rpcnet._net.security.health_datagrams import HealthFlags

from ._asking import Question, StubMaker, asking
from ._lines import print_raw
from ._parameters import WholeNumber, argument, option
from ._quick_ping import check_flags, health_line
from ._unused import is_on_command_line, warn_unused

__all__ = ["ping"]


@asking
def ping(
    question: Question,
    place: Annotated[str | None, argument(metavar="[NODE]", help="HOST:PORT, or a name; the same as --node.")] = None,
    *,
    count: Annotated[int, option("--count", help="The number of checks.", type=WholeNumber(min=1))] = 1,
    ready: Annotated[
        bool, option("--ready", help="Also fail if the node is not ready for calls.", is_flag=True)
    ] = False,
    service: Annotated[str, option("--service", help="Check one of its services.")] = "",
) -> None:
    """Check whether a node is healthy, by hand or as a liveness or readiness probe.

    Exit code 0 if it is healthy, 1 if it reports that it is not (with --ready: that it should not get calls), and 78 if
    it does not answer. The time is one round trip.

    With an address and a shared secret, one datagram is enough, and the check takes little CPU time. A node's name,
    certificates and --count need a connection, which takes a second of CPU time.
    """

    async def ask(stub_of: StubMaker) -> None:
        health = stub_of(rpcnet.Health)
        for _ in range(count):
            begun = trio.current_time()
            status = await health.check(service)
            seconds = trio.current_time() - begun
            flags = HealthFlags.of(live=status.live, ready=status.ready, draining=status.draining)
            await print_raw(health_line(flags, seconds, as_json=question.as_json))
            check_flags(flags, ready=ready)

    if place is not None:
        if is_on_command_line(question.context, "node"):
            warn_unused("--node", "the argument names the node")
        question = attrs.evolve(question, node=place)
    question.ask(ask)
