from dataclasses import dataclass

import rpcnet


@dataclass
class Account:
    balance: int = 0


@rpcnet.service
class Bank:
    @rpcnet.stored("accounts")
    def account(self, name: str) -> Account:
        return Account()

    @rpcnet.rpc(key="name")
    async def add(self, name: str, amount: int) -> int:
        async with self.account(name) as account:
            account.balance += amount
            return account.balance


async def test_a_value_outlives_its_node(store):
    for expected in (5, 10):
        async with rpcnet.Node(services=[Bank()], store=store) as node:
            assert await node.stub(Bank).add("ann", 5) == expected
