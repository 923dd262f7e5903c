"""What must work on Linux, macOS and Windows alike. ``make test-windows`` runs this file under Wine.

The tests use only what all three systems have: pipes, files, loopback and ``kill``.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

import rpcnet

ROOT = Path(__file__).resolve().parent.parent.parent
IS_WINDOWS = sys.platform == "win32"
TIMEOUT = 180
"""Seconds after which a test gives up."""
APPLICATION = """
from collections.abc import AsyncIterator
import rpcnet

@rpcnet.service
class Shop:
    @rpcnet.rpc
    def greet(self, name: str) -> str:
        return f"Hello, {name}!"

    @rpcnet.rpc
    async def count(self) -> AsyncIterator[int]:
        while True:
            yield 1

    @rpcnet.rpc
    async def upload(self, blocks: AsyncIterator[bytes]) -> None:
        await rpcnet.save_file("uploaded", blocks)

    @rpcnet.rpc
    async def download(self) -> AsyncIterator[bytes]:
        async for block in rpcnet.read_file("uploaded"):
            yield block
"""
RUN = ("run", "shop:Shop", "--name", "till", "--bind", "127.0.0.1:0", "--profile", "local", "--json")
Process = subprocess.Popen[bytes]


@pytest.fixture(autouse=True)
def _project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in a new folder with an application, as a user who has no secret yet."""
    (tmp_path / "shop.py").write_text(APPLICATION)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RPCNET_SECRET", raising=False)
    monkeypatch.delenv("XDG_DATA_HOME")
    monkeypatch.setenv("LOCALAPPDATA" if IS_WINDOWS else "XDG_DATA_HOME", str(tmp_path / "data"))


def output_of(*arguments: str, stdin: bytes = b"", code: int = 0) -> bytes:
    done = subprocess.run([sys.executable, *arguments], input=stdin, capture_output=True, timeout=TIMEOUT, check=False)
    assert done.returncode == code, done.stderr.decode(errors="replace")
    return done.stdout


def command(*arguments: str, **options: Any) -> bytes:
    return output_of("-m", "rpcnet", *arguments, **options)


@contextmanager
def started(*arguments: str) -> Iterator[Process]:
    with subprocess.Popen(
        [sys.executable, "-m", "rpcnet", *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        creationflags=getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def next_event(process: Process, expected: str) -> dict[str, Any]:
    line = process.stdout.readline()
    assert line, process.stderr.read().decode(errors="replace")
    assert json.loads(line)["event"] == expected
    return json.loads(line)


@pytest.mark.slow
def test_the_example_of_the_readme_creates_the_secret_of_the_user(tmp_path: Path) -> None:
    assert output_of(str(ROOT / "examples" / "hello.py")).splitlines() == [b"Hello, world!"]
    assert [path.name for path in (tmp_path / "data" / "rpcnet").iterdir()] == ["secret"]


@pytest.mark.slow
def test_commands_call_and_operate_a_running_application() -> None:
    content = bytes(range(256)) * 1000 + b"\r\n\n\x1a"  # what a file in text mode would change
    with started(*RUN) as server:
        node = ("--node", next_event(server, "ready")["address"])
        assert command("call", "Shop.greet", "name=Zoë", *node) == '"Hello, Zoë!"\n'.encode()
        assert b"till" in command("members", *node)
        assert b"till" in command("top", "--count", "1", *node)
        assert command("ping", *node).startswith(b"ready")
        command("call", "Shop.upload", "--input", "-", *node, stdin=content)
        assert command("call", "Shop.download", "--output", "-", *node) == content
        with started("call", "Shop.count", *node) as caller:
            assert caller.stdout.readline() == b"1\n"
            caller.stdout.close()
            assert (caller.wait(TIMEOUT), caller.stderr.read()) == (141, b"")
        command("leave", *node)
        assert server.wait(TIMEOUT) == 0


@pytest.mark.slow
def test_an_application_restarts_after_a_change_and_ends_with_its_watcher(tmp_path: Path) -> None:
    with started(*RUN, "--reload") as watcher:
        next_event(watcher, "ready")
        (tmp_path / "shop.py").write_text(APPLICATION.replace("Hello", "Welcome"))
        next_event(watcher, "draining")
        next_event(watcher, "stopped")
        address = next_event(watcher, "ready")["address"]
        assert command("call", "Shop.greet", "name=you", "--node", address) == b'"Welcome, you!"\n'
        watcher.kill()
        next_event(watcher, "draining")
        next_event(watcher, "stopped")
        assert watcher.stdout.read() == b""


@pytest.mark.slow
def test_a_request_to_stop_drains_the_application(tmp_path: Path) -> None:
    # Wine cannot send Ctrl-Break to a process without a console, so the process raises the signal itself.
    stop = f"signal.raise_signal(signal.{'SIGBREAK' if IS_WINDOWS else signal.SIGTERM.name})"
    thread = f"threading.Thread(target=lambda: (os.read(0, 1), {stop}), daemon=True).start()"
    (tmp_path / "shop.py").write_text(f"{APPLICATION}\nimport os, signal, threading\n{thread}\n")
    with started(*RUN) as server:
        next_event(server, "ready")
        server.stdin.close()
        next_event(server, "draining")
        assert next_event(server, "stopped")["drained"]
        assert server.wait(TIMEOUT) == 0


@pytest.mark.slow
async def test_nodes_read_certificates_seeds_and_snapshots_from_files(tmp_path: Path) -> None:
    command("cert", "init", "--cluster", "shop")
    command("cert", "issue", "a", "b")
    pki, seeds, snapshot = tmp_path / "pki", tmp_path / "seeds", str(tmp_path / "snapshot")

    def node(name: str, **options: Any) -> rpcnet.Node:
        files = {"ca": pki / "ca.pem", "cert": pki / f"{name}.pem", "key": pki / f"{name}.key"}
        security = rpcnet.Security.files(**files, gossip_keys=pki / "gossip.keys")
        return rpcnet.Node(name, security=security, config=rpcnet.NodeConfig.local(), **options)

    with trio.fail_after(TIMEOUT):
        async with node("a") as a:
            seeds.write_text(a.address)
            async with node("b", seeds=[seeds.as_uri()], snapshot=snapshot) as b:
                await b.registry.wait_for(2)
            async with node("b", snapshot=snapshot) as b:
                await b.registry.wait_for(2)


async def test_a_port_that_is_in_use_is_refused() -> None:
    async with rpcnet.Server([]) as server:
        with pytest.raises(rpcnet.ConfigError, match=f"bind address '{server.address}'"):
            async with rpcnet.Server([], bind=server.address):
                pass


@pytest.mark.slow
def test_the_demo_loses_no_result_and_never_forks_without_exec(tmp_path: Path) -> None:
    for number in range(60):
        (tmp_path / f"{number}.txt").write_text("spam and eggs\n" * number)
    program = "import os; vars(os).pop('fork', None); from rpcnet.__main__ import main; main()"
    summary = json.loads(output_of("-c", program, "demo", "--input", os.curdir, "--workers", "2", "--json"))
    assert (summary["ok"], summary["lost"], summary["files"]) == (True, 0, 61)
