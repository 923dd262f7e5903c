"""Which signals start a graceful shutdown, which cut it short, and which are only copies."""

from __future__ import annotations

import os
import signal
import sys
from typing import Protocol

import pytest
import trio
from _pools import command, connected, sign, until

import rpcnet
from rpcnet._processes import stop_signals as module
from rpcnet._processes.stop_signals import STOP_SIGNALS, stop_signals

if sys.platform == "win32":
    pytest.skip("Windows has no SIGHUP", allow_module_level=True)

TERM, INT, HUP = signal.SIGTERM, signal.SIGINT, signal.SIGHUP


@pytest.mark.parametrize(
    ("arrivals", "seconds"),
    [
        ([(0, TERM), (0.005, TERM)], []),
        ([(0, INT), (0.1, INT), (0.999, TERM)], []),
        ([(0, HUP), (0, HUP), (0.1, TERM)], []),
        ([(0, INT), (60, HUP)], []),
        ([(0, TERM), (1, TERM)], [TERM]),
        ([(0, HUP), (1, TERM)], [TERM]),
        ([(0, INT), (0.6, INT), (1.2, INT)], [INT]),  # A copy does not prolong the second.
    ],
)
def test_only_a_request_that_comes_a_second_after_the_first_is_a_second_signal(monkeypatch, arrivals, seconds):
    first, second = [], []
    with stop_signals(STOP_SIGNALS, 0, first.append, second.append):
        for at, number in arrivals:
            monkeypatch.setattr(module, "monotonic", lambda at=at: at)
            signal.raise_signal(number)
    assert (first, second) == ([arrivals[0][1]], seconds)


@pytest.mark.parametrize("handler", [signal.SIG_IGN, lambda *_: None], ids=["ignored", "handled"])
def test_a_hangup_that_is_ignored_or_has_a_handler_stops_nothing(handler):
    received = []
    before = signal.signal(HUP, handler)
    try:
        with stop_signals(STOP_SIGNALS, 0, received.append, received.append):
            signal.raise_signal(HUP)
            assert signal.getsignal(HUP) is handler
    finally:
        signal.signal(HUP, before)
    assert received == []


# --- real commands

# On a busy machine, a test may need more than a second to send a copy.
PATIENT_COMMAND = """
import atexit, signal
import rpcnet._processes.stop_signals
from rpcnet.__main__ import main

@atexit.register
def get_late_copies():
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.raise_signal(number)
    print("has survived the late copies", flush=True)

rpcnet._processes.stop_signals.COPY_SECONDS = 600
main()
"""
SHOP = """
import pathlib, time, rpcnet

@rpcnet.service
class Shop:
    def __enter__(self):
        return self

    def __exit__(self, *_):
        pathlib.Path("exited").touch()

    @rpcnet.rpc
    def order(self, needs_null_output: bool) -> int:
        pathlib.Path("begun").touch()
        while not pathlib.Path("go on").exists():
            time.sleep(0.01)
        while needs_null_output and not pathlib.Path("/dev/stdout").samefile("/dev/null"):
            time.sleep(0.01)
        print("ordered", flush=True)
        return 7
"""
RUN = ("run", "shop:Shop", "--drain-timeout=600")


@rpcnet.service
class Shop(Protocol):
    @rpcnet.rpc
    async def order(self, needs_null_output: bool) -> int: ...


@pytest.mark.slow
@pytest.mark.parametrize(("options", "number", "code"), [([], TERM, 0), ([], HUP, 129), (["--workers=1"], INT, 130)])
async def test_copies_of_a_signal_cut_neither_the_drain_nor_the_exit(signs, options, number, code):
    (signs / "shop.py").write_text(SHOP, "utf-8")
    async with command("-c", PATIENT_COMMAND, *RUN, *options, directory=signs) as (node, output):

        async def stop():
            await sign("begun")
            node.send_signal(number)
            await until(lambda: "draining" in output())
            node.send_signal(number)
            (signs / "go on").touch()

        async with connected(node, output) as connection, trio.open_nursery() as nursery:
            nursery.start_soon(stop)
            assert await connection.stub(Shop).order(needs_null_output=False) == 7
        assert await node.wait() == code
        assert "has survived the late copies" in output()
    assert (signs / "exited").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "is_draining"),
    [
        ([], False),
        (["--workers=1"], True),
        pytest.param(["--reload"], False, marks=pytest.mark.release),
        pytest.param(["--reload", "--workers=1"], True, marks=pytest.mark.release),
    ],
)
async def test_closing_the_terminal_starts_a_drain_and_never_cuts_one_short(signs, options, is_draining):
    (signs / "shop.py").write_text(SHOP, "utf-8")
    outer, inner = os.openpty()
    to_terminal = ("sh", "-c", f'exec "$@" >{os.ttyname(inner)}', "sh")
    async with (
        trio.lowlevel.FdStream(outer) as terminal,
        trio.lowlevel.FdStream(inner),
        command("-m", "rpcnet", *RUN, *options, directory=signs, before=to_terminal) as (node, _),
    ):
        shown = bytearray()

        async def read_until(text):
            while text not in shown:
                shown.extend(await terminal.receive_some())

        async def hang_up():
            await sign("begun")
            if is_draining:
                node.terminate()
                await read_until(b"draining")
                await trio.sleep(module.COPY_SECONDS)  # From now on, a SIGTERM would be a second signal.
            await terminal.aclose()
            node.send_signal(HUP)
            (signs / "go on").touch()

        await read_until(b"other nodes join")
        async with connected(node, shown.decode) as connection, trio.open_nursery() as nursery:
            nursery.start_soon(hang_up)
            assert await connection.stub(Shop).order(needs_null_output=True) == 7
        assert await node.wait() == 0
    assert (signs / "exited").exists()
