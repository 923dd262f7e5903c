"""The selection of an engine, and connections between different engines."""

from __future__ import annotations

import sys
import tomllib
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest
import trio
from _quic_pair import CLIENT, SERVER, EarlyRecorder, Pair, security

import rpcnet
from rpcnet._net.quic.close import CloseKind
from rpcnet._net.quic.engines import _VERSION, _best_engine, engine_name
from rpcnet.errors import ConfigError
from rpcnet.testing import SimulatedCluster, run

ROOT = Path(__file__).resolve().parents[3]
IS_BUILT = find_spec("rpcnet._net.quic._native") is not None
MIXED = pytest.mark.parametrize("client", ["aioquic", "native"])


def mixed(client: str, **settings: object) -> Pair:
    """Return two endpoints: a client with the given engine, and a server with the other one."""
    pytest.importorskip("rpcnet._net.quic._native", exc_type=ImportError)
    other = {"aioquic": "native", "native": "aioquic"}[client]
    pair = Pair(engines={CLIENT: client, SERVER: other}, **settings)  # type: ignore[arg-type]
    assert [pair.client.engine, pair.server.engine] == [client, other]
    return pair


@pytest.mark.slow
@MIXED
@pytest.mark.parametrize("max_bytes", [1200, 16383])
def test_streams_arrive_complete_in_both_directions(client: str, max_bytes: int) -> None:
    pair = mixed(client, max_bytes=max_bytes)
    link, ours, server_link, theirs = pair.connect()
    blob = Random(1).randbytes(3_000_000)
    there, back = link.open_stream(), server_link.open_stream(unidirectional=True)
    link.send(there, blob, end=True)
    server_link.send(back, blob[::-1], end=True)
    pair.run(20)
    assert (theirs.received, ours.received) == ({there: blob}, {back: blob[::-1]})
    assert link.buffered_bytes == server_link.buffered_bytes == 0


@MIXED
def test_resets_stops_and_close_reasons_arrive(client: str) -> None:
    pair = mixed(client)
    link, ours, server_link, theirs = pair.connect()
    first, second = link.open_stream(), link.open_stream()
    link.send(first, b"x")
    link.send(second, b"x")
    pair.run(0.1)
    link.reset(first, 7)
    server_link.stop(second, 8)
    pair.run(0.1)
    assert ("reset", first, 7) in theirs.log
    assert ("stopped", second, 8) in ours.log
    server_link.close(0x123, "enough")
    pair.run(0.1)
    assert ours.closed is not None
    assert (ours.closed.code, ours.closed.message, ours.closed.by_peer) == (0x123, "enough", True)


@MIXED
def test_a_ticket_replaces_the_certificates_and_allows_early_data(client: str) -> None:
    pair = mixed(client, accepts_early=True)
    pair.connect()

    def ask(link: object) -> None:
        link.send(link.open_stream(), b"what time is it?", end=True)  # type: ignore[attr-defined]

    recorder = EarlyRecorder(on_early=ask)
    pair.client.dial(SERVER, recorder, expected_name="b", now=pair.now, early=recorder)
    pair.run(0.1)
    server = pair.accepted[-1]
    assert isinstance(server, EarlyRecorder)
    assert server.early == b"what time is it?"
    assert pair.client.statistics().resumed == pair.server.statistics().resumed == 1
    assert pair.client.statistics().early_lost == 0


@MIXED
def test_a_client_without_valid_credentials_is_rejected(client: str) -> None:
    pair = mixed(client, client_security=security("Zk9pQw3mLr5tYx8vBn2cHj"))
    _, ours = pair.dial()
    pair.run(1)
    assert pair.accepted == []
    assert ours.closed is not None
    assert ours.closed.kind is CloseKind.UNAUTHENTICATED


@MIXED
def test_a_lossy_network_delays_data_but_loses_none(client: str) -> None:
    pair = mixed(client)
    link, _, _, theirs = pair.connect()
    rng = Random(2)
    pair.drop = lambda *_: rng.random() < 0.1
    blob = rng.randbytes(200_000)
    link.send(link.open_stream(), blob, end=True)
    pair.run(60)
    assert theirs.received == {0: blob}


@rpcnet.service
class Echo:
    @rpcnet.rpc
    async def echo(self, data: bytes) -> bytes:
        return data


