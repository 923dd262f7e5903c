"""Protobuf messages in real processes: the commands, the last release, and what gets imported."""

import json
import re
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from _gateway_processes import ENVIRONMENT, client_of, posix

from _protobuf import GENERATED
from _stepping import PATIENCE
from rpcnet._core.schemas.compatibility import differences
from test_released_api import RELEASES, unpack_release

pytestmark = [pytest.mark.slow, posix]

HERE = Path(__file__).parent
WITHOUT_PROTOBUF = "import sys; sys.modules['google.protobuf'] = None"
COMMAND = "from rpcnet.__main__ import main; main()"


def environment_of(release):
    """Return the variables for a process of this version, or of the release in a directory."""
    paths = [release or HERE.parents[1], HERE, HERE.parent, GENERATED]
    engine = {"RPCNET_ENGINE": "aioquic"} if release else {}
    return ENVIRONMENT | {"PYTHONPATH": ":".join(map(str, paths))} | engine


def python(code, *words, release=None, text=None):
    command = [sys.executable, "-P", "-c", code, *words]
    return subprocess.run(
        command,
        env=environment_of(release),
        input=text,
        capture_output=True,
        text=True,
        timeout=4 * PATIENCE,
        check=False,
    )


def command(*words, **options):
    """Run a command that cannot import protobuf."""
    return python(f"{WITHOUT_PROTOBUF}\n{COMMAND}", *words, **options)


def printed(*words, **options):
    done = command(*words, **options)
    assert done.returncode == 0, done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()]


@contextmanager
def running(*words, release=None, prelude=""):
    arguments = [sys.executable, "-P", "-c", f"{prelude}\n{COMMAND}", *words, "--bind", "127.0.0.1:0"]
    with subprocess.Popen(arguments, env=environment_of(release), stdout=subprocess.PIPE, text=True) as process:
        try:
            while not (address := re.search(r"127\.0\.0\.1:[1-9]\d*", line := process.stdout.readline())):
                assert line, "the command has ended"
            yield address[0]
        finally:
            process.terminate()


@pytest.fixture(scope="module")
def node():
    with running("run", "_catalog_app:services", "--workers", "1", "--json") as address:
        yield address


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    directory = tmp_path_factory.mktemp("release")
    unpack_release(RELEASES[-1], directory)
    assert python("import rpcnet; print(rpcnet.__file__)", release=directory).stdout.startswith(str(directory))
    return directory


def test_rpcnet_call_reads_and_prints_canonical_json(node):
    def call(method, *words, **options):
        return printed("call", f"Catalog.{method}", *words, "--seed", node, **options)

    product = 'request={"display_name": "lamp", "price": {"units": 5}, "weight": 0.5}'
    assert call("echo", product) == [{"displayName": "lamp", "price": {"units": "5"}, "weight": 0.5}]
    assert call("year", "at=2030-01-02T03:04:05Z") == [2030]
    assert call("find", "--data", '[{"id": 3}, "desk"]') == [{"id": 3, "displayName": "desk"}]
    renamed = call("rename", 'like={"displayName": "a"}', text='{"id": 1}\n{}\n')
    assert renamed == [{"id": 1, "displayName": "a"}, {"displayName": "a"}]


def test_rpcnet_call_explains_errors(node):
    unknown = command("call", "Catalog.echo", 'request={"colour": 1}', "--seed", node)
    assert unknown.returncode == 2
    assert 'has no field named "colour"' in unknown.stderr
    declared = command("call", "Catalog.buy", 'product={"id": 1}', "--seed", node)
    assert declared.returncode == 73
    assert re.search(r'SoldOut\(product=\{"id": ?1\}\)', declared.stderr)
    as_file = command("call", "Catalog.rename", "like={}", "--input", __file__, "--seed", node)
    assert as_file.returncode == 2
    assert "stream of bytes" in as_file.stderr


def test_rpcnet_schema_shows_the_full_names(node):
    text = command("schema", "Catalog", "--seed", node).stdout
    assert "echo(request: store.Product) -> store.Product" in text
    assert "rename(products: stream of store.Product, like: store.Product) -> stream of store.Product" in text
    assert "  products: list[store.Product]" in text


@pytest.mark.parametrize("is_released", [False, True])
def test_a_gateway_without_protobuf_serves_messages_and_other_services(node, is_released, request):
    release = request.getfixturevalue("release") if is_released else None
    words = ("gateway", "--seed", node, "--expose", "Catalog", "--expose", "Greeter")
    with running(*words, release=release, prelude=WITHOUT_PROTOBUF) as address, client_of(f"http://{address}") as http:
        assert http.post("/Catalog/echo", json={"request": {"display_name": "a"}}).json() == {"displayName": "a"}
        lines = {"content-type": "application/x-ndjson"}
        stream = http.post("/Catalog/rename", params={"like": "{}"}, content='{"id": 1}', headers=lines)
        assert stream.is_success
        assert http.post("/Greeter/greet", json={"name": "Ann"}).json() == "Hello, Ann"
        assert "Catalog.store.Product" in http.get("/openapi.json").json()["components"]["schemas"]


