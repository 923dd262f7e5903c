"""The pricing service of the shop: a batched method with a routing key, a loaded value and a nested call."""

import logging
from collections.abc import Iterator

import rpcnet
import rpcnet.ext.sync

from .contracts import Orders, Pricing

log = logging.getLogger("shop.pricing")


class ModelPricing(Pricing):
    """Has a model for each region."""

    @rpcnet.loaded(max_items=4)
    def model(self, region: str) -> Iterator[int]:
        """Load the model of a region: here, the price of one letter."""
        yield {"eu": 100, "us": 90}[region]

    @rpcnet.rpc
    @rpcnet.batched(max_size=8, max_wait=0.02)
    def price(self, region: list[str], item: list[str]) -> list[int]:
        """Price the items of several users with one query."""
        log.info("batch of %d", len(item))
        sold = rpcnet.ext.sync.current_node().call(Orders.sold, item)
        with self.model(region[0]) as base:  # `region` is the routing key, so it is the same for the whole batch
            return [base * len(name) + sold.get(name, 0) for name in item]
