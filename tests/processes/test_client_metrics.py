"""The metrics of the calls that a node and its worker processes make."""

import re
import signal

import httpx
import pytest
import trio
from _pools import PATIENCE, command, config, connected, needs_workers, until

import rpcnet

APP = """
import asyncio
import rpcnet
from rpcnet.ext.prometheus import ClientCalls

counted = [ClientCalls()]

@rpcnet.service
class Model:
    @rpcnet.rpc
    async def embed(self) -> None: ...

@rpcnet.service(asyncio=True)
class Front:
    @rpcnet.rpc
    async def fail(self) -> None:
        raise rpcnet.NotFound("nothing")

    @rpcnet.rpc
    async def begin(self) -> None:
        with rpcnet.detached():
            self.task = asyncio.create_task(self.call_later())

    async def call_later(self):
        await asyncio.sleep(0.5)  # until the worker process is idle
        front, model = (rpcnet.current_node().stub(each, wait_for_worker=600) for each in (Front, Model))
        await asyncio.gather(front.fail(), front.fail(), return_exceptions=True)
        await asyncio.gather(*(model.embed() for _ in range(3)), return_exceptions=True)
"""


@rpcnet.service
class Front:
    @rpcnet.rpc
    async def begin(self) -> None:
        return None


async def expect(url, **expected):
    async with httpx.AsyncClient(timeout=PATIENCE) as prometheus:
        deadline, found = trio.current_time() + PATIENCE, None
        while found != expected:
            assert trio.current_time() < deadline, found
            await trio.sleep(0.2)
            page = (await prometheus.get(url)).text
            found = {name: sum(map(float, re.findall(rf"\nrpcnet_{name}\S* (\S+)", page))) for name in expected}


@pytest.mark.trio
@pytest.mark.release
@pytest.mark.parametrize("workers", [(), pytest.param(("--workers", "1"), marks=needs_workers)])
async def test_client_metrics_are_the_same_with_and_without_worker_processes(workers, signs):
    (signs / "app.py").write_text(APP)
    options = ("--metrics", "127.0.0.1:0", "--client-middleware", "app:counted", "--log-level", "info", *workers)
    async with (
        command("-m", "rpcnet", "run", "app:Front", *options, directory=signs) as (process, output),
        connected(process, output) as connection,
    ):
        url = output().partition("metrics at ")[2].split()[0]
        await connection.stub(Front).begin()
        totals = {"client_calls_begun_total": 5, "client_calls_failed_total": 2, "client_calls_total": 2}
        await expect(
            url,
            client_calls_waiting=3,
            server_calls_waiting=0,
            server_calls_in_flight=0,
            client_attempts_in_flight=0,
            **totals,
        )
        if workers:
            process.send_signal(signal.SIGHUP)
            await until(lambda: "were reloaded" in output())
            await expect(url, client_calls_waiting=0, **totals)


@pytest.mark.trio
@pytest.mark.slow
async def test_the_gateway_exports_its_client_calls(signs):
    (signs / "app.py").write_text(APP)
    options = ("--expose=Front", "--bind=127.0.0.1:0", "--metrics=127.0.0.1:0", "--client-middleware=app:counted")
    async with (
        rpcnet.Node("n", services=[Front()]) as node,
        command("-m", "rpcnet", "gateway", "--seed", node.address, *options, directory=signs) as (_, output),
        httpx.AsyncClient(timeout=PATIENCE) as web,
    ):
        await until(lambda: len(set(re.findall(r"http://[\d.:]+", output()))) == 2)
        metrics = output().partition("metrics at ")[2].split()[0]
        gateway = re.search(r"http://[\d.:]+", output().replace(metrics, ""))[0]
        (await web.post(f"{gateway}/Front/begin", json={})).raise_for_status()
        assert 'client_calls_total{method="begin",service="Front",status="OK"} 1.0' in (await web.get(metrics)).text


@pytest.mark.trio
@pytest.mark.slow
@needs_workers
async def test_the_backlog_of_a_worker_process_is_counted_once(signs):
    (signs / "app.py").write_text(APP)

    @rpcnet.service
    class Model:
        @rpcnet.rpc(concurrency=1)
        async def embed(self) -> None:
            await trio.sleep_forever()

    async with (
        command("-m", "rpcnet", "run", "app:Front", "--metrics=127.0.0.1:0", "--workers=1", directory=signs) as started,
        connected(*started) as connection,
    ):
        url, seed = (
            re.search(rf"{before} ([^\s;]+)", started[1]())[1] for before in ("metrics at", "join with --seed")
        )
        async with rpcnet.Node("model", seeds=[seed], services=[Model()], config=config(drain_timeout=0)) as node:
            await connection.stub(Front).begin()
            await until(lambda: node.statistics().waiting_calls == {"Model": 2})
            await expect(url, client_attempts_in_flight=1, client_calls_waiting=0, server_calls_waiting=0)
