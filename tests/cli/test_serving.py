"""Serving any kind of server: options, exit codes and error messages."""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import aclosing
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import click
import httpx
import pytest
import trio
from click.testing import CliRunner

import rpcnet
import rpcnet.testing
from _ports import free_address
from rpcnet.cli._lines import Output
from rpcnet.cli._node_options import NodeOptions, Profile, _usual_bind
from rpcnet.cli._options import split_seeds
from rpcnet.cli._running import ending_signals
from rpcnet.cli._serving import _Serving, run_until_signal, serve
from rpcnet.cli.app import app
from rpcnet.cli.run import _Supervisor

HERE = Path(__file__).parent


@pytest.fixture(autouse=True)
def directory(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(HERE)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setenv("RPCNET_SECRET", "kh2OhM8AnJ0b7vIfVxyDzqEEJ3n5pJ5C")
    monkeypatch.setenv("RPCNET_BIND", "127.0.0.1:0")
    yield
    sys.modules.pop("_served", None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("run _served", "'_served': write 'module:attribute'"),
        ("run _served:Greeter", "_served:Greeter: the class Greeter requires greeting"),
        ("run _served:node --bind 127.0.0.1:0", "--bind: _served:node is a Node"),
        ("run _served:node --seed 127.0.0.1:1", "--seed: _served:node is a Node"),
        ("run _served:node --drain-timeout 1", "--drain-timeout: _served:node is a Node"),
        ("run _served:node --gossip-keys keys", "--gossip-keys: _served:node is a Node"),
        ("run _served:door --ca ca.pem --key key.pem", "--ca, --cert and --key belong together"),
        ("agent --gossip-keys keys", "--ca, --cert and --key belong together"),
        ("agent --ca no.pem --cert no.pem --key no.pem", "no.pem"),
        ("run _served:several --tag colour:red", "--tag 'colour:red': write KEY=VALUE"),
        ("run _served:door --tag =red", "--tag '=red': write KEY=VALUE"),
        ("agent --tag a=1 --tag a=2", "--tag 'a' is given twice"),
        ("agent --seed nowhere", "seeds: address 'nowhere': has no port"),
        ("agent --advertise 0.0.0.0:1", "advertise: address '0.0.0.0:1': cannot be dialled"),
        ("agent --drain-timeout -1", "NodeConfig.drain_timeout = -1.0: must be"),
        ("agent --profile moon", "moon"),
        ("agent --metrics 9464", "rpcnet: --metrics: address '9464': has no port"),
        ("agent --log-level loud", "'loud' is not one of 'debug'"),
        ("run _served:door --max-calls 5", "--max-calls: needs --workers"),
        ("run _served:door --max-memory 1.5GiB", "--max-memory: needs --workers"),
        ("run _served:door --workers 1 --max-memory 512", "with one of the units K, M, G and T"),
        ("agent --colour", "--colour"),
    ],
)
def test_invalid_options_exit_with_2_and_no_traceback(arguments: str, words: str) -> None:
    result = CliRunner().invoke(app, arguments.split())
    assert (result.exit_code, result.stdout) == (2, "")
    assert words in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("agent --bind 192.0.2.1:0", "192.0.2.1"),
        ("run _served:node --metrics 192.0.2.1:9464", "rpcnet: --metrics = '192.0.2.1:9464': "),
    ],
)
def test_an_unavailable_address_exits_with_1_so_that_systemd_retries(arguments, words):
    result = CliRunner().invoke(app, arguments.split())
    assert (result.exit_code, result.stdout) == (1, "")
    assert words in result.stderr
    assert "Traceback" not in result.stderr


def test_a_weak_secret_exits_with_2_and_is_not_printed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RPCNET_SECRET", "sesame")
    result = CliRunner().invoke(app, ["agent"])
    assert (result.exit_code, "RPCNET_SECRET is too weak" in result.stderr) == (2, True)
    assert "sesame" not in result.stderr


def test_a_failing_application_exits_with_1_and_its_own_traceback() -> None:
    result = CliRunner().invoke(app, ["run", "_served:fail"])
    lines = result.stderr.splitlines()
    assert (result.exit_code, lines[0]) == (1, "Traceback (most recent call last):")
    assert lines[1].startswith(f'  File "{HERE / "_served.py"}"')
    assert lines[-1] == "LookupError: no services today"


@pytest.mark.parametrize("command", ["agent", "run"])
def test_the_help_explains_exit_codes(command: str) -> None:
    assert "SIGTERM" in CliRunner().invoke(app, [command, "--help"]).stdout


