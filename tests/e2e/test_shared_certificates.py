"""Replicas that share a certificate, and what each kind of process does when it expires."""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys
import time

import attrs
import httpx
import pytest
import trio
from _peer import PATIENCE, config

import rpcnet
from _pki import DAY, GOSSIP_KEY, Files, root
from rpcnet._core.membership.members import node_id_of

pytestmark = pytest.mark.slow


@rpcnet.service
class Door:
    @rpcnet.rpc
    async def who(self) -> str:
        return rpcnet.current_call().peer.name

    @rpcnet.rpc
    async def peer_id(self) -> str:
        return rpcnet.current_call().peer.id

    @rpcnet.rpc(allow="role=ops")
    async def open(self) -> None: ...


async def test_replicas_have_their_own_names_and_no_rights_of_others(tmp_path):
    authority = root()
    web, ops = (
        Files(tmp_path / name[:3]).write(ca=authority.pem, leaf=authority.leaf(name), keys=GOSSIP_KEY).security()
        for name in ("web-*", "ops-*")
    )
    async with (
        rpcnet.Node("web-1", services=[Door()], security=web, config=attrs.evolve(config(), admins=["ops-*"])) as first,
        rpcnet.Node(seeds=[first.address], security=web, config=config()) as second,
        rpcnet.Node("ops-1", seeds=[first.address], security=ops, tags={"role": "ops"}, config=config()) as operator,
        rpcnet.connect(first.address, server="web-1", security=web) as client,
    ):
        with trio.fail_after(PATIENCE):
            await first.registry.wait_for(3)
        assert await second.stub(Door).who() == second.name
        assert (await client.stub(Door).who()).startswith("web-client-")
        await operator.stub(Door).open()
        for refused in (second.stub(Door).open, client.stub(rpcnet.Admin).leave):
            with pytest.raises(rpcnet.PermissionDenied):
                await refused()
        with pytest.raises(rpcnet.SecurityError, match="names that begin with 'web-'"):
            async with rpcnet.Node("ops-2", seeds=[first.address], security=web):
                pass
        await operator.stub(rpcnet.Admin, node="web-1").leave()


def until(condition):
    deadline = time.monotonic() + 4 * PATIENCE
    while not (found := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.2)
    return found


@pytest.mark.release
def test_a_node_a_relay_and_a_gateway_are_not_ready_from_the_expiry_to_the_renewal(tmp_path):
    authority = root()
    files = Files(tmp_path).write(ca=authority.pem, leaf=authority.leaf("web-*"), keys=GOSSIP_KEY)
    common = [f"--ca={files.ca}", f"--cert={files.cert}", f"--key={files.key}"]
    common += ["--bind=127.0.0.1:0", "--metrics=127.0.0.1:0"]

    def start(command, *options):
        """Return the address of a new process, and that of its metrics."""
        log = tmp_path / f"{command}.log"
        output = stack.enter_context(log.open("w"))
        words = [sys.executable, "-m", "rpcnet", command, *common, *options]
        stack.callback(stack.enter_context(subprocess.Popen(words, stdout=output, stderr=output)).terminate)
        patterns = r"127\.0\.0\.1:\d+\b(?!/metrics)", r"127\.0\.0\.1:\d+(?=/metrics)"
        return [until(lambda each=each: re.search(each, log.read_text()))[0] for each in patterns]

    def expect(status, leaf):
        until(lambda: {http.get(f"http://{at}/readyz").status_code for at in probed} == {status})
        for _, metrics in (node, relay, gateway):
            page = http.get(f"http://{metrics}/metrics").text
            [value] = re.findall(r"\nrpcnet_certificate_expiry_timestamp_seconds (.*)", page)
            assert float(value) == leaf.certificate.not_valid_after_utc.timestamp()

    with contextlib.ExitStack() as stack, httpx.Client(timeout=PATIENCE, trust_env=False) as http:
        node = start("agent", f"--gossip-keys={files.gossip}")
        relay = start("relay", f"--seed={node[0]}")
        gateway = start("gateway", f"--seed={node[0]}", "--expose=Door", "--wait-for-worker=1")
        probed = node[1], relay[0], gateway[0]
        expect(200, files.security().issue("web-"))
        for status, expires in ((503, 20), (200, DAY)):
            files.write(leaf=(leaf := authority.leaf("web-*", begins=-DAY, expires=expires)))
            expect(status, leaf)
    for log in tmp_path.glob("*.log"):
        assert re.findall(r"certificate (expire[sd]) at", log.read_text()) == ["expires", "expired"]


async def test_a_replica_with_the_id_of_another_name_is_not_a_member_for_handlers(tmp_path, monkeypatch):
    authority = root()
    web = Files(tmp_path).write(ca=authority.pem, leaf=authority.leaf("web-*"), keys=GOSSIP_KEY).security()
    async with contextlib.AsyncExitStack() as stack:
        first = await stack.enter_async_context(rpcnet.Node("web-1", services=[Door()], security=web, config=config()))
        with monkeypatch.context() as patch:
            patch.setattr("rpcnet._assembly.node.node_id_of", lambda cluster, _: node_id_of(cluster, "ops-1"))
            # An exchange of states checks the id, and a datagram does not. This lets the record in, as gossip would.
            forged = {"web-2": "ops-1"}
            patch.setattr(
                "rpcnet._net.key_exchange.node_id_of", lambda cluster, name: node_id_of(cluster, forged.get(name, name))
            )
            second = rpcnet.Node("web-2", seeds=[first.address], security=web, config=config())
            await stack.enter_async_context(second)
        with trio.fail_after(PATIENCE):
            await first.registry.wait_for(2)
        assert await first.stub(Door).peer_id() == first.id
        assert await second.stub(Door).peer_id() == ""
