"""``rpcnet gateway`` in a process of its own, with clients and tools that others have written."""

from __future__ import annotations

import hashlib
import json
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

import attrs
import httpx
import pytest
from _counted_orders import Orders
from _gateway_processes import (
    AUTHORIZATION,
    ENVIRONMENT,
    client_of,
    connect,
    gateway,
    https_settings,
    is_closed,
    needs_module,
    needs_program,
    posix,
    run,
    slow,
    started,
    store_node,
    wait_for_history,
)
from _store import BLOCK
from click.testing import CliRunner

import rpcnet
from _stepping import PATIENCE
from rpcnet.cli.app import app
from rpcnet.cli.gateway import _Options
from rpcnet.ext import sync
from rpcnet.ext.gateway import GatewayLimits


@pytest.fixture(scope="module")
def node() -> Iterator[str]:
    with store_node() as (_, address):
        yield address


@pytest.fixture(scope="module")
def url(node) -> Iterator[str]:
    with gateway(node) as (_, url):
        yield url


@slow
@needs_program("curl")
def test_curl(url):
    def curl(path, *options, kind="json", **more):
        return run(
            "curl", "-sS", "-H", AUTHORIZATION, "-H", f"Content-Type: application/{kind}", url + path, *options, **more
        )

    assert curl("/Types/vector", "-d", '{"values": [1, 0.5]}').stdout == b"[1.0,0.5]"
    assert (
        curl("/Store/news", "-d", '{"count": 1, "then": "end"}').stdout.replace(b":\n\n", b"")
        == b"data: 0\n\nevent: end\ndata: {}\n\n"
    )
    data = curl("/Store/download", "-d", '{"count": 40}').stdout
    assert len(data) == 40 * BLOCK
    stored = curl("/Store/upload?name=a", "-X", "POST", "-T", "-", kind="octet-stream", input=data)
    assert json.loads(stored.stdout) == ["a", "None", hashlib.sha256(data).hexdigest()]
    assert b"limit of 1048576 bytes" in curl("/Types/order", "--data-binary", "@-", input=data).stdout
    assert curl("/Store/download", "-d", '{"count": 1, "then": "fail"}').returncode == 18  # a partial file
    assert b"unauthenticated" in run("curl", "-s", f"{url}/openapi.json").stdout


CONNECT = """
import json, os, sys
from connectrpc.client import ConnectClientSync
from connectrpc.codec import proto_json_codec
from connectrpc.errors import ConnectError
from connectrpc.method import IdempotencyLevel, MethodInfo, StreamType
from protobuf.wkt import Struct, Value

def call(service, name, /, **arguments):
    method = MethodInfo(
        name=name, service_name=service, input=Struct, output=Value,
        idempotency_level=IdempotencyLevel.UNKNOWN, stream_type=StreamType.UNARY,
    )
    headers = {"authorization": "Bearer " + os.environ["RPCNET_GATEWAY_TOKEN"]}
    try:
        request = Struct.from_json(json.dumps(arguments))
        return json.loads(client.execute_unary(request=request, method=method, headers=headers).to_json())
    except ConnectError as error:
        return [error.code.value, error.message, *(detail.type_name for detail in error.details)]

with ConnectClientSync(sys.argv[1], codec=proto_json_codec(), timeout_ms=50_000) as client:
    print(json.dumps([
        call("Types", "customer", name="Ann"),
        call("Types", "order", item={"name": "tea", "count": 11}),
        call("Store", "fail", status="NOT_FOUND"),
        call("Store", "missing")[0],
        call("Store", "about")["seconds"] < 51,
    ]))
"""


@slow
@needs_module("connectrpc")
def test_the_official_connect_client(url):
    done = run(sys.executable, "-c", CONNECT, url)
    assert done.returncode == 0, done.stderr.decode()
    assert json.loads(done.stdout) == [
        {"name": "Ann", "country": "FR"},
        ["failed_precondition", "SoldOut(left=10)", "Types.SoldOut"],
        ["not_found", "about 10.1.2.3"],
        "unimplemented",
        True,
    ]


@slow
@needs_module("openapi_spec_validator")
def test_the_document_is_valid_openapi(url, tmp_path):
    with client_of(url) as http:
        (tmp_path / "openapi.json").write_bytes(http.get("/openapi.json").raise_for_status().content)
    done = run(sys.executable, "-m", "openapi_spec_validator", "--schema", "3.1", str(tmp_path / "openapi.json"))
    assert done.returncode == 0, done.stdout.decode()