@pytest.mark.parametrize(
    ("error", "code", "words"),
    [
        (rpcnet.JoinError("no seed"), 1, "rpcnet: JoinError: no seed\n"),
        (rpcnet.NodeCrashed("it has"), 1, "rpcnet: NodeCrashed: it has\n"),
        (rpcnet.ConfigError("bind: no"), 2, "rpcnet: bind: no\n"),
        (rpcnet.SecurityError("too open"), 2, "rpcnet: too open\n"),
        (KeyboardInterrupt(), 130, ""),
    ],
)
def test_an_error_of_the_node_is_one_line(
    error: BaseException, code: int, words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    async def fail() -> int:
        raise error

    with pytest.raises(click.exceptions.Exit) as caught:
        run_until_signal(fail)
    assert (caught.value.exit_code, capsys.readouterr().err) == (code, words)


def test_an_error_of_a_service_keeps_its_traceback(capsys: pytest.CaptureFixture[str]) -> None:
    async def fail() -> int:
        raise OSError("the disk is gone")

    with pytest.raises(click.exceptions.Exit) as caught:
        run_until_signal(fail)
    shown = capsys.readouterr().err
    assert (caught.value.exit_code, "test_serving.py" in shown, "_running.py" in shown) == (1, True, False)
    assert shown.endswith("OSError: the disk is gone\n")


def test_seeds_may_be_repeated_or_separated_by_commas() -> None:
    assert split_seeds(["h:1,h:2 h:3", "h:4"]) == ("h:1", "h:2", "h:3", "h:4")


def test_the_drain_timeout_does_not_change_other_settings_of_a_profile() -> None:
    assert NodeOptions(profile=Profile.WAN).config() == rpcnet.NodeConfig.wan()
    changed = NodeOptions(profile=Profile.LOCAL, drain_timeout=3.5).config()
    assert (changed.drain_timeout, changed.detector) == (3.5, rpcnet.NodeConfig.local().detector)


class Shop:
    """A server that is not a node: it records its events, and requests its own shutdown."""

    def __init__(self, *, ends_with: signal.Signals = signal.SIGTERM, drains_for: float = 0.0) -> None:
        self.address = "shop:1"
        self.happened: list[str] = []
        self.ends_with = ends_with
        self.drains_for = drains_for

    async def drain(self) -> None:
        self.happened.append("draining")
        await trio.sleep(self.drains_for)
        self.happened.append("drained")

    async def __aenter__(self) -> Self:
        self.happened.append("entered")
        signal.raise_signal(self.ends_with)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.happened.append("left" if error is None else f"left with {type(error).__name__}")


async def served(server: Any, *, drain_timeout: float = 10.0) -> tuple[int, list[str]]:
    """Serve, and return the exit code and the output."""
    reader, writer = os.pipe()
    try:
        code = await serve(
            server, drain_timeout=drain_timeout, output=Output(as_json=False, descriptor=writer), shows_events=False
        )
    finally:
        os.close(writer)
        said = os.read(reader, 65536).decode().splitlines()
        os.close(reader)
    return code, said


async def test_any_server_is_entered_drained_and_exited() -> None:
    shop = Shop()
    code, said = await served(shop)
    assert (code, shop.happened) == (0, ["entered", "draining", "drained", "left"])
    assert (said[0], said[-1], len(said)) == ("ready at shop:1", "stopped", 3)
    assert said[1].startswith("draining after SIGTERM, for at most 10 s")


class Brief(rpcnet.Node):
    """A node that is asked to end as soon as it runs."""

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        signal.raise_signal(signal.SIGTERM)
        return self


@pytest.mark.medium
async def test_a_node_prints_how_others_join_it_and_that_it_is_alone(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("rpcnet.cli._serving.is_taken", lambda _: True)
    security = rpcnet.Security.shared_secret("kh2OhM8AnJ0b7vIfVxyDzqEEJ3n5pJ5C")
    async with rpcnet.Node("first", security=security) as first:
        _, said = await served(Brief("b", security=security, seeds=[first.address]))
        place = said[0].removeprefix("ready: b at ").partition(";")[0]
        assert said[0] == f"ready: b at {place}; other nodes join with --seed {place}"
        assert not caplog.messages
    _, said = await served(Brief("c", security=security))
    place = said[0].removeprefix("ready: c at ").partition(",")[0]
    assert said[0] == f"ready: c at {place}, alone; other nodes join with --seed {place}"
    assert caplog.messages == ["c is alone; to join the node at 127.0.0.1:7946, start it with --seed 127.0.0.1:7946"]


def test_a_node_leaves_the_usual_address_to_its_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rpcnet.cli._node_options.is_taken", lambda _: False)
    assert _usual_bind([]) == "127.0.0.1:7946"
    assert _usual_bind(["127.0.0.1:7946"]) == "127.0.0.1:0"


async def test_a_drain_that_exceeds_its_timeout_exits_with_1() -> None:
    shop = Shop(drains_for=60.0)
    code, said = await served(shop, drain_timeout=0.0)
    assert (code, shop.happened) == (1, ["entered", "draining", "left"])
    assert said[-1] == "stopped; calls that took longer than 0 s were cut"


@pytest.mark.medium
def test_a_stop_waits_for_a_long_call_only_once() -> None:
    @rpcnet.service
    class Endless:
        @rpcnet.rpc
        async def work(self) -> None:
            signalled_at.append(trio.current_time())
            serving._signal = signal.SIGTERM
            serving._stop_requested.set()
            await trio.sleep_forever()

    async def scenario(cluster: rpcnet.testing.SimulatedCluster) -> None:
        nonlocal serving
        server = rpcnet.Server([Endless()], security=cluster.security, drain_timeout=30)
        serving = _Serving(server, 30, Output(as_json=False), shows_events=False, serve_metrics=None)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serving.run)
            await serving._entered.wait()
            async with rpcnet.connect(server.address, security=cluster.security) as connection:
                with pytest.raises(rpcnet.Unavailable):
                    await connection.stub(Endless).work()
        assert (round(trio.current_time() - signalled_at[0]), serving.exit_code) == (30, 1)

    serving: Any = None
    signalled_at: list[float] = []
    rpcnet.testing.run(scenario)


async def test_ctrl_c_drains_and_exits_with_130() -> None:
    shop = Shop(ends_with=signal.SIGINT)
    assert (await served(shop))[0] == 130
    assert shop.happened == ["entered", "draining", "drained", "left"]


async def test_a_signal_cancels_a_server_that_is_still_starting() -> None:
    class SlowShop(Shop):
        async def __aenter__(self) -> Self:
            await super().__aenter__()
            await trio.Event().wait()
            return self

    shop = SlowShop()
    assert await served(shop) == (0, ["stopped"])
    assert shop.happened == ["entered"]


@pytest.mark.medium
async def test_a_slow_start_is_reported_before_the_server_is_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    is_entering, has_said, notify_starting = trio.Event(), trio.Event(), _Serving.notify_starting

    async def say_while_entering(serving: _Serving) -> None:
        await is_entering.wait()
        await notify_starting(serving)
        has_said.set()

    @rpcnet.service
    class Model:
        async def __aenter__(self) -> Self:
            is_entering.set()
            await has_said.wait()
            return self

        async def __aexit__(self, *_: object) -> None: ...

        @rpcnet.rpc
        async def predict(self) -> None: ...

    monkeypatch.setattr("rpcnet.cli._serving._SLOW_START", 0.0)
    monkeypatch.setattr(_Serving, "notify_starting", say_while_entering)
    _, said = await served(Brief("slow", services=[Model()]))
    assert [line.partition(":")[0] for line in said[:2]] == ["starting", "ready"]


@pytest.mark.slow
async def test_metrics_are_served_until_the_server_has_drained(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server, pages = rpcnet.Server([]), list[str]()

    async def drain() -> None:
        async with httpx.AsyncClient() as prometheus:
            pages.append((await prometheus.get(url)).text)

    monkeypatch.setattr(server, "drain", drain)
    reader, writer = os.pipe()
    output = Output(as_json=True, descriptor=writer)
    async with trio.open_nursery() as nursery:
        serving = partial(serve, server, drain_timeout=60.0, output=output, shows_events=False, metrics="127.0.0.1:0")
        nursery.start_soon(serving)
        ready = json.loads(await trio.to_thread.run_sync(os.read, reader, 65536))
        url = ready["metrics"]
        signal.raise_signal(signal.SIGTERM)
    os.close(reader)
    os.close(writer)
    assert (ready["event"], url.endswith("/metrics")) == ("ready", True)
    assert "rpcnet_server_calls_in_flight 0.0" in pages[0]
    async with httpx.AsyncClient() as prometheus:
        with pytest.raises(httpx.ConnectError):
            await prometheus.get(url)


@pytest.mark.slow
async def test_probes_are_answered_from_before_the_services_start_until_they_have_stopped() -> None:
    answers, go_on, reached = [], trio.Semaphore(0), trio.Semaphore(0)

    @rpcnet.service
    class Model:
        async def __aenter__(self):
            reached.release()
            await go_on.acquire()

        async def __aexit__(self, *error):
            await self.__aenter__()

        @rpcnet.rpc
        async def predict(self) -> None: ...

    async def ask(*paths):
        async with httpx.AsyncClient(timeout=60) as kubelet:
            answers.append([(await kubelet.get(f"http://{address}/{path}")).status_code for path in paths])

    address = free_address()
    server, (reader, writer) = rpcnet.Server([Model()]), os.pipe()
    output = Output(as_json=True, descriptor=writer)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(serve, server, drain_timeout=60, output=output, shows_events=False, metrics=address))
        await reached.acquire()
        await ask("livez", "readyz", "metrics")
        go_on.release()
        while b'"ready"' not in await trio.to_thread.run_sync(os.read, reader, 65536):
            pass
        await ask("livez", "readyz", "readyz?service=Model", "readyz?service=Other")
        server.health.set_ready(False, "Model")
        await ask("livez", "readyz", "readyz?service=Model")
        server.health.set_live(False)
        await ask("livez", "readyz")
        server.health.set_live(True)
        signal.raise_signal(signal.SIGTERM)
        await reached.acquire()
        await ask("livez", "readyz", "metrics")
        go_on.release()
    os.close(reader)
    os.close(writer)
    assert answers == [[200, 503, 200], [200, 200, 200, 404], [200, 200, 503], [503, 503], [200, 503, 200]]


async def test_a_signal_ends_a_node_that_is_still_joining() -> None:
    with trio.fail_after(60), trio.socket.socket(type=trio.socket.SOCK_DGRAM) as silent:
        await silent.bind(("127.0.0.1", 0))
        node = rpcnet.Node("joining", seeds=[f"127.0.0.1:{silent.getsockname()[1]}"])

        async def ask_to_end() -> None:
            await silent.recvfrom(1)
            signal.raise_signal(signal.SIGTERM)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask_to_end)
            assert await served(node) == (0, ["stopped"])


