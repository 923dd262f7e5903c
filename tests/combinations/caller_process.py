"""The process of a caller. It carries out the plans in the ledger."""

import dataclasses
from collections.abc import Callable

from .async_callers import from_asyncio, from_scatter, from_trio
from .blocking_callers import from_blocking_scatter, from_threads
from .calls import Client
from .http_callers import from_gateway, from_mounted_gateway
from .ledger import shared
from .memory import answer_censuses


@dataclasses.dataclass(frozen=True)
class Caller:
    run: Callable[[Client], None]
    is_http: bool = False
    """Whether it sees no tracebacks and no hops, and its calls always have a deadline."""


CALLERS = {
    "trio": Caller(from_trio),
    "asyncio": Caller(from_asyncio),
    "blocking": Caller(from_threads),
    "scatter": Caller(from_scatter),
    "blocking_scatter": Caller(from_blocking_scatter),
    "gateway": Caller(from_gateway, is_http=True),
    "fastapi_style": Caller(from_mounted_gateway, is_http=True),
}


def main(caller, client):
    answer_censuses()
    CALLERS[caller].run(Client(**client))
    shared().note("closed", caller=client["name"])
