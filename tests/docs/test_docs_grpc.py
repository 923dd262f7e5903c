"""The bridge and the recipes of docs/grpc.md work with grpcio, proto-plus and betterproto."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

import rpcnet
from rpcnet.testing import run


@pytest.mark.slow
@pytest.mark.skipif(not (find_spec("proto") and find_spec("betterproto")), reason="needs the extra 'interop'")
def test_the_bridge_and_the_recipes_work():
    # These tests get a process of their own, because gRPC's threads and fork handlers would outlast them.
    tests = Path(__file__).with_name("_grpc_guide.py")
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", str(tests)]
    command += ["-W", "ignore::SyntaxWarning"]  # stringcase, which betterproto imports, unless it has bytecode already
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


@rpcnet.service
class Checkout:
    @rpcnet.rpc
    async def pay(self) -> str:
        return "paid"

    @rpcnet.rpc(idempotent=True)
    async def quote(self) -> str:
        return "quoted"


@pytest.mark.medium
def test_the_first_call_on_an_idle_connection_to_a_killed_and_restarted_server_fails_unless_it_is_idempotent():
    async def scenario(cluster):
        [node] = await cluster.start(1, services=lambda _name: [Checkout()])
        async with rpcnet.connect(node.address, security=cluster.security) as connection:
            checkout = connection.stub(Checkout)
            await cluster.kill(node)
            await cluster.bounce(node)
            with pytest.raises(rpcnet.Unavailable):
                await checkout.pay()
            assert await checkout.pay() == "paid"

            await cluster.kill(node)
            await cluster.bounce(node)
            assert await checkout.quote() == "quoted"

    run(scenario)
