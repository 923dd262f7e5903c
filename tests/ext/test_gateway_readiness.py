"""The readiness of a gateway after its last node has died, so that nobody is left to report the death."""

from __future__ import annotations

import asyncio
import sys
import time

import pytest
from _gateway_processes import ENVIRONMENT, client_of, gateway, store_node
from test_gateway import until

import rpcnet.ext.asyncio
from _stepping import PATIENCE, run_program
from rpcnet._asyncio.views import passed
from rpcnet.ext.gateway import Gateway, _catalog


@pytest.mark.slow
def test_a_mounted_gateway_stops_counting_workers_after_a_while_unless_requests_may_wait(monkeypatch):
    monkeypatch.setenv("RPCNET_SECRET", ENVIRONMENT["RPCNET_SECRET"])
    monkeypatch.setattr(_catalog, "_LOST_AFTER", 3600)
    config = rpcnet.RpcConfig(connect_timeout=1, silence_timeout=1, reconnect_max=0.2)
    plain = Gateway(["Store"])
    patient = Gateway(["Store"], wait_for_worker=30)

    async def main(node, address):
        async with (
            rpcnet.ext.asyncio.connect_cluster([address], config=config) as cluster,
            plain.serving(cluster),
            patient.serving(cluster),
        ):
            node.kill()
            await until(lambda: passed(cluster)._host.unreachable_for() > 0.01)
            assert plain.workers() == {"Store": 1}

            monkeypatch.setattr(_catalog, "_LOST_AFTER", 0.01)
            assert plain.workers() == plain.statistics().workers == {"Store": 0}
            assert patient.workers() == {"Store": 1}

            with store_node(address):
                await until(lambda: plain.workers()["Store"] > 0)

    with store_node() as (node, address):
        run_program(asyncio.wait_for(main(node, address), PATIENCE))


def wait_for_readiness(url, status):
    """Wait until several probes in a row get a status. Each has a new connection, and so reaches the next process."""
    deadline = time.monotonic() + 60
    while [readiness(url) for _ in range(4)] != [status] * 4:
        assert time.monotonic() < deadline
        time.sleep(0.2)


def readiness(url):
    with client_of(url) as http:
        return http.get("/readyz").status_code


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="--processes needs Linux")
def test_the_command_is_unready_until_a_node_returns_unless_requests_may_wait():
    with (
        store_node() as (node, address),
        gateway(address, "--wait-for-worker=30") as (_, patient),
        gateway(address) as (_, single),
        gateway(address, "--processes=2") as (_, several),
    ):
        node.kill()
        assert [readiness(url) for url in (patient, single, several)] == [200, 200, 200]
        wait_for_readiness(single, 503)
        wait_for_readiness(several, 503)
        assert readiness(patient) == 200
        with store_node(address):
            wait_for_readiness(single, 200)
            wait_for_readiness(several, 200)
