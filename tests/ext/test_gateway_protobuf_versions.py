"""The gateway with classes of protobuf messages that are created at run time: several versions, and large services."""

import asyncio
import collections
import contextlib
import json
import threading
import time
from collections.abc import AsyncIterator, Iterator
from typing import Annotated

import pytest
import trio
from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory
from pydantic import AfterValidator, BaseModel, Field, field_validator
from test_gateway import client_of, in_asyncio, node_of, until

import rpcnet
from rpcnet._json import schemas
from rpcnet._types import protobuf_descriptors
from rpcnet.ext.gateway import Gateway

pytestmark = pytest.mark.medium


def class_of(file, name):
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName(f"{file.package}.{name}"))


def note_class(*fields, name="Note"):
    file = descriptor_pb2.FileDescriptorProto(name="notes.proto", package="notes", syntax="proto3")
    note = file.message_type.add(name=name)
    for number, field in enumerate(fields, 1):
        note.field.add(name=field, number=number, type="TYPE_STRING")
    return class_of(file, name)


def notes(label, *fields, version=1):
    note = note_class(*fields)

    @rpcnet.service(version=version)
    class Notes:
        @rpcnet.rpc
        async def put(self, request: note) -> str:
            return label

        @rpcnet.rpc(key="user")
        async def put_for(self, user: str, request: note) -> str:
            return label

    return Notes()


@contextlib.asynccontextmanager
async def served(*services):
    """Yield an HTTP client, once the gateway knows the descriptions of all services, each on a node of its own."""
    name = type(services[0]).__name__
    gateway = Gateway([name])
    async with contextlib.AsyncExitStack() as stack:
        seed = await stack.enter_async_context(node_of(services[0]))
        for service in services[1:]:
            await stack.enter_async_context(node_of(service, seeds=[seed.address]))
        await stack.enter_async_context(gateway.serving(seed.client))
        http = await stack.enter_async_context(client_of(gateway))
        await until(lambda: gateway.workers() == {name: len(services)})
        await http.get("/openapi.json")
        yield http


async def answers(http, request, *, until_seen=()):
    """Count the answers to at least 30 requests, and go on until each of some labels has answered."""
    counts = collections.Counter()
    while counts.total() < 30 or not counts.keys() >= set(until_seen):
        responses = await asyncio.gather(*[http.post("/Notes/put", json={"request": request}) for _ in range(6)])
        counts.update(response.json() if response.is_success else response.status_code for response in responses)
    return counts.keys()


@pytest.mark.slow
@pytest.mark.parametrize(("old_version", "new_version"), [(1, 2), (2, 1)])
@in_asyncio
async def test_a_field_goes_to_the_nodes_that_know_it_and_other_requests_go_to_all(old_version, new_version):
    old = notes("old", "text", "author", version=old_version)
    new = [notes(label, "text", "language", version=new_version) for label in ("a", "b")]
    async with served(old, *new) as http:
        assert await answers(http, {"language": "en"}, until_seen="ab") == {"a", "b"}
        assert await answers(http, {"author": "ann"}) == {"old"}
        assert await answers(http, {"text": "hi"}, until_seen=["old", "a", "b"]) == {"old", "a", "b"}
        assert await answers(http, {"colour": "red"}) == {400}


@in_asyncio
async def test_a_new_field_does_not_move_a_call_away_from_the_owner_of_its_key():
    async with served(notes("old", "text"), notes("new", "text", "language", version=2)) as http:
        owners = set()
        user = 0
        while len(owners) < 2:
            user += 1
            owner = (await http.post("/Notes/put_for", json={"user": str(user), "request": {}})).json()
            owners.add(owner)
            response = await http.post("/Notes/put_for", json={"user": str(user), "request": {"language": "en"}})
            assert response.status_code == (400 if owner == "old" else 200)


@in_asyncio
async def test_a_refusal_stands_if_the_workers_of_a_version_cannot_be_reached():
    gateway = Gateway(["Notes"])
    async with (
        node_of(notes("old", "text")) as old,
        node_of(notes("new", "text", "language", version=2), seeds=[old.address]) as new,
        gateway.serving(old.client),
        client_of(gateway) as http,
    ):
        await until(lambda: gateway.workers() == {"Notes": 2})
        await http.get("/openapi.json")
        await new.drain()  # The gateway only learns of that by gossip, and so still tries this node's version.
        assert (await http.post("/Notes/put", json={"request": {"colour": "red"}})).status_code == 400


