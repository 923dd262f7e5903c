"""A service, and a worker for it that serves until standard input closes: ``doubling.py NAME [SEED]``."""

import os
import sys

import trio

import rpcnet


@rpcnet.service
class Doubler:
    def __init__(self, name):
        self.name, self.calls = name, 0

    @rpcnet.rpc(idempotent=True)
    async def double(self, number: int) -> int:
        """Answer; a victim stops doing so after a few calls, and says that it can be killed now."""
        self.calls += number > 0
        if self.name != "survivor" and number > 0 and self.calls >= 5:
            print("holds a call", flush=True)
            await trio.sleep_forever()
        return 2 * number


def connect():
    """Return a blocking stub; it has made a call, so that a server that preloads its application forks a connection."""
    cluster = rpcnet.ext.sync.connect_cluster([os.environ["SEED"]], balancing=rpcnet.RoundRobin())
    doubler = cluster.stub(Doubler, timeout=200)
    doubler.double(0)
    return doubler


async def serve(name, *seeds):
    async with rpcnet.Node(name, bind="127.0.0.1:0", seeds=seeds, services=[Doubler(name)]) as node:
        print(node.address, flush=True)
        await trio.to_thread.run_sync(sys.stdin.read, abandon_on_cancel=True)


if __name__ == "__main__":
    trio.run(serve, *sys.argv[1:])
