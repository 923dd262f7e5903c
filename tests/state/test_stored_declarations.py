"""A mistake in a method with `@stored` is reported when its class is created, or when its node starts."""

import enum
import logging
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, NewType

import attrs
import msgspec
import pydantic
import pytest
from _one_name import served, service_with

import rpcnet


@dataclass
class Cart:
    total: int = 0


@dataclass(frozen=True)
class FrozenBox[T]:
    content: T


@dataclass
class Box[T]:
    content: T


@attrs.frozen
class FrozenAttrs:
    total: int


class FrozenModel(pydantic.BaseModel, frozen=True):
    total: int


class FrozenStruct(msgspec.Struct, frozen=True):
    total: int


class Point(NamedTuple):
    x: int


class Color(enum.Enum):
    RED = 1


type Count = int
type Names = list[str]
UserId = NewType("UserId", int)

IMMUTABLE = [
    *(int, str, bytes, float, bool, None, Any, Decimal, datetime, uuid.UUID, Color, Literal["a"], Count, UserId),
    *(tuple[int, ...], tuple[int, int], frozenset[int], frozenset, Point, Annotated[int, "cents"]),
    *(FrozenBox, FrozenBox[int], FrozenAttrs, FrozenModel, FrozenStruct, Cart | None, Cart | FrozenAttrs),
]


@pytest.mark.parametrize("annotation", IMMUTABLE, ids=str)
def test_a_value_that_cannot_change_in_place_is_refused(annotation):
    with pytest.raises(rpcnet.ConfigError, match=r"Keeper\.value: a block cannot change .* in place"):
        service_with(annotation)


@pytest.mark.parametrize(
    ("annotation", "first"),
    [
        (Box[int], Box(1)),
        (Names, ["a"]),
        (Annotated[Cart, "note"], Cart(1)),
        (Cart | list[int], [1]),
        (Sequence[FrozenAttrs], [FrozenAttrs(1)]),
        (Mapping[str, int], {"a": 1}),
    ],
    ids=str,
)
async def test_aliases_generics_and_unions_of_mutable_values_are_accepted(tmp_path, annotation, first):
    async with served(tmp_path / "state.db", annotation, lambda: first) as value, value("k") as content:
        assert content == first


def test_a_value_that_calls_cannot_send_is_refused():
    with pytest.raises(rpcnet.ConfigError, match=r"Keeper\.value: result"):
        service_with(list[Callable[[], int]])


@pytest.mark.parametrize(
    "annotation", [float, bool, Any, str | None, int | str, tuple[str, str], Cart, datetime], ids=str
)
def test_an_unsuitable_type_of_key_is_refused(annotation):
    with pytest.raises(rpcnet.ConfigError, match="must be a str, an int, bytes, a UUID or an enum"):
        service_with(Cart, key_type=annotation)


@pytest.mark.parametrize("name", ["", "a b", "a" * 65, "é", "carts\n", "-a"])
def test_an_invalid_name_is_refused(name):
    with pytest.raises(rpcnet.ConfigError, match="from 1 to 64 letters"):
        rpcnet.stored(name)


def test_the_decorator_without_a_name_shows_the_line_to_write():
    with pytest.raises(rpcnet.ConfigError, match=r'name the values, as in @stored\("carts"\)'):
        rpcnet.stored(lambda self, user: Cart())


async def is_async(self, user: str) -> Cart: ...
def no_key(self) -> Cart: ...
def two_keys(self, shop: str, user: str) -> Cart: ...
def key_by_keyword(self, *, user: str) -> Cart: ...
def bare_key(self, user) -> Cart: ...
def bare_result(self, user: str): ...
def is_generator(self, user: str) -> Cart:
    yield Cart()


@pytest.mark.parametrize(
    ("method", "message"),
    [
        (is_async, "is a plain def"),
        (is_generator, "is a plain def"),
        (staticmethod(two_keys), "is a plain def"),
        (no_key, "one parameter besides self"),
        (two_keys, "one parameter besides self"),
        (key_by_keyword, "one parameter besides self"),
        (bare_key, "annotate the key and the result"),
        (bare_result, "annotate the key and the result"),
    ],
)
def test_a_method_of_another_form_is_refused(method, message):
    with pytest.raises(rpcnet.ConfigError, match=message):
        type("Shop", (), {"cart": rpcnet.stored("carts")(method)})


@pytest.mark.parametrize("rpc_is_outside", [False, True])
def test_a_stored_method_cannot_also_be_a_handler(rpc_is_outside):
    def cart(self, user: str) -> Cart: ...

    def declare():
        stored = rpcnet.stored("carts")
        member = rpcnet.rpc(stored(cart)) if rpc_is_outside else stored(rpcnet.rpc(cart))
        rpcnet.service(type("Shop", (), {"cart": member}))

    with pytest.raises(rpcnet.ConfigError):
        declare()


@pytest.mark.parametrize("migrate", [lambda data: data, is_async, two_keys, "rename", dict, [no_key, no_key]])
def test_migrate_must_have_named_plain_functions_of_one_argument(migrate):
    with pytest.raises(rpcnet.ConfigError, match="migrate must be a named function"):
        rpcnet.stored("carts", migrate=migrate)


async def test_two_methods_cannot_share_a_name(tmp_path):
    @rpcnet.service
    class Shop:
        @rpcnet.stored("values")
        def cart(self, user: str) -> Cart:
            return Cart()

        @rpcnet.rpc
        async def ping(self) -> None: ...

    with pytest.raises(rpcnet.ConfigError, match=r"Shop\.cart and Keeper\.value both have the stored name 'values'"):
        async with rpcnet.Node(services=[Shop(), service_with(Cart)], store=tmp_path / "state.db"):
            pass


@pytest.mark.parametrize("kind", [rpcnet.Node, rpcnet.Server])
async def test_there_is_no_default_store_and_the_error_shows_both_forms(kind):
    with pytest.raises(rpcnet.ConfigError, match=r"Keeper\.value needs a store.*RPCNET_STORE.*\.db.*postgresql://"):
        async with kind(services=[service_with(Cart)]):
            pass


async def test_only_the_creation_of_a_store_is_logged_and_with_its_absolute_path(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    caplog.set_level(logging.INFO, "rpcnet")
    for _ in range(2):
        async with served("state.db", Cart):
            pass
    created = [message for message in caplog.messages if "new, empty store" in message]
    assert created == [f"created a new, empty store: {tmp_path / 'state.db'}"]


async def test_an_object_that_no_node_serves_names_local_cluster(tmp_path):
    service = service_with(Cart)
    async with rpcnet.Server([service], store=tmp_path / "state.db"):
        pass
    for unserved in (service, service_with(Cart)):
        with pytest.raises(RuntimeError, match=r"no node serves this object.*local_cluster"):
            unserved.value("k")


async def test_the_values_stay_when_the_service_the_method_and_the_class_are_renamed(tmp_path):
    @dataclass
    class Basket:
        total: int = 0

    class Base:
        @rpcnet.stored("values")
        def basket(self, customer: str) -> Basket:
            return Basket()

    @rpcnet.service
    class Market(Base):
        @rpcnet.rpc
        async def total(self, customer: str) -> int:
            return (await self.basket(customer=customer).get()).total

    async with served(tmp_path / "state.db", Cart) as value, value("ann") as cart:
        cart.total = 5
    async with rpcnet.Node(services=[Market()], store=tmp_path / "state.db") as node:
        assert await node.stub(Market).total("ann") == 5
