"""No repr, log, error or variable of a stack shows a credential: known ones are planted, and everything is searched."""

import asyncio
import base64
import contextlib
import logging
import os
import re
import signal
import socket
import subprocess
import sys
import time
from importlib.util import find_spec
from pathlib import Path
from random import Random

import httpx
import pytest
import trio
from _peer import PATIENCE
from _stacks import lines_with, text_of_error, text_of_record
from click.testing import CliRunner

import rpcnet
import rpcnet.ext.asyncio
from _pki import Files, root
from _ports import free_port
from _postgresql import PASSWORD as STORE_PASSWORD
from _postgresql import PostgreSQLServer
from rpcnet._net import variables
from rpcnet._net.relay.dialling import open_tunnel
from rpcnet._net.relay.frames import TunnelError
from rpcnet._net.relay.urls import check_relay
from rpcnet._net.security.secrets_file import derive_key
from rpcnet._net.udp.udp import RealEnvironment
from rpcnet.cli._quick_ping import quick_ping
from rpcnet.cli.app import app
from rpcnet.ext.gateway import Gateway
from rpcnet.ext.sync import connect_cluster
from rpcnet.testing import run

SECRET, TOKEN, PASSWORD = (Random(seed).randbytes(20).hex() for seed in (1, 2, 3))
KEY = Random(4).randbytes(32)
KEY_TEXT = base64.b64encode(KEY).decode()
AUTHORITY = root()
LEAF = AUTHORITY.leaf("a", cluster="rpcnet")
PEM = LEAF.key_pem().decode()
PLANTED = [
    *(
        SECRET,
        TOKEN,
        PASSWORD,
        STORE_PASSWORD,
        f"me:{PASSWORD}",
        KEY,
        PEM.splitlines()[1][:30],
        LEAF.key.private_bytes_raw(),
    ),
    *(derive_key(SECRET.encode(), "rpcnet", purpose, 32) for purpose in ("gossip key", "certificate authority")),
]


@pytest.fixture
def files(tmp_path):
    return Files(tmp_path / "pki").write(ca=AUTHORITY.pem, leaf=LEAF, keys=KEY_TEXT)


@pytest.fixture
def logged(caplog):
    """Return the records of the test with their stacks, which are searched at its end."""

    def keep(record):
        texts.append(text_of_record(record))

    texts = []
    caplog.set_level(logging.DEBUG, "rpcnet.security")
    caplog.handler.addFilter(keep)
    yield texts
    caplog.handler.removeFilter(keep)
    assert lines_with(PLANTED, "\n".join(texts)) == []


@pytest.mark.parametrize("value", [SECRET, {"a": [b"'\"" + KEY]}, KEY_TEXT, KEY.hex()], ids=range(4))
def test_the_search_finds_a_credential_in_a_frame(value):
    with pytest.raises(ValueError, match="larger than population") as raised:
        Random(0).sample([value], 2)
    assert lines_with(PLANTED, text_of_error(raised.value))