@MIXED
async def test_clients_and_servers_with_different_engines_can_call_each_other(
    monkeypatch: pytest.MonkeyPatch, client: str
) -> None:
    pytest.importorskip("rpcnet._net.quic._native", exc_type=ImportError)
    monkeypatch.setenv("RPCNET_ENGINE", client)
    with trio.fail_after(30):
        async with rpcnet.Server([Echo()]) as server:
            monkeypatch.setenv("RPCNET_ENGINE", {"aioquic": "native", "native": "aioquic"}[client])
            async with rpcnet.connect(server.address) as connection:
                assert connection.statistics().quic.engine != server.statistics().quic.engine == client
                for size in (1, 100_000):
                    assert await connection.stub(Echo).echo(bytes(size)) == bytes(size)


@pytest.fixture
def default_engine(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Let the test determine the default engine again."""
    monkeypatch.delenv("RPCNET_ENGINE", raising=False)
    _best_engine.cache_clear()
    yield
    _best_engine.cache_clear()


@pytest.mark.usefixtures("default_engine")
def test_the_native_engine_is_the_default_if_it_is_installed(caplog: pytest.LogCaptureFixture) -> None:
    assert engine_name() == ("native" if IS_BUILT else "aioquic")
    assert caplog.messages == []


@pytest.mark.usefixtures("default_engine")
def test_simulations_do_not_depend_on_which_engines_are_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        [one] = await cluster.start(1)
        used.append(one.node.statistics().quic.engine)

    used: list[str] = []
    run(scenario)
    if IS_BUILT:
        monkeypatch.setenv("RPCNET_ENGINE", "native")
        run(scenario)
    assert used == ["aioquic", "native"][: len(used)]


@pytest.mark.usefixtures("default_engine")
@pytest.mark.parametrize("version", ["0.1.9", "0.5.0"])
def test_an_engine_of_another_version_is_reported_once_and_not_used(
    version: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setitem(sys.modules, "rpcnet._net.quic._native", SimpleNamespace(__version__=version))
    problem = f"the native engine has version {version}, and this version of rpcnet needs {_VERSION}"
    assert [engine_name(), engine_name()] == ["aioquic", "aioquic"]
    assert caplog.messages == [f"using aioquic, which is slower, because {problem}"]
    monkeypatch.setenv("RPCNET_ENGINE", "native")
    with pytest.raises(ConfigError, match=f"^RPCNET_ENGINE=native: {problem}$"):
        engine_name()


@pytest.mark.usefixtures("default_engine")
def test_an_engine_that_does_not_load_is_reported_once_and_not_used(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    (tmp_path / "_native.py").write_text("raise ImportError('GLIBC_2.34 not found')", encoding="utf-8")
    monkeypatch.setattr("rpcnet._net.quic.__path__", [str(tmp_path)])
    monkeypatch.delitem(sys.modules, "rpcnet._net.quic._native", raising=False)
    assert [engine_name(), engine_name()] == ["aioquic", "aioquic"]
    [message] = caplog.messages
    assert message.endswith("because the native engine does not load: GLIBC_2.34 not found")


def test_rpcnet_accepts_the_version_of_the_engine_in_this_repository() -> None:
    manifest = tomllib.loads((ROOT / "engine" / "Cargo.toml").read_text(encoding="utf-8"))
    assert manifest["package"]["version"] == _VERSION


def test_an_unknown_engine_is_rejected_with_the_names_of_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RPCNET_ENGINE", "quiche")
    with pytest.raises(
        ConfigError, match=r"RPCNET_ENGINE='quiche': there is no such engine; use 'aioquic' or 'native'"
    ):
        engine_name()


def test_a_missing_engine_is_reported_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RPCNET_ENGINE", " native ")
    monkeypatch.setitem(sys.modules, "rpcnet._net.quic._native", None)
    with pytest.raises(ConfigError, match="RPCNET_ENGINE=native: the native engine was not built"):
        engine_name()


def test_a_failure_of_the_native_engine_ends_only_its_connection(caplog: pytest.LogCaptureFixture) -> None:
    pair = mixed("native")
    broken, ours, *_ = pair.connect()
    other, _, _, theirs = pair.connect()

    def panic() -> None:
        raise RuntimeError("panic in the native engine: index out of bounds")

    broken.engine.poll = panic  # type: ignore[attr-defined]
    broken.ping()
    other.send(other.open_stream(), b"still here")
    pair.run(0.1)
    assert ours.closed is not None
    assert ours.closed.message == "the QUIC engine failed on this connection"
    assert "index out of bounds" in caplog.text
    assert pair.client.statistics().engine_errors == 1
    assert theirs.received == {0: b"still here"}
