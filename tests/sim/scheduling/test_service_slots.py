"""The methods of a service with ``concurrency`` share its slots."""

from collections import Counter
from contextlib import suppress
from random import Random

import pytest
import trio

import rpcnet
from rpcnet.services import definition_of
from rpcnet.testing import run


@rpcnet.service(concurrency=3)
class Stages:
    def __init__(self):
        self.running, self.ticks = Counter(), 0

    async def work(self, method, seconds):
        self.running[method] += 1
        try:
            assert self.running.total() <= 3
            assert self.running["narrow"] <= 1
            await trio.sleep(seconds)
        finally:
            self.running[method] -= 1
        return seconds

    @rpcnet.rpc
    async def wide(self, seconds: float) -> float:
        return await self.work("wide", seconds)

    @rpcnet.rpc(concurrency=5)
    def plain(self, seconds: float) -> float:
        return trio.from_thread.run(self.work, "plain", seconds)

    @rpcnet.rpc(concurrency=1)
    async def narrow(self, seconds: float) -> float:
        return await self.work("narrow", seconds)

    @rpcnet.rpc
    async def nested(self) -> float:
        return await rpcnet.current_node().stub(Stages).wide(0.0)

    @rpcnet.rpc
    async def stubborn(self) -> None:
        with trio.CancelScope(shield=True):
            await trio.sleep(20)

    @rpcnet.periodic(every=1)
    async def tick(self) -> None:
        self.ticks += 1


async def start(cluster):
    """Return the service, its node, and stubs whose calls wait at the caller and at the node."""
    service = Stages()
    [caller], [worker] = await cluster.start(1), await cluster.start(1, services=lambda _: [service])
    await cluster.converged()
    return service, worker.node, [caller.node.stub(Stages), caller.node.stub(Stages, node=worker.name)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_random_calls_obey_both_limits_and_lose_no_slot(seed):
    async def call(method, delay, seconds, patience):
        await trio.sleep(delay)
        with (
            trio.move_on_after(patience),
            suppress(*[rpcnet.ResourceExhausted, rpcnet.DeadlineExceeded] * (patience < 9)),
        ):
            assert await method(seconds) == seconds

    async def scenario(cluster):
        draw, (service, _, stubs) = Random(seed), await start(cluster)
        scale = [0.003, 0.3][seed % 2]
        with trio.fail_after(120 * scale + 1):
            async with trio.open_nursery() as nursery:
                for _ in range(120):
                    method = getattr(draw.choice(stubs), draw.choice(["wide", "plain", "narrow"]))
                    times = draw.uniform(0, 20), draw.uniform(0, 2), draw.choice([1e6, 1e6, draw.uniform(0, 9)])
                    nursery.start_soon(call, method, *(scale * each for each in times))
        async with trio.open_nursery() as nursery:
            for method in (stubs[0].wide, stubs[0].plain, stubs[0].narrow):
                nursery.start_soon(method, 2.0)
            await trio.sleep(1)
            assert service.running.total() == 3

    run(scenario, seed=seed)


@pytest.mark.slow
@pytest.mark.parametrize("backlog", ["wide", "narrow"])
@pytest.mark.parametrize("where", [0, 1])
def test_the_backlog_of_one_method_starves_no_other(backlog, where):
    async def keep_calling(method):
        while True:
            await method(1.0)

    async def scenario(cluster):
        _, node, stubs = await start(cluster)
        async with trio.open_nursery() as nursery:
            for _ in range(6):
                nursery.start_soon(keep_calling, getattr(stubs[where], backlog))
            await trio.sleep(0.5)
            for stub in stubs:
                with trio.fail_after(0.2 if backlog == "narrow" else 5):
                    await stub.plain(0.1)
            nursery.cancel_scope.cancel()
        assert node.statistics().slots == {"Stages": 3}

    run(scenario)


@pytest.mark.slow
def test_the_log_says_that_cancelled_handlers_keep_the_slots_and_periodic_runs_need_none(caplog):
    async def scenario(cluster):
        service, _, (stub, _) = await start(cluster)
        with trio.move_on_after(1):
            async with trio.open_nursery() as nursery:
                for _ in range(3):
                    nursery.start_soon(stub.stubborn)
        service.ticks = 0
        await stub.wide(0.0)
        assert service.ticks >= 10

    run(scenario)
    assert caplog.text.count("a cancelled handler of Stages.stubborn") == 1


def test_the_log_warns_of_a_service_that_calls_itself(caplog):
    async def scenario(cluster):
        *_, (stub, _) = await start(cluster)
        for _ in range(3):
            await stub.nested()

    run(scenario)
    assert caplog.text.count("Stages calls itself") == 1


@pytest.mark.parametrize("value", [0, -1, 1.0, True, "1", 1_000_001])
def test_an_invalid_value_is_an_error_at_the_declaration(value):
    with pytest.raises(rpcnet.ConfigError, match="service Other: concurrency"):
        rpcnet.service(concurrency=value)(type("Other", (Stages,), {}))


def test_a_subclass_inherits_the_limit_or_replaces_it():
    for decorate, limits in [
        (lambda cls: cls, [3, 3, 1]),
        (rpcnet.service, [3, 3, 1]),
        (rpcnet.service(concurrency=8), [8, 5, 1]),
    ]:
        methods = definition_of(decorate(type("Other", (Stages,), {}))).methods
        assert [methods[name].concurrency for name in ("wide", "plain", "narrow")] == limits


def test_an_override_cannot_be_batched():
    class Batched(Stages):
        @rpcnet.rpc
        @rpcnet.batched(max_size=2)
        async def wide(self, seconds: list[float]) -> list[float]: ...

    for declare in (definition_of, rpcnet.service):
        with pytest.raises(rpcnet.ConfigError, match=r"Batched\.wide.*cannot be combined with @batched"):
            declare(Batched)


def test_a_service_with_only_periodic_methods_has_no_use_for_slots():
    with pytest.raises(rpcnet.ConfigError, match="periodic methods take no slot"):
        rpcnet.service(concurrency=1)(type("Ticker", (), {"tick": Stages.tick}))
