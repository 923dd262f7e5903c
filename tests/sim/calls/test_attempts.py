"""An attempt starts without a task, reports to a callback, and is counted once however it ends."""

import math

import pytest
import trio

import rpcnet
from rpcnet._clients.remote_methods import remote_method
from rpcnet.testing import run

pytestmark = pytest.mark.traced


@rpcnet.service
class Worker:
    def __init__(self):
        self.was_cancelled = trio.Event()

    @rpcnet.rpc
    async def greet(self, name: str) -> str:
        if not name:
            raise rpcnet.InvalidArgument("no name")
        return f"{rpcnet.current_call().metadata.get('greeting', 'hello')} {name}"

    @rpcnet.rpc
    async def hang(self) -> None:
        try:
            await trio.sleep_forever()
        finally:
            self.was_cancelled.set()


async def connected(cluster):
    """Return a new client with an open connection, and the service that it calls."""
    service = Worker()
    caller, _ = await cluster.start(2, services=lambda name: [service] if name == "n1" else [])
    await cluster.converged()
    await caller.node.stub(Worker).greet("first")
    return rpcnet.ClusterClient(caller.node), service


def start(method, *args, deadline=math.inf):
    """Start an attempt; return it, its caller, and an event that its callback sets."""
    remote, ended = remote_method(method), trio.Event()
    body = remote.target.codec.encode_arguments(args, {})
    return remote.caller.start_attempt(remote.target, body, deadline, lambda _: ended.set()), remote.caller, ended


def counts(client):
    """Return the calls, and the active, successful and failed attempts."""
    statistics = client.statistics()
    (node,) = statistics.per_node.values()
    return statistics.calls, node.active, node.done, node.failed


@pytest.mark.medium
@pytest.mark.parametrize(("metadata", "expected"), [(None, "hello Ada"), ({"greeting": "hi"}, "hi Ada")])
def test_a_result_goes_to_the_callback_and_is_counted(metadata, expected):
    async def scenario(cluster):
        client, _ = await connected(cluster)
        attempt, _, ended = start(client.stub(Worker, metadata=metadata).greet, "Ada")
        assert attempt.is_in_flight
        await ended.wait()
        assert attempt.target.codec.decode_result(attempt.result) == expected
        attempt.cancel()
        assert counts(client) == (1, 0, 1, 0)

    run(scenario)


def test_a_failed_attempt_raises_its_error_when_it_is_finished():
    async def scenario(cluster):
        client, _ = await connected(cluster)
        attempt, caller, ended = start(client.stub(Worker).greet, "")
        await ended.wait()
        assert attempt.result is None
        with pytest.raises(rpcnet.InvalidArgument, match="no name"):
            await caller.finish(attempt)
        assert (counts(client), client.statistics().failures) == ((1, 0, 0, 1), 1)

    run(scenario)


@pytest.mark.medium
def test_cancelling_reaches_the_handler_and_skips_the_callback():
    async def scenario(cluster):
        client, service = await connected(cluster)
        attempt, _, ended = start(client.stub(Worker).hang)
        await trio.sleep(1)
        attempt.cancel()
        attempt.cancel()
        await service.was_cancelled.wait()
        await trio.sleep(1)
        assert (counts(client), ended.is_set()) == ((1, 0, 0, 1), False)

    run(scenario)


@pytest.mark.medium
def test_an_attempt_that_has_to_wait_is_active_until_it_is_finished_or_cancelled():
    async def scenario(cluster):
        client, _ = await connected(cluster)
        greet, name = client.stub(Worker).greet, "x" * 200_000
        await greet("small")
        (first, caller, ended), (second, _, _) = start(greet, name), start(greet, name)
        assert (first.is_in_flight, counts(client)) == (False, (3, 2, 1, 0))
        second.cancel()
        assert await caller.finish(first) == f"hello {name}"
        assert (counts(client), ended.is_set()) == ((3, 0, 2, 1), False)

    run(scenario)


def test_nothing_is_sent_after_the_deadline():
    async def scenario(cluster):
        client, _ = await connected(cluster)
        attempt, caller, _ = start(client.stub(Worker).hang, deadline=trio.current_time())
        with pytest.raises(rpcnet.DeadlineExceeded) as caught:
            await caller.finish(attempt)
        assert (caught.value.never_ran, client.statistics().per_node) == (True, {})

    run(scenario)