@pytest.mark.release
@slow
@pytest.mark.untraced
@needs_module("schemathesis")
def test_schemathesis_finds_no_error_and_no_response_outside_the_document(url, tmp_path):
    checks = ["not_a_server_error", "ignored_auth", "unsupported_method"]
    checks += [f"{part}_conformance" for part in ("status_code", "content_type", "response_schema")]
    options = ["--seed=1", "--max-examples=15", "--phases=fuzzing", "--suppress-health-check=all"]
    options += ["--include-tag=Types", f"--checks={','.join(checks)}", "--header", AUTHORIZATION]
    options += ["--header", "Connect-Timeout-Ms: 60000"]  # a generated one may pass, and rightly cause a 504
    program = "from schemathesis.cli import schemathesis; schemathesis()"
    done = run(sys.executable, "-c", program, "run", f"{url}/openapi.json", *options, cwd=tmp_path)
    assert done.returncode == 0, done.stdout.decode() + done.stderr.decode()


@slow
@posix
@pytest.mark.parametrize(
    ("number", "is_busy", "code"), [("SIGTERM", False, 0), ("SIGINT", False, 130), ("SIGTERM", True, 1)]
)
def test_a_signal_ends_it_after_the_drain_timeout_at_the_latest(node, url, number, is_busy, code):
    body = {"count": 1, "then": "wait" if is_busy else "end"}
    with (
        gateway(node, "--drain-timeout", "1") as (process, own),
        client_of(own) as http,
        http.stream("POST", "/Store/news", json=body) as response,
    ):
        lines = response.iter_lines()
        assert "data: 0" in lines
        if is_busy:
            wait_for_history(url, "waiting")
        else:
            assert "event: end" in lines
        process.send_signal(getattr(signal, number))
        assert process.wait(PATIENCE) == code
    if is_busy:
        wait_for_history(url, "cancelled")


LOADING = """
import sys, rpcnet, trio

@rpcnet.service
class Model:
    async def __aenter__(self):
        print(node.address, flush=True)
        await trio.to_thread.run_sync(sys.stdin.readline)

    async def __aexit__(self, *error): ...

    @rpcnet.rpc
    async def embed(self) -> int:
        return 7

async def main():
    async with node:
        await trio.to_thread.run_sync(sys.stdin.read)

node = rpcnet.Node(bind="127.0.0.1:0", services=[Model()])
trio.run(main)
"""
QUICK_ATTEMPTS = """
import functools, rpcnet.ext.asyncio as aio, rpcnet
aio.connect_cluster = functools.partial(aio.connect_cluster, config=rpcnet.RpcConfig(connect_timeout=1))
"""


@contextmanager
def waiting_gateway(seed: str, *services: str, prelude: str = "") -> Iterator[tuple[subprocess.Popen[str], str, str]]:
    """Yield the process, its URL and the first thing that it waits for. Its errors are joined with its output."""
    options = ("--seed", seed, "--bind", "127.0.0.1:0", *(f"--expose={service}" for service in services))
    with started("gateway", *options, prelude=prelude, stderr=subprocess.STDOUT) as (process, line):
        yield process, *line.rstrip().split(" waits: ")


def probes(url: str) -> list[int]:
    with httpx.Client(base_url=url, headers={"host": "pod.example"}, timeout=PATIENCE, trust_env=False) as http:
        return [http.get(path).status_code for path in ("/livez", "/readyz")]


@pytest.mark.release
@slow
def test_it_is_live_but_not_ready_while_the_node_loads_its_service():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", LOADING], env=ENVIRONMENT, text=True, **pipes) as loading:
        seed = loading.stdout.readline().strip()
        with waiting_gateway(seed, "Model", prelude=QUICK_ATTEMPTS) as (process, url, reason), client_of(url) as http:
            assert seed in reason
            assert probes(url) == [200, 503]
            assert http.post("/Model/embed", json={}).status_code == 503
            assert http.post("/livez").status_code == 404
            print(file=loading.stdin, flush=True)
            assert f"{url} offers Model\n" in process.stdout
            assert probes(url) == [200, 200]
            assert http.post("/Model/embed", json={}).json() == 7


@slow
@pytest.mark.parametrize(("services", "readiness"), [(["Missing"], 503), (["Missing", "Store"], 200)])
def test_it_names_the_services_without_a_worker_and_is_ready_if_another_has_one(node, services, readiness):
    with waiting_gateway(node, *services) as (_, url, reason):
        assert reason == "no worker offers Missing"
        assert probes(url) == [200, readiness]


