"""The notifications that a service sends to systemd, on a socket like systemd's."""

from __future__ import annotations

import os
import secrets
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest
import trio
import trio.testing

from rpcnet.cli._lines import Output
from rpcnet.cli._serving import notify_service_manager, serve


class Manager:
    """The socket on systemd's side."""

    def __init__(self, address: str) -> None:
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.setblocking(False)
        self.socket.bind(address)

    def heard(self) -> list[bytes]:
        said = []
        while True:
            try:
                said.append(self.socket.recv(100))
            except BlockingIOError:
                return said


@pytest.fixture(params=["file", "abstract"])
def manager(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Manager]:
    if request.param == "abstract" and sys.platform != "linux":
        pytest.skip("only Linux has abstract sockets")
    monkeypatch.chdir(tmp_path)  # a socket's path has at most 107 bytes, which a long TMPDIR would exceed
    name = f"rpcnet-test-{secrets.token_hex(8)}"
    monkeypatch.setenv("NOTIFY_SOCKET", name if request.param == "file" else f"@{name}")
    opened = Manager(name if request.param == "file" else f"\0{name}")
    with opened.socket:
        yield opened


async def test_systemd_is_notified_that_a_service_is_ready_alive_and_stopping(
    manager: Manager, monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    monkeypatch.setenv("WATCHDOG_USEC", "10000000")
    monkeypatch.setenv("WATCHDOG_PID", str(os.getpid()))
    stop = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(notify_service_manager, stop)
        await trio.testing.wait_all_tasks_blocked()
        assert manager.heard() == [b"READY=1"]
        await trio.sleep(11)
        assert manager.heard() == [b"WATCHDOG=1"] * 2
        stop.set()
        await trio.sleep(6)
        assert manager.heard() == [b"WATCHDOG=1", b"STOPPING=1", b"WATCHDOG=1"]
        nursery.cancel_scope.cancel()


async def test_the_watchdog_is_fed_until_the_block_of_the_server_has_ended(
    manager: Manager, monkeypatch: pytest.MonkeyPatch
) -> None:
    class SlowToExit:
        address = "127.0.0.1:1"

        async def __aenter__(self) -> None: ...

        async def drain(self) -> None: ...

        async def __aexit__(self, *error: object) -> None:
            for _ in range(3):
                while b"WATCHDOG=1" not in manager.heard():
                    await trio.lowlevel.wait_readable(manager.socket)

    async def stop_when_ready() -> None:
        await trio.lowlevel.wait_readable(manager.socket)
        signal.raise_signal(signal.SIGTERM)

    monkeypatch.setenv("WATCHDOG_USEC", "20000")
    with trio.fail_after(60), open(os.devnull, "wb") as nowhere:  # noqa: ASYNC230, PTH123 - this never blocks
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop_when_ready)
            output = Output(as_json=False, descriptor=nowhere.fileno())
            assert await serve(SlowToExit(), drain_timeout=1, output=output, shows_events=False) == 0


@pytest.mark.parametrize("settings", [{}, {"WATCHDOG_USEC": "10000000", "WATCHDOG_PID": "1"}, {"WATCHDOG_USEC": "0"}])
async def test_without_a_watchdog_no_keepalives_are_sent(
    manager: Manager, settings: dict[str, str], monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    for name, value in settings.items():
        monkeypatch.setenv(name, value)
    with trio.move_on_after(100):
        await notify_service_manager(trio.Event())
    assert manager.heard() == [b"READY=1"]


async def test_an_unreachable_service_manager_does_not_end_the_service(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    autojump_clock: trio.testing.MockClock,
) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "nobody"))
    monkeypatch.setenv("WATCHDOG_USEC", "10000000")
    with trio.move_on_after(100):
        await notify_service_manager(trio.Event())
    assert caplog.text.count("NOTIFY_SOCKET=") == 1


async def test_a_full_queue_delays_keepalives(manager: Manager, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WATCHDOG_USEC", "20000")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as other:
        other.setblocking(False)
        other.connect(manager.socket.getsockname())
        with suppress(BlockingIOError):
            while other.send(b"X"):
                pass
    async with trio.open_nursery() as nursery:
        nursery.start_soon(notify_service_manager, trio.Event())
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert set(manager.heard()) == {b"X"}
        heard: list[bytes] = []
        with trio.fail_after(60):
            while len(heard) < 3:
                await trio.lowlevel.wait_readable(manager.socket)
                heard += manager.heard()
        assert heard[:3] == [b"READY=1", b"WATCHDOG=1", b"WATCHDOG=1"]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_empty", [False, True], ids=["unset", "empty"])
async def test_without_a_service_manager_nothing_is_sent(
    is_empty: bool,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    autojump_clock: trio.testing.MockClock,
) -> None:
    monkeypatch.setenv("WATCHDOG_USEC", "10000000")
    monkeypatch.setenv("NOTIFY_SOCKET", "")
    if not is_empty:
        monkeypatch.delenv("NOTIFY_SOCKET")
    stop = trio.Event()
    stop.set()
    with mock.patch("trio.socket.socket", wraps=trio.socket.socket) as open_socket, trio.fail_after(100):
        await notify_service_manager(stop)
    open_socket.assert_not_called()
    assert caplog.records == []
