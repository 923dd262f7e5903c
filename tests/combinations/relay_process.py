"""The process of a relay."""

import trio

from rpcnet._assembly.relay import open_relay
from rpcnet._net.relay.server import RelayLimits

from .ledger import POLL_INTERVAL, shared


async def _serve(seed):
    async with open_relay("127.0.0.1:0", [seed], None, RelayLimits(handshake_timeout=300)) as (relay, url):
        while not relay.members.addresses:  # noqa: ASYNC110 - there is no event for it
            await trio.sleep(POLL_INTERVAL)
        shared().note("relaying", url=url)
        await trio.sleep_forever()


def main(seed):
    trio.run(_serve, seed)