@slow
@posix
def test_a_signal_ends_it_while_it_waits_for_the_cluster():
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        with waiting_gateway(f"127.0.0.1:{silent.getsockname()[1]}", "Store", prelude=QUICK_ATTEMPTS) as (process, *_):
            process.terminate()
            assert (process.wait(PATIENCE), process.stdout.read()) == (0, "")


@slow
def test_an_address_for_metrics_that_is_taken_is_reported(node):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        options = ("--bind=127.0.0.1:0", f"--seed={node}", f"--metrics=127.0.0.1:{taken.getsockname()[1]}")
        done = run(sys.executable, "-m", "rpcnet", "gateway", "--expose=Store", *options)
    assert (done.returncode, b"--metrics = " in done.stderr, b"Traceback" in done.stderr) == (1, True, False)


@slow
def test_it_does_not_wait_if_a_seed_is_invalid():
    done = run(sys.executable, "-m", "rpcnet", "gateway", "--expose=Store", "--bind=127.0.0.1:0", "--seed=127.0.0.1:x")
    assert done.returncode == 2
    assert b"127.0.0.1:x" in done.stderr


@slow
def test_connections_without_progress_are_closed_but_running_requests_are_not(node):
    prelude = "import rpcnet.ext.gateway._connections as connections; connections.IDLE_TIMEOUT = 1"
    with gateway(node, prelude=prelude) as (_, url), client_of(url) as http:
        address = (http.base_url.host, http.base_url.port)
        with socket.create_connection(address, PATIENCE) as running:
            head = f"POST /Store/history HTTP/1.1\r\nHost: a\r\n{AUTHORIZATION}\r\nContent-Type: application/json\r\n"
            running.sendall(f"{head}Content-Length: 2\r\n\r\n".encode())
            for sent in (b"", b"POST /Store/history HTTP/1.1\r\nHo"):
                with socket.create_connection(address, PATIENCE) as idle, suppress(ConnectionResetError):
                    idle.sendall(sent)
                    assert idle.recv(1) == b""
            running.sendall(b"{}")
            assert running.recv(12) == b"HTTP/1.1 200"


@pytest.fixture
def https(tmp_path) -> tuple[tuple[str, ...], ssl.SSLContext]:
    return https_settings(tmp_path)


NO_IDLE_TIMEOUT = "import rpcnet.ext.gateway._connections as connections; connections.IDLE_TIMEOUT = 3600"


@slow
def test_a_new_connection_replaces_an_idle_one_but_not_a_running_request(node):
    def start_request(connection):
        head = f"POST /Store/history HTTP/1.1\r\nHost: a\r\n{AUTHORIZATION}\r\nContent-Type: application/json\r\n"
        connection.sendall(f"{head}Content-Length: 2\r\nExpect: 100-continue\r\n\r\n".encode())
        assert connection.recv(1000).startswith(b"HTTP/1.1 100")

    with gateway(node, "--max-connections", "2", prelude=NO_IDLE_TIMEOUT) as (_, url), connect(url) as first:
        start_request(first)
        with connect(url) as idle, connect(url) as second:
            assert is_closed(idle)
            start_request(second)
            with connect(url) as refused:
                assert is_closed(refused)
            for running in (first, second):
                running.sendall(b"{}")
                assert running.recv(12) == b"HTTP/1.1 200"


linux = pytest.mark.skipif(sys.platform != "linux", reason="needs --processes")


@slow
@linux
@pytest.mark.parametrize("processes", [1, 2])
def test_a_full_gateway_runs_only_the_calls_that_it_answers(processes):
    def place(url, number):
        body = json.dumps({"number": number})
        head = f"POST /Orders/place HTTP/1.1\r\nHost: a\r\n{AUTHORIZATION}\r\nContent-Length: {len(body)}\r\n"
        client = stack.enter_context(connect(url))
        client.sendall(f"{head}Content-Type: application/json\r\n\r\n{body}".encode())
        return client

    with ExitStack() as stack:
        _, line = stack.enter_context(started("run", "_counted_orders:Orders", "--bind=127.0.0.1:0", "--json"))
        node = json.loads(line)["address"]
        options = (f"--seed={node}", "--bind=127.0.0.1:0", "--max-connections=4", f"--processes={processes}")
        process, line = stack.enter_context(started("gateway", "--expose=Orders", *options, stderr=subprocess.PIPE))
        security = rpcnet.Security.shared_secret(ENVIRONMENT["RPCNET_SECRET"])
        orders = stack.enter_context(sync.connect(node, security=security)).stub(Orders, timeout=PATIENCE)

        process.send_signal(signal.SIGSTOP)  # The clients arrive while the gateway is busy.
        try:
            clients = [place(line.split()[0], number) for number in range(40)]
        finally:
            process.send_signal(signal.SIGCONT)
        assert is_closed(clients[-1])
        orders.release()
        answered = [number for number, client in enumerate(clients) if not is_closed(client)]
        process.terminate()
        assert "Traceback" not in process.stderr.read()
        assert sorted(orders.placed()) == answered
        assert len(answered) >= 4 * processes


