"""The tests that `test_docs_grpc.py` runs in a separate process. They read the code under test from docs/grpc.md."""

import ast
import asyncio
import contextlib
import dataclasses
import functools
import re
from collections.abc import AsyncIterator, Iterator

import _proto_plus as plus
import betterproto
import grpc
import httpx
import pytest
from _examples import ROOT
from google.protobuf import descriptor_pb2, descriptor_pool

import rpcnet
import rpcnet.ext.asyncio
from _protobuf import store
from _stepping import PATIENCE, run_program
from rpcnet.ext.gateway import Gateway

Query = store.Query
PAGE = (ROOT / "docs" / "grpc.md").read_text(encoding="utf-8")
SHAPES = {"One": "unary_unary", "Download": "unary_stream", "Upload": "stream_unary", "Both": "stream_stream"}
FAIL, CRASH, HANG = -1, -2, -3
"""The ids of the queries that a handler does not simply answer."""


def block_with(text):
    (block,) = [block for block in re.findall(r"(?ms)^```py(?:thon)?\n(.*?)^```", PAGE) if text in block]
    return block


def defined(name):
    """Return a function that the page defines."""
    names = {}
    exec(block_with(f"def {name}("), names)
    return names[name]


def limits():
    """Return the settings of the page's node."""
    statements = ast.parse(block_with("LIMITS = ")).body
    (assignment,) = [statement for statement in statements if isinstance(statement, ast.Assign)]
    return eval(ast.unparse(assignment.value), {"rpcnet": rpcnet})


def in_asyncio(test):
    @functools.wraps(test)
    def run(*args, **kwargs):
        run_program(asyncio.wait_for(test(*args, **kwargs), 4 * PATIENCE))

    return run


@functools.cache
def descriptor(message):
    """Return the descriptor of a service with one method of each shape."""
    imported = message.DESCRIPTOR.file
    type_name = f".{message.DESCRIPTOR.full_name}"
    file = descriptor_pb2.FileDescriptorProto(
        name=f"{imported.package}_echo.proto", package=imported.package, dependency=[imported.name]
    )
    service = file.service.add(name="Echo")
    for name, shape in SHAPES.items():
        method = service.method.add(name=name, input_type=type_name, output_type=type_name)
        method.client_streaming = shape.startswith("stream")
        method.server_streaming = shape.endswith("stream")
    descriptor_pool.Default().Add(file)
    return descriptor_pool.Default().FindServiceByName(f"{imported.package}.Echo")


@rpcnet.service(asyncio=True)
class Echo:
    def __init__(self):
        self.time_remaining = None
        self.events = asyncio.Queue()

    async def _answer(self, request):
        self.time_remaining = rpcnet.current_call().time_remaining()
        if request.id == FAIL:
            raise rpcnet.NotFound("no such thing")
        if request.id == CRASH:
            raise RuntimeError("a secret")
        if request.id == HANG:
            self.events.put_nowait("hangs")
            try:
                await asyncio.Event().wait()
            finally:
                self.events.put_nowait("stopped")
        return request

    @rpcnet.rpc
    async def One(self, request: Query) -> Query:  # noqa: N802 - as in a .proto file
        return await self._answer(request)

    @rpcnet.rpc
    async def Download(self, request: Query) -> AsyncIterator[Query]:  # noqa: N802
        yield Query()
        yield await self._answer(request)

    @rpcnet.rpc
    async def Upload(self, requests: AsyncIterator[Query]) -> Query:  # noqa: N802
        total = 0
        outcome = "cut off"
        try:
            async for request in requests:
                total += (await self._answer(request)).id
                self.events.put_nowait("read")
            outcome = "complete"
        finally:
            self.events.put_nowait(outcome)
        return Query(id=total)

    @rpcnet.rpc
    async def Both(self, requests: AsyncIterator[Query]) -> AsyncIterator[Query]:  # noqa: N802
        async for request in requests:
            yield await self._answer(request)


@contextlib.asynccontextmanager
async def bridged(service, contract=Echo, message=Query, node_name=None):
    """Yield gRPC's callable for each method, by name. The bridge passes on objects of the class `message`."""
    described = descriptor(message)
    async with rpcnet.ext.asyncio.Node(services=[service], config=rpcnet.NodeConfig(rpc=limits())) as node:
        server = grpc.aio.server()
        defined("add_bridge")(server, described, node.stub(contract, node=node_name or node.name))
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        try:
            async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
                yield {
                    name: getattr(channel, shape)(
                        f"/{described.full_name}/{name}", Query.SerializeToString, Query.FromString
                    )
                    for name, shape in SHAPES.items()
                }
        finally:
            await server.stop(grace=None)


def start(methods, name, number, **options):
    """Start a call with one query."""
    query = Query(id=number)
    return methods[name]([query] if SHAPES[name].startswith("stream") else query, **options)


async def ids_from(call):
    if hasattr(call, "__aiter__"):
        return [response.id async for response in call]
    return [(await call).id]


@in_asyncio
async def test_every_shape_is_answered_and_sees_its_deadline():
    echo = Echo()
    async with bridged(echo) as methods:
        for name in SHAPES:
            expected = [0, 7] if name == "Download" else [7]
            assert await ids_from(start(methods, name, 7, timeout=3600)) == expected
            assert 3000 < echo.time_remaining < 3700
            assert await ids_from(start(methods, name, 7)) == expected
            assert echo.time_remaining is None
        assert await ids_from(methods["Upload"]([Query(id=number) for number in range(101)])) == [5050]
        assert await ids_from(methods["Both"]([])) == []

        conversation = methods["Both"]()
        for number in range(3):
            await conversation.write(Query(id=number))
            assert (await conversation.read()).id == number
        await conversation.done_writing()
        assert await conversation.code() is grpc.StatusCode.OK


