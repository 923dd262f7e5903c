"""A service whose classes change their input, for the tests of ``rpcnet call``."""

import itertools
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

from pydantic import BaseModel, Field, model_validator

import rpcnet

numbers = itertools.count(1)


@dataclass
class Signup:
    password: str
    is_admin: bool = field(default=False, init=False)

    def __post_init__(self) -> None:
        self.password = f"hash of {self.password}"


class Ticket(BaseModel):
    number: int = Field(default_factory=lambda: next(numbers))
    full_name: str = Field(alias="fullName", exclude=True)

    @model_validator(mode="before")
    @classmethod
    def strip(cls, data):
        return data | {"fullName": data["fullName"].strip()} if "fullName" in data else data


GUEST = Signup("guest")


@rpcnet.service
class Signups:
    @rpcnet.rpc
    async def register(self, signup: Signup = GUEST, times: int = 1) -> str:
        return f"{signup.password}, {signup.is_admin}"

    @rpcnet.rpc
    async def register_all(self, signups: AsyncIterator[Signup]) -> list[str]:
        return [signup.password async for signup in signups]

    @rpcnet.rpc
    async def open(self, ticket: Ticket) -> Ticket:
        return ticket