async def test_a_signal_that_was_ignored_stays_ignored() -> None:
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        with ending_signals() as signals:
            signal.raise_signal(signal.SIGINT)
            signal.raise_signal(signal.SIGTERM)
            assert await anext(signals) == signal.SIGTERM
    finally:
        signal.signal(signal.SIGINT, before)


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGHUP")
async def test_if_sigint_and_sigterm_are_ignored_a_hangup_still_arrives() -> None:
    before = [(number, signal.signal(number, signal.SIG_IGN)) for number in (signal.SIGINT, signal.SIGTERM)]
    try:
        with ending_signals() as signals:
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                signal.raise_signal(number)
            assert await anext(signals) == signal.SIGHUP
    finally:
        for number, handler in before:
            signal.signal(number, handler)


async def test_an_error_at_the_start_has_no_exception_group() -> None:
    class ClosedShop(Shop):
        async def __aenter__(self) -> Self:
            raise rpcnet.JoinError("closed")

    with pytest.raises(rpcnet.JoinError, match="closed"):
        await served(ClosedShop())


async def test_an_error_of_the_drain_has_no_exception_group() -> None:
    class BrokenShop(Shop):
        async def drain(self) -> None:
            raise OSError("no way out")

    shop = BrokenShop()
    with pytest.raises(OSError, match="no way out"):
        await served(shop)


async def test_signal_handlers_are_restored() -> None:
    before = [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)]
    await served(Shop())
    assert [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)] == before


@pytest.mark.skipif(sys.platform == "win32", reason="the child must understand its pipe there")
async def test_reload_ends_a_child_if_a_file_changes_or_a_signal_arrives_during_its_start(monkeypatch):
    async def once(value):
        yield value

    async def open_process(*args, real=trio.lowlevel.open_process, **kwargs):
        children.append(await real(*args, **kwargs))
        if len(children) == 1:
            await supervisor.watch_files(once([("modified", "absent.py")]))
        else:
            async with aclosing(once(signal.SIGINT)) as signals:
                await supervisor.forward_signals(signals)
        return children[-1]

    children = []
    supervisor = _Supervisor([sys.executable, "-c", "import time; time.sleep(600)"])
    monkeypatch.setattr(trio.lowlevel, "open_process", open_process)
    with trio.fail_after(60):
        await supervisor.run()
    os.close(supervisor._pipe)
    assert [child.returncode for child in children] == [-signal.SIGTERM] * 2
