"""Checked by mypy: the blocks of a method with ``@stored`` infer the class of the value, and of the key."""

from __future__ import annotations

from dataclasses import dataclass
from typing import assert_type
from uuid import UUID

import rpcnet


@dataclass
class Cart:
    items: list[str]


@dataclass
class Account:
    balance: int = 0


@rpcnet.service
class Shop:
    @rpcnet.stored("carts")
    def cart(self, user: str) -> Cart:
        return Cart([user])

    @rpcnet.stored("accounts")
    def account(self, number: UUID) -> Account:
        return Account(number.int)

    @rpcnet.rpc
    async def in_task(self, user: str, numbers: list[UUID]) -> None:
        assert_type(self.cart(user), rpcnet.StoredValue[Cart])
        self.cart(7)  # type: ignore[arg-type]
        async with self.cart(user) as cart:
            assert_type(cart, Cart)
        async with rpcnet.together(self.cart(user), self.account(numbers[0])) as pair:
            assert_type(pair, tuple[Cart, Account])
        async with rpcnet.together(self.cart(user), self.account(numbers[0]), self.cart("bob")) as triple:
            assert_type(triple, tuple[Cart, Account, Cart])
        async with rpcnet.together(*[self.account(number) for number in numbers]) as accounts:
            assert_type(accounts, tuple[Account, ...])
        async for number in self.account.keys():
            assert_type(number, UUID)

    @rpcnet.rpc
    def in_thread(self, user: str, number: UUID) -> None:
        with self.cart(user=user) as cart:
            assert_type(cart, Cart)
        with rpcnet.together(self.account(number), self.cart(user)) as pair:
            assert_type(pair, tuple[Account, Cart])
        assert_type(list(self.cart.keys()), list[str])
