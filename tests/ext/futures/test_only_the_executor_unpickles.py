"""Only the workers of an executor load pickles, and only those of their own program."""

import ast
import secrets
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import rpcnet
from rpcnet.ext.futures import ClusterExecutor
from rpcnet.ext.futures._pickles import TaskPickler, pack
from rpcnet.ext.futures._service import Limits, Tasks
from rpcnet.ext.sync import connect, connect_cluster, start_workers

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes")
PACKAGE = Path(rpcnet.__file__).parent
NAME = "rpcnet.ext.futures._service:Tasks"
REFUSAL = "only a ClusterExecutor can start it"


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
@pytest.mark.parametrize("options", [[], ["--workers", "1"], ['grant={"initializer": null}']])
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
    """Gateways and relays are such clients too, with the secret of the user or of the environment."""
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
