"""An application for ``rpcnet run``, whose accounts record each operation that has changed them."""

import os
from dataclasses import dataclass, field

import rpcnet


@dataclass
class Account:
    balance: int = 0
    entries: dict[int, int] = field(default_factory=dict)
    """The amount of each operation, by its number."""

    def book(self, operation, amount):
        self.balance += amount
        self.entries[operation] = amount


@rpcnet.service
class Bank:
    @rpcnet.stored("accounts")
    def account(self, name: str) -> Account:
        return Account()

    @rpcnet.stored("scans")
    def scan(self, number: int) -> list[bytes]:
        return []

    @rpcnet.rpc(key="name")
    def deposit(self, name: str, operation: int, amount: int) -> int:
        with self.account(name) as account:
            account.book(operation, amount)
            return account.balance

    @rpcnet.rpc(key="source")
    async def transfer(self, source: str, target: str, operation: int, amount: int) -> None:
        async with rpcnet.together(self.account(source), self.account(target)) as (payer, payee):
            payer.book(operation, -amount)
            payee.book(operation, amount)

    @rpcnet.rpc(key="name")
    async def statement(self, name: str) -> Account:
        async with self.account(name) as account:
            return account

    @rpcnet.rpc(key="number")
    async def add_scan(self, number: int, size: int) -> None:
        async with self.scan(number) as pages:
            pages.append(os.urandom(size))

    @rpcnet.rpc(key="number")
    async def scan_size(self, number: int) -> int:
        return sum(map(len, await self.scan(number).get() or ()))


@rpcnet.service
class Clock:
    """A service without stored values."""

    @rpcnet.rpc
    async def hour(self) -> int:
        return 12


def own_node():
    return rpcnet.Node(bind="127.0.0.1:0", services=[Bank()])


def own_node_with_store():
    return rpcnet.Node(bind="127.0.0.1:0", services=[Bank()], store="own.db")


def bank_with_dotenv():
    os.environ["RPCNET_STORE"] = "late.db"
    return Bank()
