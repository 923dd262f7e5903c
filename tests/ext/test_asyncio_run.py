"""``rpcnet run`` with asyncio services: an asyncio loop without trio-asyncio, and the usual signals."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import trio

import rpcnet
import rpcnet.ext.sync
from rpcnet._asyncio.guest import Guest
from rpcnet._handlers.serving_loop import run_serving
from rpcnet._services import definitions

pytestmark = pytest.mark.traced

SECRET = "KxcUm0v6oS3eQ8wZr1TyBn5LdHa7GjPf2ViCu9XkNs4"
APPLICATION = """
import asyncio, sys
for name in {missing!r}:
    sys.modules[name] = None
import rpcnet

@rpcnet.service(asyncio=True)
class Loop:
    async def __aenter__(self):
        await asyncio.sleep(0.001)

    async def __aexit__(self, *error):
        await asyncio.sleep(0.001)
        print("left", file=sys.stderr)

    @rpcnet.rpc
    async def name(self) -> str:
        return type(asyncio.get_running_loop()).__module__.partition(".")[0]

def factory():
    return [Loop()]
"""


@rpcnet.service
class Loop:
    @rpcnet.rpc
    async def name(self) -> str: ...


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="sends POSIX signals")
@pytest.mark.parametrize(
    ("app", "missing", "loop", "number", "code"),
    [
        ("Loop", ["trio_asyncio"], "uvloop", signal.SIGTERM, 0),
        ("factory", ["trio_asyncio", "uvloop"], "asyncio", signal.SIGINT, 130),
    ],
)
def test_the_command_serves_in_an_asyncio_loop_until_a_signal(
    app: str, missing: list[str], loop: str, number: int, code: int, tmp_path: Path
) -> None:
    (tmp_path / "served.py").write_text(APPLICATION.format(missing=missing))
    with subprocess.Popen(
        [sys.executable, "-W", "error", "-m", "rpcnet", "run", f"served:{app}", "--bind", "127.0.0.1:0", "--json"],
        cwd=tmp_path,
        env={**os.environ, "RPCNET_SECRET": SECRET},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509 - a shell may ignore it
    ) as process:
        try:
            address = next(event for event in map(json.loads, process.stdout) if event["event"] == "ready")["address"]
            with rpcnet.ext.sync.connect(address, security=rpcnet.Security.shared_secret(SECRET)) as connection:
                assert connection.stub(Loop, timeout=60).name() == loop
            process.send_signal(number)
            assert "left\n" in process.communicate(timeout=60)[1]
            assert process.returncode == code
        finally:
            process.kill()


def test_only_asyncio_services_get_an_asyncio_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    async def is_guest() -> bool:
        await trio.lowlevel.checkpoint()
        return Guest.here() is not None

    monkeypatch.setattr("rpcnet._handlers.serving_loop.asyncio_services", set())
    assert [run_serving(is_guest, application) for application in (Loop, [Loop()], list)] == [False] * 3
    flagged = rpcnet.service(asyncio=True)(type("Flagged", (Loop,), {}))
    assert flagged in definitions.asyncio_services
    monkeypatch.setitem(sys.modules, "uvloop", None)
    assert run_serving(is_guest, [Loop(), flagged()])
