"""An asyncio program with a node."""

import asyncio

from shop import Shop

from rpcnet.ext.asyncio import Node


async def main() -> None:
    """Serve until the process is killed."""
    async with Node(bind="127.0.0.1:0", services=[Shop()]):
        print("ready", flush=True)
        await asyncio.Event().wait()


asyncio.run(main())