@in_asyncio
async def test_a_handler_that_refuses_its_arguments_is_not_called_again():
    runs = []

    def strict(version):
        @rpcnet.service(version=version)
        class Notes:
            @rpcnet.rpc
            async def put(self) -> None:
                runs.append(version)
                raise rpcnet.InvalidArgument("a nested call was refused", never_ran=True)

        return Notes()

    async with served(strict(1), strict(2)) as http:
        assert (await http.post("/Notes/put", json={})).status_code == 400
    assert len(runs) == 1


@pytest.mark.parametrize("name", ["Table", "Series", "float32"])
@in_asyncio
async def test_a_class_without_a_module_works_whatever_its_name(name):
    note = note_class("text", name=name)
    default = note(text="default")
    assert note.__module__ is None

    @rpcnet.service
    class Notes:
        @rpcnet.rpc
        async def echo(
            self, request: Annotated[note, Field(description="a note", examples=[default])] = default
        ) -> note:
            return request

    async with node_of(Notes()) as node:
        assert (await node.stub(Notes).echo(note(text="hi"))).text == "hi"
    async with served(Notes()) as http:
        assert (await http.post("/Notes/echo", json={})).json() == {"text": "default"}
        assert f"Notes.notes.{name}" in (await http.get("/openapi.json")).json()["components"]["schemas"]


@pytest.fixture
def parsing_threads(monkeypatch):
    """The thread of each call of protobuf's parser for JSON."""
    threads = []
    parse = json_format.ParseDict

    def recording(*args, **kwargs):
        threads.append(threading.current_thread())
        return parse(*args, **kwargs)

    monkeypatch.setattr(json_format, "ParseDict", recording)
    return threads


@pytest.mark.parametrize("is_asyncio", [False, True])
@in_asyncio
async def test_only_long_json_of_messages_is_parsed_in_a_thread(is_asyncio, parsing_threads):
    note = note_class("text")
    validating_threads = []

    def record(text):
        validating_threads.append(threading.current_thread())
        return text

    checked = Annotated[str, AfterValidator(record)]

    class Letter(BaseModel):
        text: str

        @field_validator("text")
        @classmethod
        def _record(cls, text):
            return record(text)

    @rpcnet.service(asyncio=is_asyncio)
    class Notes:
        @rpcnet.rpc
        async def put(self, request: note) -> int:
            return len(request.text)

        @rpcnet.rpc
        def put_in_thread(self, request: list[note]) -> int:
            return len(request[0].text)

        @rpcnet.rpc
        async def post(self, request: Letter) -> int:
            return len(request.text)

        @rpcnet.rpc
        async def attach(self, letter: Letter, request: note | None = None) -> int:
            return len(letter.text)

        @rpcnet.rpc
        async def file(self, tenant: checked, request: note) -> int:
            return len(request.text)

        @rpcnet.rpc
        async def share(self, tenants: list[checked | None], request: note) -> int:
            return len(request.text)

    loop_thread = threading.current_thread()
    async with served(Notes()) as http:
        for size in (7_000, 9_000):
            request = {"text": "a" * size}
            assert (await http.post("/Notes/put", json={"request": request})).json() == size
            assert (await http.post("/Notes/put_in_thread", json={"request": [request]})).json() == size
            assert (await http.post("/Notes/post", json={"request": request})).json() == size
            assert (await http.post("/Notes/attach", json={"letter": request})).json() == size
        assert [thread is loop_thread for thread in parsing_threads] == [True, True, False, False]
        assert (await http.post("/Notes/file", json={"tenant": "a", "request": request})).json() == size
        assert (await http.post("/Notes/share", json={"tenants": ["a"], "request": request})).json() == size
        assert set(validating_threads) == {loop_thread}
        response = await http.post("/Notes/put", json={"request": {"colour": "a" * 9_000}})
        assert (response.status_code, "has no field named" in response.text) == (400, True)


@pytest.mark.parametrize("is_asyncio", [False, True])
@in_asyncio
async def test_only_long_lines_with_messages_are_parsed_in_a_thread(is_asyncio, parsing_threads):
    note = note_class("text")

    @rpcnet.service(asyncio=is_asyncio)
    class Notes:
        @rpcnet.rpc
        async def upload(self, requests: AsyncIterator[note]) -> list[int]:
            return [len(request.text) async for request in requests]

        @rpcnet.rpc
        def upload_in_thread(self, requests: Iterator[note]) -> list[int]:
            return [len(request.text) for request in requests]

    sizes = [9_000, 7_000, 9_000, 1]
    lines = "".join(json.dumps({"text": "a" * size}) + "\n" for size in sizes)
    headers = {"content-type": "application/x-ndjson"}
    async with served(Notes()) as http:
        for path in ("/Notes/upload", "/Notes/upload_in_thread"):
            parsing_threads.clear()
            assert (await http.post(path, content=lines, headers=headers)).json() == sizes
            assert [thread is threading.current_thread() for thread in parsing_threads] == [False, True, False, True]
            response = await http.post(path, content=lines + json.dumps({"colour": "a" * 9_000}), headers=headers)
            assert (response.status_code, "line 5" in response.text) == (400, True)


