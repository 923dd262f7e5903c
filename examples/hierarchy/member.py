"""A node of a region: it works, takes part in elections, and represents its region while it is the leader."""

from __future__ import annotations

import argparse
import signal
from collections.abc import Callable

import attrs
import trio

import rpcnet

from .election import Election
from .routing import Router, Worker

LEADERS = "leaders"
"""The name of the cluster that the leaders of all regions form."""


@attrs.frozen(kw_only=True)
class Settings:
    """The settings of a node.

    The process is always a member of its region's cluster (*home*). While it leads, it runs a second node, in the
    cluster of all leaders (*abroad*).
    """

    region: str
    """Its region, which is also the name of the region's cluster."""
    name: str | None = None
    """Its name in the region."""
    bind: str = "127.0.0.1:0"
    """Its address in the region."""
    seeds: tuple[str, ...] = ()
    """The addresses of the region's nodes."""
    bind_abroad: str = "127.0.0.1:0"
    """Its address among the leaders, used while it leads."""
    seeds_abroad: tuple[str, ...] = ()
    """The possible addresses of leaders: those of all nodes of all regions."""
    quorum: int = 2
    """The number of nodes that the region needs to have a leader: more than half of all nodes that will ever exist."""
    security: Callable[[str], rpcnet.Security] = attrs.field(default=lambda name: rpcnet.Security.default(cluster=name))
    """Returns the security settings of a cluster, given its name."""


async def serve(settings: Settings, *, task_status: trio.TaskStatus[rpcnet.Node] = trio.TASK_STATUS_IGNORED) -> None:
    """Run a node of a region until cancelled."""
    election = Election()
    router = Router(settings.region)
    async with rpcnet.Node(
        settings.name,
        bind=settings.bind,
        seeds=settings.seeds,
        services=[Worker(settings.region), router, election],
        security=settings.security(settings.region),
        config=config_with(rpcnet.StaticQuorum(settings.quorum)),
    ) as home:
        router.home = home
        async with trio.open_nursery() as nursery:
            nursery.start_soon(election.run, home)
            task_status.started(home)
            while True:
                while not election.is_leader:
                    await election.changed.wait()
                await lead(settings, election, router, home)


async def lead(settings: Settings, election: Election, router: Router, home: rpcnet.Node) -> None:
    """Represent the region among the leaders until this node stops leading."""
    async with rpcnet.Node(
        f"{settings.region}-{home.name}",
        bind=settings.bind_abroad,
        seeds=settings.seeds_abroad,
        tags={"region": settings.region},
        services=[router],
        security=settings.security(LEADERS),
        config=config_with(None),  # leaders make no joint decisions, so each side of a partition may continue
    ) as abroad:
        router.abroad = abroad
        await home.update_tags({"leader": "yes"})
        print(f"{home.name} leads {settings.region}", flush=True)
        while election.is_leader:
            await election.changed.wait()
        router.abroad = None
        await home.remove_tags("leader")
        print(f"{home.name} leads {settings.region} no more", flush=True)


def config_with(strategy: rpcnet.QuorumStrategy | None) -> rpcnet.NodeConfig:
    """Return the settings of a node that starts without waiting for others."""
    partition = rpcnet.PartitionConfig(strategy=strategy)
    return attrs.evolve(rpcnet.NodeConfig.local(), join="background", partition=partition)


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--region", required=True, help="the region")
    parser.add_argument("--name", help="a name that no other node of the region has (default: a random one)")
    parser.add_argument("--bind", default="127.0.0.1:0", help="address in the region (%(default)s)")
    parser.add_argument("--seeds", nargs="+", default=[], help="the addresses of the region's nodes")
    parser.add_argument("--bind-abroad", default="127.0.0.1:0", help="address among the leaders (%(default)s)")
    parser.add_argument("--seeds-abroad", nargs="+", default=[], help="these addresses of all nodes of all regions")
    parser.add_argument("--quorum", type=int, default=2, help="nodes that a region needs for a leader (%(default)s)")
    options = parser.parse_args()
    settings = Settings(
        region=options.region,
        name=options.name,
        bind=options.bind,
        seeds=tuple(options.seeds),
        bind_abroad=options.bind_abroad,
        seeds_abroad=tuple(options.seeds_abroad),
        quorum=options.quorum,
    )
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with trio.open_nursery() as nursery:
            node = await nursery.start(serve, settings)
            print(f"{node.name} serves at {node.address}", flush=True)
            await anext(signals)  # then the node finishes its calls, says goodbye in both clusters and leaves
            nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main)