MISTAKES = {
    "name of the cluster": lambda _: rpcnet.Security.shared_secret(SECRET, cluster="a b"),
    "name with the variable": lambda _: rpcnet.Security.default(cluster="a b"),
    "encoding": lambda _: rpcnet.Security.shared_secret(f"\udcff{SECRET}"),
    "type": lambda _: rpcnet.Security.shared_secret([SECRET]),
    "line of keys": lambda files: files.write(keys=f"{KEY_TEXT}\n{KEY_TEXT}!").security(),
    "encoding of keys": lambda files: files.write(keys=f"{KEY_TEXT}\0").security(),
    "other certificate": lambda files: (files.put(files.cert, AUTHORITY.leaf("b").pem()), files.security()),
    "key for a path": lambda files: rpcnet.Security.files(ca=files.ca, cert=files.cert, key=PEM),
    "bytes for a path": lambda files: rpcnet.Security.files(ca=files.ca, cert=files.cert, key=PEM.encode()),
    "gateway": lambda _: Gateway(["Shop"], token=TOKEN, origins=["?"]),
    "dashboard": lambda _: rpcnet.Node(dashboard="127.0.0.1:0"),
    "node with a store": lambda _: rpcnet.Node(bind="?", store=f"postgresql://me:{PASSWORD}@127.0.0.1/shop"),
    "server with a store": lambda _: rpcnet.Server([], bind="?", store=f"postgresql://me:{PASSWORD}@127.0.0.1/shop"),
    "bytes for a store": lambda _: rpcnet.Node(store=f"postgresql://me:{PASSWORD}@127.0.0.1/shop".encode()),
    "pool": lambda _: rpcnet.ProcessPool("shop:Shop", arguments={"password": PASSWORD}, workers=0),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_the_error_of_a_mistake(mistake, files, monkeypatch):
    monkeypatch.setenv("RPCNET_SECRET", SECRET)
    monkeypatch.setenv("RPCNET_DASHBOARD_TOKEN", f"{TOKEN} and more")
    with pytest.raises((rpcnet.SecurityError, rpcnet.ConfigError)) as raised:
        MISTAKES[mistake](files)
    assert lines_with(PLANTED, text_of_error(raised.value)) == []


def test_a_key_in_the_variable_for_its_file(files, monkeypatch, capsys):
    monkeypatch.setenv("RPCNET_GOSSIP_KEYS", KEY_TEXT)
    assert quick_ping(["127.0.0.1:1"]) == 2
    result = CliRunner().invoke(app, ["agent", f"--ca={files.ca}", f"--cert={files.cert}", f"--key={files.key}"])
    for text in (capsys.readouterr().err, result.stderr):
        assert "must be the path of a file, not its content" in text
        assert lines_with(PLANTED, text) == []


@pytest.mark.slow
def test_the_warnings_about_credentials(files, logged, monkeypatch):
    monkeypatch.setattr(variables, "_told", set())
    monkeypatch.setenv("RPCNET_SECRET", f"{SECRET}\r")
    rpcnet.Security.default()
    security = files.security()
    files.write(keys=f"{KEY_TEXT}\nhalf")
    security.refresh(0, time.time())
    assert len(logged) == 2


@pytest.mark.slow
def test_a_key_rotation(logged):
    async def scenario(cluster):
        first, _ = await cluster.start(2)
        await first.node.keys.install(KEY)
        await cluster.start(1)
        for key, timeout in ((KEY + b"!", 1), (KEY, -1)):
            with pytest.raises((rpcnet.SecurityError, rpcnet.ConfigError)) as raised:
                await first.node.keys.install(key, timeout=timeout)
            logged.append(text_of_error(raised.value))

    run(scenario)
    assert sum(text.startswith("took over the key ring") for text in logged) == 2


@pytest.mark.parametrize("scheme", ["http", "socks5"])
async def test_the_password_of_a_proxy(scheme, monkeypatch):
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        monkeypatch.setenv("https_proxy", f"{scheme}://me:{PASSWORD}@127.0.0.1:{refusing.getsockname()[1]}")
        monkeypatch.setenv("no_proxy", "localhost")
        security = rpcnet.Security.shared_secret(SECRET)
        with pytest.raises(TunnelError, match=r"proxy|PROXY") as raised:
            await open_tunnel(check_relay("seeds", "ws://relay.test"), security, "a", RealEnvironment())
    assert lines_with(PLANTED, text_of_error(raised.value)) == []


@rpcnet.service
class Notes:
    @rpcnet.stored("notes")
    def notes(self, user: str) -> list[str]:
        return []

    @rpcnet.rpc
    async def count(self, user: str) -> int:
        return len(await self.notes(user).get() or ())


WRONG_URLS = [
    "postgresql://me:{password}@{host}/shop",
    "postgresql://{host}/shop?password={password}",
    "postgresql://{host}/shop?pasword={password}",
    "postgresql://{host}/shop&password={password}",
    "postgresql://me:a@{password}@{host}/shop",
    "postgresql://me:a?b@{password}@{host}/shop",
    "postgresql://me:1/{password}@{host}/shop",
    "postgresql://me:{password}%zz@{host}/shop",
    "postgresql://me:{password}%ff@{host}/shop",
    "postgresql://me:{password} a@{host}/shop",
    "postgresql://me:{password}\udcff@{host}/shop",
    "postgresql://me:{password}@[{host}/shop",
    "postgresql://me:{password}/shop",
    "postgresql:/me:{password}@{host}/shop",
    "postgresql+psycopg://me:{password}@{host}/shop",
    "me:{password}@{host}/shop",
    "dbname=shop password={password}",
]


@pytest.mark.medium
@pytest.mark.parametrize("form", WRONG_URLS, ids=ascii)
def test_the_password_in_a_wrong_url_of_a_store(form, logged, monkeypatch, tmp_path):
    async def start():
        async with rpcnet.Node(services=[Notes()], store=url):
            pass

    port = free_port()  # Nothing listens there.
    monkeypatch.setenv("PGHOSTADDR", "127.0.0.1")  # Whatever libpq takes for the host, it looks up no name.
    monkeypatch.setenv("PGPORT", str(port))
    monkeypatch.chdir(tmp_path)
    url = form.format(password=PASSWORD, host=f"127.0.0.1:{port}")
    with pytest.raises(rpcnet.ConfigError, match="store") as raised:
        trio.run(start)
    assert lines_with(PLANTED, text_of_error(raised.value)) == []


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["Node", "Server"])
def test_the_password_of_a_store_in_an_asyncio_program(kind):
    async def start():
        url = f"postgresql://me:{PASSWORD}@127.0.0.1:{free_port()}/shop"
        async with getattr(rpcnet.ext.asyncio, kind)(services=[Notes()], store=url):
            pass

    with pytest.raises(rpcnet.ConfigError, match="cannot be used") as raised:
        asyncio.run(start())
    assert lines_with(PLANTED, text_of_error(raised.value)) == []


