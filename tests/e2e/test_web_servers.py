"""Real web servers call a cluster while one of its workers is killed with a call in flight; no request fails."""

from __future__ import annotations

import itertools
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest
from _processes import processes

WEB = Path(__file__).with_name("_web")
WORKER = (str(WEB / "doubling.py"),)
GUNICORN = "gunicorn --bind fd://{} --workers 2 --timeout 300"
PATIENCE = 240
pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="gunicorn needs fork")]


@pytest.fixture(scope="module")
def cluster():
    with processes("the secret of the web servers, long enough") as started:
        yield started, started.start("survivor", program=WORKER).read_line()


@contextmanager
def web_server(command, environment):
    """Start a web server on a socket that is already listening; yield its port."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port, arguments = listener.getsockname()[1], command.format(listener.fileno()).split()
        process = subprocess.Popen(
            [sys.executable, "-m", *arguments],
            cwd=WEB,
            env=environment,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
    try:
        yield port
        process.terminate()
        assert process.wait(PATIENCE) in (0, -signal.SIGTERM)  # uvicorn raises the signal again
    finally:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def request(port, number):
    with closing(HTTPConnection("127.0.0.1", port, timeout=PATIENCE)) as connection:
        connection.request("GET", f"/double/{number}")
        response = connection.getresponse()
        body = response.read()
    assert response.status == 200, body
    assert json.loads(body) == {"result": 2 * number}


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(f"{GUNICORN} --preload with_flask:app", id="flask-sync-preload"),
        pytest.param(f"{GUNICORN} --threads 4 with_flask:app", id="flask-threads", marks=pytest.mark.release),
        pytest.param(f"{GUNICORN} with_django:app", id="django-sync", marks=pytest.mark.release),
        pytest.param(f"{GUNICORN} --threads 4 --preload with_django:app", id="django-threads-preload"),
        pytest.param("uvicorn --fd {} --no-access-log with_fastapi:app", id="fastapi"),
    ],
)
def test_no_request_fails_when_a_worker_is_killed(cluster, command, tmp_path):
    started, seed = cluster
    victim = started.start(f"victim-{len(started.started)}", seed, program=WORKER)
    environment = {**started.environment, "SEED": seed, "HOME": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path)}
    numbers, is_killed = itertools.count(1), threading.Event()

    def send_requests(port):
        while not is_killed.is_set():
            request(port, next(numbers))
        for _ in range(10):
            request(port, next(numbers))

    with web_server(command, environment) as port, ThreadPoolExecutor(5) as pool:
        try:
            victim.read_line()
            senders = [pool.submit(send_requests, port) for _ in range(4)]
            holding = pool.submit(victim.read_line)
            wait([holding, *senders], PATIENCE, FIRST_COMPLETED)
            was_holding = holding.done()
        finally:
            victim.popen.kill()
            is_killed.set()
        for sender in senders:
            sender.result()
        assert was_holding
        assert holding.result() == "holds a call"
