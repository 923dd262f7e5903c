"""The contracts of the shop's three services, and their data. Callers import only this file."""

from typing import Protocol

from pydantic import BaseModel

import rpcnet


class Line(BaseModel):
    """What a user buys."""

    item: str
    count: int = 1


class Receipt(BaseModel):
    """What a user pays."""

    order: int
    user: str
    cents: int
    cents_per_month: int


@rpcnet.service
class Billing(Protocol):
    """The service that the gateway exposes."""

    @rpcnet.rpc
    async def checkout(self, region: str, line: Line, months: int = 1) -> Receipt:
        """Place an order, to be paid over some months."""

    @rpcnet.rpc
    async def cancel(self, order: int) -> int:
        """Cancel an order, and return the refund in cents."""


@rpcnet.service
class Pricing(Protocol):
    """Prices that rise with demand."""

    @rpcnet.rpc(idempotent=True, key="region")
    async def price(self, region: str, item: str) -> int:
        """Return the price of an item in cents."""


@rpcnet.service
class Orders(Protocol):
    """The database."""

    @rpcnet.rpc
    async def create(self, line: Line, cents: int) -> int:
        """Store an order of the current user, and return its number."""

    @rpcnet.rpc
    async def refund(self, order: int) -> int:
        """Delete an order of the current user, and return its price."""

    @rpcnet.rpc(idempotent=True)
    async def sold(self, items: list[str]) -> dict[str, int]:
        """Return how many of each item all users have bought."""
