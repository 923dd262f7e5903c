"""The examples, run as described in their READMEs, with real sockets."""

from __future__ import annotations

import os
import secrets
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from _ports import free_address

pytestmark = pytest.mark.quick

ROOT = Path(__file__).resolve().parent.parent.parent
EXAMPLES = ROOT / "examples"
CACHE = ("-m", "examples.p2p_cache.node")
PATIENCE = 300
"""Seconds after which a test gives up; nothing waits that long when things are well."""


@pytest.fixture
def environment() -> dict[str, str]:
    return {**os.environ, "RPCNET_SECRET": secrets.token_urlsafe(32)}


async def output_of(environment: dict[str, str], *command: str, code: int = 0) -> str:
    """Run a program to its end, from the root of the repository; return its output."""
    done = await trio.run_process(
        [sys.executable, *command], cwd=ROOT, env=environment, capture_stdout=True, check=False
    )
    assert done.returncode == code
    return done.stdout.decode()


@asynccontextmanager
async def running(environment: dict[str, str], *command: str) -> AsyncIterator[tuple[trio.Process, str]]:
    """Run a server program during the block; yields it and the address that it prints."""
    process = await trio.lowlevel.open_process([sys.executable, *command], cwd=ROOT, env=environment, stdout=-1)
    try:
        assert process.stdout is not None
        said = b""
        while b"\n" not in said:
            chunk = await process.stdout.receive_some()
            assert chunk, f"{command} ended early: {said!r}"
            said += chunk
        yield process, said.decode().strip().rpartition(" ")[2]
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()


def test_hello_is_shown_in_the_readme() -> None:
    text = (EXAMPLES / "hello.py").read_text(encoding="utf-8")
    assert f"```python\n{text}```" in (ROOT / "README.md").read_text(encoding="utf-8")


async def test_hello_prints_its_greeting(environment: dict[str, str]) -> None:
    with trio.fail_after(PATIENCE):
        assert await output_of(environment, "examples/hello.py") == "Hello, world!\n"


@pytest.mark.slow
async def test_the_small_cache_keeps_the_value_of_a_node_that_has_left(environment: dict[str, str]) -> None:
    with trio.fail_after(PATIENCE):
        assert await output_of(environment, "examples/small_cache.py") == "b'blue'\n"


@pytest.mark.slow
async def test_a_room_keeps_its_messages_and_its_subscriber_when_its_owner_leaves(environment: dict[str, str]) -> None:
    with trio.fail_after(PATIENCE):
        output = await output_of(environment, "examples/rooms.py")
    assert output.splitlines() == ["the owner is b", "the owner is a", "['hello', 'still here']"]


@pytest.mark.slow
async def test_the_cache_can_be_used_from_the_command_line(environment: dict[str, str]) -> None:
    with trio.fail_after(PATIENCE):
        async with running(environment, *CACHE, "--name", "n1") as (_, seed):
            assert await output_of(environment, *CACHE, "--seed", seed, "set", "colour", "blue") == "written\n"
            assert await output_of(environment, *CACHE, "--seed", seed, "get", "colour") == "blue\n"
            missing = await output_of(environment, *CACHE, "--seed", seed, "get", "mood", code=1)
            assert missing == "there is no such key\n"


@pytest.mark.slow
async def test_a_cache_operation_uses_the_next_seed_if_the_first_is_dead(environment: dict[str, str]) -> None:
    with trio.fail_after(PATIENCE):
        async with running(environment, *CACHE) as (_, alive):
            seeds = ("--seed", free_address(), "--seed", alive)
            assert await output_of(environment, *CACHE, *seeds, "delete", "colour") == "deleted\n"


async def test_an_unknown_cache_operation_is_rejected(environment: dict[str, str]) -> None:
    assert await output_of(environment, *CACHE, "fetch", "key", code=2) == ""
