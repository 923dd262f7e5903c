"""The snapshot that a released node has written, and the settings that it has read, still open."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import attrs
import pytest
import trio
from _commands import SECRET
from _peer import PATIENCE, config

import rpcnet
from rpcnet.cli._settings import _KNOWN, configured
from test_released_api import LAST_RELEASE, RELEASES, unpack_release

pytestmark = pytest.mark.slow

JOINS = """
import sys, rpcnet, trio

async def main(seed):
    config = rpcnet.NodeConfig(join_timeout=60)
    async with rpcnet.Node("till", bind="127.0.0.1:0", seeds=[seed], snapshot="till.snapshot", config=config) as node:
        await node.registry.wait_for(2)
        while not await trio.Path("till.snapshot").exists() or seed.encode() not in open("till.snapshot", "rb").read():
            await trio.sleep(0.1)

trio.run(main, *sys.argv[1:])
"""
LISTS_SETTINGS = """
import json, attrs, rpcnet
from rpcnet.cli._settings import _KNOWN, _PARTS

parts = {part: attrs.asdict(getattr(rpcnet.NodeConfig.wan(), part), recurse=False) for part in _PARTS}
plain = lambda value: isinstance(value, (bool, int, float, str))
print(json.dumps([_KNOWN, {part: {k: v for k, v in table.items() if plain(v)} for part, table in parts.items()}]))
"""


async def run_released(folder, program, *arguments):
    environment = {**os.environ, "RPCNET_SECRET": SECRET, "PYTHONPATH": str(folder)}
    environment.pop("RPCNET_ENGINE", None)  # A release is unpacked without its native engine.
    command = [sys.executable, "-c", f"import rpcnet; print(rpcnet.__file__)\n{program}", *arguments]
    with trio.fail_after(2 * PATIENCE):
        done = await trio.run_process(
            command, cwd=folder, env=environment, capture_stdout=True, stdin=subprocess.DEVNULL
        )
    origin, _, output = done.stdout.decode().partition("\n")
    assert Path(origin.strip()).is_relative_to(folder)
    return output


@pytest.mark.parametrize("release", [pytest.param("3931964", marks=pytest.mark.release), *LAST_RELEASE])
async def test_a_node_rejoins_with_only_the_snapshot_of_a_release(release, tmp_path):
    unpack_release(release, tmp_path)
    settings = {"bind": "127.0.0.1:0", "security": rpcnet.Security.shared_secret(SECRET), "config": config()}
    async with rpcnet.Node("seed", **settings) as seed:
        await run_released(tmp_path, JOINS, seed.address)
        async with rpcnet.Node("till", snapshot=str(tmp_path / "till.snapshot"), **settings) as till:
            assert {node.name for node in till.registry.alive()} == {"seed", "till"}


async def test_a_file_with_all_settings_of_the_last_release_is_read(tmp_path):
    unpack_release(RELEASES[-1], tmp_path)
    names, parts = json.loads(await run_released(tmp_path, LISTS_SETTINGS))
    assert set(names) <= set(_KNOWN)
    lines = [
        f"{part}.{name} = {json.dumps(value).replace('Infinity', 'inf')}"
        for part, table in parts.items()
        for name, value in table.items()
    ]
    assert len(lines) > 40
    (tmp_path / "node.toml").write_text("\n".join(lines), "utf-8")
    read = configured(rpcnet.NodeConfig.local(), tmp_path / "node.toml")
    for part, table in parts.items():
        assert table.items() <= attrs.asdict(getattr(read, part), recurse=False).items()
