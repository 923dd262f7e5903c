"""Keys whose loaded values evict each other move to worker processes with room."""

from __future__ import annotations

import itertools
import logging
import math
import random
from functools import partial

import pytest
import trio
from _pools import PATIENCE, needs_workers, serving
from _zoo_app import Zoo

import rpcnet
from rpcnet._core.balancing.affinity import process_order, slot_of
from rpcnet._handlers.processes.placement import Placement
from rpcnet._handlers.reloads import Reloads


@needs_workers
@pytest.mark.slow
async def test_colliding_models_move_apart_but_keys_with_other_state_stay(caplog):
    caplog.set_level(logging.INFO, "rpcnet.node")
    names = (name for name in map(str, itertools.count()) if process_order(slot_of(name), 2)[0] == 0)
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
