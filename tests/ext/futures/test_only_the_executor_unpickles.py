"""Only the workers of an executor load pickles, and only those of their own program."""

import ast
import base64
import json
import os
import re
import secrets
import socket
import subprocess
import sys
import tempfile
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest

import rpcnet
from rpcnet._net.security.identity import export_security
from rpcnet.ext.futures import ClusterExecutor
from rpcnet.ext.futures._pickles import pack
from rpcnet.ext.futures._script.picklers import TaskPickler
from rpcnet.ext.futures._service import Limits, Tasks
from rpcnet.ext.sync import Host, _workers, connect, connect_cluster, start_workers

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes")
PACKAGE = Path(rpcnet.__file__).parent
NAME = "rpcnet.ext.futures._service:Tasks"
REFUSAL = "only a ClusterExecutor can start it"


@pytest.fixture
def secrets_of_runs(monkeypatch):
    """The secret of each executor that the test starts."""
    noted, import_security = [], _workers.import_security

    def noting(exported):
        security = import_security(exported)
        noted.append(export_security(security).reveal()["material"])
        return security

    monkeypatch.setattr(_workers, "import_security", noting)
    return noted


def request_that_creates(path):
    pickler = TaskPickler()
    return pack([pickler.pickled(path.touch)], []), pack([pickler.pickled(())], Limits(1, 1))


@pytest.mark.slow
def test_the_rest_of_the_package_does_not_import_the_executor():
    for path in PACKAGE.rglob("*.py"):
        text = path.read_text(encoding="utf-8")
        if not path.is_relative_to(PACKAGE / "ext/futures") and ("cloudpickle" in text or "futures" in text):
            for node in ast.walk(ast.parse(text)):
                if isinstance(node, (ast.Import, ast.ImportFrom)):
                    line = ast.unparse(node).replace("concurrent.futures", "").replace("asyncio.futures", "")
                    assert not {"cloudpickle", "futures"} & set(line.replace(".", " ").split()), path


