"""What a type checker sees of many calls at once. ``mypy --strict`` checks this file; nothing in it runs."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from typing import Any, Protocol, assert_type

import rpcnet


@rpcnet.service
class Hashing:
    @rpcnet.rpc
    async def digest(self, chunk: bytes, length: int = 4) -> str:
        return chunk.hex()[:length]

    @rpcnet.rpc(idempotent=True)
    def compare(self, one: str, other: str) -> bool:
        return one == other

    @rpcnet.rpc
    async def join(self, chunks: AsyncIterator[bytes]) -> bytes:
        return b"".join([chunk async for chunk in chunks])

    @rpcnet.rpc
    async def serve(self, host: str) -> AsyncIterator[int]:
        yield len(host)


@rpcnet.service
class Contract(Protocol):
    @rpcnet.rpc
    async def count(self, words: list[str]) -> int: ...


async def children_have_the_types_of_their_methods(
    node: rpcnet.Node, stub: Hashing, words: AsyncIterator[bytes]
) -> None:
    async with node.open_nursery(where="gpu") as nursery:
        assert_type(nursery.start_soon(Hashing.digest, b""), rpcnet.RemoteTask[str])
        assert_type(nursery.start_soon(Hashing.digest, b"", length=8), rpcnet.RemoteTask[str])
        assert_type(nursery.start_soon(Hashing.compare, "a", "b"), rpcnet.RemoteTask[bool])
        assert_type(nursery.start_soon(Hashing.join, words), rpcnet.RemoteTask[bytes])
        assert_type(nursery.start_soon(Contract.count, ["a"]), rpcnet.RemoteTask[int])
        assert_type(nursery.start_soon(stub.digest, b"", 8), rpcnet.RemoteTask[str])
        assert_type(nursery.start_soon(stub.compare, "a", "b"), rpcnet.RemoteTask[bool])
        assert_type(await nursery.start(Hashing.serve, "a"), int)
        assert_type(await nursery.start(stub.serve, "a"), int)
        task = nursery.start_soon(Hashing.digest, b"")
        assert_type(await task.wait(), str)
    assert_type(task.result(), str)


async def mistakes_with_children_are_seen(nursery: rpcnet.ClusterNursery, stub: Hashing) -> None:
    nursery.start_soon(Hashing.digest, 7)  # type: ignore[call-overload]
    nursery.start_soon(Hashing.digest)  # type: ignore[call-overload]
    nursery.start_soon(Hashing.digest, b"", size=8)  # type: ignore[call-arg]
    nursery.start_soon(stub.digest, 7)  # type: ignore[call-overload]
    nursery.start_soon(stub.compare, "a")  # type: ignore[call-overload]
    nursery.start_soon(Hashing.serve, "a")  # type: ignore[call-overload]
    await nursery.start(Hashing.digest, b"")  # type: ignore[call-overload]
    await nursery.start(Hashing.serve, 7)  # type: ignore[call-overload]


async def results_of_scatter_have_the_type_of_the_method(stub: Hashing, words: AsyncIterator[bytes]) -> None:
    async with rpcnet.scatter(stub.digest, [b"a", b"b"], where="gpu", concurrency=8) as digests:
        async for digest in digests:
            assert_type(digest, str)
            assert_type(digests.item, bytes)
    async with rpcnet.scatter(stub.digest, words, ordered=False, return_errors=True) as found:
        async for result in found:
            assert_type(result, str | rpcnet.RpcNetError)
    async with rpcnet.scatter(partial(stub.compare, "a"), ["b"]) as answers:
        async for answer in answers:
            assert_type(answer, bool)


def mistakes_with_scatter_are_seen(stub: Hashing) -> None:
    rpcnet.scatter(stub.digest, [1, 2])  # type: ignore[arg-type]
    rpcnet.scatter(stub.compare, ["a"])  # type: ignore[arg-type]
    rpcnet.scatter(stub.serve, ["a"])  # type: ignore[arg-type]


async def answers_of_all_workers_have_the_type_of_the_method(client: rpcnet.ClusterClient) -> None:
    answers = await client.call_all_workers(Hashing.digest, b"", where="gpu", within=5)
    assert_type(answers, dict[rpcnet.NodeInfo, str | rpcnet.RpcNetError])
    assert_type(
        await client.call_all_workers(Hashing.compare, "a", "b"), dict[rpcnet.NodeInfo, bool | rpcnet.RpcNetError]
    )
    assert_type(await client.call_all_workers("Hashing.digest", b""), dict[rpcnet.NodeInfo, Any])
    by_process = await client.call_all_workers(Hashing.compare, "a", "b", processes="all")
    assert_type(by_process, dict[rpcnet.NodeInfo, list[bool] | rpcnet.RpcNetError])
    await client.call_all_workers(Hashing.digest, 7)  # type: ignore[arg-type]
    await client.call_all_workers(Hashing.serve, "a")  # type: ignore[arg-type]
