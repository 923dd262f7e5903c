"""A service with every shape of call, and the types on which generators of clients stumble."""

from __future__ import annotations

import dataclasses
import datetime as dt
import enum
from collections.abc import AsyncIterator
from typing import Annotated, Literal

import numpy as np
from numpy.typing import NDArray
from pydantic import BaseModel, Field, computed_field

import rpcnet


class Size(enum.Enum):
    """How much room it needs."""

    SMALL = "small"
    LARGE = "large"


class Cat(BaseModel):
    kind: Literal["cat"]
    lives: int = Field(9, le=9)


class Dog(BaseModel):
    kind: Literal["dog"]
    tricks: list[Annotated[str, Field(min_length=1)]]


class Owner(BaseModel):
    """Someone with pets."""

    full_name: str = Field(alias="fullName", description="As in the passport.", max_length=40)
    pets: list[Annotated[Cat | Dog, Field(discriminator="kind")]] = []
    since: dt.date | None = None
    friend: Owner | None = None
    password: str = Field("", exclude=True)

    @computed_field
    @property
    def count(self) -> int:
        return len(self.pets)


@dataclasses.dataclass
class Basket:
    size: Size
    price: float


@dataclasses.dataclass
class Leash:
    metres: int


class SoldOut(rpcnet.ApplicationError):
    left: int
    instead: Basket


@rpcnet.service
class Pets:
    """A pet shop."""

    @rpcnet.rpc
    async def save(self, owner: Owner) -> Owner:
        """Store an owner.

        The password is never shown.
        """
        return owner

    @rpcnet.rpc(raises=[SoldOut])
    async def order(self, basket: Basket, count: Annotated[int, Field(ge=1, description="How many.")] = 1) -> float:
        if count > 3:
            raise SoldOut(3, basket)
        return basket.price * count

    @rpcnet.rpc
    async def label(self, pair: tuple[int, str]) -> str:
        return f"{pair[0]} of {pair[1]}"

    @rpcnet.rpc
    async def gift(self, kind: str) -> Basket | Leash:
        return Basket(Size.SMALL, 2.5) if kind == "cat" else Leash(2)

    @rpcnet.rpc
    async def double(self, values: NDArray[np.float32]) -> NDArray[np.float32]:
        return values * 2

    @rpcnet.rpc
    async def ping(self) -> None:
        pass

    @rpcnet.rpc
    async def leashes(self, count: int) -> AsyncIterator[Leash]:
        for metres in range(count):
            yield Leash(metres)

    @rpcnet.rpc
    async def total(self, leashes: AsyncIterator[Leash], extra: int = 0) -> int:
        return sum([leash.metres async for leash in leashes]) + extra

    @rpcnet.rpc
    async def stretch(self, leashes: AsyncIterator[Leash]) -> AsyncIterator[Leash]:
        async for leash in leashes:
            yield Leash(leash.metres + 1)

    @rpcnet.rpc
    async def upload(self, blocks: AsyncIterator[bytes], name: str) -> str:
        return f"{name}: {sum([len(block) async for block in blocks])}"

    @rpcnet.rpc
    async def download(self, size: int) -> AsyncIterator[bytes]:
        yield b"x" * size
