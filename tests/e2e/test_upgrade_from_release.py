"""A cluster of the last release is upgraded node by node under traffic, and no call fails."""

import json
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from functools import partial

import attrs
import httpx
import pytest
import trio
from _commands import ENVIRONMENT, ROOT, SECRET, line_of
from _peer import PATIENCE, eventually

import rpcnet
from _ports import free_address
from test_released_api import RELEASES, unpack_release

pytestmark = [pytest.mark.release, pytest.mark.skipif(sys.platform == "win32", reason="needs worker processes")]

NAMES = ("a", "b", "c")
SETTINGS = "[partition.strategy.StaticQuorum]\nn = 3\n"
SERVICE = """
from collections.abc import AsyncIterator
from pathlib import Path

import rpcnet

PACKAGE = str(Path(rpcnet.__file__).parents[1])


@rpcnet.service
class Till:
    @rpcnet.rpc
    def ring(self, price: int) -> tuple[int, str]:
        return price, PACKAGE

    @rpcnet.rpc(key="user")
    async def greet(self, user: str) -> tuple[str, str]:
        return user, PACKAGE

    @rpcnet.rpc
    async def count(self, end: int) -> AsyncIterator[tuple[int, str]]:
        for number in range(end):
            yield number, PACKAGE
"""


class Traffic:
    """Calls without a pause. Any error ends the test."""

    def __init__(self):
        self.served = Counter()
        """How many calls were answered, by the caller and by the directory of the package that has served them."""
        self.callers = []

    async def run(self, caller, call):
        self.callers.append(caller)
        number = 0
        while True:
            number += 1
            self.served[caller, await call(number)] += 1
            await trio.sleep(0.01)

    async def reaches(self, *packages):
        """Wait until each of the packages has answered each caller again."""
        self.served.clear()
        await eventually(lambda: all(self.served[caller, str(path)] for caller in self.callers for path in packages))


async def call_directly(till, number):
    assert (await till.greet(f"user {number}"))[0] == f"user {number}"
    async with till.count(3) as values:
        assert [value async for value, _ in values] == [0, 1, 2]
    price, package = await till.ring(number)
    assert price == number
    return package


async def call_over_http(http, address, number):
    greeting = await http.post(f"http://{address}/Till/greet", json={"user": f"user {number}"})
    assert greeting.raise_for_status().json()[0] == f"user {number}"
    price, package = (await http.post(f"http://{address}/Till/ring", json={"price": number})).raise_for_status().json()
    assert price == number
    return package


async def wait_until_ready(http, address):
    with trio.fail_after(PATIENCE):
        while True:
            try:
                (await http.get(f"http://{address}/readyz")).raise_for_status()
            except httpx.HTTPError:
                await trio.sleep(0.1)
            else:
                return


def launch(stack, directory, package, *arguments):
    """Start a command of the rpcnet in ``package``. Its log goes to the output of the test."""
    environment = ENVIRONMENT | {"PYTHONPATH": str(package)}
    environment.pop("RPCNET_ENGINE", None)  # A release is unpacked without its native engine.
    command = [sys.executable, "-m", "rpcnet", *arguments]
    popen = subprocess.Popen(command, cwd=directory, env=environment, stdout=subprocess.PIPE, text=True)
    stack.enter_context(popen)
    stack.callback(popen.kill)
    return popen


async def ready(popen):
    event = "starting"  # A slow start prints that first.
    while event == "starting":
        event = json.loads(await trio.to_thread.run_sync(line_of, popen.stdout, abandon_on_cancel=True))["event"]
    assert event == "ready"


async def test_no_call_fails_while_each_node_is_replaced(tmp_path):
    old, application = tmp_path / "released", tmp_path / "application"
    unpack_release(RELEASES[-1], old)
    application.mkdir()
    (application / "till.py").write_text(SERVICE)
    (application / "node.toml").write_text(SETTINGS)
    declared = {"__name__": __name__}
    exec(SERVICE, declared)
    addresses = {name: free_address() for name in NAMES}
    seeds = [f"--seed={address}" for address in addresses.values()]
    security = rpcnet.Security.shared_secret(SECRET)
    config = attrs.evolve(rpcnet.NodeConfig(), partition=rpcnet.PartitionConfig(strategy=rpcnet.StaticQuorum(3)))
    traffic = Traffic()

    def start_node(name, package):
        options = ["--name", name, "--bind", addresses[name], "--workers=2", "--config=node.toml", "--json", *seeds]
        return launch(stack, application, package, "run", "till:Till", *options)

    async def call_as_member(number):
        assert member.membership.writable
        return await call_directly(member.stub(declared["Till"]), number)

    async def call_through_relay(address, task_status):
        async with rpcnet.connect_cluster([f"ws://{address}"], security=security) as cluster:
            task_status.started()
            await traffic.run(address, partial(call_directly, cluster.stub(declared["Till"])))

    with ExitStack() as stack:
        nodes = {name: start_node(name, old) for name in NAMES}
        for popen in nodes.values():
            await ready(popen)
        member = rpcnet.Node(
            "member", bind="127.0.0.1:0", seeds=[*addresses.values()], security=security, config=config
        )
        async with member, httpx.AsyncClient(timeout=PATIENCE) as http, trio.open_nursery() as nursery:
            await member.registry.wait_for(1 + len(NAMES))
            await eventually(lambda: member.membership.writable)
            nursery.start_soon(traffic.run, "member", call_as_member)
            # The gateways and relays of both releases meet the nodes of both releases.
            for package in (old, ROOT):
                gateway, relay = free_address(), free_address()
                launch(stack, application, package, "gateway", "--expose=Till", "--bind", gateway, *seeds)
                launch(stack, application, package, "relay", "--bind", relay, *seeds)
                await wait_until_ready(http, gateway)
                await wait_until_ready(http, relay)
                nursery.start_soon(traffic.run, gateway, partial(call_over_http, http, gateway))
                await nursery.start(call_through_relay, relay)
            await traffic.reaches(old)

            for name in NAMES:
                nodes[name].terminate()
                assert await trio.to_thread.run_sync(nodes[name].wait) == 0
                nodes[name] = start_node(name, ROOT)
                await ready(nodes[name])
                await traffic.reaches(ROOT, *([] if name == NAMES[-1] else [old]))
            assert len(traffic.callers) == 5
            assert {package for _, package in traffic.served} == {str(ROOT)}
            nursery.cancel_scope.cancel()