def with_open_files(soft: int, hard: int) -> str:
    return f"import resource; resource.setrlimit(resource.RLIMIT_NOFILE, ({soft}, {hard}))"


@slow
@posix
@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=linux)])
def test_it_raises_its_limit_of_open_files_for_its_connections(node, processes):
    options = ("--max-connections", "100", "--processes", str(processes))
    prelude = with_open_files(50, 1000)
    with gateway(node, *options, prelude=prelude, stderr=subprocess.PIPE) as (process, url):
        with ExitStack() as stack:
            clients = [stack.enter_context(connect(url)) for _ in range(90)]
            for client in reversed(clients):
                client.sendall(b"GET /livez HTTP/1.1\r\nHost: a\r\n\r\n")
                assert client.recv(12) == b"HTTP/1.1 200"
        process.terminate()
        assert "may only open" not in process.stderr.read()


@slow
@posix
def test_it_warns_if_the_hard_limit_of_open_files_is_too_low(node):
    with gateway(node, prelude=with_open_files(50, 200), stderr=subprocess.PIPE) as (process, _):
        process.terminate()
        assert "--max-connections is 2048, but this process may only open 200 files" in process.stderr.read()


REPORT_FULL_BUFFER = """
import socket, rpcnet.ext.gateway._errors as errors
errors.WRITE_TIMEOUT = 3600

class Reporting(connections._Connection):
    async def run(self, client, tls):
        client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        await super().run(client, tls)

    def pause_writing(self):
        super().pause_writing()
        print("full", flush=True)

connections._Connection = Reporting
"""


@slow
@pytest.mark.skipif(sys.platform != "linux", reason="depends on the sizes of socket buffers")
@pytest.mark.parametrize("path", ["/openapi.json", "/livez"])
def test_a_new_connection_replaces_one_without_the_token_that_reads_no_answers(node, path):
    with (
        gateway(node, "--max-connections", "1", prelude=NO_IDLE_TIMEOUT + REPORT_FULL_BUFFER) as (process, url),
        client_of(url) as http,
        socket.socket() as unread,
    ):
        unread.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        unread.connect((http.base_url.host, http.base_url.port))
        unread.sendall(f"GET {path} HTTP/1.1\r\nHost: a\r\n\r\n".encode() * 1500)
        assert process.stdout.readline() == "full\n"
        assert http.post("/Types/customer", json={"name": "Ann"}).json()["name"] == "Ann"


@slow
@posix
def test_an_invalid_body_logs_no_traceback(node):
    with gateway(node, stderr=subprocess.STDOUT) as (process, url):
        for start in ("POST /", "HEAD /", "GET /livez"):
            head = f"{start} HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n".encode()
            with connect(url) as early, connect(url) as late:
                early.sendall(head + b"not a chunk\r\n")
                late.sendall(head)
                assert late.recv(4) == b"HTTP"
                late.sendall(b"not a chunk\r\n")
                while not (is_closed(early) and is_closed(late)):
                    pass
        process.terminate()
        assert "Traceback" not in process.stdout.read()


@slow
@posix
def test_idle_connections_give_way_when_no_more_files_can_be_opened(node):
    prelude = f"{NO_IDLE_TIMEOUT}; import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))"
    with gateway(node, prelude=prelude) as (_, url), ExitStack() as stack:
        with client_of(url) as http:
            http.post("/Store/history", json={}).raise_for_status()  # which imports all that a call needs
        idle = [stack.enter_context(connect(url)) for _ in range(80)]
        assert is_closed(idle[0])
        with client_of(url) as http:
            http.post("/Store/history", json={}).raise_for_status()


@slow
@needs_program("openssl")
def test_https_counts_connections_before_their_handshake(node, https):
    options, trusted = https
    with gateway(node, *options, "--max-connections", "1") as (_, url), client_of(url, verify=trusted) as http:
        with connect(url) as silent, connect(url) as plain:
            silent.settimeout(50)  # asyncio ends a handshake after 60 seconds in any case
            assert is_closed(silent)
            plain.sendall(b"GET / HTTP/1.1\r\n\r\n")
            while not is_closed(plain):
                pass
        assert url.startswith("https://")
        assert http.post("/Types/customer", json={"name": "Ann"}).json()["name"] == "Ann"


