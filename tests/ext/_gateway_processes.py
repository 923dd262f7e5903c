"""Starts nodes, gateways and nginx in processes of their own, on loopback."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path

import httpx
import pytest

from _stepping import PATIENCE

TOKEN = secrets.token_urlsafe(16)
AUTHORIZATION = f"Authorization: Bearer {TOKEN}"
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
ENVIRONMENT |= {"RPCNET_SECRET": secrets.token_urlsafe(32), "RPCNET_GATEWAY_TOKEN": TOKEN}
posix = pytest.mark.skipif(sys.platform == "win32", reason="needs signals")
slow = pytest.mark.slow


def needs_program(name):
    return pytest.mark.skipif(shutil.which(name) is None, reason=f"{name} is not installed")


def needs_module(name):
    return pytest.mark.skipif(find_spec(name) is None, reason=f"{name} is not installed; it is in the extra 'interop'")


@contextmanager
def started(*arguments: str, prelude: str = "", **streams) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Run a command, and yield it with its first line. A fork starts sooner, but has imported its modules already."""
    command = [sys.executable, "-c", f"{prelude}\nfrom rpcnet.__main__ import main; main()", *arguments]
    here = Path(__file__).parent
    if prelude or streams or sys.platform == "win32":
        process = subprocess.Popen(command, stdout=subprocess.PIPE, cwd=here, env=ENVIRONMENT, text=True, **streams)
    else:
        from _forked import Forked  # noqa: PLC0415 - Windows has no fork server

        process = Forked(["rpcnet", *arguments], here, ENVIRONMENT)
    with process:
        try:
            while "starting" in (line := process.stdout.readline()) and " waits: " not in line:
                pass  # only on a slow machine
            yield process, line
        finally:
            process.terminate()
            process.wait(PATIENCE)


@contextmanager
def store_node(bind: str = "127.0.0.1:0") -> Iterator[tuple[subprocess.Popen[str], str]]:
    with started("run", "_store:services", "--bind", bind, "--json") as (process, line):
        yield process, json.loads(line)["address"]


@contextmanager
def gateway(node: str, *options: str, **more) -> Iterator[tuple[subprocess.Popen[str], str]]:
    exposed = ("--expose", "Types", "--expose", "Store")
    with started("gateway", "--seed", node, "--bind", "127.0.0.1:0", *exposed, *options, **more) as found:
        yield found[0], found[1].split()[0]


def client_of(url: str, **options) -> httpx.Client:
    headers = {"authorization": f"Bearer {TOKEN}"}
    return httpx.Client(base_url=url, headers=headers, timeout=PATIENCE, trust_env=False, **options)


def wait_for_history(url: str, last: str) -> None:
    with client_of(url) as http:
        until = time.monotonic() + PATIENCE
        while http.post("/Store/history", json={}).json()[-1:] != [last]:
            assert time.monotonic() < until


def run(*command: str, **options) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(command, capture_output=True, env=ENVIRONMENT, timeout=4 * PATIENCE, check=False, **options)


def https_settings(directory: Path) -> tuple[tuple[str, ...], ssl.SSLContext]:
    """Return the options of the command for HTTPS, and the context of a client."""
    cert = str(directory / "cert.pem")
    key = str(directory / "key.pem")
    subject = ("-subj", "/CN=test", "-addext", "subjectAltName=IP:127.0.0.1")
    run("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-out", cert, "-keyout", key, *subject)
    trusted = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusted.load_verify_locations(cert)
    return ("--tls-cert", cert, "--tls-key", key), trusted


def connect(url: str) -> socket.socket:
    return socket.create_connection((httpx.URL(url).host, httpx.URL(url).port), PATIENCE)


def is_closed(connection: socket.socket) -> bool:
    with suppress(ConnectionError):
        return connection.recv(1) == b""
    return True


NGINX = shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")
needs_nginx = pytest.mark.skipif(NGINX is None or sys.platform == "win32", reason="nginx is not installed")
_NGINX_FILE = """
daemon off; pid nginx.pid; error_log stderr crit;
events {{}}
http {{
    access_log off;
    client_body_temp_path body; proxy_temp_path proxy;
    fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    {upstream}
    server {{ listen {address}; {location} }}
}}
"""


@contextmanager
def nginx(location: str, upstream: str = "") -> Iterator[str]:
    """Run nginx with its defaults, apart from its files and these two blocks, and yield its URL."""
    with tempfile.TemporaryDirectory() as folder, socket.create_server(("127.0.0.1", 0)) as listener:
        address, file = f"127.0.0.1:{listener.getsockname()[1]}", Path(folder, "nginx.conf")
        file.write_text(_NGINX_FILE.format(address=address, location=location, upstream=upstream))
        Path(folder).chmod(0o755)  # for its workers, which give up the rights of root
        listener.setblocking(False)
        inherited = {"env": {"NGINX": f"{listener.fileno()};"}, "pass_fds": [listener.fileno()]}
        with subprocess.Popen([NGINX, "-p", folder, "-c", file], **inherited) as process:
            listener.close()
            try:
                yield f"http://{address}"
            finally:
                process.terminate()


def default_nginx(url: str):
    return nginx(f"location / {{ proxy_pass {url}; }}")
