"""A released node takes part in a rotation to a substitute key, even if it cannot derive one.

It refuses a certificate for a prefix.
"""

from __future__ import annotations

import base64
import itertools
import os
import random
import subprocess
import sys
from pathlib import Path

import pytest
import trio
from _peer import PATIENCE, config, eventually

import rpcnet
from _pki import GOSSIP_KEY, Files, root
from rpcnet._core.keys.keyring import GossipKey
from test_released_api import LAST_RELEASE, unpack_release

PROGRAM = """
import sys, rpcnet, trio

async def main(ca, cert, key, gossip_keys):
    security = rpcnet.Security.files(ca=ca, cert=cert, key=key, gossip_keys=gossip_keys)
    async with rpcnet.Node("released", bind="127.0.0.1:0", security=security, config=rpcnet.NodeConfig.local()) as node:
        print(rpcnet.__file__, node.address, sep="\\n", flush=True)
        await trio.to_thread.run_sync(sys.stdin.read)

trio.run(main, *sys.argv[1:])
"""
OLD = GossipKey.of(base64.b64decode(GOSSIP_KEY))
NEW = next(
    key for seed in itertools.count() if (key := GossipKey.of(random.Random(seed).randbytes(32))).key_id == OLD.key_id
)
SUBSTITUTE = NEW.variants()[1]


@pytest.mark.slow
@pytest.mark.parametrize("release", LAST_RELEASE)
def test_a_released_node_uses_a_substitute_and_hands_it_to_a_node_that_has_only_the_secret(
    release: str, tmp_path: Path
) -> None:
    unpack_release(release, tmp_path)
    authority = root("keys")

    def files(name: str, key: GossipKey) -> Files:
        keys = base64.b64encode(key.secret).decode()
        return Files(tmp_path / name).write(ca=authority.pem, leaf=authority.leaf(name), keys=keys)

    def node(name: str, key: GossipKey, seed: str) -> rpcnet.Node:
        return rpcnet.Node(
            name, bind="127.0.0.1:0", seeds=[seed], security=files(name, key).security(), config=config()
        )

    async def rotate_and_join(seed: str) -> None:
        with trio.fail_after(PATIENCE):
            async with node("operator", OLD, seed) as operator:
                await operator.keys.install(NEW.secret)
                await operator.keys.use(SUBSTITUTE.key_id)
                report = await operator.keys.remove(OLD.key_id)
                assert report.is_complete
                assert [key.fingerprint for key in report.nodes["released"].keys] == [SUBSTITUTE.fingerprint]
            async with node("later", NEW, seed) as later:
                await eventually(lambda: later.rtt("released") is not None)  # it has answered a datagram
                assert [(key.fingerprint, key.use) for key in (await later.keys.list()).keys] == [
                    (SUBSTITUTE.fingerprint, 2)
                ]

    own = files("released", OLD)
    command = [sys.executable, "-c", PROGRAM, own.ca, own.cert, own.key, own.gossip]
    env, pipe = {**os.environ, "RPCNET_ENGINE": "aioquic"}, subprocess.PIPE
    with subprocess.Popen(command, cwd=tmp_path, env=env, stdin=pipe, stdout=pipe, text=True) as released:
        assert Path(released.stdout.readline().strip()).parent.parent == tmp_path
        trio.run(rotate_and_join, released.stdout.readline().strip())
    assert released.returncode == 0
