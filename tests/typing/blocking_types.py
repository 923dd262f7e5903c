"""Checked by mypy: the typed forms of the blocking client. Each ignored error must occur."""

from collections.abc import AsyncIterator, Iterator
from typing import assert_type

import rpcnet
import rpcnet.ext.sync


@rpcnet.service
class Shop:
    @rpcnet.rpc
    def price(self, item: str, *, count: int = 1) -> int:
        return count * len(item)

    @rpcnet.rpc(idempotent=True)
    async def name(self) -> str:
        return "shop"

    @rpcnet.rpc
    async def items(self, prefix: str) -> AsyncIterator[str]:
        yield prefix


def use(cluster: rpcnet.ext.sync.ClusterClient, connection: rpcnet.ext.sync.Connection) -> None:
    assert_type(cluster.call(Shop.price, "tea", count=2), int)
    assert_type(connection.call(Shop.name), str)
    assert_type(cluster.method(Shop.price, timeout=5, where="gpu")("tea"), int)
    with connection.method(Shop.items, timeout=5)("t") as items, cluster.call(Shop.items, "t") as more:
        assert_type(items, Iterator[str])
        assert_type(more, Iterator[str])
    with rpcnet.ext.sync.scatter(cluster.method(Shop.price), ["tea"]) as prices:
        assert_type(next(prices), int)
    cluster.call(Shop.price, 7)  # type: ignore[call-overload]
    cluster.method(Shop.price)()  # type: ignore[call-arg]
