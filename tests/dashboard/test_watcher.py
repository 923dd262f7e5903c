"""How often the dashboard asks for the members."""

from random import Random

import attrs
import pytest
import trio
from _fake_cluster import World, WorldAdmin

from rpcnet._dashboard.watcher import Watcher

pytestmark = pytest.mark.medium


@pytest.mark.parametrize(("slow_queries", "least", "most"), [(1, 45, 60), (100, 2, 2)])
async def test_only_repeated_slow_queries_make_the_next_ones_rare(slow_queries, least, most, autojump_clock):
    world, queries = World(["a"], Random(1)), []
    admin = WorldAdmin(world, world.id_of("a"))

    async def info():
        queries.append(trio.current_time())
        await trio.sleep(3 if len(queries) <= slow_queries else 0)
        return await WorldAdmin.info(admin)

    admin.info = info
    watcher = Watcher(attrs.evolve(world.source, here=lambda: admin))
    with watcher.viewer(), trio.move_on_after(60):
        await watcher.run()
    assert least <= len(queries) <= most
