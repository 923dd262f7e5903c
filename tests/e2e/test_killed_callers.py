"""Real processes: a server cancels the handlers of a killed caller, but not of a caller that is paused."""

from __future__ import annotations

import contextlib
import os
import queue
import secrets
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest

import rpcnet
from _ports import free_port

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports closed ports")]

ENGINES = ["aioquic", *["native"] * bool(find_spec("rpcnet._net.quic._native"))]
PATIENCE = 40
"""Seconds; far above the time that it takes, and below the idle timeout, which would cancel the handlers too."""
START_PATIENCE = 180
PROGRAM = """
import asyncio, os, sys
from collections.abc import AsyncIterator
import rpcnet, trio

def say(text):
    print(text, flush=True)

@rpcnet.service
class Held:
    is_released = False

    async def hold(self):
        say("started")
        try:
            while not self.is_released:
                await trio.sleep(0.1)
        except trio.Cancelled:
            say("cancelled")
            raise

    @rpcnet.rpc
    async def unary(self) -> None:
        await self.hold()

    @rpcnet.rpc
    async def both(self, items: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        yield await anext(items)
        await self.hold()

    @rpcnet.rpc
    async def release(self, is_released: bool) -> None:
        self.is_released = is_released

async def items():
    yield b"item"
    await trio.sleep_forever()

async def call(address):
    config = rpcnet.RpcConfig(silence_timeout=float(os.environ.get("SILENCE_TIMEOUT", 10)))
    async with rpcnet.connect(address, config=config) as connection, trio.open_nursery() as nursery:
        stub = connection.stub(Held, timeout=300)
        nursery.start_soon(stub.unary)
        async with stub.both(items()) as answers:
            async for _ in answers:
                pass
    say("answered")

async def chat(address):
    async with rpcnet.connect(address) as connection:
        say("connected")
        while True:
            await connection.stub(Held).release(False)
            await trio.sleep(0.05)

async def release(address):
    async with rpcnet.connect(address) as connection:
        await connection.stub(Held).release(True)

async def serve(address):
    async with rpcnet.Server([Held()], bind=address):
        say("ready")
        await trio.sleep_forever()

async def serve_in_asyncio(address):
    import rpcnet.ext.asyncio
    async with rpcnet.ext.asyncio.Server([Held()], bind=address):
        say("ready")
        await asyncio.Event().wait()

if __name__ == "__main__":
    role, address = sys.argv[1:]
    if role == "serve_in_asyncio":
        asyncio.run(serve_in_asyncio(address))
    else:
        trio.run(globals()[role], address)
"""


class Child:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self.lines = queue.SimpleQueue[str]()
        self.reader = threading.Thread(target=lambda: [self.lines.put(line) for line in process.stdout])
        self.reader.start()

    def expect(self, word: str, times: int = 1, timeout: float = START_PATIENCE) -> None:
        for _ in range(times):
            while word not in self.lines.get(timeout=timeout):
                pass


class Stage(contextlib.ExitStack):
    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self.address = f"127.0.0.1:{free_port()}"
        self.variables = {"RPCNET_SECRET": secrets.token_urlsafe(32)}
        (directory / "held.py").write_text(PROGRAM)

    def start(self, *arguments: str, **variables: str) -> Child:
        environment = {**os.environ, **self.variables, **variables}
        command = [sys.executable, *arguments]
        process = subprocess.Popen(command, cwd=self.directory, env=environment, stdout=subprocess.PIPE, text=True)
        child = Child(self.enter_context(process))
        self.callback(child.reader.join)
        self.callback(process.kill)
        return child

    def serve(self, how: str = "run") -> Child:
        if how == "run":
            server = self.start("-m", "rpcnet", "run", "held:Held", "--bind", self.address, "--drain-timeout", "45")
        else:
            server = self.start("held.py", how, self.address)
        server.expect("ready")
        return server

    def call(self, server: Child, address: str = "", **variables: str) -> Child:
        caller = self.start("held.py", "call", address or self.address, **variables)
        server.expect("started", 2)
        return caller

    def relay(self, url: str = "") -> tuple[Child, str]:
        bind = url.removeprefix("ws://") or f"127.0.0.1:{free_port()}"
        relay = self.start("-m", "rpcnet", "relay", "--seed", self.address, "--bind", bind)
        relay.expect(bind)
        return relay, f"ws://{bind}"

    def assert_answered(self, caller: Child) -> None:
        self.start("held.py", "release", self.address)
        caller.expect("answered")


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    with Stage(tmp_path) as made:
        yield made


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("how", ["serve", "serve_in_asyncio", "run"])
def test_the_handlers_of_a_killed_caller_are_cancelled_beside_other_traffic(stage, how, engine):
    stage.variables["RPCNET_ENGINE"] = engine
    server = stage.serve(how)
    other = stage.start("held.py", "chat", stage.address)
    other.expect("connected")
    caller = stage.call(server)
    caller.process.kill()
    server.expect("cancelled", 2, PATIENCE)
    assert other.process.poll() is None


def test_a_drain_does_not_wait_for_the_calls_of_a_killed_caller(stage):
    server = stage.serve()
    stage.call(server).process.kill()
    server.process.terminate()
    assert server.process.wait(PATIENCE) == 0


@pytest.mark.release
@pytest.mark.parametrize(("engine", "path"), [*((engine, "direct") for engine in ENGINES), (ENGINES[-1], "relay")])
def test_a_caller_that_is_paused_for_25_seconds_keeps_its_calls(stage, engine, path):
    stage.variables["RPCNET_ENGINE"] = engine
    server = stage.serve()
    caller = stage.call(server, stage.relay()[1] if path == "relay" else stage.address)
    caller.process.send_signal(signal.SIGSTOP)
    time.sleep(25)
    caller.process.send_signal(signal.SIGCONT)
    stage.assert_answered(caller)


@pytest.mark.release
@pytest.mark.parametrize("victim", ["caller", "relay"])
def test_the_idle_timeout_cancels_the_handlers_of_a_relayed_caller_when_it_or_its_relay_is_killed(stage, victim):
    server = stage.serve()
    relay, url = stage.relay()
    processes = {"relay": relay, "caller": stage.call(server, url)}
    processes[victim].process.kill()
    # A closed port proves nothing here, because a live caller may be replacing its tunnel.
    server.expect("cancelled", 2, rpcnet.RpcConfig().idle_timeout + PATIENCE)
