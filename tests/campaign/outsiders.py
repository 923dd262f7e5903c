"""Test a simulated cluster with clients that do not belong to it, and with invalid and recorded datagrams.

The rules of this file:

* Without the secret of the cluster, nobody joins, gets an answer or runs a handler. :mod:`campaign.calls` checks the
  callers of handlers.
* Invalid and repeated datagrams get no reply. No datagram is accepted twice by one start of a node.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import trio

import rpcnet
from rpcnet._net.addresses import parse_address
from rpcnet._net.environment import current_environment
from rpcnet._net.ports import DatagramPort
from rpcnet._net.security.identity import Security, _SharedSecret
from rpcnet._net.security.sealing import Sealer

from .calls import Workshop
from .world import Load, Start, World

__all__ = ["Outsiders", "overheard"]

_NAME = "outsider"
_HOST = "10.66.6.{}:7946"
_SECRET = b"the secret of another cluster"
_RECORDED = 400


class _Overheard:
    """The latest datagrams that each node has accepted, and the number of repetitions."""

    def __init__(self) -> None:
        self.by_sealer: dict[Sealer, dict[bytes, None]] = {}
        self.twice = 0

    def note(self, sealer: Sealer, datagram: bytes) -> None:
        opened = self.by_sealer.setdefault(sealer, {})
        self.twice += datagram in opened
        opened[datagram] = None
        if len(opened) > _RECORDED:
            del opened[next(iter(opened))]


@contextmanager
def overheard() -> Iterator[_Overheard]:
    """Record the accepted datagrams of all nodes during a block."""
    heard, unseal = _Overheard(), Sealer.open

    def listen(sealer: Sealer, datagram: bytes) -> bytes | None:
        payload = unseal(sealer, datagram)
        if payload is not None:
            heard.note(sealer, datagram)
        return payload

    Sealer.open = listen  # type: ignore[method-assign, assignment]
    try:
        yield heard
    finally:
        Sealer.open = unseal  # type: ignore[method-assign]


class _Credulous(_SharedSecret):
    """Another secret, without verification of peers."""

    def verify(self, certificate: object, chain: Sequence[object] = (), now: float | None = None) -> str:
        """Accept any certificate."""
        return "anybody"


class Outsiders(Load):
    """Clients and nodes that do not belong to the cluster."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._security = Security.shared_secret(_SECRET, cluster=world.cluster.security.cluster)
        self._credulous = _Credulous(_SECRET, self._security.cluster, loopback_only=False)

    async def run(self) -> None:
        """Run until the plan ends."""
        with overheard() as heard:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._try_to_join)
                nursery.start_soon(self._try_to_call)
                nursery.start_soon(self._send_garbage, heard)
                await trio.sleep_until(self.world.over_at)
                nursery.cancel_scope.cancel()
        if heard.twice:
            self.world.violate("replay", f"{heard.twice} datagrams were opened that had been opened before")

    def _victim(self) -> Start | None:
        starts = self.world.up()
        return self.rng.choice(starts) if starts else None

    async def _try_to_join(self) -> None:
        while True:
            await trio.sleep(self.rng.uniform(0.5, 5))
            victim = self._victim()
            if victim is None:
                continue
            config = rpcnet.NodeConfig(join_timeout=3.0)
            node = rpcnet.Node(_NAME, seeds=[victim.handle.address], security=self._security, config=config)
            try:
                async with node:
                    self.world.violate("authentication", f"a node with another secret has joined through {victim.name}")
            except rpcnet.JoinError:
                self.world.counts["refused"] += 1

    async def _try_to_call(self) -> None:
        while True:
            await trio.sleep(self.rng.uniform(0.2, 3))
            victim = self._victim()
            if victim is None:
                continue
            security = self.rng.choice((self._security, self._credulous))
            try:
                with trio.fail_after(5):
                    async with rpcnet.connect(victim.handle.address, security=security) as connection:
                        await connection.stub(Workshop).again(1 << 30, b"", 10, 0.0)
            except rpcnet.StatusError, rpcnet.SecurityError, trio.TooSlowError:
                self.world.counts["refused"] += 1
            else:
                self.world.violate("authentication", f"{victim.name} served a client with another secret")

    async def _send_garbage(self, heard: _Overheard) -> None:
        port = await current_environment().bind(_HOST.format(6))
        try:
            while True:
                await trio.sleep(self.rng.uniform(0.01, 0.5))
                victim = self._victim()
                if victim is not None:
                    port.send([(self._datagram(heard, victim), parse_address(victim.handle.address))])
                    self.world.counts["garbage"] += 1
                self._check_silence(port)
        finally:
            port.close()

    def _check_silence(self, port: DatagramPort) -> None:
        while (answer := port.receive()) is not None:
            self.world.violate("no reply", f"garbage was answered by {answer[1]} with {answer[0][:20]!r}")

    def _datagram(self, heard: _Overheard, victim: Start) -> bytes:
        """Return random bytes, a recorded datagram, or a recorded datagram with one wrong bit."""
        rng = self.rng
        sealer = victim.node._running.endpoint._sealer
        recorded = list(heard.by_sealer.get(sealer, ()))
        if not recorded or rng.random() < 0.3:
            return bytes([rng.choice((0x00, 0x20, 0x2F, 0x45, 0x80))]) + rng.randbytes(rng.randrange(1200))
        datagram = bytearray(rng.choice(recorded[-60:]))
        if rng.random() < 0.3:
            datagram[rng.randrange(len(datagram))] ^= 1 << rng.randrange(8)
        return bytes(datagram)
