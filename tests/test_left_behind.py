"""A test that leaves a Trio run, an asyncio loop or a changed global behind fails, and the next one passes."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

CARELESS = """\
import asyncio, gc, os, signal, time, trio
from greenlet import getcurrent, greenlet

left = []

def leave(run, main):
    test = getcurrent()
    left.append(greenlet(lambda: run(main(test))))
    left[-1].switch()

async def stop_halfway(test):
    test.switch()

def test_trio_run():
    leave(lambda main: trio.run(lambda: main), stop_halfway)

def test_asyncio_loop():
    leave(asyncio.SelectorEventLoop().run_until_complete, stop_halfway)

def test_function():
    time.time = trio.current_time = lambda: 0

def test_process(tmp_path):
    os.chdir(tmp_path)
    os.environ["RPCNET_NAME"] = "left"
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    gc.disable()

def test_careful(monkeypatch, tmp_path):
    monkeypatch.setattr(time, "time", lambda: 0)
    monkeypatch.setenv("RPCNET_NAME", "restored")
    monkeypatch.chdir(tmp_path)
    trio.run(trio.sleep, 0)
"""
CHECK = """
def test_after_{name}():
    assert "RPCNET_NAME" not in os.environ and time.time() > 0 and gc.isenabled()
    trio.run(trio.sleep, 0)
    asyncio.SelectorEventLoop().run_until_complete(asyncio.sleep(0))
"""
SHARED = """\
import os, pytest

@pytest.fixture(scope="module")
def setting():
    os.environ["RPCNET_NAME"] = "shared"
    yield
    del os.environ["RPCNET_NAME"]

@pytest.mark.parametrize("turn", [1, 2])
def test_shared(setting, turn):
    assert os.environ["RPCNET_NAME"] == "shared"

def test_after_shared():
    os.environ["RPCNET_SEEDS"] = "left"
"""
LEFT = {
    "trio_run": "a Trio run",
    "asyncio_loop": "a running asyncio event loop",
    "function": "a replaced time.time, a replaced trio.current_time",
    "process": "a changed environment variable RPCNET_NAME, a changed working directory, "
    "a changed signal handler SIGUSR1, a changed garbage collector enabled",
}


@pytest.fixture(scope="module")
def output(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return the output of pytest for careless tests, each followed by one that needs a clean process."""
    folder = tmp_path_factory.mktemp("careless")
    header, *tests = CARELESS.split("def test_")
    checked = [f"def test_{test}{CHECK.format(name=test.partition('(')[0])}\n" for test in tests]
    (folder / "pytest.ini").write_text("[pytest]", encoding="utf-8")  # not the settings of a folder above
    (folder / "test_careless.py").write_text(header + "".join(checked), encoding="utf-8")
    (folder / "test_shared.py").write_text(SHARED, encoding="utf-8")
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "pytest",
            "-p",
            "_left_behind",
            "-p",
            "no:cacheprovider",
            "-q",
            "-rA",
            "test_careless.py",
            "test_shared.py",
        ],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parent)},
        capture_output=True,
        text=True,
        check=False,
    )
    return done.stdout + done.stderr


@pytest.mark.parametrize("test", LEFT)
def test_a_test_that_leaves_something_behind_fails_by_name(output: str, test: str) -> None:
    assert f"test_careless.py::test_{test} leaves {LEFT[test]}" in output
    assert f"ERROR test_careless.py::test_{test}" in output


def test_the_tests_after_it_pass(output: str) -> None:
    assert f"{2 * len(LEFT) + 2 + 3} passed, {len(LEFT) + 1} errors" in output


def test_a_fixture_of_a_module_may_change_something_until_it_ends(output: str) -> None:
    assert "ERROR test_shared.py::test_shared" not in output
    assert "test_shared.py::test_after_shared leaves a changed environment variable RPCNET_SEEDS behind" in output
