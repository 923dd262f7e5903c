"""A collector of the application that raises or hangs costs a scrape only its own metrics."""

import functools
import re
import threading
from typing import Protocol

import httpx
import prometheus_client
import pytest
import trio
from _pools import PATIENCE, needs_workers, serving, states, until
from prometheus_client import CollectorRegistry, Counter, Gauge, Summary
from prometheus_client.core import Metric

import rpcnet
from rpcnet._processes import app_metrics
from rpcnet.ext.prometheus import serve_metrics

pytestmark = pytest.mark.trio


@rpcnet.service
class Outage(Protocol):
    @rpcnet.rpc
    async def order(self, state: str) -> int: ...


@pytest.fixture
def registry(monkeypatch):
    """Give the process an empty default registry."""
    monkeypatch.setattr(prometheus_client, "REGISTRY", CollectorRegistry())
    return prometheus_client.REGISTRY


@pytest.fixture
def release():
    """Yield the event for which hanging collectors wait."""
    event = threading.Event()
    yield event
    event.set()


async def values_of(application):
    samples = [sample for metric in await application.collect() for sample in metric.samples]
    return {sample.name: sample.value for sample in samples if not sample.name.endswith("_created")}


async def scrape(url):
    async with httpx.AsyncClient(timeout=PATIENCE, trust_env=False) as prometheus:
        page = (await prometheus.get(url)).raise_for_status().text
    return {name: float(value) for name, value in re.findall(r"(?m)^(db_\w+|orders_total)\S* (\S+)", page)}


async def test_a_gauge_that_raises_is_left_out_and_logged_once_even_if_it_flaps(registry, caplog):
    database = {}
    Gauge("rows", "", registry=registry).set_function(lambda: database["rows"])
    orders = Counter("orders", "", registry=registry)
    application = app_metrics.AppMetrics()
    for count in (1, 2, 3):
        database.clear()
        orders.inc()
        assert await values_of(application) == {"orders_total": count}
        database["rows"] = 7
        assert await values_of(application) == {"rows": 7, "orders_total": count}
    [record] = caplog.records
    assert "Gauge(rows) has failed" in record.getMessage()
    assert record.exc_info[0] is KeyError


async def test_a_failed_metric_repeats_only_its_summed_values_until_it_is_unregistered(registry):
    latency = Metric("latency", "", "summary")
    latency.add_sample("latency_count", {}, 4)
    latency.add_sample("latency", {"quantile": "0.5"}, 0.25)
    results = [[latency]]

    class Once(Summary):
        def collect(self):
            return results.pop()

    collector = Once("latency", "", registry=registry)
    application = app_metrics.AppMetrics()
    assert await values_of(application) == {"latency_count": 4, "latency": 0.25}
    assert await values_of(application) == {"latency_count": 4}
    registry.unregister(collector)
    assert await values_of(application) == {}


@pytest.mark.slow
async def test_a_gauge_that_hangs_takes_one_thread_and_returns_afterwards(registry, release, monkeypatch, caplog):
    monkeypatch.setattr(app_metrics, "COLLECT_TIMEOUT", 0.5)
    calls = []

    def rows():
        calls.append(None)
        release.wait()
        return 7

    Gauge("rows", "", registry=registry).set_function(rows)
    orders = Counter("orders", "", registry=registry)
    application = app_metrics.AppMetrics()
    for count in (1, 2, 3):
        orders.inc()
        assert await values_of(application) == {"orders_total": count}
    assert len(calls) == 1
    [record] = caplog.records
    assert "Gauge(rows) has not returned in time" in record.getMessage()
    release.set()
    with trio.fail_after(PATIENCE):
        while "rows" not in await values_of(application):
            pass


@pytest.mark.slow
async def test_a_slow_gauge_does_not_hide_another_that_has_recovered(registry, monkeypatch):
    monkeypatch.setattr(app_metrics, "COLLECT_TIMEOUT", 0.2)
    monkeypatch.setattr(app_metrics, "_SECOND_PASS_TIMEOUT", 0.2)
    answers = {"slow": threading.Event(), "recovers": threading.Event()}
    running = set()

    def ask(name):
        running.add(name)
        answers[name].wait(0.6)
        running.remove(name)
        return 1

    for name in answers:
        Gauge(name, "", registry=registry).set_function(lambda name=name: ask(name))
    application = app_metrics.AppMetrics()
    assert await values_of(application) == {}
    await until(lambda: not running)
    answers["recovers"].set()
    seen = {}
    for _ in answers:
        seen |= await values_of(application)
        await until(lambda: not running)
    assert seen == {"recovers": 1}