@pytest.mark.parametrize("grant", [None, True, "yes", {"initializer": None}])
def test_no_plain_value_is_a_grant(grant):
    with pytest.raises(rpcnet.ConfigError, match=REFUSAL):
        Tasks(grant)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        pytest.param([], marks=pytest.mark.release),
        pytest.param(["--workers", "1"], marks=pytest.mark.release),
        ['grant={"initializer": null}'],
        ['grant={"initializer": null}', "--workers", "1"],
    ],
)
def test_the_command_line_does_not_serve_it_by_name(options, tmp_path):
    command = [sys.executable, "-m", "rpcnet", "run", NAME, *options, "--bind", "127.0.0.1:0"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode
    assert REFUSAL in " ".join(done.stderr.split()), done.stderr


@pytest.mark.slow
def test_start_workers_does_not_serve_it():
    with pytest.raises(rpcnet.RpcNetError, match=REFUSAL):
        start_workers(Tasks, workers=1)


async def test_an_ordinary_node_has_no_such_service(tmp_path):
    async with rpcnet.Node("plain") as node, rpcnet.connect(node.address) as connection:
        with pytest.raises(rpcnet.Unimplemented):
            await connection.stub(Tasks).run(*request_that_creates(tmp_path / "ran"))
    assert not (tmp_path / "ran").exists()


@pytest.mark.slow
def test_other_clients_cannot_call_the_workers_and_do_not_disturb_them(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("RPCNET_SECRET", secret := secrets.token_urlsafe(32))
        patch.setenv("RPCNET_BIND", "0.0.0.0:0")
        pool = ClusterExecutor(1)
    with pool:
        cluster, request = pool._dispatcher._cluster, request_that_creates(tmp_path / "ran")
        (address,) = [node.address for node in cluster.nodes()]
        host, port = address.split(":")
        assert host == "127.0.0.1"
        config = rpcnet.RpcConfig(connect_timeout=1)
        for security in (
            None,
            rpcnet.Security.shared_secret(secret),
            rpcnet.Security.shared_secret(secret, cluster="local"),
        ):
            results = pool.map(abs, range(500), chunksize=5)
            with socket.socket(type=socket.SOCK_DGRAM) as sock:
                sock.sendto(bytes(request[0][0]), (host, int(port)))
            for open_client, where in (connect, address), (connect_cluster, [address]):
                with (
                    open_client(where, security=security, config=config, timeout=2) as client,
                    pytest.raises((rpcnet.Unauthenticated, rpcnet.Unavailable, rpcnet.DeadlineExceeded)),
                ):
                    client.stub(Tasks).run(*request)
            assert list(results) == list(range(500))
        assert not (tmp_path / "ran").exists()
        cluster.stub(Tasks).run(*request)
        assert (tmp_path / "ran").exists()


@contextmanager
def command_with_seed(seed, *arguments):
    """Run a command of rpcnet until its handshake with the seed has failed, and yield the port on which it listens."""
    line = [sys.executable, "-m", "rpcnet", *arguments, f"--seed={seed}", "--cluster=local", "--bind=127.0.0.1:0"]
    with subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            output = ""
            while not (
                (url := re.search(r"://127.0.0.1:(\d+)", output)) and "not issued for cluster 'local'" in output
            ):
                output += (more := process.stdout.readline())
                assert more, output
            yield int(url[1])
        finally:
            process.kill()


def status_of(port, path, body=None):
    with closing(HTTPConnection("127.0.0.1", port, timeout=200)) as connection:
        connection.request("GET" if body is None else "POST", path, body, {"Content-Type": "application/json"})
        return connection.getresponse().status


@pytest.mark.slow
def test_a_gateway_and_a_relay_of_the_same_user_cannot_call_the_workers(tmp_path, monkeypatch):
    """They have all that the script has in its environment, and know the address and the names of the executor."""
    monkeypatch.setenv("RPCNET_SECRET", secret := secrets.token_urlsafe(32))
    request = request_that_creates(tmp_path / "ran")
    function, chunk = ([base64.b64encode(part).decode() for part in parts] for parts in request)
    with ClusterExecutor(1) as pool:
        (node,) = pool._dispatcher._cluster.nodes()
        with command_with_seed(node.address, "gateway", "--expose=ExecutorTasks") as port:
            body = json.dumps({"function": function, "chunk": chunk})
            assert (status_of(port, "/livez"), status_of(port, "/readyz")) == (200, 503)
            assert status_of(port, "/ExecutorTasks/run", body) == 503
        with command_with_seed(node.address, "relay") as port:
            assert (status_of(port, "/livez"), status_of(port, "/readyz")) == (200, 503)
            security = rpcnet.Security.shared_secret(secret, cluster="local")
            with (
                pytest.raises(rpcnet.Unavailable, match="has not reached its cluster"),
                connect_cluster([f"ws://127.0.0.1:{port}"], security=security, timeout=2) as client,
            ):
                client.stub(Tasks).run(*request)
        assert not (tmp_path / "ran").exists()
        pool._dispatcher._cluster.stub(Tasks).run(*request)
        assert (tmp_path / "ran").exists()


OTHER_USER = """
import os, sys
import rpcnet
from rpcnet._net.security.identity import import_security
from rpcnet.ext.futures._pickles import pack, unpack
from rpcnet.ext.futures._script.picklers import TaskPickler
from rpcnet.ext.futures._service import Limits, Tasks
from rpcnet.ext.sync import connect

def call(material):
    security = material and import_security({"material": material, "cluster": "local", "loopback_only": True})
    request = pack([TaskPickler().pickled(os.getuid)], []), pack([TaskPickler().pickled(())], Limits(1, 1))
    try:
        with connect(sys.argv[1], security=security, timeout=100) as client:
            return unpack(client.stub(Tasks).run(*request))[0][0].load()
    except rpcnet.RpcNetError as error:
        return type(error).__name__

attempts = [None, os.urandom(32), sys.stdin.buffer.read()]
list(map(call, attempts))  # imports all that they need: the other user may not be allowed to read this Python
os.environ["XDG_DATA_HOME"] = sys.argv[2]
os.setgroups([])
os.setgid(65534)
os.setuid(65534)
print(*map(call, attempts))
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32" or os.geteuid() != 0, reason="only root can run a client as another user")
def test_another_user_can_call_the_workers_only_if_given_the_secret(secrets_of_runs, tmp_path):
    with ClusterExecutor(1) as pool, tempfile.TemporaryDirectory(dir="/tmp") as home:
        os.chown(home, 65534, 65534)
        (node,) = pool._dispatcher._cluster.nodes()
        command = [sys.executable, "-c", OTHER_USER, node.address, home]
        variables = os.environ | {"XDG_DATA_HOME": str(tmp_path)}
        done = subprocess.run(command, input=secrets_of_runs[0], env=variables, capture_output=True, check=False)
        assert done.stdout.split() == [b"Unauthenticated", b"Unauthenticated", b"0"], done.stderr.decode()
        assert pool.submit(abs, -1).result() == 1


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_the_secret_is_in_no_command_line_variable_or_file(secrets_of_runs, tmp_path, monkeypatch):
    for name in "HOME", "TMPDIR", "XDG_DATA_HOME", "XDG_CACHE_HOME":
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    with ClusterExecutor(1) as here, ClusterExecutor(1, hosts=[Host("other", command=["env"])]) as there:
        pids = set()
        for pool in here, there:
            pid = pool.submit(os.getpid).result()
            while pid != os.getpid():  # the worker, and on a host its node and its keeper
                pids.add(pid)
                pid = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
        assert len(pids) >= 4
        places = [Path(f"/proc/{pid}/{name}") for pid in pids for name in ("cmdline", "environ")]
        places += [path for path in tmp_path.rglob("*") if path.is_file()]
        seen = b"".join([path.read_bytes() for path in places]) + b"".join(os.environb.values())
        assert all(path.stat().st_mode & 0o077 == 0 for path in tmp_path.iterdir())
    assert len(set(secrets_of_runs)) == 2
    for secret in secrets_of_runs:
        for form in secret, secret.hex().encode(), base64.b64encode(secret)[:40], base64.urlsafe_b64encode(secret)[:40]:
            assert form not in seen
