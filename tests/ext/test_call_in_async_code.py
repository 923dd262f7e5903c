"""``cluster.call(...)`` belongs to the blocking client. In async code, its error says what to write."""

import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio
from _stepping import run_program


@rpcnet.service
class Shop:
    @rpcnet.rpc
    async def buy(self, item: str) -> str:
        return item


async def check(library):
    async with library.Node(services=[Shop()]) as node, library.connect_cluster([node.address]) as cluster:
        for method in ("Shop.buy", Shop.buy):
            with pytest.raises(rpcnet.ConfigError, match=r"client\.stub\(.*client\.call_worker\("):
                await cluster.call(method, "tea")
        assert await cluster.call_worker("Shop.buy", "tea") == "tea"


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:ClusterClient.call is internal.*call_worker:DeprecationWarning")
def test_the_error_names_the_async_methods():
    trio.run(check, rpcnet)
    run_program(check(rpcnet.ext.asyncio))