@in_asyncio
async def test_every_shape_returns_its_status():
    async with bridged(Echo()) as methods:
        for name in SHAPES:
            with pytest.raises(grpc.RpcError) as failure:
                await ids_from(start(methods, name, FAIL))
            assert (failure.value.code(), failure.value.details()) == (grpc.StatusCode.NOT_FOUND, "no such thing")
            with pytest.raises(grpc.RpcError) as failure:
                await ids_from(start(methods, name, CRASH))
            assert failure.value.code() is grpc.StatusCode.INTERNAL
            assert "a secret" not in failure.value.details()


@in_asyncio
async def test_a_service_without_workers_is_unavailable():
    async with bridged(Echo(), node_name="gone") as methods:
        for name in SHAPES:
            with pytest.raises(grpc.RpcError) as failure:
                await ids_from(start(methods, name, 7))
            assert failure.value.code() is grpc.StatusCode.UNAVAILABLE
            assert "gone" not in failure.value.details()


@pytest.mark.parametrize("name", SHAPES)
@in_asyncio
async def test_a_cancellation_stops_the_handler_and_a_deadline_ends_the_call(name):
    echo = Echo()
    async with bridged(echo) as methods:
        call = start(methods, name, HANG)
        assert await echo.events.get() == "hangs"
        call.cancel()
        assert await echo.events.get() == "stopped"

        with pytest.raises(grpc.RpcError) as failure:
            await ids_from(start(methods, name, HANG, timeout=0.05))
        assert failure.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED


@in_asyncio
async def test_a_cancelled_upload_does_not_look_complete():
    echo = Echo()
    async with bridged(echo) as methods:
        for _ in range(150):  # Without a precaution in the bridge, a few percent do.
            call = methods["Upload"]()
            await call.write(Query(id=1))
            assert await echo.events.get() == "read"
            call.cancel()
            assert await echo.events.get() == "cut off"


@in_asyncio
async def test_calls_go_on_beside_more_open_streams_than_the_default_limit():
    count = rpcnet.RpcConfig().max_calls_per_connection + 50
    echo = Echo()
    async with bridged(echo) as methods:
        calls = []
        for _ in range(count):  # One at a time, because gRPC refuses calls if too many wait to be accepted.
            calls.append(start(methods, "Download", HANG))
            assert await echo.events.get() == "hangs"
        assert await ids_from(start(methods, "One", 7)) == [7]
        for call in calls:
            call.cancel()
        assert [await echo.events.get() for _ in calls] == ["stopped"] * count


def echo_of(message):
    """Return a service like `Echo` for another class of messages, with plain functions."""

    @rpcnet.service(name="Echo")
    class PlainEcho:
        @rpcnet.rpc
        def One(self, request: message) -> message:  # noqa: N802 - as in a .proto file
            assert type(request) is message
            return request

        @rpcnet.rpc
        def Download(self, request: message) -> Iterator[message]:  # noqa: N802
            yield request

        @rpcnet.rpc
        def Upload(self, requests: Iterator[message]) -> message:  # noqa: N802
            return list(requests)[-1]

        @rpcnet.rpc
        def Both(self, requests: Iterator[message]) -> Iterator[message]:  # noqa: N802
            yield from requests

    return PlainEcho


@contextlib.asynccontextmanager
async def stub_and_gateway(service):
    gateway = Gateway(["Echo"])
    async with (
        rpcnet.ext.asyncio.Node(services=[service()], bind="127.0.0.1:0") as node,
        gateway.serving(node.client),
        httpx.AsyncClient(transport=httpx.ASGITransport(gateway), base_url="http://localhost/Echo") as http,
    ):
        yield node.stub(service), http


async def check_bridge(service, message):
    async with bridged(service(), echo_of(message), message) as methods:
        for name in SHAPES:
            assert await ids_from(start(methods, name, 7)) == [7]


@in_asyncio
async def test_the_recipe_for_proto_plus():
    defined("register_proto_plus")(plus.Query)
    service = echo_of(plus.Query)
    async with stub_and_gateway(service) as (stub, http):
        answer = await stub.One(plus.Query(id=0))
        assert ("id" in answer, "older_than" in answer, "page" in answer) == (True, False, False)
        assert (await stub.Upload([plus.Query(page=plus.Page(size=3))])).page.size == 3
        assert (await http.post("One", json={"request": {"older_than": 5}})).json() == {"olderThan": 5}
        assert (await http.post("One", json={"request": {"colour": 5}})).status_code == 400
    await check_bridge(service, plus.Query.pb())


@in_asyncio
async def test_the_recipe_for_betterproto():
    @dataclasses.dataclass
    class Page(betterproto.Message):
        size: int = betterproto.int32_field(1)

    @dataclasses.dataclass
    class Delete(betterproto.Message):
        id: int = betterproto.int32_field(1, group="target")
        older_than: int = betterproto.int32_field(20, group="target")
        page: Page = betterproto.message_field(21)  # noqa: RUF009 - it returns a field

    defined("register_betterproto")(Delete)
    service = echo_of(Delete)
    async with stub_and_gateway(service) as (stub, http):
        answer = await stub.One(Delete(id=0))
        assert betterproto.which_one_of(answer, "target") == ("id", 0)
        assert not betterproto.serialized_on_wire(answer.page)
        assert (await stub.Upload([Delete(page=Page(size=3))])).page.size == 3
        assert (await http.post("One", json={"request": "CAc="})).json() == "CAc="
        assert (await http.post("One", json={"request": "/w=="})).status_code == 400
    await check_bridge(service, Query)
