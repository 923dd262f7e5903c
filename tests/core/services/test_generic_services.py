"""A service may inherit its methods from a generic class."""

from __future__ import annotations

import dataclasses
from collections.abc import AsyncIterator
from typing import Generic, TypeVar

import cbor2
import pydantic
import pytest

from rpcnet._core.codec.method_codec import compile_method
from rpcnet.errors import ConfigError, InvalidArgument
from rpcnet.services import definition_of, rpc, service

T = TypeVar("T")


@dataclasses.dataclass
class User:
    name: str


class Page[Item](pydantic.BaseModel):
    items: list[Item]


class Repo[K, V]:
    @rpc
    async def get(self, key: K) -> V | None: ...

    @rpc
    async def pages(self, keys: list[K]) -> AsyncIterator[Page[V]]:
        yield Page(items=[])


class ByName[V](Repo[str, V]):
    @rpc
    def first(self) -> V: ...


class Cache(Generic[T]):
    @rpc
    async def peek(self) -> T: ...


class Lists(Cache[list[T]]):
    @rpc
    async def pop(self) -> T: ...


def results(cls: type) -> dict[str, object]:
    return {name: method.result for name, method in definition_of(cls).methods.items()}


def test_type_arguments_reach_the_methods_of_all_base_classes() -> None:
    @service
    class Users(ByName[User]): ...

    @service
    class Admins(Users): ...

    assert results(Users) == results(Admins) == {"get": User | None, "pages": Page[User], "first": User}
    assert definition_of(Users).methods["pages"].parameters[0].annotation == list[str]


def test_one_type_variable_may_mean_another_type_in_each_class() -> None:
    @service
    class Names(Lists["User"]): ...

    @service
    class Numbers(Lists[int]): ...

    assert results(Names) == {"peek": list[User], "pop": User}
    assert results(Numbers) == {"peek": list[int], "pop": int}


def test_the_constraints_of_a_type_argument_are_checked() -> None:
    @service
    class Users(Repo[pydantic.PositiveInt, User]): ...

    codec = compile_method(definition_of(Users).methods["get"], max_depth=8, max_bytes=100)
    assert codec.decode_arguments(cbor2.dumps([1])) == [1]
    with pytest.raises(InvalidArgument, match="greater than 0"):
        codec.decode_arguments(cbor2.dumps([0]))


def test_a_generic_base_without_type_arguments_is_refused() -> None:
    with pytest.raises(ConfigError, match="a type variable is not a type"):

        @service
        class Vague(Cache): ...