def test_the_help_does_not_show_the_store_from_the_environment(monkeypatch):
    monkeypatch.setenv("RPCNET_STORE", f"postgresql://me:{PASSWORD}@127.0.0.1/shop")
    text = CliRunner().invoke(app, ["run", "--help"]).stdout
    assert "RPCNET_STORE" in text
    assert lines_with(PLANTED, text) == []


def eventually(find):
    deadline = time.monotonic() + 4 * PATIENCE
    while not (found := find()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return found


class Site(contextlib.ExitStack):
    """Commands under ``_stack_reporter``. Their output is in the directory of their reports."""

    def __init__(self, folder, credentials):
        super().__init__()
        self.folder, self.pids = folder, []
        self.environment = {**os.environ, **credentials, "REPORTS": str(folder)}
        folder.mkdir()

    def start(self, *words, **more):
        """Start a command, and return the address that it prints."""
        output = self.folder / f"output {len(self.pids)}"
        with output.open("w") as out, output.with_suffix(".log").open("w") as log:
            command = [sys.executable, "-m", "_stack_reporter", *words, "--bind", "127.0.0.1:0"]
            options = {"cwd": Path(__file__).parent, "env": self.environment | more, "stdout": out, "stderr": log}
            process = self.enter_context(subprocess.Popen(command, **options))
        self.callback(process.kill)
        self.pids.append(process.pid)

        def address():
            assert process.poll() is None, output.with_suffix(".log").read_text()
            return re.search(r"127\.0\.0\.1:\d+", output.read_text())

        return eventually(address)[0]

    def report_all_frames(self, *more):
        pids = {*self.pids, *more}
        for pid in pids:
            os.kill(pid, signal.SIGUSR1)
        eventually(lambda: all((self.folder / f"{pid}.done").exists() for pid in pids))

    def text(self):
        return "\n".join(path.read_text("utf-8", "replace") for path in self.folder.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("has_files", "has_workers"),
    [(False, True), (True, False), *(pytest.param(both, both, marks=pytest.mark.release) for both in (False, True))],
)
def test_a_node_a_worker_process_a_client_the_gateway_and_the_relay(tmp_path, files, has_files, has_workers):
    paths = {"CA": files.ca, "CERT": files.cert, "KEY": files.key, "GOSSIP_KEYS": files.gossip}
    credentials = {f"RPCNET_{name}": str(value) for name, value in (paths if has_files else {"SECRET": SECRET}).items()}
    security = files.security() if has_files else rpcnet.Security.shared_secret(SECRET)
    (tmp_path / "shop.toml").write_text("workers = 1\n" * has_workers + f'[arguments]\npassword = "{PASSWORD}"\n')
    with Site(tmp_path / "reports", credentials) as site:
        node = site.start("run", "_stack_reporter:Shop", "--config", str(tmp_path / "shop.toml"))
        relay = site.start("relay", "--seed", node)
        gateway = site.start("gateway", "--seed", node, "--expose", "Shop", RPCNET_GATEWAY_TOKEN=TOKEN)
        http = site.enter_context(httpx.Client(headers={"authorization": f"Bearer {TOKEN}"}, timeout=PATIENCE))
        eventually(lambda: all(http.get(f"http://{each}/readyz").is_success for each in (relay, gateway)))
        dashboard = site.start("dashboard", "--node", f"ws://{relay}", RPCNET_DASHBOARD_TOKEN=TOKEN)  # a client

        worker = http.post(f"http://{gateway}/Shop/pid", json={}).json()
        assert http.post(f"http://{gateway}/Shop/fail", json={}).status_code == 500
        with connect_cluster([node], security=security) as cluster, pytest.raises(rpcnet.Internal) as raised:
            cluster.call("Shop.fail")
        with (
            http.stream("POST", f"http://{gateway}/Shop/wait", json={}) as call,
            http.stream("GET", f"http://{dashboard}/api/feed") as feed,
        ):
            assert (call.status_code, feed.status_code) == (200, 200)
            site.report_all_frames(worker)
        if has_workers:
            os.kill(worker, signal.SIGKILL)
            eventually(lambda: "SIGKILL" in (site.folder / "output 0.log").read_text())
    text = site.text() + text_of_error(raised.value)
    assert "_stack_reporter.py, pid: self = " in text
    assert ("event of Sentry" in text) == bool(find_spec("sentry_sdk"))
    shown = lines_with(PLANTED, text)
    assert not shown, "\n".join(shown)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "has_workers"),
    [
        ("option", False),
        ("file", True),
        *(
            pytest.param(*case, marks=pytest.mark.release)
            for case in [("option", True), ("file", False), ("variable", False), ("variable", True)]
        ),
    ],
)
def test_the_password_of_a_store_that_works_and_then_fails(tmp_path, source, has_workers):
    settings = tmp_path / "shop.toml"
    with PostgreSQLServer() as database, Site(tmp_path / "reports", {"RPCNET_SECRET": SECRET}) as site:
        url = database.url()
        settings.write_text("workers = 1\n" * has_workers + f'store = "{url}"\n' * (source == "file"))
        words = ["--store", url] if source == "option" else []
        environment = {"RPCNET_STORE": url} if source == "variable" else {}
        node = site.start("run", "_stack_reporter:Carts", "--config", str(settings), *words, **environment)
        with connect_cluster([node], security=rpcnet.Security.shared_secret(SECRET), timeout=PATIENCE) as cluster:
            if has_workers:
                settings.write_text(f'workers = 1\nstore = "{url}?sslmode=disable"\n')
                cluster.stub(rpcnet.Admin).reload(wait=True)
                assert "the change of store has no effect until a restart" in site.text()
            worker = cluster.call("Carts.add", "ann")
            database.stop()
            with pytest.raises(rpcnet.Unavailable) as raised:
                cluster.call("Carts.add", "ann")
            report = cluster.stub(rpcnet.Admin).info()
        site.report_all_frames(worker)
        command_line = Path(f"/proc/{worker}/cmdline").read_text() if has_workers and sys.platform == "linux" else ""
    text = "\n".join([site.text(), text_of_error(raised.value), repr(report), command_line])
    assert f"the store postgresql://127.0.0.1:{database.port}/postgres has failed" in text
    shown = lines_with(PLANTED, text)
    assert not shown, "\n".join(shown)
