"""``--version`` and the log report when the slower engine is in use."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

import rpcnet
from rpcnet._net.quic import engines
from rpcnet._version import __version__
from rpcnet.cli.app import app
from rpcnet.testing import SimulatedCluster, run

MUCH = 200_000
ADVICE = "was not built: cargo was not on the PATH. To get it, install Rust"


@rpcnet.service
class Sink:
    @rpcnet.rpc
    async def take(self, data: bytes) -> None:
        pass


@pytest.fixture(autouse=True)
def fresh_process(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.delenv("RPCNET_ENGINE", raising=False)
    monkeypatch.setattr(engines, "_MUCH_BYTES", MUCH)
    engines._best_engine.cache_clear()
    engines._warn_of_slow_engine.cache_clear()
    yield
    engines._best_engine.cache_clear()


@pytest.fixture
def not_built(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setitem(sys.modules, "rpcnet._net.quic._native", None)
    monkeypatch.setattr(engines, "_REASON", tmp_path / "reason")
    engines._REASON.write_text("cargo was not on the PATH\n", encoding="utf-8")


async def upload(size: int) -> None:
    async with rpcnet.Server([Sink()]) as server, rpcnet.connect(server.address) as connection:
        await connection.stub(Sink).take(bytes(size))


@pytest.mark.slow
@pytest.mark.usefixtures("not_built")
async def test_a_process_that_moves_much_data_on_aioquic_is_told_once(caplog: pytest.LogCaptureFixture) -> None:
    await upload(MUCH // 10)
    assert caplog.messages == []
    await upload(MUCH)
    await upload(MUCH)
    [message] = caplog.messages
    assert ADVICE in message


@pytest.mark.medium
@pytest.mark.usefixtures("not_built")
async def test_a_server_is_told_while_it_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    told = trio.Event()
    monkeypatch.setattr(engines.log, "warning", lambda *_: told.set())
    config = rpcnet.RpcConfig(idle_timeout=3)
    async with rpcnet.Server([Sink()], config=config) as server, rpcnet.connect(server.address) as connection:
        await connection.stub(Sink).take(bytes(MUCH))
        with trio.fail_after(30):
            await told.wait()


@pytest.mark.medium
@pytest.mark.parametrize("chosen", ["aioquic", ""])
async def test_a_chosen_or_native_engine_is_not_reported(
    chosen: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    if not chosen:
        pytest.importorskip("rpcnet._net.quic._native")
    monkeypatch.setenv("RPCNET_ENGINE", chosen)
    await upload(MUCH)
    assert caplog.messages == []


@pytest.mark.slow
@pytest.mark.usefixtures("not_built")
def test_a_simulation_is_not_told(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(1, services=lambda _: [Sink()])
        [caller] = await cluster.start(1)
        await caller.node.stub(Sink).take(bytes(MUCH))

    run(scenario)
    assert "aioquic" not in caplog.text


def test_the_version_names_the_native_engine_without_advice() -> None:
    pytest.importorskip("rpcnet._net.quic._native")
    result = CliRunner().invoke(app, ["--version"])
    assert (result.exit_code, result.output) == (0, f"rpcnet {__version__} (QUIC engine: native)\n")


@pytest.mark.usefixtures("not_built")
@pytest.mark.parametrize(
    ("chosen", "code", "engine", "words"),
    [
        ("", 0, " (QUIC engine: aioquic)", ADVICE),
        ("aioquic", 0, " (QUIC engine: aioquic)", "RPCNET_ENGINE selects aioquic"),
        ("native", 2, "", "RPCNET_ENGINE=native: the native engine was not built: cargo was not on the PATH"),
    ],
)
def test_the_version_says_why_the_engine_is_not_native(chosen: str, code: int, engine: str, words: str) -> None:
    result = CliRunner().invoke(app, ["--version"], env={"RPCNET_ENGINE": chosen})
    first, second = result.output.splitlines()
    assert (result.exit_code, first) == (code, f"rpcnet {__version__}{engine}")
    assert words in second


@pytest.mark.usefixtures("not_built")
def test_sources_that_were_never_installed_get_the_advice_without_a_reason() -> None:
    engines._REASON.unlink()
    assert "was not built. To get it" in engines.engine_advice()
