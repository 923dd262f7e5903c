"""A handler behaves the same under ``rpcnet run``, with and without workers, as its code does in a plain program."""

from __future__ import annotations

import json
import re
from typing import Any, Protocol

import pytest
from _pools import command, connected, needs_workers, until

import rpcnet

pytestmark = needs_workers
PYTHON = ("-u", "-b", "-X", "int_max_str_digits=700", "-W", "ignore::ImportWarning")
RESULTS = {
    "log": None,
    "prints": None,
    "signals": [-15, -1, True, -1],
    "child_processes": [1, 3, -15, -1],
    "context_variables": ["2.67", "raises", "yes", "yes", "yes", ""],
    "interpreter_options": [1, 700, True],
    "working_directory": ["shop", "a file"],
}
LOG = {
    "ERROR library.pool: from a library",
    "WARNING root: from the root logger",
    "WARNING shop: from a fork",
    "INFO shop: at the level",
}


@rpcnet.service
class Ordinary(Protocol):
    """Importing the application would change this process."""

    @rpcnet.rpc
    async def in_thread(self, name: str) -> Any: ...

    @rpcnet.rpc
    async def in_task(self, name: str) -> Any: ...

    @rpcnet.rpc
    async def in_batch(self, name: str) -> list[str] | None: ...


@pytest.fixture
def directory(tmp_path):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "beside.txt").write_text("a file", "utf-8")
    return tmp_path / "shop"


def check_output(output):
    lines = re.findall(r"^\d{4}-\d\d-\d\d [\d:,]+ (\w+ (?!rpcnet).*)$", output, re.MULTILINE)
    assert sorted(lines) == sorted(LOG)
    assert "printed without a flush" in output


@pytest.mark.slow
async def test_in_a_plain_program(directory):
    async with command("-m", "_ordinary_app", directory=directory, python=PYTHON) as (process, output):
        assert await process.wait() == 0
        assert json.loads((directory / "results.json").read_text("utf-8")) == RESULTS
        check_output(output())


@pytest.mark.slow
@pytest.mark.parametrize("workers", [pytest.param((), marks=pytest.mark.slow), ("--workers", "1")], ids=["no", "one"])
async def test_under_rpcnet_run_with_workers(directory, workers):
    words = ("-m", "rpcnet", "run", "_ordinary_app:Ordinary", "created=yes", "--log-level", "info", *workers)
    async with command(*words, directory=directory, python=PYTHON) as started, connected(*started) as connection:
        stub, output = connection.stub(Ordinary), started[1]
        for method in (stub.in_thread, stub.in_task, stub.in_batch):
            await method("spoil_context")
            assert await method("context_variables") == RESULTS["context_variables"]
        assert {name: await stub.in_thread(name) for name in RESULTS} == RESULTS
        assert await stub.in_task("signals") == RESULTS["signals"]
        await until(lambda: "at the level" in output())
        check_output(output())
