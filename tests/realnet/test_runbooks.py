"""The procedures from docs/operations.md, applied to real processes."""

from __future__ import annotations

import json
import os
import secrets
import signal
import subprocess
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import attrs
import pytest
import trio
from click.testing import CliRunner

import rpcnet
from _ports import free_address
from rpcnet._core.keys.keyring import GossipKey
from rpcnet.cli.app import app

SHOP = """
import os

import attrs

import rpcnet

@rpcnet.service
class Shop:
    @rpcnet.rpc(idempotent=True)
    async def who(self) -> str:
        return rpcnet.current_call().node.name

    @rpcnet.rpc(idempotent=True)
    async def may_write(self) -> bool:
        return rpcnet.current_call().node.membership.writable


partition = rpcnet.PartitionConfig(strategy=rpcnet.StaticQuorum(3))
config = attrs.evolve(rpcnet.NodeConfig.local(), partition=partition)
app = rpcnet.Node(
    os.environ["NAME"],
    bind=os.environ["ADDRESS"],
    seeds=["file://" + os.path.abspath("seeds")],
    services=[Shop()],
    config=config,
)
"""
PATIENCE = 240
"""Seconds after which something will not happen any more."""


@rpcnet.service
class Shop:
    """The contract of the service."""

    @rpcnet.rpc(idempotent=True)
    async def who(self) -> str:
        """Return the name of the node."""
        raise NotImplementedError

    @rpcnet.rpc(idempotent=True)
    async def may_write(self) -> bool:
        """Return whether the node may write."""
        raise NotImplementedError


@attrs.define(eq=False)
class Site:
    """A cluster of processes with fixed addresses and the same seeds."""

    directory: Path
    secret: str = attrs.field(factory=lambda: secrets.token_urlsafe(32))
    addresses: dict[str, str] = attrs.field(factory=dict)
    running: dict[str, subprocess.Popen[str]] = attrs.field(factory=dict)

    @property
    def security(self) -> rpcnet.Security:
        return rpcnet.Security.shared_secret(self.secret)

    async def start(self, *names: str) -> None:
        """Start nodes together, and wait until each has joined."""
        for name in names:
            self.addresses.setdefault(name, free_address())
        seeds = "".join(f"{address}\n" for address in self.addresses.values())
        await trio.Path(self.directory / "seeds").write_text(seeds, encoding="utf-8")
        for name in names:
            self.running[name] = self._launch(name)
        for name in names:
            out = self.running[name].stdout
            assert out is not None
            assert "ready" in await trio.to_thread.run_sync(out.readline)

    def _launch(self, name: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, "-m", "rpcnet", "run", "shop:app"],
            cwd=self.directory,
            env={**os.environ, "RPCNET_SECRET": self.secret, "NAME": name, "ADDRESS": self.addresses[name]},
            stdout=subprocess.PIPE,
            text=True,
        )

    async def stop(self, name: str, number: signal.Signals = signal.SIGTERM) -> int:
        """End a node and return its exit code."""
        process = self.running.pop(name)
        process.send_signal(number)
        await trio.to_thread.run_sync(process.communicate)
        return process.returncode

    async def answers(self, client: rpcnet.ClusterClient, *names: str) -> None:
        """Wait until each of these nodes can be called by its name."""
        for name in names:
            await until(lambda name=name: _is_there(client, name))  # type: ignore[misc]


async def _is_there(client: rpcnet.ClusterClient, name: str) -> bool:
    try:
        return await client.stub(Shop, node=name).who() == name
    except rpcnet.StatusError:
        return False


async def until(is_so: Callable[[], Awaitable[bool]]) -> None:
    """Poll until a condition is true; it concerns another process, which provides no event for it."""
    with trio.fail_after(PATIENCE):
        while not await is_so():  # noqa: ASYNC110 - see above
            await trio.sleep(0.1)


@pytest.fixture
async def site(tmp_path: Path) -> AsyncGenerator[Site, None]:
    (tmp_path / "shop.py").write_text(SHOP, encoding="utf-8")
    opened = Site(tmp_path)
    yield opened
    for process in opened.running.values():
        process.kill()
        process.communicate()


@asynccontextmanager
async def customer(site: Site) -> AsyncGenerator[set[str], None]:
    """Call continuously, and record which nodes answered; a failed call is an error."""
    served: set[str] = set()

    async def buy(client: rpcnet.ClusterClient) -> None:
        while True:
            served.add(await client.stub(Shop).who())
            await trio.sleep(0.02)

    seeds = list(site.addresses.values())
    async with rpcnet.connect_cluster(seeds, security=site.security) as client, trio.open_nursery() as nursery:
        nursery.start_soon(buy, client)
        yield served
        nursery.cancel_scope.cancel()


async def test_a_rolling_restart_loses_no_call(site: Site) -> None:
    await site.start("a", "b", "c")
    async with customer(site) as served:
        for name in ("a", "b", "c"):
            assert await site.stop(name) == 0
            await site.start(name)
            served.clear()
            await until(lambda name=name: _contains(served, name))  # type: ignore[misc]


async def _contains(served: set[str], name: str) -> bool:
    return name in served


