"""The commands prefer a zone, and show the node that their calls avoid."""

import json
import subprocess
import time
from contextlib import ExitStack

import httpx
import pytest
from _gateway_processes import client_of, posix, started

from _stepping import PATIENCE


def eventually(condition):
    """Repeat a check, because a node that stalls on a busy machine is avoided for a while."""
    until = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < until


@pytest.mark.release
@posix
def test_a_gateway_and_a_worker_process_prefer_a_zone_and_operators_see_a_broken_node():
    with ExitStack() as stack:

        def node(name, *options):
            command = ("run", "_zoned:Zoned", "--bind=127.0.0.1:0", "--json", f"--name={name}", f"--tag=zone={name}")
            return json.loads(stack.enter_context(started(*command, *options))[1])["address"]

        seed = node("a")
        node("b", "--seed", seed, "--workers=1", "--prefer-zone=a")
        options = ("--expose=Zoned", "--bind=127.0.0.1:0", "--metrics=127.0.0.1:0", "--prefer-zone=b")
        gateway, line = stack.enter_context(started("gateway", "--seed", seed, *options, stderr=subprocess.STDOUT))
        metrics = line.removeprefix("metrics at ").strip()
        http = stack.enter_context(client_of(gateway.stdout.readline().split()[0]))

        def answers(method):
            return {http.post(f"/Zoned/{method}", json={}).text for _ in range(30)}

        def top():
            with started("top", "--node", seed, "--count=1") as (process, _):
                return process.stdout.read()

        eventually(lambda: answers("where") == {'"b"'})
        eventually(lambda: answers("ask") == {'"a"'})
        eventually(lambda: answers("read") == {"null"})
        assert 'rpcnet_gateway_avoided{method="Zoned.read",peer="b"' in httpx.get(metrics, trust_env=False).text
        eventually(lambda: answers("read") and "callers avoid b for Zoned.read" in top())


@pytest.mark.slow
@posix
def test_a_gateway_that_hedges_gets_the_response_of_a_second_worker():
    with ExitStack() as stack:
        command = ("run", "_zoned:Zoned", "--bind=127.0.0.1:0", "--json")
        seed = json.loads(stack.enter_context(started(*command, "--name=a"))[1])["address"]
        stack.enter_context(started(*command, "--name=b", "--seed", seed))
        _, line = stack.enter_context(
            started("gateway", "--seed", seed, "--expose=Zoned", "--bind=127.0.0.1:0", "--hedge")
        )
        http = stack.enter_context(client_of(line.split()[0]))

        def answers(hangs_on):
            return {http.post("/Zoned/look_up", json={"hangs_on": hangs_on}).text for _ in range(30)}

        eventually(lambda: answers("") == {'"a"', '"b"'})
        assert answers("a") == {'"b"'}
