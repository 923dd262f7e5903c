"""A periodic method while the link of the oldest node flaps, beside nodes of the last release."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from _lab import LabError, hosts

import rpcnet
from test_released_api import RELEASES, unpack_release

PROGRAM = """
import sys, time, rpcnet, trio

name, address, ledger, *seeds = sys.argv[1:]

@rpcnet.service
class Billing:
    @rpcnet.periodic(every=1)
    async def work(self):
        for _ in range(30):
            with open(ledger, "a") as file:
                print(time.time(), name, file=file)
            await trio.sleep(0.1)

async def main():
    async with rpcnet.Node(name, bind=address, seeds=seeds, services=[Billing()]):
        print(rpcnet.__file__, flush=True)
        await trio.sleep_forever()

trio.run(main)
"""


def start(stack, host, name, source, *arguments):
    environment = {**os.environ, "RPCNET_SECRET": bytes(range(32)).hex(), "PYTHONPATH": str(source)}
    environment.pop("RPCNET_ENGINE", None)  # A release is unpacked without its native engine.
    command = [*host.prefix, sys.executable, "-c", PROGRAM, name, host.address, *arguments]
    process = stack.enter_context(subprocess.Popen(command, cwd=source, env=environment, stdout=subprocess.PIPE))
    stack.callback(process.kill)
    assert Path(process.stdout.readline().decode().strip()).is_relative_to(source)


def test_released_nodes_run_the_method_alone_while_a_current_node_rests(tmp_path):
    released, ledger = tmp_path / "released", tmp_path / "ledger"
    released.mkdir()
    unpack_release(RELEASES[-1], released)
    with ExitStack() as stack:
        try:
            first, *others = stack.enter_context(hosts(3))
        except LabError as error:
            pytest.skip(f"no hosts in network namespaces: {error}")
        start(stack, first, "a", Path(rpcnet.__file__).parents[1], ledger)
        for name, host in zip("bc", others, strict=True):
            start(stack, host, name, released, ledger, first.address)
        time.sleep(10)  # Nothing reports when the nodes are sure of their voters.
        repairs = []
        for _ in range(4):
            first.set_link(is_up=False)
            time.sleep(6)
            first.set_link(is_up=True)
            repairs.append(time.time())
            time.sleep(10)
        time.sleep(35)
    beats = [(float(at), name) for at, name in map(str.split, ledger.read_text().splitlines())]

    def runners(begin, end):
        return {name for at, name in beats if begin < at < end}

    assert runners(repairs[1], repairs[-1] + 28) == {"b"}
    assert runners(repairs[-1] + 42, time.time()) == {"a"}
    last_of_b = max(at for at, name in beats if name == "b")
    return_of_a = min(at for at, name in beats if name == "a" and at > repairs[-1])
    assert last_of_b - return_of_a < 2
