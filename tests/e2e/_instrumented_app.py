"""A program for ``opentelemetry-instrument`` that also has a ``Tracing`` of its own."""

import os

import trio

import rpcnet
import rpcnet.ext.sync
from rpcnet.ext.opentelemetry import Tracing


@rpcnet.service
class InNode:
    @rpcnet.rpc
    async def last(self) -> None:
        pass


@rpcnet.service
class InWorker:
    @rpcnet.rpc
    async def first(self) -> None:
        await rpcnet.current_node().stub(InNode).last()


def call(address):
    with rpcnet.ext.sync.connect_cluster([address]) as cluster:
        cluster.stub(InWorker).first()


async def main():
    os.environ["PYTHONPATH"] = os.environ["PYTHONPATH"].partition(os.pathsep)[2]  # as older versions of the command do
    services = [InNode(), rpcnet.ProcessPool("_instrumented_app:InWorker", workers=1)]
    async with rpcnet.Node(bind="127.0.0.1:0", services=services, middleware=[Tracing()]) as node:
        await trio.to_thread.run_sync(call, node.address)


if __name__ == "__main__":
    trio.run(main)
