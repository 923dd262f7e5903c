"""Two versions of a service in one cluster: every call goes to a worker with a compatible contract."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any

import pytest
import trio
from _followers import follow

import rpcnet
from rpcnet.testing import SimulatedCluster, run

pytestmark = [pytest.mark.medium, pytest.mark.traced]


def name() -> str:
    return rpcnet.current_call().node.name


@rpcnet.service(name="shop")
class Old:
    @rpcnet.rpc
    async def price(self, item: str) -> str:
        return name()

    @rpcnet.rpc
    async def rename(self, item: int) -> str:
        return name()

    @rpcnet.rpc
    async def news(self, upto: int) -> AsyncIterator[str]:
        for _ in range(upto):
            yield name()

    @rpcnet.rpc
    async def total(self, prices: AsyncIterator[int]) -> str:
        return f"{name()} {sum([price async for price in prices])}"

    @rpcnet.rpc
    async def sell(self, items: AsyncIterator[str]) -> AsyncIterator[str]:
        async for item in items:
            yield f"{name()} {item}"


@rpcnet.service(name="shop", version=2)
class New:
    """Has a method more, parameters more, and one whose type has changed, each of them in a method of every kind."""

    @rpcnet.rpc
    async def price(self, item: str, discount: float = 0.0) -> str:
        return name()

    @rpcnet.rpc
    async def rename(self, item: str) -> str:
        return name()

    @rpcnet.rpc(idempotent=True)
    async def stock(self) -> str:
        return name()

    @rpcnet.rpc
    async def news(self, upto: int, topic: str = "") -> AsyncIterator[str]:
        for _ in range(upto):
            yield name()

    @rpcnet.rpc
    async def total(self, prices: AsyncIterator[int], times: int = 1) -> str:
        return f"{name()} {times * sum([price async for price in prices])}"

    @rpcnet.rpc
    async def sell(self, items: AsyncIterator[str], till: int = 0) -> AsyncIterator[str]:
        async for item in items:
            yield f"{name()} {item}"

    @rpcnet.rpc
    async def returns(self, items: AsyncIterator[str]) -> AsyncIterator[str]:
        async for item in items:
            yield f"{name()} {item}"


async def each(*values: Any) -> AsyncIterator[Any]:
    for value in values:
        yield value


async def read(stream: Any) -> list[Any]:
    async with stream as values:
        return [value async for value in values]


def mixed(scenario: Callable[[Any], Any], *, old: int = 2, new: int = 1, seed: int = 0) -> None:
    """Run a scenario with a client that is a member, then with one that is not."""

    async def as_member(cluster: SimulatedCluster) -> None:
        await cluster.start(old, services=lambda _: [Old()])
        await cluster.start(new, services=lambda _: [New()])
        [caller] = await cluster.start(1)
        await cluster.converged()
        await scenario(caller.node.client)

    async def as_outsider(cluster: SimulatedCluster) -> None:
        nodes = await cluster.start(old, services=lambda _: [Old()])
        await cluster.start(new, services=lambda _: [New()])
        await cluster.converged()
        async with follow(cluster, nodes[0]) as client:
            await scenario(client)

    run(as_member, seed=seed, limit=300)
    run(as_outsider, seed=seed, limit=300)


@pytest.mark.slow
def test_old_and_new_callers_are_served_without_errors_for_every_kind_of_call() -> None:
    async def scenario(client: rpcnet.ClusterClient) -> None:
        old, new = client.stub(Old), client.stub(New)
        seen: dict[str, Counter[str]] = {}

        def note(call: str, names: Iterable[str]) -> None:
            seen.setdefault(call, Counter()).update(text.split()[0] for text in names)

        for _ in range(5):
            note("anybody", [await old.price("tea"), await new.price("tea")])
            note("anybody", await read(old.news(1)) + await read(new.news(1)))
            note("anybody", [await old.total(each(1)), await new.total(each(1))])
            note("anybody", await read(old.sell(each("tea"))) + await read(new.sell(each("tea"))))
            note("new", [await new.stock(), await new.price("tea", discount=0.1), await new.rename("tea")])
            note("new", await read(new.news(1, "tea")) + await read(new.returns(each("tea"))))
            note("new", [await new.total(each(1), 2), *await read(new.sell(each("tea"), till=3))])
            note("old", [await old.rename(3)])
        assert set(seen["anybody"]) == {"n0", "n1", "n2"}
        assert set(seen["new"]) == {"n2"}
        assert set(seen["old"]) == {"n0", "n1"}
        statistics = client.statistics()
        assert (statistics.failures, statistics.retries) == (0, 0)
        assert not any(calls.failed or calls.active for calls in statistics.per_node.values())

    mixed(scenario)


async def answering(client: rpcnet.ClusterClient, method, *arguments) -> set[str]:
    """Return the nodes that answer a broadcast. Each other node must have an error that says that it is too old."""
    answers = await client.call_all_workers(method, *arguments)
    assert {node.name for node in answers} == {"n0", "n1", "n2"}
    too_old = rpcnet.Unimplemented | rpcnet.InvalidArgument
    return {node.name for node, answer in answers.items() if not isinstance(answer, too_old)}


@pytest.mark.slow
def test_scatter_and_the_cluster_nursery_use_compatible_workers_and_a_broadcast_reports_the_others() -> None:
    async def scenario(client: rpcnet.ClusterClient) -> None:
        async with rpcnet.scatter(client.stub(New).rename, ["tea"] * 50) as results:
            assert {result async for result in results} == {"n2"}
        async with rpcnet.scatter(client.stub(Old).rename, range(50)) as results:
            assert {result async for result in results} == {"n0", "n1"}
        for _ in range(2):  # with what was learnt, too
            assert await answering(client, New.stock) == {"n2"}
            assert await answering(client, New.price, "tea", 0.1) == {"n2"}
            assert await answering(client, New.price, "tea") == {"n0", "n1", "n2"}
            assert await answering(client, "shop.stock") == {"n2"}
        async with client.open_nursery() as nursery:
            children = [nursery.start_soon(New.stock) for _ in range(9)]
            children += [nursery.start_soon(New.price, "tea", 0.1) for _ in range(9)]
            olds = [nursery.start_soon(Old.rename, 1) for _ in range(9)]
        assert {child.result() for child in children} == {"n2"}
        assert {child.result() for child in olds} == {"n0", "n1"}

    mixed(scenario)


@pytest.mark.slow
def test_calls_by_name_find_a_compatible_worker() -> None:
    async def scenario(client: rpcnet.ClusterClient) -> None:
        for _ in range(9):
            assert await client.call_worker("shop.stock") == "n2"
            assert await client.call_worker("shop.price", "tea", 0.5) == "n2"
        with pytest.raises(
            rpcnet.InvalidArgument,
            match=r"version 1: takes 1 arguments, got 3; n2 serves version 2: takes 2 arg",
        ):
            await client.call_worker("shop.price", "tea", 0.5, 7)
        with pytest.raises(rpcnet.InvalidArgument, match="expected str, got int"):
            await client.call_worker("shop.price", 7)

    mixed(scenario)


@pytest.mark.slow
def test_if_no_version_is_compatible_the_error_lists_the_versions_of_all_workers() -> None:
    async def scenario(client: rpcnet.ClusterClient) -> None:
        stub = client.stub(New)
        for _ in range(2):  # found out, and remembered
            with pytest.raises(rpcnet.NoWorkers) as missing:
                await stub.stock()
            assert str(missing.value) == (
                "no live node serves a version of shop.stock that is compatible with this call: "
                "n0, n1 serve version 1: does not have the method 'stock'"
            )
            with pytest.raises(rpcnet.NoWorkers, match=r"n0, n1 serve version 1: 'price' takes 1 argument"):
                await stub.price("tea", 0.1)
            with pytest.raises(
                rpcnet.NoWorkers, match=r"version 1: .*'item': the client sends str, the server reads int"
            ):
                await stub.rename("tea")
            with pytest.raises(rpcnet.NoWorkers, match="does not have the method 'returns'"):
                await read(stub.returns(each("tea")))
        assert isinstance(missing.value, rpcnet.Unimplemented)  # as a single server answers
        assert missing.value.never_ran
        with pytest.raises(rpcnet.Unimplemented, match=r"n1 does not serve shop\.stock"):
            await client.stub(New, node="n1").stock()
        results = await client.call_all_workers(New.stock)
        assert [type(result) for result in results.values()] == [rpcnet.Unimplemented] * 2

    mixed(scenario, new=0)


@pytest.mark.slow
def test_calls_can_wait_until_an_incompatible_worker_is_replaced() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        served: list[type] = [Old]
        [worker] = await cluster.start(1, services=lambda _: [served[-1]()])
        [caller] = await cluster.start(1)
        await cluster.converged()
        client = caller.node.client
        with pytest.raises(rpcnet.NoWorkers):
            await client.stub(New).stock()
        answers: list[str] = []

        async def wait() -> None:
            answers.append(await client.stub(New, wait_for_worker=60).stock())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            await trio.sleep(1)
            await cluster.stop(worker)
            served.append(New)
            await cluster.bounce(worker)
        assert answers == ["n0"]
        assert await client.stub(New).stock() == "n0"
        with pytest.raises(rpcnet.NoWorkers, match="n0 serves version 2"):
            await client.stub(Old).rename(1)

    run(scenario, limit=300)


@pytest.mark.slow
def test_an_incompatible_worker_is_not_penalised() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(1, services=lambda _: [Old()])
        await cluster.start(1, services=lambda _: [New()])
        [caller] = await cluster.start(1)
        await cluster.converged()
        client = rpcnet.ClusterClient(
            caller.node,
            retry=rpcnet.RetryPolicy(max_attempts=1, budget_burst=0),
            hedge=rpcnet.HedgePolicy(delay=0.0001),
            breaker=rpcnet.CircuitBreaker(failures=1),
            limit=rpcnet.LoadLimit(max_in_flight=2),
        )
        for _ in range(5):
            assert await client.stub(New).stock() == "n1"
        assert {await client.stub(Old).price("tea") for _ in range(20)} == {"n0", "n1"}
        assert (client.statistics().ejections, client.statistics().failures) == (0, 0)

    run(scenario, limit=300)


def test_the_contract_of_a_previous_process_does_not_affect_early_calls() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        served: list[type] = [Old]
        [seed] = await cluster.start(1)
        [worker] = await cluster.start(1, services=lambda _: [served[-1]()])
        await cluster.converged()
        async with follow(cluster, seed) as client:
            assert await client.stub(Old).price("tea") == "n1"
            await cluster.stop(worker)
            served.append(New)
            await cluster.bounce(worker)
            assert await client.stub(New, wait_for_worker=60).stock() == "n1"

    run(scenario, limit=300)


def test_a_change_that_may_alter_a_meaning_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    @rpcnet.service(name="disk")
    class Before:
        @rpcnet.rpc
        async def clean(self, dry_run: bool = True) -> str: ...

    @rpcnet.service(name="disk")
    class After:
        @rpcnet.rpc
        async def clean(self, dry_run: bool = False) -> str:
            return name()

    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(2, services=lambda _: [After()])
        [caller] = await cluster.start(1)
        await cluster.converged()
        assert {await caller.node.stub(Before).clean(True) for _ in range(20)} == {"n0", "n1"}

    run(scenario, seed=0, limit=300)
    [logged] = [record for record in caplog.records if "dry_run" in record.getMessage()]
    assert logged.levelname == "WARNING"
    assert "version of disk.clean: parameter 'dry_run': its default is True at the client" in logged.getMessage()
