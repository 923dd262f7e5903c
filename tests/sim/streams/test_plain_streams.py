"""Plain functions that stream: generators, and functions that read an iterator, in virtual time."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Iterator

import pytest
import trio

import rpcnet
from rpcnet.testing import SimulatedCluster, SimulatedNode, run

pytestmark = pytest.mark.traced


@rpcnet.service(name="plain")
class Plain:
    """Remembers what its functions did."""

    def __init__(self) -> None:
        self.log: list[object] = []

    @rpcnet.rpc
    def count(self, upto: int, fail_at: int = -1) -> Iterator[int]:
        try:
            for number in range(upto):
                if number == fail_at:
                    raise rpcnet.NotFound(f"no number {number}")
                self.log.append(number)
                yield number
        finally:
            self.log.append("closed")

    @rpcnet.rpc
    def blobs(self, size: int) -> Iterator[bytes]:
        while True:
            self.log.append(size)
            yield bytes(size)

    @rpcnet.rpc
    def total(self, numbers: Iterator[int], most: int = 1000) -> int:
        found = 0
        try:
            for number in numbers:
                found += number
                if found >= most:
                    break
        finally:
            self.log.append(found)
        return found

    @rpcnet.rpc
    def double(self, numbers: Iterator[int]) -> Iterator[int]:
        for number in numbers:
            yield 2 * number

    @rpcnet.rpc
    def who(self) -> Iterator[str]:
        call = rpcnet.current_call()
        yield call.method
        yield call.peer.name
        yield call.metadata["trace"]

    @rpcnet.rpc
    def calls_trio(self) -> Iterator[float]:
        trio.from_thread.check_cancelled()
        yield trio.from_thread.run_sync(trio.current_time)

    @rpcnet.rpc
    def nothing(self) -> Iterator[int]:
        return 7  # type: ignore[return-value]


@rpcnet.service(name="plain")
class AsyncPlain:
    """The same contract for callers that prefer async annotations."""

    @rpcnet.rpc
    async def total(self, numbers: AsyncIterator[int], most: int = 1000) -> int: ...  # type: ignore[empty-body]


async def started(cluster: SimulatedCluster) -> tuple[Plain, rpcnet.Node, SimulatedNode]:
    """Return the service, the node of its client, and the node that serves it."""
    plain = Plain()
    client, server = await cluster.start(2, services=lambda name: [plain] if name == "n1" else [])
    await cluster.converged()
    return plain, client.node, server


async def numbers(upto: int, pause: float = 0.0) -> AsyncIterator[int]:
    for number in range(upto):
        await trio.sleep(pause)
        yield number


@pytest.mark.slow
def test_a_plain_generator_streams_its_values_one_after_another() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        plain, node, _ = await started(cluster)
        cluster.set_thread_time(2.0)
        begun = trio.current_time()
        async with node.stub(Plain).count(3) as values:
            found = [(value, round(trio.current_time() - begun)) async for value in values]
        assert found == [(0, 2), (1, 4), (2, 6)]
        assert plain.log == [0, 1, 2, "closed"]

    run(scenario, check_determinism=True)


@pytest.mark.medium
def test_leaving_a_plain_generator_early_closes_it() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        plain, node, server = await started(cluster)
        cluster.set_thread_time(1.0)
        async with node.stub(Plain).count(10**9) as values:
            assert await anext(values) == 0
        await trio.sleep(5)
        assert plain.log[-1] == "closed"
        assert len(plain.log) < 5
        assert server.node.statistics().active_calls == 0

    run(scenario)


@pytest.mark.slow
def test_a_deadline_ends_plain_functions_between_two_values() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        plain, node, server = await started(cluster)
        cluster.set_thread_time(1.0)
        with trio.move_on_after(3.5) as scope:
            async with node.stub(Plain).count(10**9) as values:
                async for _ in values:
                    pass
        assert scope.cancelled_caught
        with trio.move_on_after(3.5) as scope:
            await node.stub(Plain).total(numbers(100, pause=1.0))
        assert scope.cancelled_caught
        await trio.sleep(3)
        assert server.node.statistics().active_calls == 0
        assert plain.log[-2] == "closed"
        assert plain.log[-1] in (1, 3, 6)

    run(scenario)


@pytest.mark.slow
def test_a_slow_reader_slows_a_plain_generator_down() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        plain, node, _ = await started(cluster)
        async with node.stub(Plain).blobs(40_000) as values:
            await anext(values)
            await trio.sleep(5)
            ahead = len(plain.log)
            await trio.sleep(5)
            assert len(plain.log) == ahead < 60

    run(scenario)


@pytest.mark.slow
def test_a_plain_function_reads_a_stream_in_any_form() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        plain, node, _ = await started(cluster)
        stub, other = node.stub(Plain), node.stub(AsyncPlain)
        assert await other.total(numbers(5)) == 10
        assert await stub.total(iter(range(5))) == 10
        assert await stub.total(number for number in range(200)) == 1035  # it returns before it has read everything
        assert await stub.total([3, 4], most=3) == 3  # type: ignore[arg-type]
        with pytest.raises(rpcnet.InvalidArgument, match=r"plain\.total: numbers: expected int, got str"):
            await stub.total(iter([1, "two"]))  # type: ignore[list-item]
        await trio.sleep(1)
        assert plain.log == [10, 10, 1035, 3, 1]

    run(scenario)


@pytest.mark.slow
def test_a_plain_function_streams_in_both_directions() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, node, _ = await started(cluster)
        send, receive = trio.open_memory_channel[int](0)
        async with node.stub(Plain).double(receive) as values:  # type: ignore[arg-type]
            for number in range(3):
                await send.send(number)
                assert await anext(values) == 2 * number
            await send.aclose()
            assert [value async for value in values] == []

    run(scenario, check_determinism=True)


def test_errors_of_plain_generators_arrive_after_their_values(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, node, _ = await started(cluster)
        found = []
        with pytest.raises(rpcnet.NotFound, match="no number 2"):  # noqa: PT012
            async with node.stub(Plain).count(9, fail_at=2) as values:
                async for value in values:
                    found.append(value)  # noqa: PERF401 - the end is an error
        assert found == [0, 1]
        with pytest.raises(rpcnet.Internal, match="nothing failed with TypeError"):
            async with node.stub(Plain).nothing() as values:
                await anext(values)
        assert "expected an iterator, got int" in caplog.text
        async with node.stub(Plain).calls_trio() as times:
            assert 0 < await anext(times) < trio.current_time()

    run(scenario)


def test_an_error_in_the_callers_iterator_ends_the_call() -> None:
    def broken() -> Iterator[int]:
        yield 1
        raise KeyError("two")

    async def scenario(cluster: SimulatedCluster) -> None:
        plain, node, _ = await started(cluster)
        with pytest.raises(KeyError, match="two"):
            await node.stub(Plain).total(broken())
        await trio.sleep(1)
        assert plain.log == [1]

    run(scenario)


def test_a_plain_generator_knows_its_call() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, node, _ = await started(cluster)
        async with node.client.stub(Plain, metadata={"trace": "abc"}).who() as values:
            assert [value async for value in values] == ["plain.who", "n0", "abc"]

    run(scenario)


@pytest.mark.medium
def test_a_plain_generator_ends_with_its_node() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        plain, node, server = await started(cluster)
        cluster.set_thread_time(1.0)
        with pytest.raises(rpcnet.Unavailable):  # noqa: PT012
            async with node.stub(Plain).count(10**9) as values:
                await anext(values)
                await cluster.kill(server)
                async for _ in values:
                    pass
        count = len(plain.log)
        await trio.sleep(10)
        assert len(plain.log) == count < 5

    run(scenario)


@rpcnet.service
class Chat:
    @rpcnet.rpc
    def listen(self, checks: bool) -> Iterator[str]:
        yield "welcome"
        for _ in range(10):
            time.sleep(1)
            if checks:
                trio.from_thread.check_cancelled()

    @rpcnet.rpc
    def say(self) -> None:
        pass


@pytest.mark.medium
@pytest.mark.parametrize(("departed", "checks", "warnings"), [(3, False, 1), (2, False, 0), (3, True, 0)])
def test_the_log_names_generators_without_readers_if_they_keep_calls_waiting(departed, checks, warnings, caplog):
    async def scenario(cluster: SimulatedCluster) -> None:
        config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_threads=3))
        await cluster.start(1, services=lambda _: [Chat()], config=config)
        (caller,) = await cluster.start(1)
        chat = caller.node.stub(Chat)
        for _ in range(departed):
            async with chat.listen(checks) as messages:
                await anext(messages)
        await chat.say()
        await trio.sleep(10)

    run(scenario)
    assert caplog.text.count("a cancelled handler of Chat.listen") == warnings
