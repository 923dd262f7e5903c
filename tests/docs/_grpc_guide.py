"""The tests that `test_docs_grpc.py` runs in a separate process. They read the code under test from docs/grpc.md."""

import ast
import asyncio
import contextlib
import dataclasses
import functools
import re
import subprocess
import sys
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
from _ports import free_address
from _protobuf import run_protoc, store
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
        self.metadata = None
        self.events = asyncio.Queue()

    async def _answer(self, request):
        self.time_remaining = rpcnet.current_call().time_remaining()
        self.metadata = dict(rpcnet.current_call().metadata)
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
async def bridged(service, node_name=None, **options):
    """Yield gRPC's callable for each method, by name. The options are those of `add_bridge`."""
    described = descriptor(Query)
    async with rpcnet.ext.asyncio.Node(services=[service], config=rpcnet.NodeConfig(rpc=limits())) as node:
        server = grpc.aio.server()
        make_stub = functools.partial(node.stub, type(service), node=node_name or node.name)
        defined("add_bridge")(server, described, make_stub, **options)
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


@in_asyncio
async def test_only_the_listed_headers_are_forwarded_and_binary_values_as_base64():
    echo = Echo()
    sent = [("authorization", "Bearer a"), ("trace-bin", b"\xff\x00"), ("other-bin", b"\xff"), ("role", "admin")]
    async with bridged(echo, headers=["authorization", "trace-bin"]) as methods:
        for name in SHAPES:
            await ids_from(start(methods, name, 7, metadata=sent))
            assert echo.metadata == {"authorization": "Bearer a", "trace-bin": "/wA="}
            await ids_from(start(methods, name, 7))
            assert echo.metadata == {}


@in_asyncio
async def test_a_method_that_the_class_omits_is_unimplemented():
    @rpcnet.service
    class Partial:
        @rpcnet.rpc
        def One(self, request: Query) -> Query:  # noqa: N802 - as in a .proto file
            return request

        def Download(self, request):  # noqa: N802
            """A method without the decorator counts as omitted."""

    async with bridged(Partial()) as methods:
        assert await ids_from(start(methods, "One", 7)) == [7]
        for name in ("Download", "Upload", "Both"):
            with pytest.raises(grpc.RpcError) as failure:
                await ids_from(methods[name]([] if SHAPES[name].startswith("stream") else Query()))
            assert failure.value.code() is grpc.StatusCode.UNIMPLEMENTED


@in_asyncio
async def test_the_limit_of_the_node_also_refuses_a_response():
    @rpcnet.service
    class Files:
        @rpcnet.rpc
        def read(self, size: int) -> bytes:
            return bytes(size)

    async with (
        rpcnet.ext.asyncio.Server(services=[Files()], bind="127.0.0.1:0", config=limits()) as server,
        rpcnet.ext.asyncio.connect(server.address) as connection,
    ):
        assert len(await connection.stub(Files).read(4_000_000)) == 4_000_000
        with pytest.raises(rpcnet.ResourceExhausted):
            await connection.stub(Files).read(4_200_000)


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


async def check_bridge(service, parse, serialize):
    async with bridged(service(), codec=lambda _: (parse, serialize)) as methods:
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
    await check_bridge(service, plus.Query.deserialize, plus.Query.serialize)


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
    await check_bridge(service, Delete.FromString, bytes)


SHOP_PROTO = """
syntax = "proto3";
package shop;
import "google/protobuf/empty.proto";

service Checkout {
  rpc Quote(Item) returns (Item);
  rpc Watch(google.protobuf.Empty) returns (stream Item);
}
message Item { string sku = 1; }
"""
SHOP_TYPES = """
import proto

__protobuf__ = proto.module(package="shop", manifest={"Item"})

class Item(proto.Message):
    sku = proto.Field(proto.STRING, number=1)
"""
CHECKOUT = """
import asyncio
from collections.abc import AsyncIterator
from google.protobuf.empty_pb2 import Empty

@rpcnet.service(asyncio=True)
class Checkout:
    @rpcnet.rpc
    async def Quote(self, request: Item) -> Item:
        return Item(sku=request.sku + rpcnet.current_call().metadata["authorization"])

    @rpcnet.rpc
    async def Watch(self, request: Empty) -> AsyncIterator[Item]:
        yield Item(sku="open")
        while not rpcnet.current_call().draining.is_set():
            await asyncio.sleep(0.01)
        yield Item(sku="closed")
"""


def write_shop(directory, library, address):
    """Write the page's server and its modules, for the message classes of "protoc" or of "proto-plus"."""
    (directory / "shop.proto").write_text(SHOP_PROTO)
    run_protoc(directory, directory, "--include_imports", f"--descriptor_set_out={directory / 'shop.binpb'}")
    program = block_with("# serve_checkout.py").replace("127.0.0.1:7946", "127.0.0.1:0")
    program = program.replace("127.0.0.1:50052", address)
    imports = "import rpcnet\nfrom shop_pb2 import Item\n"
    if library == "proto-plus":
        (directory / "shop_types.py").write_text(SHOP_TYPES)
        (directory / "recipe.py").write_text(block_with("def proto_plus_codec("))
        imports = block_with("def register_proto_plus(") + "from shop_types import Item\nregister_proto_plus(Item)\n"
        program = program.replace("import shop_pb2", "import recipe")
        program = program.replace('shop_pb2.DESCRIPTOR.services_by_name["Checkout"]', "recipe.service")
        program = program.replace("headers=", "codec=recipe.proto_plus_codec, headers=")
    (directory / "checkout.py").write_text(imports + CHECKOUT)
    (directory / "grpc_bridge.py").write_text(block_with("# grpc_bridge.py"))
    (directory / "serve_checkout.py").write_text(program)


def item(sku):
    """Return a serialized `Item`."""
    return bytes([0x0A, len(sku)]) + sku.encode()


@pytest.mark.skipif(sys.platform == "win32", reason="needs signals")
@pytest.mark.parametrize("library", ["protoc", "proto-plus"])
def test_the_program_forwards_authorization_and_its_stop_ends_an_endless_stream(library, tmp_path):
    address = free_address()
    write_shop(tmp_path, library, address)
    command = [sys.executable, "serve_checkout.py"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout.readline() == "the checkout is ready\n"
            with grpc.insecure_channel(address) as channel:
                quote = channel.unary_unary("/shop.Checkout/Quote")
                assert quote(item("tea"), metadata=[("authorization", "!")], timeout=PATIENCE) == item("tea!")
                stream = channel.unary_stream("/shop.Checkout/Watch")(b"", timeout=PATIENCE)
                assert next(stream) == item("open")
                server.terminate()
                assert list(stream) == [item("closed")]  # At the end of the grace period, it would fail instead.
            assert server.wait(PATIENCE) == 0
        finally:
            server.kill()