@pytest.mark.medium
async def test_a_scrape_waits_for_a_collector_that_a_cancelled_scrape_still_reads(registry, release):
    entered = threading.Event()
    calls = []

    def rows():
        calls.append(None)
        entered.set()
        release.wait()
        return len(calls)

    Gauge("rows", "", registry=registry).set_function(rows)
    application = app_metrics.AppMetrics()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(application.collect)
        await trio.to_thread.run_sync(entered.wait)
        nursery.cancel_scope.cancel()
    threading.Timer(0.05, release.set).start()
    assert await values_of(application) == {"rows": 2}


async def test_a_healthy_registry_gives_the_same_metrics_as_its_own_collect():
    class Filtered(CollectorRegistry):
        def collect(self):
            return (metric for metric in super().collect() if metric.name != "hidden")

    for kind in (CollectorRegistry, Filtered):
        registry = kind(target_info={"site": "a"})
        Gauge("hidden", "", registry=registry)
        Counter("orders", "", registry=registry)
        assert await app_metrics.RegistryReader().collect_in_thread(registry) == list(registry.collect())


@pytest.mark.slow
async def test_serve_metrics_leaves_out_a_failing_gauge_of_its_registry(registry):
    Gauge("db_rows", "", registry=registry).set_function(lambda: 1 / 0)
    Counter("orders", "", registry=registry).inc()
    async with rpcnet.Node("a", bind="127.0.0.1:0") as node, trio.open_nursery() as nursery:
        url = await nursery.start(functools.partial(serve_metrics, registry=registry), node, "127.0.0.1:0")
        assert await scrape(url) == {"orders_total": 1}
        nursery.cancel_scope.cancel()


async def test_the_error_of_a_required_collector_fails_the_scrape(registry):
    Gauge("rows", "", registry=registry).set_function(lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        app_metrics.RegistryReader().collect_here(registry, required=Gauge)


@needs_workers
@pytest.mark.slow
@pytest.mark.parametrize("state", ["raises", "null", pytest.param("hangs", marks=pytest.mark.release)])
async def test_the_sums_stay_exact_if_a_collector_is_missing_from_the_last_report_of_a_process(state):
    pool = rpcnet.ProcessPool("_failing_collectors_app:Outage", workers=1, max_calls=3, max_calls_jitter=0)
    async with serving(pool) as (node, _), trio.open_nursery() as nursery:
        url = await nursery.start(serve_metrics, node, "127.0.0.1:0")
        shop = node.stub(Outage)
        first = await shop.order("up")
        assert await scrape(url) == {"db_queries_total": 1, "db_rows": 7, "orders_total": 1}

        await shop.order(state)
        if state == "hangs":
            await scrape(url)  # The process answers only after the node has stopped waiting.
        still_reported = {"db_queries_total": 1} if state == "null" else {}
        assert await scrape(url) == {**still_reported, "orders_total": 2}

        assert await shop.order(state) == first  # This call makes the process due for recycling.
        await until(lambda: states(node) == ["ready"] and node.statistics().processes[0].pid != first)
        await shop.order("up")
        while (values := await scrape(url))["orders_total"] < 4:  # The first process may still be exiting.
            assert values["db_queries_total"] == 1
        assert values == {"db_queries_total": 1, "db_rows": 7, "orders_total": 4}
        nursery.cancel_scope.cancel()


@needs_workers
@pytest.mark.slow
async def test_the_counter_of_a_custom_collector_has_one_series_for_each_process():
    pool = rpcnet.ProcessPool("_failing_collectors_app:Outage", workers=2)
    async with serving(pool) as (node, _), trio.open_nursery() as nursery:
        url = await nursery.start(serve_metrics, node, "127.0.0.1:0")
        await until(lambda: states(node) == ["ready", "ready"])
        await node.stub(Outage).order("up")
        async with httpx.AsyncClient(timeout=PATIENCE, trust_env=False) as prometheus:
            page = (await prometheus.get(url)).text
        series = dict(re.findall(r'(?m)^db_queries_total\{pool="[^"]+",worker="(\d)"\} (\S+)', page))
        assert (sorted(series), sorted(series.values())) == (["0", "1"], ["0.0", "1.0"])
        for line in ("# TYPE db_queries_total counter", "orders_total 1.0"):
            assert line in page.splitlines()
        nursery.cancel_scope.cancel()
