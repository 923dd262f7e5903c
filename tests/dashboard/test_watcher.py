"""How often the dashboard asks the nodes."""

from collections import Counter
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
    assert least <= len(queries) - 1 <= most  # The stream of events begins with one query.


async def test_a_hundred_busy_workers_are_all_shown_for_the_calls_that_64_would_need(autojump_clock, monkeypatch):
    world, asked = World([f"worker-{number}" for number in range(100)], Random(1)), Counter()

    def count(method):
        original = getattr(WorldAdmin, method)

        def counted(admin, *arguments, **options):
            asked[method] += 1
            return original(admin, *arguments, **options)

        monkeypatch.setattr(WorldAdmin, method, counted)

    for method in ("info", "served", "calls", "members", "events"):
        count(method)
    world.breathe(0.25)
    for member in list(world.members.values()):
        world.hold_call(member.name, "search.find", 5)
    watcher = Watcher(world.source)
    with watcher.viewer(), trio.move_on_after(20):
        await watcher.run()
    assert all(watcher.board.calls.has_rates(node_id) for node_id in world.members)
    assert watcher.board.services["answered"] == 100
    # The stream of events begins with one call of `info`.
    # Each second, two calls read the members. Every other second, 64 workers give their counters and oldest calls.
    assert asked == {"events": 1, "members": 19, "info": 1 + 19 + 10 * 64, "calls": 10 * 64}
