"""The queries of autoscaling.yaml, evaluated by a real Prometheus that scrapes a real farm."""

from __future__ import annotations

import contextlib
import math
import secrets
import shutil
import subprocess
from pathlib import Path

import httpx
import pytest
import trio
import yaml

import rpcnet
from _ports import free_address
from rpcnet.ext.prometheus import serve_metrics

pytestmark = [pytest.mark.slow, pytest.mark.skipif(shutil.which("prometheus") is None, reason="needs prometheus")]

MANIFEST = yaml.safe_load((Path(__file__).parents[2] / "deploy/kubernetes/autoscaling.yaml").read_text("utf-8"))
DEMAND, REFUSALS = (trigger["metadata"] for trigger in MANIFEST["spec"]["triggers"])
WORKERS, SLOTS = 3, 4


@rpcnet.service
class Embedder:
    @rpcnet.rpc(concurrency=SLOTS)
    async def job(self) -> None:
        await trio.sleep_forever()

    @rpcnet.rpc
    async def refuse(self) -> None:
        raise rpcnet.ResourceExhausted("full")


@contextlib.contextmanager
def prometheus(folder, urls):
    """Scrape these URLs, and yield a function that returns the value of a query, or None before there is one."""
    job = {"job_name": "rpcnet", "static_configs": [{"targets": [url.split("/")[2] for url in urls]}]}
    config = {"global": {"scrape_interval": "1s"}, "scrape_configs": [job]}
    (folder / "config.yml").write_text(yaml.safe_dump(config))
    address = free_address()

    async def evaluate(query):
        async with httpx.AsyncClient(timeout=60) as http:
            with contextlib.suppress(httpx.ConnectError):
                response = await http.get(f"http://{address}/api/v1/query", params={"query": query})
                if response.status_code != 503:
                    [series] = response.raise_for_status().json()["data"]["result"]  # as KEDA demands
                    return float(series["value"][1])
        return None

    options = ["--config.file=config.yml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
    with subprocess.Popen(["prometheus", *options], cwd=folder) as process:
        try:
            yield evaluate
        finally:
            process.kill()


@pytest.mark.parametrize(("jobs", "replicas"), [(0, 0), (12, WORKERS), (40, 10)], ids=["idle", "full", "overloaded"])
async def test_the_autoscaler_asks_for_a_slot_for_each_job(tmp_path, jobs, replicas):
    security, config = rpcnet.Security.shared_secret(secrets.token_urlsafe(32)), rpcnet.NodeConfig(drain_timeout=0)
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(120))
        nodes = []
        for services in [[], *([Embedder()] for _ in range(WORKERS))]:
            seeds = [node.address for node in nodes]
            node = rpcnet.Node(bind="127.0.0.1:0", seeds=seeds, services=services, security=security, config=config)
            nodes.append(await stack.enter_async_context(node))
        nursery = await stack.enter_async_context(trio.open_nursery())
        urls = [await nursery.start(serve_metrics, node, "127.0.0.1:0") for node in nodes]
        for _ in range(jobs):
            nursery.start_soon(nodes[0].stub(Embedder, wait_for_worker=60).job)
        with prometheus(tmp_path, urls) as evaluate:
            while await evaluate("sum(up) or vector(0)") != len(nodes) or await evaluate(DEMAND["query"]) != jobs:  # noqa: ASYNC110
                await trio.sleep(0.25)
            assert math.ceil(await evaluate(DEMAND["query"]) / float(DEMAND["threshold"])) == replicas
            assert await evaluate(REFUSALS["query"]) == 0
            while replicas > WORKERS and not await evaluate(REFUSALS["query"]):
                with pytest.raises(rpcnet.ResourceExhausted):
                    await nodes[0].stub(Embedder).refuse()
                await trio.sleep(0.25)
        nursery.cancel_scope.cancel()
