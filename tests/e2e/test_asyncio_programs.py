"""asyncio programs that are members or clients of a cluster, with real sockets."""

from __future__ import annotations

import asyncio
import functools
import secrets
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio
from _stepping import cancelled_at_every_step, run_program

pytestmark = pytest.mark.traced

SECURITY = rpcnet.Security.shared_secret(secrets.token_urlsafe(32))
HASTY = rpcnet.RpcConfig(connect_timeout=0.2)
PATIENCE = 60
"""Seconds after which a test gives up; nothing waits that long when things are well."""


class OutOfPaper(rpcnet.ApplicationError):
    tray: int


@rpcnet.service
class Printing:
    """A service with Trio and asyncio handlers, which records what happens to its calls."""

    def __init__(self) -> None:
        self.log: asyncio.Queue[str] = asyncio.Queue()
        self.stub: Printing | None = None

    @rpcnet.rpc(idempotent=True, raises=[OutOfPaper])
    async def submit(self, words: list[str]) -> int:
        if not words:
            raise OutOfPaper(tray=3)
        return len(words)

    @rpcnet.rpc
    async def left(self) -> float:
        return rpcnet.current_call().deadline - trio.current_time()

    @rpcnet.rpc
    async def wait(self) -> None:
        self.log.put_nowait("waiting")
        try:
            await trio.sleep_forever()
        except trio.Cancelled:
            self.log.put_nowait("cancelled")
            raise

    @rpcnet.rpc(asyncio=True)
    async def wait_in_asyncio(self) -> None:
        self.log.put_nowait("waiting")
        try:
            await asyncio.sleep(PATIENCE)
        except asyncio.CancelledError:
            self.log.put_nowait("cancelled")
            raise

    @rpcnet.rpc(asyncio=True)
    async def ask_left(self) -> tuple[float, str]:
        call = rpcnet.ext.asyncio.current_call()
        return await call.node.stub(Printing).left(), call.peer.name

    @rpcnet.rpc
    async def pages(self, count: int) -> AsyncIterator[int]:
        try:
            for number in range(count):
                yield number
        finally:
            self.log.put_nowait("closed")

    @rpcnet.rpc
    async def total(self, pages: AsyncIterator[int]) -> int:
        return sum([page async for page in pages])

    @rpcnet.rpc
    async def double(self, pages: AsyncIterator[int]) -> AsyncIterator[int]:
        async for page in pages:
            yield 2 * page

    @rpcnet.rpc
    def copy(self, content: Iterator[bytes]) -> Iterator[bytes]:
        yield from content


async def numbers(count: int) -> AsyncIterator[int]:
    for number in range(count):
        await asyncio.sleep(0)
        yield number


def play(scenario: Callable[[Printing, rpcnet.Node, rpcnet.Node], Coroutine[Any, Any, None]]) -> None:
    """Run an asyncio program with two nodes, of which the first serves; check that nothing is left afterwards."""

    async def main() -> None:
        service = Printing()
        async with (
            asyncio.timeout(PATIENCE),
            rpcnet.ext.asyncio.Node("printer", services=[service], security=SECURITY) as printer,
            rpcnet.ext.asyncio.Node("office", seeds=[printer.address], security=SECURITY) as office,
        ):
            await scenario(service, printer, office)
        assert asyncio.all_tasks() == {asyncio.current_task()}

    run_program(main())


@pytest.mark.slow
def test_calls_and_streams_of_all_shapes_work_from_asyncio() -> None:
    async def scenario(_: Printing, __: rpcnet.Node, office: rpcnet.Node) -> None:
        printing = office.stub(Printing)
        assert await asyncio.gather(*(printing.submit(["a"] * count) for count in (1, 2, 3))) == [1, 2, 3]
        with pytest.raises(OutOfPaper) as caught:
            await printing.submit([])
        assert caught.value.tray == 3
        async with printing.pages(200) as pages:
            assert [page async for page in pages] == list(range(200))
        assert await printing.total(numbers(10)) == 45
        async with printing.double(numbers(3)) as doubled:
            assert await printing.total(doubled) == 6
        results = await office.client.call_all_workers("Printing.submit", ["a", "b"])
        assert {node.name: result for node, result in results.items()} == {"printer": 2}

    play(scenario)


def test_scatter_and_the_cluster_nursery_work_from_asyncio() -> None:
    async def scenario(_: Printing, __: rpcnet.Node, office: rpcnet.Node) -> None:
        printing = office.stub(Printing)
        async with rpcnet.ext.asyncio.scatter(printing.submit, (["a"] * size for size in range(1, 100))) as results:
            assert [result async for result in results] == list(range(1, 100))
        async with office.open_nursery() as nursery:
            tasks = [nursery.start_soon(Printing.submit, ["a"] * size) for size in (1, 2, 3)]
            assert await tasks[0].wait() == 1
        assert [task.result() for task in tasks] == [1, 2, 3]
        with pytest.raises(ExceptionGroup) as caught:
            await fail_in_nursery(office)
        assert caught.group_contains(OutOfPaper)

    async def fail_in_nursery(office: rpcnet.Node) -> None:
        async with office.open_nursery() as nursery:
            nursery.start_soon(Printing.submit, [])
            await asyncio.sleep(PATIENCE)

    play(scenario)