async def test_nodes_can_be_added_and_removed_under_load(site: Site) -> None:
    await site.start("a", "b")
    async with customer(site) as served:
        await site.start("c")
        await until(lambda: _contains(served, "c"))
        assert await site.stop("a") == 0
        served.clear()
        await until(lambda: _contains(served, "b"))
        assert "a" not in served


async def test_the_gossip_key_can_be_rotated_on_all_nodes(site: Site) -> None:
    await site.start("a", "b")
    async with rpcnet.Node("office", seeds=list(site.addresses.values()), security=site.security) as office:
        await office.registry.wait_for(3)
        old = (await office.keys.list()).keys[0].key_id
        keys = iter(lambda: secrets.token_bytes(32), b"")
        report = await office.keys.install(next(key for key in keys if GossipKey.of(key).key_id != old))
        await office.keys.use(next(key.key_id for key in report.keys if key.key_id != old))
        report = await office.keys.remove(old)
        assert report.is_complete
        assert [key.key_id == old for key in report.keys] == [False]
        assert len(office.registry.alive()) == 3


@attrs.frozen
class Papers:
    """The files of a node with certificates of an organisation."""

    directory: Path

    def take(self, target: str, *sources: Path) -> None:
        """Replace a file with the joined contents of others, atomically."""
        new = self.directory / "new"
        new.touch(mode=0o600)
        new.write_bytes(b"".join(source.read_bytes() for source in sources))
        new.rename(self.directory / target)

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        """Start a node with these files."""
        files = {"--ca": "ca.pem", "--cert": "node.pem", "--key": "node.key", "--gossip-keys": "gossip.keys"}
        options = [word for option, name in files.items() for word in (option, str(self.directory / name))]
        command = [sys.executable, "-m", "rpcnet", "agent", "--bind", "127.0.0.1:0", "--json", *options, *arguments]
        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)

    @asynccontextmanager
    async def agent(self, *arguments: str) -> AsyncGenerator[str, None]:
        """Run a node with these files until the block ends; yield its address."""
        with self.start(*arguments) as process:
            try:
                assert process.stdout is not None
                yield json.loads(await trio.to_thread.run_sync(process.stdout.readline))["address"]
            finally:
                process.kill()


async def test_a_certificate_authority_can_be_replaced_while_the_nodes_run(tmp_path: Path) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    for pki in (old, new):
        for words in (["init"], ["issue", "a", "b", "office"]):
            assert CliRunner().invoke(app, ["cert", *words, "--dir", str(pki)]).exit_code == 0
    papers = {name: Papers(tmp_path / name) for name in ("a", "b")}

    def trust(*authorities: Path) -> None:
        for own in papers.values():
            own.take("ca.pem", *(authority / "ca.pem" for authority in authorities))

    def show(authority: Path) -> None:
        for name, own in papers.items():
            own.take("node.key", authority / f"{name}.key")
            own.take("node.pem", authority / f"{name}.pem")

    async def lets_in(address: str, shown: Path, trusted: Path) -> bool:
        """Return whether a node accepts a client with these certificates, and knows both nodes."""
        security = rpcnet.Security.files(ca=trusted, cert=shown / "office.pem", key=shown / "office.key")
        try:
            async with rpcnet.connect(address, security=security) as connection:
                return (await connection.stub(rpcnet.Admin).info()).cluster.alive == 2
        except rpcnet.Unauthenticated, rpcnet.SecurityError:
            return False

    both = tmp_path / "both.pem"
    both.write_bytes((old / "ca.pem").read_bytes() + (new / "ca.pem").read_bytes())
    for own in papers.values():
        own.directory.mkdir()
        own.take("gossip.keys", old / "gossip.keys")
    trust(old)
    show(old)
    async with papers["a"].agent() as first, papers["b"].agent("--seed", first) as second:

        async def both_let_in(shown: Path, trusted: Path) -> None:
            for address in (first, second):
                await until(partial(lets_in, address, shown, trusted))

        await both_let_in(old, old / "ca.pem")
        trust(old, new)
        await both_let_in(new, both)
        show(new)
        await both_let_in(new, new / "ca.pem")
        trust(new)
        for address in (first, second):
            await until(partial(_negated, partial(lets_in, address, old, both)))
        await both_let_in(new, new / "ca.pem")


async def test_replacement_nodes_restore_the_quorum_after_the_loss_of_a_majority(site: Site) -> None:
    await site.start("a", "b", "c", "d", "e")
    async with rpcnet.connect_cluster([site.addresses["a"]], security=site.security) as client:
        await site.answers(client, "a")
        survivor = client.stub(Shop, node="a")
        await until(survivor.may_write)
        for name in ("c", "d", "e"):
            await site.stop(name, signal.SIGKILL)
        await until(lambda: _negated(survivor.may_write))
        await site.start("c", "d", "e")
        await until(survivor.may_write)


async def _negated(ask: Callable[[], Awaitable[bool]]) -> bool:
    return not await ask()


async def test_a_cluster_can_be_restarted_after_a_complete_outage(site: Site) -> None:
    await site.start("a", "b", "c")
    for name in ("a", "b", "c"):
        await site.stop(name, signal.SIGKILL)
    await site.start("a", "b", "c")
    async with rpcnet.connect_cluster(list(site.addresses.values()), security=site.security) as client:
        await site.answers(client, "a", "b", "c")
        await until(client.stub(Shop, node="a").may_write)
