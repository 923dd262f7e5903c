"""A service whose results have a million objects."""

from dataclasses import dataclass

import rpcnet

COUNT = 1_000_000


@dataclass
class Account:
    owner: str
    cents: int


@dataclass
class Ledger:
    """The native codec declines a subclass of ``list``, so a thread encodes a ledger with :class:`Notes`."""

    notes: list[str]
    accounts: list[Account]


class Notes(list[str]):
    __slots__ = ()


@rpcnet.service
class Bank:
    def __enter__(self) -> None:
        self.accounts = [Account("owner", number) for number in range(COUNT)]

    def __exit__(self, *_: object) -> None: ...

    @rpcnet.rpc
    async def export(self, in_thread: bool) -> Ledger:
        return Ledger(Notes() if in_thread else [], self.accounts)