@slow
def test_invalid_requests_do_not_fill_the_log(node):
    upgrade = b"GET /livez HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
    with gateway(node, stderr=subprocess.PIPE) as (process, url):
        for request, status in ((b"nonsense\r\n\r\n", b"400"), (upgrade, b"200")):
            with connect(url) as client:
                client.sendall(request)
                assert client.recv(12) == b"HTTP/1.1 " + status
        process.terminate()
        assert "uvicorn" not in process.stderr.read()


@slow
@needs_program("openssl")
@pytest.mark.parametrize("prelude", ["", "import sys; sys.modules['uvloop'] = None"], ids=["default", "asyncio"])
def test_https_goes_on_after_a_connection_that_is_closed_twice(node, https, prelude):
    options, trusted = https
    with (
        gateway(node, *options, "--max-connections", "1", prelude=prelude) as (_, url),
        client_of(url, verify=trusted) as http,
        trusted.wrap_socket(connect(url), server_hostname="127.0.0.1") as invalid,
    ):
        # It is closed for the invalid body, and again when the application ends without a response.
        invalid.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\nnot a chunk\r\n")
        assert invalid.recv(12) == b"HTTP/1.1 400"
        while not is_closed(invalid):
            pass
        assert http.post("/Types/customer", json={"name": "Ann"}).json()["name"] == "Ann"


@slow
@needs_program("openssl")
@pytest.mark.parametrize("prelude", ["", "import sys; sys.modules['uvloop'] = None"], ids=["default", "asyncio"])
def test_https_with_http_1_0_ends_in_order_only_after_a_complete_download(node, https, prelude):
    def size_of_response(then: str) -> int:
        body = json.dumps({"count": 100, "then": then})
        head = f"POST /Store/download HTTP/1.0\r\n{AUTHORIZATION}\r\nContent-Type: application/json\r\n"
        with trusted.wrap_socket(connect(url), server_hostname="127.0.0.1", suppress_ragged_eofs=False) as client:
            client.sendall(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
            return len(b"".join(iter(lambda: client.recv(BLOCK), b"")).partition(b"\r\n\r\n")[2])

    options, trusted = https
    with gateway(node, *options, prelude=prelude) as (_, url):
        assert size_of_response("end") == 100 * BLOCK
        with pytest.raises((ConnectionResetError, ssl.SSLEOFError)):
            size_of_response("fail")


@pytest.fixture
def refusal(monkeypatch):
    """Runs the command with a seed and an address that this test holds, and returns its complaint."""
    monkeypatch.delenv("RPCNET_GATEWAY_TOKEN", raising=False)
    with socket.create_server(("127.0.0.1", 0)) as taken, socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))

        def refusal(*options: str, host: str = "127.0.0.1") -> str:
            places = ("--bind", f"{host}:{taken.getsockname()[1]}", "--seed", f"127.0.0.1:{silent.getsockname()[1]}")
            result = CliRunner().invoke(app, ["gateway", *places, *options])
            assert result.exit_code in (1, 2)
            return result.stderr

        yield refusal


@pytest.mark.slow
def test_mistakes_are_reported_before_anything_is_served(refusal, monkeypatch, tmp_path):
    assert "--expose" in refusal()
    assert "built-in services cannot be exposed" in refusal("--expose", "rpcnet.Admin")
    assert "set RPCNET_GATEWAY_TOKEN, or pass --no-token" in refusal("--expose", "Store", host="0.0.0.0")
    assert "--bind 127.0.0.1:" in refusal("--expose", "Store")
    assert "wait_for_worker = -1" in refusal("--expose", "Store", "--wait-for-worker=-1")
    assert "belong together" in refusal("--expose", "Store", "--tls-cert", "a")
    missing = str(tmp_path / "missing")
    assert "cannot be used" in refusal("--expose", "Store", "--tls-cert", missing, "--tls-key", missing)
    monkeypatch.setenv("RPCNET_GATEWAY_TOKEN", "")
    assert "at least 16" in refusal("--expose", "Store")
    monkeypatch.setitem(sys.modules, "rpcnet.ext.gateway._server", None)
    assert "pip install starlette httptools" in refusal("--expose", "Store")


def test_the_command_has_the_default_limits_and_listens_on_loopback():
    defaults = attrs.asdict(_Options())
    assert attrs.asdict(GatewayLimits()).items() <= defaults.items()
    assert (defaults["bind"], defaults["no_token"]) == ("127.0.0.1:8080", False)
