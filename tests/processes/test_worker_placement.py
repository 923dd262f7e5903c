"""Keys whose loaded values evict each other move to worker processes with room."""

from __future__ import annotations

import itertools
import logging
import math
import random
from functools import partial

import pytest
import trio
from _pools import PATIENCE, needs_workers, serving, until
from _zoo_app import Zoo

import rpcnet
from rpcnet._core.balancing.affinity import bucket_of, process_order
from rpcnet._handlers.loaded.reloads import Reloads
from rpcnet._processes.keys.placement import Placement


@needs_workers
@pytest.mark.slow
async def test_colliding_models_move_apart_but_keys_with_other_state_stay(caplog):
    caplog.set_level(logging.INFO, "rpcnet.node")
    names = (name for name in map(str, itertools.count()) if process_order(bucket_of(name), 2)[0] == 0)
    async with serving(rpcnet.ProcessPool("_zoo_app:Zoo", workers=2)) as (node, _):
        zoo = node.stub(Zoo)
        for method in (partial(zoo.chat, next(names)), zoo.run_in_place):
            for name in [next(names), next(names)] * 12:
                await method(name)
        assert "moves from" not in caplog.text
        for method in (zoo.run, zoo.run_batched):  # first to a free place, then in place of an idle model
            pair, before = [next(names), next(names)], None
            with trio.fail_after(PATIENCE):
                while before != (loads := [await method(name) for name in pair]):
                    before = loads
    assert caplog.text.count("a key of Zoo.model moves from worker process 0") >= 2
    assert "Zoo.model has loaded the same value 10 times, because more than max_items=1 keys" in caplog.text


@pytest.mark.parametrize("n_models", [4, 6])
def test_four_processes_end_up_with_a_model_each_and_keys_then_stay_whatever_their_names(n_models):
    for seed in range(50):
        placement, reloads = Placement(4), [Reloads("Zoo.model", 1) for _ in range(4)]
        held, used_at = {}, dict.fromkeys(range(4), -math.inf)
        for now, key in enumerate(random.Random(seed).sample(range(1 << 16), n_models) * 16):
            index = placement.order("Zoo", key)[0]
            if held.get(index) != key and (interval := reloads[index].note_load(key, 1, now)):
                moved = placement.move("Zoo", key, source=index, loaded_at=now - interval, room_since=used_at, now=now)
                assert moved is None or now < 8 * n_models
            held[index], used_at[index] = key, now
        assert min(used_at.values()) > now - n_models


def test_after_a_shortage_calls_spill_over_only_to_processes_that_have_long_had_room():
    def spare(now, *since):
        rooms = [{} if at is None else {"Zoo.model": at} for at in since]
        return [index for index, room in enumerate(rooms) if placement.is_spare("Zoo", index, room, now)]

    placement = Placement(3)
    placement.note_shortage("Zoo", "Zoo.model", 10, 100)
    assert spare(129, None, 128, -math.inf) == []
    assert spare(130, None, 129, -math.inf) == [2]
    assert spare(160, None, 129, None) == [1, 2]
    placement.note_shortage("Zoo", "Zoo.model", 10, 161)
    assert spare(162, None, 129, None) == []


@needs_workers
@pytest.mark.slow
async def test_a_hot_model_stops_spilling_over_to_the_process_of_another(monkeypatch):
    async def call(name):
        loads.add(await zoo.run_and_spill(name))

    monkeypatch.setattr("rpcnet._processes.keys.placement._SPARE_AFTER", PATIENCE)
    monkeypatch.setattr("rpcnet._processes.keys.placement._LEAST_IDLE", PATIENCE)
    hot, other = {process_order(bucket_of(name), 2)[0]: name for name in "abcdefgh"}.values()
    async with serving(rpcnet.ProcessPool("_zoo_app:Zoo", workers=2)) as (node, _):
        zoo, loads = node.stub(Zoo), set()
        for name in (hot, other):
            await call(name)
        await until(lambda: sum(each.items for each in node.statistics().loaded.values()) == 2)  # both report no room
        for _ in range(15):
            await call(other)
            async with trio.open_nursery() as nursery:
                for _ in range(6):
                    nursery.start_soon(call, hot)
    assert 2 < len(loads) < 15


@needs_workers
@pytest.mark.slow
async def test_calls_still_spill_over_after_a_move_has_ended_the_thrashing(monkeypatch):
    async def call(name):
        pid, _ = await zoo.run_and_spill(name)
        pids.add(pid)

    monkeypatch.setattr("rpcnet._processes.keys.placement._SPARE_AFTER", math.inf)
    names = (name for name in map(str, itertools.count()) if process_order(bucket_of(name), 3)[0] == 0)
    moved, staying = itertools.islice(names, 2)
    async with serving(rpcnet.ProcessPool("_zoo_app:Zoo", workers=3)) as (node, _):
        zoo = node.stub(Zoo)
        [pool] = node._assembly._processes._supervisors
        for name in [moved, staying] * 2:
            await zoo.run(name)
        await until(lambda: len(pool.keys._room_since) == 3)  # Each process has reported its room.
        # The third load of the first model moves its key. The third load of the other model is reported after the move.
        for name in [moved, staying]:
            await zoo.run(name)
        assert (await zoo.run(moved))[0] != (await zoo.run(staying))[0]

        pids = set()
        for _ in range(10):
            async with trio.open_nursery() as nursery:
                for _ in range(12):
                    nursery.start_soon(call, staying)
        assert len(pids) > 1
