"""A counter for each key in casty, whose writes the database confirms: ``main`` takes STORE ADDRESS [SEED...]."""

import asyncio
import sys
from dataclasses import dataclass

from casty import ActorSystem, Askable, Cluster, Context, actor
from casty.stores import SQL


@dataclass(frozen=True)
class Add(Askable[int]):
    """The message that changes a counter."""

    amount: int


@actor(initial=0, durable="write")
async def counter(context: Context[int, Add]) -> None:
    async for message in context.inbox:
        await context.state.set(context.state.value + message.amount)
        message.reply_to.tell(context.state.value)


async def serve(location: str, address: str, *seeds: str) -> None:
    url = location if "://" in location else f"sqlite://{location}?mode=rwc"
    async with SQL(url) as store, ActorSystem(cluster=Cluster(bind=address, seeds=seeds), store=store):
        print("ready", flush=True)
        await asyncio.Event().wait()


def main() -> None:
    asyncio.run(serve(*sys.argv[1:]))
