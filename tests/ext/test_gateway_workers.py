"""Requests that wait for a worker, and the metrics of a gateway."""

from __future__ import annotations

import asyncio
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest
from _gateway_processes import client_of as process_client
from _gateway_processes import posix, slow, started, store_node
from _store import Store, Types
from prometheus_client import CollectorRegistry
from prometheus_client.parser import text_string_to_metric_families
from test_gateway import BYTES, Connection, client_of, error_of, in_asyncio, node_of, site, until

import rpcnet
from _ports import free_address
from _stepping import PATIENCE
from rpcnet.ext.gateway import Gateway, GatewayLimits, _waiting
from rpcnet.ext.prometheus import GatewayExporter
from rpcnet.ext.prometheus._metrics import GATEWAY


@pytest.fixture(autouse=True)
def _only_events_end_a_wait(monkeypatch):
    monkeypatch.setattr(_waiting, "_RETRY_INTERVAL", 2 * PATIENCE)


@pytest.mark.slow
@in_asyncio
async def test_requests_wait_for_the_cluster_and_then_for_each_new_worker():
    gateway = Gateway(["Store"], wait_for_worker=3600, limits=GatewayLimits(timeout=3600))

    def waiting() -> int:
        return gateway.statistics().waiting["Store"]

    async with client_of(gateway) as http, node_of(Types()) as seed:
        call = asyncio.create_task(http.post("/Store/history", json={}))
        await until(lambda: waiting() == 1)
        async with gateway.serving(seed.client):
            async with node_of(Store(), seeds=[seed.address]):
                assert (await call).json() == []
            await until(lambda: gateway.workers() == {"Store": 0})
            upload = asyncio.create_task(http.post("/Store/upload?name=a", content=b"abc", headers=BYTES))
            news = asyncio.create_task(http.post("/Store/news", json={"count": 1, "then": "end"}))
            leaving = Connection(gateway, "/Store/wait")
            await until(lambda: waiting() == 3)
            await leaving.disconnect()
            async with node_of(store := Store(), seeds=[seed.address]):
                assert (await upload).json()[2].startswith("ba7816bf")  # the SHA-256 of the whole body
                assert "data: 0" in (await news).text
                assert (waiting(), store.log) == (0, ["receiving", "complete"])


@pytest.mark.slow
@in_asyncio
async def test_the_followed_node_counts_the_requests_unless_the_gateway_is_scraped():
    gateway = Gateway(["Store"], wait_for_worker=3600, limits=GatewayLimits(timeout=3600))
    async with (
        node_of(Types()) as seed,
        rpcnet.ext.asyncio.connect_cluster([seed.address]) as cluster,
        gateway.serving(cluster),
    ):
        request = Connection(gateway, "/Store/wait")
        await until(lambda: seed.statistics().waiting_calls.get("Store") == 1)
        registry = CollectorRegistry()
        registry.register(GatewayExporter(gateway))
        assert registry.get_sample_value("rpcnet_client_calls_waiting", {"service": "Store"}) == 1
        await until(lambda: seed.statistics().waiting_calls["Store"] == 0)
        await request.disconnect()


@pytest.mark.medium
@pytest.mark.parametrize(("wait", "limit", "status"), [(0.05, 3600, 503), (3600, 0.05, 504)])
@in_asyncio
async def test_a_wait_ends_at_its_own_limit_or_that_of_the_request(wait, limit, status):
    async with site(["Missing"], wait_for_worker=wait, limits=GatewayLimits(timeout=limit)) as at:
        assert error_of(await at.http.post("/Missing/method", json={}))[0] == status
        assert at.gateway.statistics().waiting == {"Missing": 0}


@pytest.mark.slow
@in_asyncio
async def test_a_call_that_has_run_or_does_not_exist_is_not_tried_again():
    async with site(wait_for_worker=3600) as at:
        assert error_of(await at.http.post("/Store/fail", json={"status": "UNAVAILABLE"}))[0] == 503
        assert error_of(await at.http.post("/Store/missing", json={}))[0] == 404


@pytest.mark.parametrize("seconds", [-1, float("nan"), float("inf"), "1"])
def test_the_wait_must_be_a_duration(seconds):
    with pytest.raises(rpcnet.ConfigError, match="wait_for_worker"):
        Gateway(["Store"], wait_for_worker=seconds)


@pytest.mark.slow
@in_asyncio
async def test_every_request_is_counted_and_clients_choose_no_label():
    async with site(limits=GatewayLimits(max_requests=1)) as at:
        registry = CollectorRegistry()
        registry.register(GatewayExporter(at.gateway))
        await at.call("/Store/history")
        await at.http.post("/Store/fail", json={"status": "NOT_FOUND"})
        await at.http.post("/Store/invented", json={})
        await at.http.post("/Store/history", json={}, headers={"origin": "null"})
        connection = Connection(at.gateway, "/Store/wait")
        await until(lambda: at.store.log)
        assert (await at.http.post("/Store/history", json={})).headers["retry-after"] == "1"
        assert registry.get_sample_value("rpcnet_gateway_requests_in_flight") == 1
        await connection.disconnect()
        [requests] = [family for family in registry.collect() if family.name == "rpcnet_gateway_requests"]
        assert {" ".join(sample.labels.values()).strip(): sample.value for sample in requests.samples} == {
            "Store history OK": 1,
            "Store fail NOT_FOUND": 1,
            "Store wait CANCELLED": 1,
            "other UNIMPLEMENTED": 1,
            "other PERMISSION_DENIED": 1,
            "other RESOURCE_EXHAUSTED": 1,
        }
        assert registry.get_sample_value("rpcnet_gateway_requests_shed_total") == 1
        assert registry.get_sample_value("rpcnet_gateway_workers", {"service": "Store"}) == 1


def test_the_manual_lists_every_metric():
    manual = (Path(__file__).parents[2] / "docs" / "reference" / "metrics.md").read_text()
    for metric in GATEWAY:
        assert f"| `{metric.name}` | {', '.join(f'`{label}`' for label in metric.labels)} |" in manual


@pytest.mark.release
@slow
@posix
def test_the_command_shows_demand_for_a_pool_of_zero_nodes_which_are_its_only_seeds():
    seed = free_address()
    options = ("--bind=127.0.0.1:0", "--metrics=127.0.0.1:0", f"--wait-for-worker={PATIENCE}", f"--timeout={PATIENCE}")
    with started("gateway", "--expose=Store", "--seed", seed, *options, stderr=subprocess.STDOUT) as (process, line):
        metrics, url = line.removeprefix("metrics at ").strip(), process.stdout.readline().split()[0]

        def waiting() -> float:
            families = text_string_to_metric_families(httpx.get(metrics, trust_env=False, timeout=PATIENCE).text)
            return next(one for one in families if one.name == "rpcnet_client_calls_waiting").samples[0].value

        with process_client(url) as http, ThreadPoolExecutor() as threads:
            assert [http.get(path).status_code for path in ("/readyz", "/metrics")] == [200, 404]
            for _ in range(2):  # before the first node, and after the last
                assert waiting() == 0
                call, until = threads.submit(http.post, "/Store/history", json={}), time.monotonic() + PATIENCE
                while not waiting():
                    assert time.monotonic() < until
                with store_node(seed):
                    assert call.result().json() == []
        process.terminate()
        assert process.wait(PATIENCE) == 0
