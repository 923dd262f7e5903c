"""Shopping carts that survive any crash: ``rpcnet run examples.carts:Carts --store carts.db``.

For nodes on several machines, give all of them the same ``--store postgresql://HOST/DATABASE``.
"""

from dataclasses import dataclass, field

import rpcnet


@dataclass
class Cart:
    """What a user is about to buy."""

    items: list[str] = field(default_factory=list)


@rpcnet.service
class Carts:
    """Keeps the cart of each user in the node's store."""

    @rpcnet.stored("carts")
    def cart(self, _user: str) -> Cart:
        """Return the cart of a new user."""
        return Cart()

    @rpcnet.rpc(key="user")
    async def add(self, user: str, item: str) -> list[str]:
        """Add an item to a cart, and return all its items."""
        async with self.cart(user) as cart:
            cart.items.append(item)
        return cart.items

    @rpcnet.rpc(key="user")
    async def check_out(self, user: str) -> list[str]:
        """Remove a cart, and return its items."""
        async with self.cart(user) as cart:
            await self.cart(user).delete()
        return cart.items
