"""The billing service of the shop. Its handlers are plain functions, which call the other two services."""

import logging
import math

import rpcnet
import rpcnet.ext.sync

from .contracts import Billing, Line, Orders, Pricing, Receipt
from .glue import user

log = logging.getLogger("shop.billing")


class CardBilling(Billing):
    """The calls that these handlers make carry the user's token, the request id and the trace automatically."""

    @rpcnet.rpc
    def checkout(self, region: str, line: Line, months: int = 1) -> Receipt:
        """Ask for the price, and store the order."""
        log.info("checkout of %s", line.item)
        node = rpcnet.ext.sync.current_node()
        cents = node.call(Pricing.price, region, line.item) * line.count
        per_month = math.ceil(cents / months)
        order = node.call(Orders.create, line, cents)
        return Receipt(order=order, user=user.get(), cents=cents, cents_per_month=per_month)

    @rpcnet.rpc
    def cancel(self, order: int) -> int:
        """Cancel an order. The orders service checks that it belongs to the user."""
        return rpcnet.ext.sync.current_node().call(Orders.refund, order)
