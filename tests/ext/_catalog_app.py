"""Services with protobuf messages, for nodes in other processes too."""

import dataclasses
import decimal
from collections.abc import AsyncIterator

import pydantic
from google.protobuf import empty_pb2, struct_pb2, timestamp_pb2

import rpcnet
from _protobuf import depot, ledger, store

NO_QUERY = store.Query(id=-1)


class SoldOut(rpcnet.ApplicationError):
    status = rpcnet.Status.FAILED_PRECONDITION
    product: store.Product


@dataclasses.dataclass
class Bill:
    products: list[store.Product]
    total: decimal.Decimal


class Offer(pydantic.BaseModel, arbitrary_types_allowed=True):
    product: store.Product
    seller_name: str = pydantic.Field(alias="seller")
    margin: int = pydantic.Field(0, exclude=True)

    @pydantic.field_validator("product")
    @classmethod
    def _has_id(cls, product):
        if not product.id:
            raise ValueError("it needs an id")
        return product


@rpcnet.service
class Catalog:
    @rpcnet.rpc
    async def echo(self, request: store.Product) -> store.Product:
        return request

    @rpcnet.rpc
    def find(self, query: store.Query = NO_QUERY, name: str = "lamp") -> store.Product:
        return store.Product(id=query.id, display_name=name)

    @rpcnet.rpc(raises=(SoldOut,))
    async def buy(self, product: store.Product) -> empty_pb2.Empty:
        raise SoldOut(product=product)

    @rpcnet.rpc
    async def rename(self, products: AsyncIterator[store.Product], like: store.Product) -> AsyncIterator[store.Product]:
        async for product in products:
            product.display_name = like.display_name
            yield product

    @rpcnet.rpc
    @rpcnet.batched()
    async def ids(self, query: list[store.Query]) -> list[store.Money]:
        return [store.Money(units=one.id) for one in query]

    @rpcnet.rpc
    async def event(self, request: store.Event) -> store.Event:
        return request

    @rpcnet.rpc
    async def book(self, request: ledger.Book) -> ledger.Book:
        return request

    @rpcnet.rpc
    async def tree(self, request: store.Tree) -> store.Tree:
        return request

    @rpcnet.rpc
    async def choice(self, request: store.Product | depot.Product | bytes) -> store.Product | depot.Product | bytes:
        return request

    @rpcnet.rpc
    async def year(self, at: timestamp_pb2.Timestamp | None) -> struct_pb2.Value:
        return struct_pb2.Value(null_value=0) if at is None else struct_pb2.Value(number_value=at.ToDatetime().year)

    @rpcnet.rpc
    async def bill(self, request: Bill) -> Bill:
        return request

    @rpcnet.rpc
    async def offer(self, request: Offer) -> Offer:
        return request

    @rpcnet.rpc
    async def many(self, count: int) -> tuple[bytearray, list[store.Event]]:
        event = store.Event()
        event.detail.Pack(store.Query(id=1))
        return bytearray(1), [event] * count

    @rpcnet.rpc
    async def without_json(self) -> store.Event:
        return store.Event(detail={"type_url": "type.googleapis.com/other.Unknown"})


@rpcnet.service
class Greeter:
    @rpcnet.rpc
    async def greet(self, name: str) -> str:
        return f"Hello, {name}"


def services():
    return [Catalog(), Greeter()]
