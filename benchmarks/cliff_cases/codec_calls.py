"""The program for ``codec.py``: caller and handlers in asyncio. The variant is ``objects`` or ``arrays``."""

import asyncio
import dataclasses
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Self

import attrs
import pydantic
from harness.messages import Order
from harness.ordinary_calls import (
    DATACLASSES,
    KEY,
    MODELS,
    TIMEOUT,
    WORKLOADS,
    Arguments,
    Classes,
    Workload,
    call_in_tasks,
    read_order,
    value_of,
)
from harness.peering import AsyncioLoop
from peers.ordinary_rpcnet import serve

import rpcnet
from rpcnet.ext.asyncio import Node, connect_cluster, timeout


class ValidatedOrder(MODELS.order):
    """The model with a validator."""

    @pydantic.model_validator(mode="after")
    def has_items(self) -> Self:
        if not self.items:
            raise ValueError("an order needs items")
        return self


@dataclasses.dataclass
class CheckedOrder(Order):
    """The dataclass with the same check."""

    def __post_init__(self) -> None:
        if not self.items:
            raise ValueError("an order needs items")


def objects() -> tuple[type, Mapping[str, Workload]]:
    """Return a service that sends an order back, in classes with and without code, and its workloads."""
    validated, checked = attrs.evolve(MODELS, order=ValidatedOrder), attrs.evolve(DATACLASSES, order=CheckedOrder)

    @rpcnet.service(asyncio=True)
    class Orders:
        @rpcnet.rpc
        async def model(self, order: MODELS.order) -> MODELS.order:
            return MODELS.build_order(read_order(order))

        @rpcnet.rpc
        async def validated(self, order: ValidatedOrder) -> ValidatedOrder:
            return validated.build_order(read_order(order))

        @rpcnet.rpc
        async def dataclass(self, order: Order) -> Order:
            return DATACLASSES.build_order(read_order(order))

        @rpcnet.rpc
        async def post_init(self, order: CheckedOrder) -> CheckedOrder:
            return checked.build_order(read_order(order))

    def workload(classes: Classes) -> Workload:
        order = WORKLOADS["order"]
        return Workload(lambda _, number: order.request(classes, number), order.is_right)

    kinds = {"model": MODELS, "validated": validated, "dataclass": DATACLASSES, "post_init": checked}
    return Orders, {name: workload(classes) for name, classes in kinds.items()}


def arrays() -> tuple[type, Mapping[str, Workload]]:
    """Return a service that looks up a string or a vector, and its workloads."""
    import numpy as np  # noqa: PLC0415 - the other variant does without
    import numpy.typing as npt  # noqa: PLC0415 - as above

    vectors = list(np.random.default_rng(0).random((16, 384), np.float32))
    expected = [vector.tobytes() for vector in vectors]

    @dataclasses.dataclass
    class Embedding:
        key: str
        vector: npt.NDArray[np.float32]

    @rpcnet.service(asyncio=True)
    class Embeddings:
        @rpcnet.rpc(idempotent=True)
        async def text(self, key: str, version: int) -> str:
            return value_of(key, version)

        @rpcnet.rpc(idempotent=True)
        async def vector(self, key: str, version: int) -> npt.NDArray[np.float32]:
            return vectors[version % len(vectors)]

        @rpcnet.rpc(idempotent=True)
        async def embedding(self, key: str, version: int) -> Embedding:
            return Embedding(key, vectors[version % len(vectors)])

    def is_vector(answer: Any, number: int) -> bool:
        return answer.shape == (384,) and answer.tobytes() == expected[number % len(expected)]

    get = WORKLOADS["get"]
    return Embeddings, {
        "text": get,
        "vector": Workload(get.request, is_vector),
        "embedding": Workload(get.request, lambda answer, n: answer.key == KEY and is_vector(answer.vector, n)),
    }


async def call_all(address: str, service: type, workloads: Mapping[str, Workload]) -> None:
    async def call(method: str, arguments: Sequence[Any]) -> Any:
        async with timeout(TIMEOUT):
            return await getattr(stub, method)(*arguments)

    async with connect_cluster([address]) as cluster:
        stub = cluster.stub(service)
        await call_in_tasks(AsyncioLoop(), MODELS, call, workloads)


def main(arguments: Arguments) -> None:
    service, workloads = {"objects": objects, "arrays": arrays}[arguments.variant]()
    if arguments.role == "serve":
        asyncio.run(serve(Node, service, asyncio.Event().wait))
    else:
        asyncio.run(call_all(arguments.address, service, workloads))


if __name__ == "__main__":
    main(Arguments(*sys.argv[1:]))