@pytest.mark.slow
def test_files_are_sent_and_saved_from_asyncio(tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    source.write_bytes(bytes(range(256)) * 10_000)

    async def scenario(_: Printing, __: rpcnet.Node, office: rpcnet.Node) -> None:
        printing = office.stub(Printing)
        positions: list[int] = []
        with source.open("rb") as file:
            for content in (file, rpcnet.read_file(source, progress=positions.append)):
                async with printing.copy(content) as blocks:
                    await rpcnet.ext.asyncio.save_file(target, blocks)
                assert target.read_bytes() == source.read_bytes()
                target.unlink()
        assert positions[-1] == 2_560_000

    play(scenario)


@pytest.mark.medium
def test_bound_arguments_of_a_method_are_not_lost() -> None:
    async def scenario(_: Printing, __: rpcnet.Node, office: rpcnet.Node) -> None:
        bound = functools.partial(office.stub(Printing).submit, words=["a"])
        assert await bound() == 1
        async with rpcnet.ext.asyncio.scatter(bound, [["a", "b"]]) as results:
            with pytest.raises(rpcnet.InvalidArgument, match="words"):
                await anext(results)

    play(scenario)


@pytest.mark.medium
def test_cancellation_and_deadlines_reach_handlers_of_both_kinds() -> None:
    async def scenario(service: Printing, _: rpcnet.Node, office: rpcnet.Node) -> None:
        printing = office.stub(Printing)
        for wait in (printing.wait, printing.wait_in_asyncio):
            task = asyncio.create_task(wait())
            assert await service.log.get() == "waiting"
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert await service.log.get() == "cancelled"
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.2):
                await printing.wait()
        assert [await service.log.get(), await service.log.get()] == ["waiting", "cancelled"]
        assert await printing.left() == float("inf")
        async with rpcnet.ext.asyncio.timeout(50):
            assert 0 < await printing.left() < 51
            left, caller = await printing.ask_left()
            assert 0 < left < 51
            assert caller == "office"

    play(scenario)


@pytest.mark.slow
def test_leaving_a_stream_early_ends_its_handler() -> None:
    async def scenario(service: Printing, _: rpcnet.Node, office: rpcnet.Node) -> None:
        async def read() -> None:
            async with office.stub(Printing).pages(10**9) as pages:
                async for page in pages:
                    if page == 100:
                        raise LookupError("enough")

        with pytest.raises(LookupError, match="enough"):
            await read()
        assert await service.log.get() == "closed"

    play(scenario)


@pytest.mark.medium
def test_members_and_events_are_available_from_asyncio() -> None:
    async def scenario(_: Printing, printer: rpcnet.Node, office: rpcnet.Node) -> None:
        assert {node.name for node in await office.registry.wait_for(2)} == {"printer", "office"}
        assert printer.membership.local.name == "printer"
        assert repr(printer).startswith("<asyncio view of <rpcnet.Node 'printer'")
        assert not hasattr(printer, "__len__")
        async with office.events(rpcnet.NodeUpdated) as events:
            await printer.update_tags({"floor": "2"})
            async for event in events:
                if event.node.tags:  # a busy machine is news, too
                    break
        assert isinstance(event, rpcnet.NodeUpdated)
        assert dict(event.node.tags) == {"floor": "2"}
        by_key = rpcnet.ext.asyncio.ClusterClient(office, balancing=rpcnet.ConsistentHash())
        assert await by_key.stub(Printing, key="a", where="floor=2").submit(["a"]) == 1
        with pytest.raises(rpcnet.NoWorkers):
            await by_key.stub(Printing, where="floor=3").submit(["a"])

    play(scenario)


@pytest.mark.medium
def test_clients_and_servers_without_a_cluster_work_from_asyncio() -> None:
    async def main() -> None:
        async with rpcnet.ext.asyncio.Server([Printing()], security=SECURITY) as server:
            async with rpcnet.ext.asyncio.connect(server.address, security=SECURITY) as connection:
                assert await connection.stub(Printing).submit(["a"]) == 1
            async with (
                rpcnet.ext.asyncio.Node("printer", services=[Printing()], security=SECURITY) as printer,
                rpcnet.ext.asyncio.connect_cluster([printer.address], security=SECURITY) as client,
            ):
                assert await client.stub(Printing).submit(["a"]) == 1
        with pytest.raises(rpcnet.JoinError):
            async with rpcnet.ext.asyncio.connect_cluster([server.address], security=SECURITY, config=HASTY):
                pass

    run_program(main())


def test_a_node_that_fails_ends_its_block_with_the_reason() -> None:
    @rpcnet.service
    class Fragile:
        @rpcnet.rpc
        async def nothing(self) -> None: ...

        async def __aenter__(self) -> None:
            self.nursery = trio.open_nursery()
            (await self.nursery.__aenter__()).start_soon(self.fall)

        async def __aexit__(self, *error: object) -> None:
            await self.nursery.__aexit__(None, None, None)

        async def fall(self) -> None:
            await fallen.wait()
            raise OSError("the roof")

    fallen = trio.Event()

    async def main() -> None:
        async with rpcnet.ext.asyncio.Node(services=[Fragile()], security=SECURITY):
            fallen.set()
            await asyncio.sleep(PATIENCE)

    with pytest.raises(rpcnet.NodeCrashed, match="the roof"):
        run_program(main())


@pytest.mark.slow
@pytest.mark.untraced
def test_cancelling_a_program_at_any_point_leaves_nothing_behind() -> None:
    async def main() -> None:
        async with (
            rpcnet.ext.asyncio.Server([Printing()], security=SECURITY) as server,
            rpcnet.ext.asyncio.connect(server.address, security=SECURITY) as connection,
        ):
            printing = connection.stub(Printing)
            assert await printing.submit(["a"]) == 1
            async with printing.double(numbers(2)) as doubled:
                assert [page async for page in doubled] == [0, 2]

    assert cancelled_at_every_step(main, lambda: None) >= 8
