"""A service whose classes hide things in every way that pydantic has. Each hidden value contains HIDDEN."""

from __future__ import annotations

import dataclasses
import math
import uuid
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Annotated, Any, Generic, NamedTuple, TypeVar

import attrs
import msgspec
import numpy as np
import pydantic
from numpy.typing import NDArray
from pydantic import BaseModel, Field, PlainSerializer, SecretBytes, SecretStr
from typing_extensions import TypedDict

import rpcnet

HIDDEN = "HIDDEN"
MASK = "**********"
T = TypeVar("T")
Masked = Annotated[str, PlainSerializer(lambda text: text[-2:], return_type=str)]


class User(BaseModel):
    """Someone who can log in."""

    name: str
    password_hash: str = Field(HIDDEN, exclude=True)
    token: SecretStr = SecretStr(HIDDEN)
    card: str = f"{HIDDEN}42"

    @pydantic.field_serializer("card", when_used="json")
    def _last_digits(self, card: str) -> str:
        return card[-2:]

    @pydantic.computed_field
    @property
    def initial(self) -> str:
        return self.name[:1]


def shown(name="ann"):
    return {"name": name, "token": MASK, "card": "42", "initial": name[:1]}


ANN = User(name="ann", password_hash=HIDDEN)


class Page(BaseModel, Generic[T]):
    items: list[T]


class Summary(BaseModel):
    text: str

    @pydantic.model_serializer
    def _only_the_length(self) -> int:
        return len(self.text)


class Code(pydantic.RootModel[Masked]):
    pass


@dataclasses.dataclass
class Plain:
    note: Annotated[str, Field(exclude=True)]
    code: Masked
    pin: str = Field(HIDDEN, exclude=True)


@dataclasses.dataclass
class Decorated:
    code: str

    @pydantic.field_serializer("code")
    def _short(self, code: str) -> str:
        return code[-2:]


@pydantic.dataclasses.dataclass
class Checked:
    size: int
    note: str = Field(exclude=True)


class Keys(TypedDict):
    public: str
    private: Annotated[str, Field(exclude=True)]


class Pair(NamedTuple):
    user: User
    code: Masked


class Salary(pydantic.Secret[int]):
    def _display(self):
        return "some"


class Vault:
    def __init__(self, text):
        self.text = text


rpcnet.register_type(Vault, sent_as=SecretStr, encode=lambda vault: SecretStr(vault.text), decode=Vault)


class Everything(BaseModel):
    users: dict[str, Sequence[User | None]]
    page: Page[User]
    summary: Summary
    code: Code
    plain: Plain
    decorated: Decorated
    checked: Checked
    keys: Keys
    codes: list[Masked]
    key: SecretBytes
    salary: Salary
    draft: str = Field(exclude_if=lambda text: HIDDEN in text)


def everything():
    code = f"{HIDDEN}42"
    return Everything(
        users={"a": [ANN, None]},
        page=Page[User](items=[ANN]),
        summary=Summary(text=HIDDEN),
        code=Code(code),
        plain=Plain(HIDDEN, code, HIDDEN),
        decorated=Decorated(code),
        checked=Checked(1, HIDDEN),
        keys={"public": "p", "private": HIDDEN},
        codes=[code],
        key=SecretBytes(HIDDEN.encode()),
        salary=Salary(7),
        draft=HIDDEN,
    )


EVERYTHING = {
    "users": {"a": [shown(), None]},
    "page": {"items": [shown()]},
    "summary": 6,
    "code": "42",
    "plain": {"code": "42"},
    "decorated": {"code": "42"},
    "checked": {"size": 1},
    "keys": {"public": "p"},
    "codes": ["42"],
    "key": MASK,
    "salary": "some",
}


class Wrapped(msgspec.Struct):
    inner: Annotated[str, PlainSerializer(len)]


@attrs.frozen
class Mixed:
    """pydantic cannot write this one."""

    everything: Everything
    wrapped: Wrapped
    vault: Vault
    vector: NDArray[np.int32]


class Plan(BaseModel):
    tenant: uuid.UUID = uuid.UUID(int=7)
    limit: float = math.inf
    logo: bytes = b"ab"
    tags: list[str] = Field(default_factory=lambda: ["new"])


class Locked(rpcnet.ApplicationError):
    user: User
    tries: int


class LockedForever(Locked):
    by: User


class Expired(rpcnet.ApplicationError):
    def __init__(self, user: User) -> None:
        super().__init__("the account has expired")
        self.user = user


@rpcnet.service
class Accounts:
    @rpcnet.rpc
    async def me(self) -> User:
        return ANN

    @rpcnet.rpc
    def in_thread(self) -> User:
        return ANN

    @rpcnet.rpc(asyncio=True)
    async def in_asyncio(self) -> User:
        return ANN

    @rpcnet.rpc
    @rpcnet.batched(max_wait=0.01)
    async def find(self, name: list[str]) -> list[User]:
        return [User(name=one) for one in name]

    @rpcnet.rpc
    async def everything(self) -> Everything:
        return everything()

    @rpcnet.rpc
    async def mixed(self, size: int) -> Mixed:
        return Mixed(everything(), Wrapped(HIDDEN), Vault(HIDDEN), np.zeros(size, np.int32))

    @rpcnet.rpc
    async def many(self, count: int) -> list[User]:
        return [ANN] * count

    @rpcnet.rpc
    async def pair(self) -> Pair:
        return Pair(ANN, f"{HIDDEN}42")

    @rpcnet.rpc
    async def code(self) -> Masked:
        return f"{HIDDEN}42"

    @rpcnet.rpc
    async def users(self) -> AsyncIterator[User]:
        yield ANN
        yield User(name="\u2028")

    @rpcnet.rpc
    def rename(self, users: Iterator[User]) -> Iterator[User]:
        for user in users:
            yield user.model_copy(update={"name": user.name.upper()})

    @rpcnet.rpc
    async def keys(self) -> AsyncIterator[SecretBytes]:
        yield SecretBytes(HIDDEN.encode())

    @rpcnet.rpc(raises=[Locked, Expired])
    async def log_in(self, how: str) -> None:
        raise {"locked": Locked(ANN, 3), "forever": LockedForever(ANN, 3, ANN), "expired": Expired(ANN)}[how]

    @rpcnet.rpc
    async def greet(self, user: User = ANN, code: Masked = HIDDEN, times: int = 1) -> str:
        return f"{user.name} {len(user.password_hash)} {len(code)} {times}"

    @rpcnet.rpc
    async def plan(self, key: bytes = b"k", tags: list[str] = Field(default_factory=list), page: int = 1) -> Plan:  # noqa: B008
        return Plan() if (key, tags) == (b"k", []) else Plan(tags=[key.decode(), *tags, str(page)])


async def reading(call, proceed) -> Any:
    """Middleware that refuses a call because of its arguments."""
    if call.arguments.get("name") == "root":
        raise rpcnet.NotFound("no such user")
    return await proceed()


middleware = [reading]
