"""Traces of calls, read from the exporter of the OpenTelemetry SDK."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, suppress

import pytest
import trio
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

import rpcnet
from rpcnet.ext.opentelemetry import RpcNetInstrumentor, Tracing
from rpcnet.testing import SimulatedCluster, run

pytestmark = pytest.mark.quick


class Seen:
    """The spans of one run."""

    def __init__(self) -> None:
        self._exporter = InMemorySpanExporter()
        self.provider = TracerProvider()
        self.provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.tracing = Tracing(self.provider)

    def of(self, kind: SpanKind, method: str) -> list[ReadableSpan]:
        """Return the spans of a method in order of their start."""
        spans = [span for span in self._exporter.get_finished_spans() if (span.kind, span.name) == (kind, method)]
        return sorted(spans, key=lambda span: span.start_time or 0)

    def one(self, kind: SpanKind, method: str) -> ReadableSpan:
        [span] = self.of(kind, method)
        return span


def id_of(span: ReadableSpan) -> int:
    assert span.context is not None
    return int(span.context.span_id)


def parent_of(span: ReadableSpan) -> int | None:
    return None if span.parent is None else span.parent.span_id


def said(span: ReadableSpan, *names: str) -> tuple[object, ...]:
    attributes = span.attributes or {}
    return tuple(attributes.get(name) for name in names)


@pytest.fixture
def seen() -> Iterator[Seen]:
    found = Seen()
    yield found
    found.provider.shutdown()


@rpcnet.service(name="front")
class Front:
    """Calls every kind of method of the back end."""

    @rpcnet.rpc
    async def one(self, word: str) -> str:
        return await rpcnet.current_call().node.stub(Back).one(word)

    @rpcnet.rpc
    async def results(self, word: str) -> AsyncIterator[str]:
        async with rpcnet.current_call().node.stub(Back).results(word) as values:
            async for value in values:
                yield value

    @rpcnet.rpc
    async def requests(self, words: AsyncIterator[str]) -> str:
        return await rpcnet.current_call().node.stub(Back).requests(words)

    @rpcnet.rpc
    async def both(self, words: AsyncIterator[str]) -> AsyncIterator[str]:
        async with rpcnet.current_call().node.stub(Back).both(words) as values:
            async for value in values:
                yield value


@rpcnet.service(name="back")
class Back:
    def __init__(self, provider: TracerProvider) -> None:
        self._tracer = trace.get_tracer("back", tracer_provider=provider)

    def _say(self, word: str) -> str:
        tenant = baggage.get_baggage("tenant")
        with self._tracer.start_as_current_span("say", attributes={"tenant": tenant} if tenant else {}):
            return word.upper()

    @rpcnet.rpc
    async def one(self, word: str) -> str:
        if word == "fail":
            raise KeyError(word)
        if word == "nothing":
            raise rpcnet.NotFound("there is no such word")
        await trio.sleep(0.001)
        return self._say(word)

    @rpcnet.rpc
    async def results(self, word: str) -> AsyncIterator[str]:
        yield self._say(word)

    @rpcnet.rpc
    async def requests(self, words: AsyncIterator[str]) -> str:
        return " ".join([self._say(word) async for word in words])

    @rpcnet.rpc
    async def both(self, words: AsyncIterator[str]) -> AsyncIterator[str]:
        async for word in words:
            yield self._say(word)


async def words() -> AsyncIterator[str]:
    yield "a"


async def only(stream: AbstractAsyncContextManager[AsyncIterator[str]]) -> str:
    async with stream as values:
        [value] = [value async for value in values]
        return value


SHAPES: dict[str, Callable[[Front], Awaitable[str]]] = {
    "one": lambda stub: stub.one("a"),
    "results": lambda stub: only(stub.results("a")),
    "requests": lambda stub: stub.requests(words()),
    "both": lambda stub: only(stub.both(words())),
}


def through_three_nodes(seen: Seen, scenario: Callable[[rpcnet.Node], Awaitable[None]]) -> None:
    async def main(cluster: SimulatedCluster) -> None:
        def node(name: str, service: object = None, *seeds: str) -> rpcnet.Node:
            return rpcnet.Node(
                name,
                services=[service] if service else [],
                seeds=seeds,
                middleware=[seen.tracing],
                client_middleware=[seen.tracing],
                security=cluster.security,
            )

        async with (
            node("back", Back(seen.provider)) as back,
            node("front", Front(), back.address) as front,
            node("caller", None, back.address) as caller,
        ):
            await caller.registry.wait_for(3)
            await front.registry.wait_for(3)
            await scenario(caller)
            await trio.sleep(1)

    run(main)


@pytest.mark.medium
@pytest.mark.parametrize("shape", SHAPES)
def test_a_call_through_three_nodes_is_one_trace(seen: Seen, shape: str) -> None:
    async def scenario(caller: rpcnet.Node) -> None:
        assert await SHAPES[shape](caller.stub(Front)) == "A"

    through_three_nodes(seen, scenario)
    spans = [seen.one(kind, f"{service}/{shape}") for service in ("front", "back") for kind in ENDS]
    spans.append(seen.one(SpanKind.INTERNAL, "say"))
    assert [parent_of(span) for span in spans] == [None, *map(id_of, spans[:-1])]
    assert len({span.context.trace_id for span in spans if span.context}) == 1
    for span, service in zip(spans, ("front", "front", "back", "back"), strict=False):
        known = said(span, "rpc.system.name", "rpc.method", "rpc.status_code")
        assert known == ("rpcnet", f"{service}/{shape}", "OK")
        assert span.status.status_code is StatusCode.UNSET
    assert said(spans[0], "rpcnet.peer") == ("front",)
    assert said(spans[1], "rpcnet.node", "rpcnet.peer") == ("front", "caller")
    assert all(said(span, "server.address", "server.port") != (None, None) for span in spans[0:4:2])


ENDS = (SpanKind.CLIENT, SpanKind.SERVER)


def test_an_error_marks_the_server_span_only_if_the_server_caused_it(seen: Seen) -> None:
    async def scenario(caller: rpcnet.Node) -> None:
        stub = caller.stub(Back)
        with pytest.raises(rpcnet.NotFound):
            await stub.one("nothing")
        with pytest.raises(rpcnet.Internal):
            await stub.one("fail")
        with trio.move_on_after(0.0005):
            await stub.one("late")

    through_three_nodes(seen, scenario)
    clients, servers = (seen.of(kind, "back/one") for kind in ENDS)
    for spans in (clients, servers):
        assert [said(span, "rpc.status_code") for span in spans[:2]] == [("NOT_FOUND",), ("INTERNAL",)]
    assert said(clients[2], "rpc.status_code") == ("DEADLINE_EXCEEDED",)
    assert [span.status.status_code for span in clients] == [StatusCode.ERROR] * 3
    assert [span.status.status_code for span in servers[:2]] == [StatusCode.UNSET, StatusCode.ERROR]
    assert said(servers[1], "error.type") == said(clients[1], "error.type") == ("INTERNAL",)
    assert servers[1].status.description == "KeyError: 'fail'"
    assert said(clients[1], "rpcnet.call_id") != (None,)


@pytest.mark.medium
@pytest.mark.parametrize("shape", SHAPES)
def test_baggage_of_the_caller_reaches_every_handler_of_its_call_only(seen: Seen, shape: str) -> None:
    async def scenario(caller: rpcnet.Node) -> None:
        token = context.attach(baggage.set_baggage("tenant", "acme"))
        try:
            assert await SHAPES[shape](caller.stub(Front)) == "A"
        finally:
            context.detach(token)
        await SHAPES[shape](caller.stub(Front))

    through_three_nodes(seen, scenario)
    assert [said(span, "tenant") for span in seen.of(SpanKind.INTERNAL, "say")] == [("acme",), (None,)]


@rpcnet.service(name="lazy")
class Lazy:
    """Answers the third call; the first two are rejected or are slow."""

    def __init__(self, *, hangs: bool) -> None:
        self._calls, self._hangs = 0, hangs

    @rpcnet.rpc(idempotent=True)
    async def work(self) -> str:
        self._calls += 1
        if self._calls == 3:
            return "done"
        if self._hangs:
            await trio.sleep(60)
        raise rpcnet.Unavailable("not here")


@pytest.mark.medium
@pytest.mark.parametrize("hangs", [False, True])
def test_retries_have_spans_that_link_to_the_previous_attempt(seen: Seen, hangs: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        lazy = Lazy(hangs=hangs)

        def node(name: str, *seeds: str) -> rpcnet.Node:
            return rpcnet.Node(name, services=[lazy], seeds=seeds, middleware=[seen.tracing], security=cluster.security)

        async with (
            node("n0") as n0,
            node("n1", n0.address),
            node("n2", n0.address),
            rpcnet.Node("caller", seeds=[n0.address], security=cluster.security) as caller,
        ):
            await caller.registry.wait_for(4)
            hedge = rpcnet.HedgePolicy(delay=0.1, max_hedges=2) if hangs else None
            client = rpcnet.ClusterClient(caller, balancing=rpcnet.RoundRobin(), hedge=hedge, middleware=[seen.tracing])
            assert await client.stub(Lazy).work() == "done"
            await trio.sleep(1)

    run(scenario)
    call, *others = seen.of(SpanKind.CLIENT, "lazy/work")
    assert [said(span, "rpcnet.attempt", "rpcnet.hedged") for span in others] == [(2, hangs), (3, hangs)]
    assert [parent_of(span) for span in others] == [id_of(call)] * 2
    assert [span.links[0].context.span_id for span in others] == [id_of(call), id_of(others[0])]
    servers = seen.of(SpanKind.SERVER, "lazy/work")
    assert [parent_of(span) for span in servers] == [id_of(call), *map(id_of, others)]
    first_ends = "CANCELLED" if hangs else "UNAVAILABLE"
    statuses = [said(span, "rpc.status_code")[0] for span in (call, *others)]
    assert statuses == ["OK", first_ends, "OK"]


def test_without_a_provider_calls_work_and_no_context_is_sent() -> None:
    metadata = list[dict[str, str]]()

    @rpcnet.service
    class Asked:
        @rpcnet.rpc
        async def ask(self) -> str:
            metadata.append(dict(rpcnet.current_call().metadata))
            return "yes"

    async def scenario(cluster: SimulatedCluster) -> None:
        tracing = Tracing()
        node = rpcnet.Node(
            "a", services=[Asked()], middleware=[tracing], client_middleware=[tracing], security=cluster.security
        )
        async with node:
            assert await node.stub(Asked).ask() == "yes"

    run(scenario)
    assert metadata == [{}]


@rpcnet.service(name="model")
class Model:
    @rpcnet.rpc
    @rpcnet.batched(max_size=2, max_wait=60)
    async def guess(self, word: list[str]) -> list[str]:
        return [await rpcnet.current_node().stub(Back).one(word[0])] * len(word)


@pytest.mark.parametrize(("word", "status"), [("tea", StatusCode.UNSET), ("fail", StatusCode.ERROR)])
async def test_a_batch_has_a_span_with_links_and_no_baggage(simulated_cluster, seen: Seen, word, status) -> None:
    async def call(tenant: str) -> None:
        context.attach(baggage.set_baggage("tenant", tenant))
        with suppress(rpcnet.Internal):
            await node.stub(Model).guess(word)

    layers = {"middleware": [seen.tracing], "client_middleware": [seen.tracing]}
    node = rpcnet.Node("a", services=[Model(), Back(seen.provider)], security=simulated_cluster.security, **layers)
    async with node, trio.open_nursery() as nursery:
        nursery.start_soon(call, "first")
        nursery.start_soon(call, "second")
    batch, calls = seen.one(SpanKind.INTERNAL, "model/guess batch"), seen.of(SpanKind.SERVER, "model/guess")
    assert (batch.parent, batch.status.status_code, *said(batch, "rpcnet.batch.size")) == (None, status, 2)
    assert {link.context.span_id for link in batch.links} == set(map(id_of, calls))
    assert [link.context.span_id for each in calls for link in each.links] == [id_of(batch)] * 2
    assert parent_of(seen.one(SpanKind.CLIENT, "back/one")) == id_of(batch)
    if word == "tea":
        assert said(seen.one(SpanKind.INTERNAL, "say"), "tenant") == (None,)


@pytest.mark.medium
@pytest.mark.parametrize("is_explicit", [False, True])
async def test_the_instrumentor_traces_each_call_once_until_it_is_removed(simulated_cluster, seen: Seen, is_explicit):
    layers = {"middleware": [seen.tracing], "client_middleware": [seen.tracing]} if is_explicit else {}

    async def call(name: str, **layers) -> None:
        async with rpcnet.Node(
            name, services=[Back(seen.provider)], security=simulated_cluster.security, **layers
        ) as node:
            await node.stub(Back).one("tea")

    RpcNetInstrumentor().instrument(tracer_provider=seen.provider, skip_dep_check=True)
    try:
        await call("traced", **layers)
    finally:
        RpcNetInstrumentor().uninstrument()
    await call("untraced")
    assert parent_of(seen.one(SpanKind.SERVER, "back/one")) == id_of(seen.one(SpanKind.CLIENT, "back/one"))
