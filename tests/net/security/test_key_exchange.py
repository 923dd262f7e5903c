"""The key ring of one node, and the file that configures it."""

from __future__ import annotations

import base64
import logging
from pathlib import Path
from random import Random

import pytest
import trio
import trio.testing

from _pki import GOSSIP_KEY, Files, root
from rpcnet._core.keys.key_ring_sync import MAX_CHANGES
from rpcnet._net.key_exchange import KeyExchange
from rpcnet._net.security.sealing import Sealer

OTHER_KEY = base64.b64encode(Random(1).randbytes(32)).decode()


async def test_a_ring_with_too_many_changes_ignores_its_file(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, autojump_clock: trio.testing.MockClock
) -> None:
    authority = root()
    files = Files(tmp_path).write(ca=authority.pem, leaf=authority.leaf("a"), keys=GOSSIP_KEY)
    security = files.security()
    exchange = KeyExchange(Sealer("prod", security.gossip_keys, b"1" * 8), security, "a", lambda: 1e9)
    files.write(keys=f"{GOSSIP_KEY}\n{OTHER_KEY}\n")
    await trio.sleep(2)
    exchange.look()
    assert len(exchange.ring_sync.ring.keys) == 2
    exchange.ring_sync._take(exchange.ring_sync.ring, MAX_CHANGES)
    files.write(keys=GOSSIP_KEY)
    await trio.sleep(2)
    with caplog.at_level(logging.WARNING, "rpcnet.security"):
        exchange.look()
    assert len(exchange.ring_sync.ring.keys) == 2
    assert "restart the cluster to change it again" in caplog.text
