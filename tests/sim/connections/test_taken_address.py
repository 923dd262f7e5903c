"""Calls to a member that has died, while another process answers at its address."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
import trio

import rpcnet
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.medium

CONFIG = rpcnet.RpcConfig(idle_timeout=2.0)
OTHER_CLUSTER = rpcnet.Security.shared_secret("the secret of another cluster 0123456789 abcdef")


@rpcnet.service
class Work:
    def __init__(self) -> None:
        self.calls = 0

    @rpcnet.rpc
    async def write(self) -> None:
        self.calls += 1

    @rpcnet.rpc(idempotent=True)
    async def read(self) -> None:
        self.calls += 1

    @rpcnet.rpc
    async def watch(self) -> AsyncIterator[int]:
        self.calls += 1
        yield 1


async def call(stub: Work, method: str) -> None:
    if method == "watch":
        async with stub.watch():
            return
    await getattr(stub, method)()


@pytest.mark.parametrize(
    ("caller", "method", "is_foreign"),
    [
        ("node", "write", True),
        ("node", "read", True),
        ("node", "read", False),
        ("node", "watch", False),
        ("client", "write", False),
        ("client", "read", True),
    ],
)
def test_a_member_whose_address_was_taken_is_unavailable(caller: str, method: str, is_foreign: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        one, other = await cluster.start(2, services=lambda _: [Work()], config=rpcnet.NodeConfig(rpc=CONFIG))
        await cluster.converged()
        async with AsyncExitStack() as stack:
            stub = one.node.stub(Work, node=other.name)
            if caller == "client":
                client = rpcnet.connect_cluster([one.address], security=cluster.security, config=CONFIG)
                stub = (await stack.enter_async_context(client)).stub(Work, node=other.name)
            await call(stub, method)
            await trio.sleep(5)  # the connection ends, and its ticket remains
            await cluster.crash(other)
            taken, security = Work(), OTHER_CLUSTER if is_foreign else cluster.security
            async with rpcnet.Server([taken], name="successor", bind=other.address, security=security):
                for _ in range(2):
                    with pytest.raises(rpcnet.Unavailable, match=f"at {other.address} is not {other.name}: ") as caught:
                        await call(stub, method)
                    assert caught.value.never_ran
            assert taken.calls == 0

    run(scenario)
