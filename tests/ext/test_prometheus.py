"""Metrics for Prometheus, read by its own parser, and by promtool where it is installed."""

from __future__ import annotations

import functools
import shutil
import subprocess
from collections.abc import Awaitable, Callable

import httpx
import prometheus_client
import pytest
import trio
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

import rpcnet
from _ports import free_address
from rpcnet._simulator.net.memory_threads import run_plain
from rpcnet._util.concurrency.threads import set_thread_runner
from rpcnet.ext.prometheus import ClientCalls, Exporter, serve_metrics
from rpcnet.testing import SimulatedCluster, run

Values = dict[tuple[str, ...], float]
"""Values by the name of a sample and the values of its labels, in the order of their names."""


@rpcnet.service(name="shop")
class Till:
    @rpcnet.rpc
    async def pay(self, amount: int) -> int:
        await trio.sleep(0.02)
        if amount < 0:
            raise rpcnet.InvalidArgument("nothing is that cheap")
        return amount


def parsed(text: str) -> Values:
    return {
        (sample.name, *(value for _, value in sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


def scraped(*exporters: Exporter) -> str:
    registry = CollectorRegistry()
    for exporter in exporters:
        registry.register(exporter)
    return generate_latest(registry).decode()


async def shopping(cluster: SimulatedCluster, others: int = 0) -> str:
    """Make some calls between two nodes, and return the combined metrics of both."""
    calls = ClientCalls()
    till = rpcnet.Node("till", services=[Till()], security=cluster.security)
    async with till:
        buyer = rpcnet.Node("buyer", seeds=[till.address], client_middleware=[calls], security=cluster.security)
        async with buyer:
            await cluster.start(others, seeds=[till.address]) if others else None
            await buyer.registry.wait_for(2 + others)
            exporters = Exporter(till), Exporter(buyer, calls)
            stub = buyer.stub(Till)
            assert [await stub.pay(amount) for amount in range(3)] == [0, 1, 2]
            with pytest.raises(rpcnet.InvalidArgument):
                await stub.pay(-1)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(stub.pay, 1)
                await trio.sleep(0.012)
                nursery.cancel_scope.cancel()
            await trio.sleep(5)
            return scraped(exporters[0]) + "# next\n" + scraped(exporters[1])


@pytest.mark.medium
def test_calls_are_counted_on_both_sides_by_method_and_status() -> None:
    seen = list[str]()

    async def scenario(cluster: SimulatedCluster) -> None:
        seen.extend((await shopping(cluster)).split("# next\n"))

    run(scenario)
    for side, values in zip(("server", "client"), map(parsed, seen), strict=True):
        total, duration = f"rpcnet_{side}_calls_total", f"rpcnet_{side}_call_duration_seconds"
        assert values[total, "pay", "shop", "OK"] == 3
        assert values[total, "pay", "shop", "INVALID_ARGUMENT"] == 1
        assert values[f"{duration}_count", "pay", "shop"] == 5
        assert values[total, "pay", "shop", "CANCELLED"] == 1
        assert values[f"{duration}_bucket", "0.01", "pay", "shop"] == 0
        assert values[f"{duration}_bucket", "0.025", "pay", "shop"] >= 4
        assert values[f"{duration}_bucket", "+Inf", "pay", "shop"] == 5
        assert 0.08 < values[f"{duration}_sum", "pay", "shop"] < 0.2
        assert values["rpcnet_members", "alive"] == 2
        assert values["rpcnet_server_calls_in_flight",] == 0
        assert values["rpcnet_bytes_total", "sent"] > 1000
        assert values["rpcnet_probes_total",] > 0
        assert values["rpcnet_task_restarts_total", "membership"] == 0
        assert values["rpcnet_writable",] == 1
    assert parsed(seen[1])["rpcnet_client_calls_begun_total",] == 5


@rpcnet.service
class Notes:
    @rpcnet.stored("notes")
    def notes(self, user: str) -> list[str]:
        return []

    @rpcnet.rpc
    async def add(self, user: str, note: str) -> None:
        async with self.notes(user) as notes:
            notes.append(note)


@pytest.mark.parametrize("kind", [rpcnet.Node, rpcnet.Server])
async def test_the_counters_of_the_store_are_exported(kind, tmp_path) -> None:
    async with (
        kind(services=[Notes()], store=tmp_path / "notes.db") as server,
        rpcnet.connect(server.address) as client,
    ):
        for user in ("ann", "ann", "bob"):
            await client.stub(Notes).add(user, "x" * 1000)
        values = parsed(scraped(Exporter(server)))
        counted = server.statistics().store
    assert values["rpcnet_store_commits_total",] == values["rpcnet_store_written_rows_total",] == 3
    assert 4000 < values["rpcnet_store_written_bytes_total",] < 4100
    assert values["rpcnet_store_commit_seconds_total",] == counted.commit_seconds > 0
    assert values["rpcnet_store_read_rows_total",] == counted.rows_read >= 2
    assert values["rpcnet_store_conflicts_total",] == values["rpcnet_store_failures_total",] == 0
    assert values["rpcnet_loaded_items", "notes", "Notes"] == 2


async def test_a_server_without_stored_values_has_no_samples_of_a_store() -> None:
    async with rpcnet.Server([Till()]) as server:
        assert [name for name, *_ in parsed(scraped(Exporter(server))) if name.startswith("rpcnet_store_")] == []


@pytest.mark.slow
def test_the_number_of_series_does_not_depend_on_the_cluster_size() -> None:
    def series(others: int) -> set[tuple[str, ...]]:
        found = set[tuple[str, ...]]()

        async def scenario(cluster: SimulatedCluster) -> None:
            found.update(parsed(await shopping(cluster, others)))

        run(scenario)
        return {name for name in found if "_membership_" not in name[0]}  # a kind appears once it has been sent

    assert series(0) == series(4)


@pytest.mark.slow
def test_promtool_accepts_the_metrics() -> None:
    promtool = shutil.which("promtool")
    if promtool is None:
        pytest.skip("promtool is not installed, so only Prometheus' own parser has seen the metrics")
    text = list[str]()

    async def scenario(cluster: SimulatedCluster) -> None:
        text.append((await shopping(cluster)).split("# next\n")[1])

    run(scenario)
    checked = subprocess.run([promtool, "check", "metrics"], input=text[0], capture_output=True, text=True, check=False)
    assert (checked.returncode, checked.stdout + checked.stderr) == (0, "")


async def on_loopback(use: Callable[[rpcnet.Server, trio.Nursery], Awaitable[None]]) -> None:
    async with rpcnet.Server([Till()]) as server, trio.open_nursery() as nursery:
        await use(server, nursery)
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_the_endpoint_serves_only_the_metrics_of_a_server() -> None:
    async def use(server: rpcnet.Server, nursery: trio.Nursery) -> None:
        url = await nursery.start(serve_metrics, server, "127.0.0.1:0")
        async with httpx.AsyncClient() as client:
            answer = await client.get(url)
            assert parsed(answer.text)["rpcnet_server_calls_in_flight",] == 0
            assert answer.headers["content-type"].startswith("text/plain; version=")
            assert (await client.get(url.replace("metrics", ""))).status_code == 404
            assert (await client.get(url, headers={"accept": "application/openmetrics-text"})).text.endswith("# EOF\n")

    await on_loopback(use)


async def test_the_endpoint_releases_its_port_and_reports_one_in_use() -> None:
    async def use(server: rpcnet.Server, nursery: trio.Nursery) -> None:
        async with trio.open_nursery() as inner:
            url = await inner.start(serve_metrics, server, free_address())
            address = url.removeprefix("http://").removesuffix("/metrics")
            with pytest.raises(rpcnet.ConfigError, match=rf"bind = '{address}': Address already in use"):
                await serve_metrics(server, address)
            inner.cancel_scope.cancel()
        assert await nursery.start(serve_metrics, server, address) == url

    await on_loopback(use)


@pytest.mark.medium
async def test_metrics_of_the_application_are_served_too() -> None:
    registry = CollectorRegistry()
    prometheus_client.Counter("sales", "Things sold.", registry=registry).inc(3)

    async def use(server: rpcnet.Server, nursery: trio.Nursery) -> None:
        async with trio.open_nursery() as inner:
            url = await inner.start(functools.partial(serve_metrics, server, "127.0.0.1:0", registry=registry))
            async with httpx.AsyncClient() as client:
                values = parsed((await client.get(url)).text)
            assert (values["sales_total",], values["rpcnet_server_calls_in_flight",]) == (3, 0)
            inner.cancel_scope.cancel()
        assert "rpcnet" not in generate_latest(registry).decode()

    await on_loopback(use)


async def test_reading_the_metrics_in_another_thread_is_an_error() -> None:
    async def use(server: rpcnet.Server, nursery: trio.Nursery) -> None:
        exporter = Exporter(server)
        with pytest.raises(RuntimeError, match="in its own thread"):
            await trio.to_thread.run_sync(lambda: list(exporter.collect()))

    await on_loopback(use)


@rpcnet.service
class Model:
    @rpcnet.rpc
    @rpcnet.batched(max_size=3)
    async def predict(self, number: list[int]) -> list[int]:
        await trio.sleep(2)
        return number


def test_the_sizes_of_batches_and_the_waits_for_them_are_histograms() -> None:
    values: Values = {}

    async def scenario(cluster: SimulatedCluster) -> None:
        async with (
            rpcnet.Server([Model()], security=cluster.security) as server,
            rpcnet.connect(server.address, security=cluster.security) as connection,
        ):
            async with trio.open_nursery() as nursery:
                for number in range(4):
                    nursery.start_soon(connection.stub(Model).predict, number)
                    await trio.sleep(0.1)
            values.update(parsed(scraped(Exporter(server))))

    run(scenario)
    assert [values["rpcnet_server_batch_size_bucket", size, "predict", "Model"] for size in "124"] == [1, 1, 2]
    assert values["rpcnet_server_batch_size_sum", "predict", "Model"] == 4
    assert [values["rpcnet_server_batch_wait_seconds_bucket", le, "predict", "Model"] for le in ("1", "2.5")] == [1, 4]


@rpcnet.service
class Scanner:
    @rpcnet.rpc
    def scan(self) -> None: ...


@pytest.mark.medium
def test_waiting_calls_are_counted_by_service_on_both_sides() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        set_thread_runner(functools.partial(run_plain, seconds=5))
        config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_threads=1))
        async with rpcnet.Node("a", services=[Model(), Scanner()], config=config) as node:

            def waiting() -> dict[tuple[str, ...], float]:
                return {key: value for key, value in parsed(scraped(Exporter(node))).items() if "waiting" in key[0]}

            async with trio.open_nursery() as nursery:
                for number in range(3):
                    nursery.start_soon(node.stub(Model).predict, number)
                    nursery.start_soon(node.stub(Scanner).scan)
                    nursery.start_soon(node.stub(Till, wait_for_worker=60).pay, 1)
                    await trio.sleep(0.1)
                await trio.sleep(0.5)  # a caller reports its backlog twice a second
                assert waiting() == {
                    ("rpcnet_server_calls_waiting", "Model"): 2,
                    ("rpcnet_server_calls_waiting", "Scanner"): 2,
                    ("rpcnet_client_calls_waiting", "shop"): 3,
                }
                nursery.cancel_scope.cancel()
            await trio.sleep(10)
            assert waiting() == {("rpcnet_server_calls_waiting", name): 0 for name in ("Model", "Scanner")}

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("caller", ["node", "second_client", "follower"])
def test_the_autoscalers_query_counts_each_call_once_with_and_without_workers(caller: str) -> None:
    class Busy(Till):
        @rpcnet.rpc(concurrency=2)
        async def pay(self, amount: int) -> int:
            await trio.sleep_forever()

    async def scenario(cluster: SimulatedCluster) -> None:
        handles = list(await cluster.start(1))
        seed = handles[0].node

        async def demand() -> float:
            await trio.sleep(3)
            pages = [parsed(scraped(Exporter(each.node))) for each in handles]
            keys = [(f"rpcnet_{side}_calls_waiting", "shop") for side in ("server", "client")]
            return sum(page.get(key, 0) for page in pages for key in keys)

        async with rpcnet.connect_cluster([seed.address], security=cluster.security) as follower:
            client = {"node": seed.client, "second_client": rpcnet.ClusterClient(seed), "follower": follower}[caller]
            with trio.CancelScope() as scope:
                async with rpcnet.scatter(client.stub(Till, wait_for_worker=600).pay, range(100)):
                    assert await demand() == 100
                    handles += await cluster.start(1, services=lambda _: [Busy()])
                    assert await demand() == 98
                    worker = parsed(scraped(Exporter(handles[1].node)))
                    assert worker["rpcnet_server_slots", "shop"] == worker["rpcnet_server_calls_running", "shop"] == 2
                    scope.cancel()
            assert await demand() == 0

    run(scenario)


@pytest.mark.medium
def test_reports_of_demand_are_bounded_and_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rpcnet._clients.jobs.demand._MAX_CALLERS", 1)

    async def scenario(cluster: SimulatedCluster) -> None:
        [node] = [each.node for each in await cluster.start(1)]
        async with rpcnet.connect(node.address, security=cluster.security) as connection:
            for wrong in (
                {"a": -1},
                {"a": 10**400},
                {"a" * 129: 1},
                {"a\n": 1},
                dict.fromkeys(map(str, range(101)), 1),
            ):
                with pytest.raises(rpcnet.InvalidArgument):
                    await connection.call("rpcnet.Cluster.report_demand", wrong)
            await connection.call("rpcnet.Cluster.report_demand", {"a": 3})
            async with rpcnet.connect(node.address, security=cluster.security) as other:
                with pytest.raises(rpcnet.ResourceExhausted):
                    await other.call("rpcnet.Cluster.report_demand", {"a": 3})
        assert node.statistics().waiting_calls == {"a": 3}
        await trio.sleep(5)
        assert node.statistics().waiting_calls == {"a": 0}

    run(scenario)
