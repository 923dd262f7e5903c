"""A Trio program with a node."""

import trio
from shop import Shop

import rpcnet


async def main() -> None:
    """Serve until the process is killed."""
    async with rpcnet.Node(bind="127.0.0.1:0", services=[Shop()]):
        print("ready", flush=True)
        await trio.sleep_forever()


trio.run(main)
