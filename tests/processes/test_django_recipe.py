"""The manual's recipe for Django, with a PostgreSQL server that the test starts and restarts."""

from __future__ import annotations

import importlib.util
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Protocol

import pytest
import trio
from _pools import PATIENCE, command, connected, needs_workers

import rpcnet

pytestmark = [needs_workers, pytest.mark.slow]
MANUAL = Path(__file__).parents[2] / "docs" / "blocking.md"
SETTINGS = """
DATABASES = {{"default": {{
    "ENGINE": "django.db.backends.postgresql", "HOST": {folder!r}, "USER": "shop", "NAME": "postgres",
    "CONN_MAX_AGE": 600, "CONN_HEALTH_CHECKS": True,
}}}}
"""
SHOP = """
from collections.abc import Iterator
from django.db import connection

def backend():
    with connection.cursor() as cursor:
        cursor.execute("select pg_backend_pid()")
        return cursor.fetchone()[0]

@rpcnet.service
class Shop(DjangoService):
    @rpcnet.rpc
    def unary(self) -> int:
        return backend()

    @rpcnet.rpc
    def stream(self) -> Iterator[int]:
        yield backend()

    @rpcnet.rpc
    @rpcnet.batched(max_size=2)
    def batched(self, item: list[int]) -> list[int]:
        return [backend()] * len(item)
"""


@rpcnet.service
class Shop(Protocol):
    @rpcnet.rpc
    async def unary(self) -> int: ...

    @rpcnet.rpc
    def stream(self) -> AsyncIterator[int]: ...

    @rpcnet.rpc
    async def batched(self, item: int) -> int: ...


@pytest.fixture
def postgres():
    """Start a server that only listens in a folder; yield that, and a function that restarts the server."""

    def run(program, *arguments):
        words = [Path(initdb).resolve().with_name(program), "-D", f"{folder}/data", *arguments]
        subprocess.run(words, check=True, timeout=3 * PATIENCE, cwd=folder, stdin=subprocess.DEVNULL, **user)

    def control(verb):
        options = f"-c listen_addresses= -c fsync=off -k {folder}"
        run("pg_ctl", verb, "--wait", "--mode=fast", "--log", f"{folder}/log", "-o", options)

    for module in ("django", "psycopg"):
        if importlib.util.find_spec(module) is None:
            pytest.skip(f"needs {module}")
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb is None:
        pytest.skip("needs initdb of PostgreSQL")
    user = {"user": "nobody"} if os.geteuid() == 0 else {}  # it refuses root
    with tempfile.TemporaryDirectory() as folder:  # pytest's own folders are closed to other users
        if user:
            shutil.chown(folder, "nobody")
        run("initdb", "--username=shop", "--auth=trust", "--no-sync", "--no-locale", "--encoding=UTF8")
        control("start")
        try:
            yield folder, lambda: control("restart")
        finally:
            control("stop")


async def test_no_call_fails_after_the_database_has_restarted(signs, postgres):
    async def stream():
        async with shop.stream() as values:
            return [value async for value in values][0]  # noqa: RUF015 - to its end

    folder, restart = postgres
    recipe = re.search(r"```py\n(# shop/rpc\.py\n.*?)\n\n\n@rpcnet\.service", MANUAL.read_text("utf-8"), re.DOTALL)[1]
    recipe = recipe.replace("from shop.models import Order", "")  # this shop has no models
    (signs / "settings.py").write_text(SETTINGS.format(folder=folder), "utf-8")
    (signs / "shop.py").write_text(f"{recipe}\n{SHOP}", "utf-8")
    words, variables = ("-m", "rpcnet", "run", "shop:Shop", "--workers", "1"), {"DJANGO_SETTINGS_MODULE": "settings"}
    async with command(*words, directory=signs, environment=variables) as started, connected(*started) as connection:
        shop = connection.stub(Shop)
        for call in (shop.unary, stream, lambda: shop.batched(0)):
            before = [await call() for _ in range(20)]
            assert len(set(before)) < len(before)  # connections are kept
            await trio.to_thread.run_sync(restart)
            assert not {await call() for _ in range(20)} & set(before)
