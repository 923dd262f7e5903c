"""A model whose validators and default factory have side effects; also for worker processes."""

import datetime as dt
import enum
import itertools
from collections.abc import AsyncIterator
from typing import Annotated, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, field_validator, model_validator
from pydantic.alias_generators import to_camel

import rpcnet

runs = []
numbers = itertools.count(1)


class Shipping(enum.Enum):
    POST = "post"


class Address(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, frozen=True)
    kind: Literal["address"] = "address"
    zip_code: str

    @model_validator(mode="after")
    def count(self):
        runs.append(self.zip_code)
        return self


class Locker(BaseModel):
    kind: Literal["locker"]


class Order(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel)
    number: int = Field(default_factory=lambda: next(numbers))
    due_on: dt.date
    shipping: Shipping
    ship_to: Address | Locker
    others: frozenset[Address]
    coupon: str

    @model_validator(mode="before")
    @classmethod
    def note_input(cls, data):
        runs.append(repr((data["dueOn"], data["shipping"], data["shipTo"])))
        return data

    @field_validator("coupon")
    @classmethod
    def redeem(cls, code):
        runs.append(code)
        return code


class Parcel(BaseModel):
    """No validator sees its input."""

    sender: Address
    receiver: Address | Locker


def note_list(data):
    runs.append(repr(data))
    return data


@rpcnet.service
class Shop:
    @rpcnet.rpc
    async def place(self, order: Order) -> int:
        return order.number

    @rpcnet.rpc
    async def place_all(self, orders: AsyncIterator[Order]) -> list[int]:
        return [order.number async for order in orders]

    @rpcnet.rpc
    async def send(self, parcel: Parcel) -> str:
        return type(parcel.receiver).__name__

    @rpcnet.rpc
    async def visit(self, places: Annotated[list[Address], BeforeValidator(note_list)]) -> int:
        return len(places)

    @rpcnet.rpc
    async def report(self) -> list[str]:
        found = runs[:]
        runs.clear()
        return found
