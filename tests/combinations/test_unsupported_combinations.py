"""Each combination that the table lists as unsupported gets a clear error."""

import itertools
from collections.abc import AsyncIterator, Iterator

import pytest
import trio

import rpcnet
import rpcnet.ext.sync

from .handlers import HANDLERS, service_class, service_name
from .plans import SHAPES
from .table import UNSUPPORTED

pytestmark = [pytest.mark.medium, pytest.mark.untraced]


def declare_a_batched_stream(handler, shape):
    runtime, shape = HANDLERS[handler].runtime, SHAPES[shape]
    stream = Iterator[int] if runtime == "thread" else AsyncIterator[int]
    parameter, result = (
        stream if streams else list[int] for streams in (shape.streams_requests, shape.streams_results)
    )

    def plain(self, values: parameter) -> result: ...

    async def coroutine(self, values: parameter) -> result: ...

    method = rpcnet.rpc(rpcnet.batched()(plain if runtime == "thread" else coroutine))
    rpcnet.service(asyncio=runtime == "asyncio")(type("Batches", (), {method.__name__: method}))


def scatter_over_a_stream(caller, shape):
    service = service_class(service_name("trio", "number"))

    def from_a_thread(address):
        with rpcnet.ext.sync.connect(address) as connection:
            method = getattr(connection.stub(service), shape)
            with rpcnet.ext.sync.scatter(method, [1]) as results:
                list(results)

    async def main():
        async with rpcnet.Server([service()]) as server, rpcnet.connect(server.address) as connection:
            if caller == "blocking_scatter":
                await trio.to_thread.run_sync(from_a_thread, server.address)
            else:
                rpcnet.scatter(getattr(connection.stub(service), shape), [1])

    trio.run(main)


ATTEMPTS = {
    "a batched method has no streams": (
        declare_a_batched_stream,
        r"Iterator\[int\] is not a list of values, one for each",
    ),
    "a batched method has no concurrency": (
        lambda handler, **_: service_class(service_name(handler, "number"), concurrency=2),
        "concurrency cannot be combined with @batched",
    ),
    "a service with concurrency has no batched method": (
        lambda handler, **_: service_class(service_name(handler, "number"), service_concurrency=2),
        "the service's concurrency cannot be combined with @batched",
    ),
    "scatter has no streams": (scatter_over_a_stream, "requires a method without streams"),
}
"""For each entry of the table: a function that tries it, and what the error must say."""


@pytest.mark.parametrize(
    ("reason", "values"),
    [
        pytest.param(reason, dict(zip(rule, values, strict=True)), id="-".join(values))
        for reason, rule in UNSUPPORTED.items()
        for values in itertools.product(*rule.values())
    ],
)
def test_an_unsupported_combination_gets_a_clear_error(reason, values):
    attempt, message = ATTEMPTS[reason]
    with pytest.raises(rpcnet.ConfigError, match=message):
        attempt(**values)
