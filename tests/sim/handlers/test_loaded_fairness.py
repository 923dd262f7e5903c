"""Several loaded values share the room and the threads of a process."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest
import trio

import rpcnet
from rpcnet.testing import run


@rpcnet.service
class Models:
    def __init__(self, load_seconds=0.0):
        self.log, self.load_seconds = [], load_seconds

    @rpcnet.loaded()
    async def base(self, name):
        await trio.sleep(self.load_seconds)
        self.log.append(f"open {name}")
        yield name
        self.log.append(f"close {name}")

    @rpcnet.loaded(max_items=4)
    def adapter(self, name, style="plain"):
        with self.base(name):
            yield name
            self.log.append(f"close {style} {name}")

    async def use(self, name, seconds=0.0, method="base"):
        async with getattr(self, method)(name) as value:
            await trio.sleep(seconds)
            assert (value, f"open {name}") == (name, [line for line in self.log if "open" in line][-1])

    @rpcnet.rpc
    async def use_twice(self, name: str, is_same_call: bool) -> None:
        async with self.base(name):
            await trio.sleep(0.5)
            if is_same_call:
                return await self.use(name)
            with rpcnet.detached():
                return await self.use(name)


@asynccontextmanager
async def overlapping(use, name, seconds, *more):
    """Keep a value in use without a gap; yield a list that grows with each use."""
    done = []

    async def keep_using():
        while True:
            done.append(await use(name, seconds * (1 + len(done) % 3 / 10), *more))

    async with trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(keep_using)
            await trio.sleep(seconds / 2)
        yield done
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("method", ["base", "adapter"])
@pytest.mark.parametrize("seconds", [0.2, 5])
def test_a_waiting_key_gets_its_turn_and_the_busy_one_goes_on(seconds, method):
    async def scenario(_):
        async with rpcnet.Server([models := Models()]), overlapping(models.use, "busy", seconds, method) as done:
            await trio.sleep(1 + seconds)
            with trio.fail_after(1.5 * seconds):
                await models.use("rare", 0, method)
            done.clear()
            await trio.sleep(2 * seconds)
            assert len(done) >= 2
        assert [line for line in models.log if "open" in line] == ["open busy", "open rare", "open busy"]

    run(scenario)


def test_busy_keys_share_the_time_and_spend_half_of_it_on_loads_at_most():
    async def scenario(_):
        async with (
            rpcnet.Server([models := Models(load_seconds=3)]) as server,
            overlapping(models.use, "a", 0.5) as of_a,
            overlapping(models.use, "b", 0.5) as of_b,
        ):
            await trio.sleep(26)
            assert server.statistics().loaded["Models.base"].loads == 4
            assert len(of_a) == pytest.approx(len(of_b), rel=0.2)

    run(scenario)


def test_a_pause_ends_when_the_waiting_key_gives_up():
    async def give_up():
        with trio.move_on_after(1):
            await models.use("b")

    async def scenario(_):
        async with rpcnet.Server([models]), trio.open_nursery() as nursery:
            await models.use("a", 10)
            nursery.start_soon(models.use, "a", 10)
            await trio.sleep(1)
            nursery.start_soon(give_up)
            await trio.sleep(0.25)
            begun = trio.current_time()
            await models.use("a")
            assert (trio.current_time() - begun, models.log) == (pytest.approx(0.75, abs=0.01), ["open a"])

    models = Models()
    run(scenario)


@pytest.mark.medium
@pytest.mark.parametrize(("is_same_call", "within"), [(True, 0.6), (False, 4.2)])
def test_a_block_that_needs_its_paused_value_again_does_not_deadlock(is_same_call, within):
    async def scenario(_):
        async with rpcnet.Node(services=[models := Models()]) as node, trio.open_nursery() as nursery:
            await models.use("a", 2)
            nursery.start_soon(node.stub(Models).use_twice, "a", is_same_call)
            await trio.sleep(0.25)
            with trio.fail_after(within):
                await models.use("b")

    run(scenario)


def test_unused_values_are_closed_before_the_one_that_they_are_built_on():
    async def scenario(_):
        async with rpcnet.Server([models := Models()]):
            async with models.adapter("small", "formal"), models.adapter("small", "terse"):
                pass
            with trio.fail_after(0.5):
                await models.use("large", 0, "adapter")
            assert sorted(models.log[1:3]) == ["close formal small", "close terse small"]
            assert models.log[3:] == ["close small", "open large"]

    run(scenario)