MEMBER = """
import sys, trio, rpcnet
from store_pb2 import Product

rpcnet.register_type(Product, sent_as=bytes, encode=Product.SerializeToString, decode=Product.FromString)

@rpcnet.service
class Catalog:
    @rpcnet.rpc
    async def echo(self, request: Product) -> Product: ...

@rpcnet.service
class Greeter:
    @rpcnet.rpc
    async def greet(self, name: str) -> str: ...

async def main():
    async with rpcnet.Node(bind="127.0.0.1:0", seeds=[sys.argv[1]]) as node:
        print(await node.stub(Greeter).greet("Ann"), (await node.stub(Catalog).echo(Product(id=7))).id)

trio.run(main)
"""


def test_a_node_of_the_release_joins_and_calls_with_a_registered_class(node, release):
    done = python(MEMBER, node, release=release)
    assert done.stdout == "Hello, Ann 7\n", done.stderr


ACCEPTED_BEFORE = """
import dataclasses, json, typing, pydantic, rpcnet
from store_pb2 import Money, Product, Query
from rpcnet._clients.stubs import definition_of  # the release has it here too
from rpcnet._core.schemas.contracts import contract_of

rpcnet.register_type(Money, sent_as=bytes, encode=Money.SerializeToString, decode=Money.FromString)

@dataclasses.dataclass
class Unions:
    cached: Product = dataclasses.field(init=False, default_factory=Product)

class Written(pydantic.BaseModel, arbitrary_types_allowed=True):
    query: typing.Annotated[
        Query, pydantic.PlainSerializer(lambda query: query.id),
        pydantic.PlainValidator(lambda value: value if isinstance(value, Query) else Query(id=value)),
    ]

class Keys(typing.TypedDict, total=False):
    product: Product
    name: str

class Model(pydantic.BaseModel, arbitrary_types_allowed=True):
    product: Product | None = None
    name: str

@rpcnet.service
class Old:
    @rpcnet.rpc
    async def same(self, money: Money, unions: Unions, written: Written) -> None: ...

    @rpcnet.rpc
    async def wider(self, keys: Keys, model: Model) -> Model: ...

contract = contract_of(definition_of(Old))
codecs = contract.codecs(32, 1 << 20)
bodies = [
    codecs["same"].encode_arguments((Money(units=1), Unions(), Written(query=Query(id=3))), {}).hex(),
    codecs["wider"].encode_arguments(({"name": "a"}, Model(name="b")), {}).hex(),
]
print(json.dumps({"bodies": bodies, "hash": contract.hashes["same"], "descriptions": contract.descriptions}))
"""


def test_a_program_that_the_release_accepts_keeps_its_bytes_and_contracts(release):
    runs = [python(ACCEPTED_BEFORE, release=version) for version in (release, None)]
    assert [run.stderr for run in runs] == ["", ""]
    old, new = (json.loads(run.stdout) for run in runs)
    assert (new["bodies"], new["hash"]) == (old["bodies"], old["hash"])
    assert new["descriptions"]["same"] == old["descriptions"]["same"]
    wider = [old["descriptions"]["wider"], new["descriptions"]["wider"]]
    assert differences(*wider) == differences(*reversed(wider)) == []


SERVING = """
import asyncio, json, sys, httpx, rpcnet, rpcnet.ext.asyncio
from rpcnet.ext.gateway import Gateway

{service}

async def main():
    gateway = Gateway(["Echo"])
    async with (
        rpcnet.ext.asyncio.Node(bind="127.0.0.1:0", services=[Echo()]) as node,
        gateway.serving(node.client),
        httpx.AsyncClient(transport=httpx.ASGITransport(gateway), base_url="http://localhost") as http,
    ):
        (await http.post("/Echo/ping", json=dict())).raise_for_status()  # httpx imports modules for its first request
        before = set(sys.modules)
        (await http.post("/Echo/echo", json=dict(value={value}))).raise_for_status()
        (await http.get("/openapi.json")).raise_for_status()
        return sorted(set(sys.modules) - before)

at_start = [name for name in sys.modules if "protobuf" in name]
by_requests = asyncio.run(main())
later = [name for name in sys.modules if "protobuf" in name and name not in at_start]
print(json.dumps([at_start, by_requests + later]))
"""
ECHO = """
@rpcnet.service
class Echo:
    @rpcnet.rpc
    async def ping(self) -> None: ...

    @rpcnet.rpc
    async def echo(self, value: Value) -> Value:
        return value
"""


def imported_modules(annotation, value):
    """Return the modules about protobuf that a program has at its start, and the modules that it imports later."""
    done = python(SERVING.format(service=annotation + ECHO, value=value))
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_a_program_without_messages_never_imports_protobuf():
    assert imported_modules("Value = bytes | None", None) == [[], []]


def test_a_request_with_messages_imports_nothing():
    detail = {"@type": "type.googleapis.com/store.Product", "picture": "/wA=", "color": "RED"}
    value = {"at": "2030-01-02T03:04:05Z", "took": "1s", "detail": detail, "sources": {"1": {}}, "labels": {"a": 1}}
    at_start, later = imported_modules("from store_pb2 import Event as Value", value)
    assert "rpcnet._types.protobuf_messages" in at_start
    assert later == []


def test_rpcnet_run_takes_a_message_as_an_argument():
    code = """
from store_pb2 import Product
from rpcnet._json.app_arguments import converted_arguments
from rpcnet._services.application import ArgumentText
from rpcnet._util.hidden import Hidden

def make(product: Product): ...

print(converted_arguments("app:make", make, Hidden({"product": ArgumentText('{"id": 7}')})).reveal()["product"].id)
"""
    done = python(code)
    assert done.stdout == "7\n", done.stderr