@pytest.mark.parametrize("is_asyncio", [False, True])
@in_asyncio
async def test_a_line_is_parsed_once_although_its_read_times_out(is_asyncio, parsing_threads, monkeypatch):
    note = note_class("text")
    parse = json_format.ParseDict
    monkeypatch.setattr(json_format, "ParseDict", lambda *args, **kwargs: time.sleep(0.1) or parse(*args, **kwargs))

    async def read_briefly(requests):
        if is_asyncio:
            with contextlib.suppress(TimeoutError):
                return await asyncio.wait_for(anext(requests), 0.02)
        else:
            with trio.move_on_after(0.02):
                return await anext(requests)

    @rpcnet.service(asyncio=is_asyncio)
    class Notes:
        @rpcnet.rpc(timeout=10)
        async def upload(self, requests: AsyncIterator[note]) -> list[int]:
            sizes = []
            with contextlib.suppress(StopAsyncIteration):
                while True:
                    if (request := await read_briefly(requests)) is not None:
                        sizes.append(len(request.text))
            return sizes

    sizes = [9_000, 9_001, 9_002]
    lines = "".join(json.dumps({"text": "a" * size}) + "\n" for size in sizes)
    headers = {"content-type": "application/x-ndjson"}
    async with served(Notes()) as http:
        assert (await http.post("/Notes/upload", content=lines, headers=headers)).json() == sizes
        assert len(parsing_threads) == 3
        response = await http.post("/Notes/upload", content=json.dumps({"colour": "a" * 9_000}), headers=headers)
        assert response.status_code == 400


def service_with_shared_messages(count):
    """Return a service whose methods each have a request of their own, around one chain of messages and an enum."""
    file = descriptor_pb2.FileDescriptorProto(name="api.proto", package="api", syntax="proto3")
    file.enum_type.add(name="Colour").value.add(name="RED", number=0)
    for index in range(count):
        link = file.message_type.add(name=f"Link{index}")
        link.field.add(name="next", number=1, type="TYPE_MESSAGE", type_name=f".api.Link{(index + 1) % count}")
        request = file.message_type.add(name=f"Request{index}")
        request.field.add(name="link", number=1, type="TYPE_MESSAGE", type_name=".api.Link0")
        request.field.add(name="colour", number=2, type="TYPE_ENUM", type_name=".api.Colour")
    declared = class_of(file, "Link0").DESCRIPTOR.file.message_types_by_name
    methods = {}
    for index in range(count):

        async def method(self, request): ...

        method.__annotations__ = {
            "request": message_factory.GetMessageClass(declared[f"Request{index}"]),
            "return": None,
        }
        methods[f"call{index}"] = rpcnet.rpc(method)
    return rpcnet.service(type("Api", (), methods))()


@in_asyncio
async def test_the_work_of_describing_grows_with_methods_plus_messages(monkeypatch):
    calls = collections.Counter()

    def count_calls(owner, name):
        function = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *args: calls.update([name]) or function(*args))

    count_calls(protobuf_descriptors._Describer, "_field")
    count_calls(schemas, "_renamed")  # It copies one part of a schema, in the node and in the gateway.
    async with served(service_with_shared_messages(40)) as http:
        assert calls["_field"] == 3 * 40
        assert calls["_renamed"] < 80 * 40
        named = (await http.get("/openapi.json")).json()["components"]["schemas"]
    assert named["Api.api.Request39"]["properties"] == {
        "link": schemas.reference("Api.api.Link0"),
        "colour": schemas.reference("Api.api.Colour"),
    }
    assert named["Api.api.Link39"]["properties"] == {"next": schemas.reference("Api.api.Link0")}


@in_asyncio
async def test_different_messages_with_one_name_keep_their_own_schemas():
    first = note_class("text")
    second = note_class("language")

    @rpcnet.service
    class Notes:
        @rpcnet.rpc
        async def a(self) -> first: ...

        @rpcnet.rpc
        async def b(self) -> second: ...

        @rpcnet.rpc
        async def c(self) -> second | None: ...

    async with served(Notes()) as http:
        document = (await http.get("/openapi.json")).json()
    named = document["components"]["schemas"]
    assert list(named["Notes.notes.Note"]["properties"]) == ["text"]
    assert list(named["Notes.notes.Note-2"]["properties"]) == ["language"]
    result = document["paths"]["/Notes/c"]["post"]["responses"]["200"]["content"]["application/json"]["schema"]
    assert schemas.reference("Notes.notes.Note-2") in result["anyOf"]
