"""Identity on real sockets, while other connections of the same port are busy and their datagrams are read together."""

from __future__ import annotations

import socket
import time
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import attrs
import pytest
from _quic_engines import pytest_generate_tests, quic_engine  # noqa: F401
from _quic_pair import EarlyRecorder, TrustingSecurity, security

from _pki import Files, root
from rpcnet._net.addresses import Address, parse_address
from rpcnet._net.quic.endpoint import CloseKind, QuicEndpoint, QuicLink
from rpcnet._net.quic.engines import open_endpoint
from rpcnet._net.security.certificates import NodeIdentity, with_claim
from rpcnet._net.security.identity import Security
from rpcnet._net.udp.udp import UdpPort
from rpcnet.config import RpcConfig

OTHER_SECRET = "Gq7_bYt2-VnXw5Zr9KdLm1"
WEEK = 7 * 86400.0
BYE = 0x100
pytestmark = pytest.mark.parametrize("order", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 2, 3))])


class EthernetPort(UdpPort):
    """A port on loopback whose handshakes take several datagrams, as on a network."""

    def max_datagram_bytes(self, host: str) -> int:
        return 1200


@attrs.define
class Careless(TrustingSecurity):
    """A process that checks nobody, and presents a certificate that was issued at any time."""

    age: float = 0.0

    def check_name(self, name: str) -> None:
        pass

    def issue(self, name, now=None):
        return self.real.issue(name, time.time() - self.age)


@attrs.define(eq=False)
class Host:
    port: UdpPort
    end: QuicEndpoint
    accepted: list[EarlyRecorder]

    @property
    def address(self) -> Address:
        return parse_address(self.port.local_address)

    def accepted_from(self, other: Host) -> list[EarlyRecorder]:
        return [one for one in self.accepted if one.source == other.address]


@attrs.define(eq=False)
class Accepted(EarlyRecorder):
    source: Address | None = None


class Network:
    """Endpoints on real sockets. In each turn, all send in a random order, and then each reads all that it got."""

    def __init__(self, seed: int) -> None:
        self.now = 0.0
        self.hosts: list[Host] = []
        self._rng = Random(seed)
        self._busy: list[tuple[Host, QuicLink, int]] = []

    def start(self, name: str, secure: Security | None = None, *, replacing: Host | None = None) -> Host:
        if replacing is not None:
            self.hosts.remove(replacing)
            replacing.port.close()
        sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        sock.setblocking(False)
        sock.bind(replacing.address if replacing else ("127.0.0.1", 0))
        port, accepted = EthernetPort(sock), []

        def accept(link: QuicLink) -> Accepted:
            accepted.append(Accepted(source=link.address))
            return accepted[-1]

        options = {"accept_early": accept, "clock": lambda: self.now, "wall_clock": time.time}
        end = open_endpoint(port, secure or security(), name, RpcConfig(), accept, **options)
        self.hosts.append(Host(port, end, accepted))
        return self.hosts[-1]

    def keep_busy(self, host: Host, secure: Security | None = None) -> None:
        """From now on, two other hosts send data to a host before and after all its other input."""
        for _ in range(2):
            other = self.start("busy", secure)
            link, _ = self.dial(other, host)
            self.run()
            self._busy.append((other, link, link.open_stream()))

    def dial(self, host: Host, to: Host, name: str | None = None) -> tuple[QuicLink, EarlyRecorder]:
        """Dial, and send a message as soon as the link takes one."""

        def tell(link: QuicLink) -> None:
            link.send(link.open_stream(), b"confidential", end=True)

        recorder = EarlyRecorder(on_early=tell)
        return host.end.dial(to.address, recorder, expected_name=name, now=self.now, early=recorder), recorder

    def meet(self, host: Host, to: Host, name: str | None = None) -> None:
        """Connect and close, which leaves a ticket."""
        link, _ = self.dial(host, to, name)
        self.run()
        assert link.is_ready
        link.remember("what this process has promised")
        link.close(BYE, "")
        self.run()

    def run(self, turns: int = 8) -> None:
        for _ in range(turns):
            self.now += 0.002
            for host in self._rng.sample(self.hosts, len(self.hosts)):
                self._chatter()
                host.end.flush(self.now)
            self._chatter()
            for host in self.hosts:
                self._read(host.end)

    def _chatter(self) -> None:
        for host, link, stream in self._rng.sample(self._busy, len(self._busy)):
            link.send(stream, b"chatter")
            host.end.flush(self.now)

    def _read(self, end: QuicEndpoint) -> None:
        """Read the port as the pump does."""
        end.read_open(self.now)
        read = end.reader(self.now)
        while (got := read()) is not None:
            end.receive(*got, self.now)
        end.settle(self.now)
        end.on_timer(self.now)
        if self._busy and not any(end is host.end for host, _, _ in self._busy):
            self._chatter()  # during a handshake, ``settle`` has just sent the answer


@pytest.fixture
async def network(order: int) -> AsyncIterator[Network]:
    made = Network(order)
    yield made
    for host in made.hosts:
        host.port.close()


IMPOSTORS = {
    "another secret": ("b", lambda: Careless(security(OTHER_SECRET)), "with this secret"),
    "another name": ("other", lambda: Careless(security()), "is node 'other', not 'b'"),
    "an expired certificate": ("b", lambda: Careless(security(), age=2 * WEEK), "expired"),
}


@pytest.mark.parametrize("impostor", IMPOSTORS)
@pytest.mark.parametrize("has_ticket", [True, False])
async def test_a_process_at_the_address_of_a_dead_peer_gets_nothing(
    network: Network, impostor: str, has_ticket: bool
) -> None:
    name, secure, reason = IMPOSTORS[impostor]
    a, b = network.start("a"), network.start("b")
    network.keep_busy(a)
    if has_ticket:
        network.meet(a, b, "b")
    other = network.start(name, secure(), replacing=b)
    link, client = network.dial(a, other, "b")
    assert link.is_early == has_ticket
    network.run()
    assert "ready" not in client.kinds
    assert client.closed.kind is CloseKind.UNAUTHENTICATED
    assert reason in client.closed.message
    assert not any(server.received for server in other.accepted)
    assert a.end.statistics().resumed == 0


async def test_a_restarted_peer_inherits_nothing_from_the_ticket_of_its_predecessor(network: Network) -> None:
    a, b = network.start("a"), network.start("b")
    network.keep_busy(a)
    network.meet(a, b, "b")
    link, client = network.dial(a, network.start("b", replacing=b), "b")
    network.run()
    assert client.kinds == ["early", "lost", "ready"]
    assert not link.engine.is_resumed
    assert link.remembered is None


@pytest.mark.parametrize("impostor", ["another secret", "an expired certificate"])
async def test_a_busy_server_rejects_an_impostor_with_and_without_a_ticket(network: Network, impostor: str) -> None:
    name, secure, reason = IMPOSTORS[impostor]
    server, other = network.start("server"), network.start(name, secure())
    network.keep_busy(server)
    for index in range(3):  # an honest client is verified each time, which must not confirm the other's ticket
        honest = network.start(f"honest {index}")
        _, client = network.dial(other, server)
        network.dial(honest, server)
        network.run()
        assert reason in client.closed.message
        assert server.accepted_from(honest)[0].log == [("ready", f"honest {index}")]
    assert server.accepted_from(other) == []
    assert server.end.statistics().resumed == other.end.statistics().resumed == 0


@pytest.mark.slow
@pytest.mark.parametrize("dials", ["the busy host", "the others"])
async def test_simultaneous_handshakes_each_keep_their_own_name_and_kind(network: Network, dials: str) -> None:
    hub = network.start("hub")
    network.keep_busy(hub)
    others = {f"node {index}": network.start(f"node {index}") for index in range(6)}
    pairs = {name: (hub, other) if dials == "the busy host" else (other, hub) for name, other in others.items()}
    for name in list(pairs)[::2]:
        network.meet(*pairs[name])
    for has_met in (list(pairs)[::2], list(pairs)):  # the first round leaves a ticket for each
        links = {name: network.dial(*pair)[0] for name, pair in pairs.items()}
        network.run()
        for name, (client, server) in pairs.items():
            dialled, accepted = links[name], server.accepted_from(client)[-1].link
            assert {dialled.peer_name, accepted.peer_name} == {name, "hub"}
            assert (dialled.peer_name == name) == (client is hub)
            assert dialled.engine.is_resumed == accepted.engine.is_resumed == (name in has_met)
            dialled.close(BYE, "")
        network.run()


@pytest.mark.slow
@pytest.mark.parametrize("side", ["a", "b"])
@pytest.mark.parametrize("turns", range(1, 4))
async def test_no_ticket_outlives_the_trust_in_its_authority(
    network: Network, tmp_path: Path, side: str, turns: int
) -> None:
    old, new = root("old"), root("new")
    files = {name: Files(tmp_path / name).write(ca=old.pem + new.pem, leaf=old.leaf(name)) for name in "ab"}
    hosts = {name: network.start(name, files[name].security()) for name in "ab"}
    busy = Files(tmp_path / "busy").write(ca=old.pem + new.pem, leaf=new.leaf("busy"))
    network.keep_busy(hosts[side], busy.security())
    a, b = hosts.values()
    network.meet(a, b)
    network.dial(a, b)
    network.run(turns)  # the authority is removed in the middle of a resumed handshake
    files[side].write(ca=new.pem, leaf=new.leaf(side))
    hosts[side].end._identity.security.refresh(network.now + 2, time.time())
    hosts[side].end._identity.configuration(is_client=True, max_datagram_bytes=1200)
    network.run()
    before = len(b.accepted_from(a))
    _, client = network.dial(a, b)
    network.run()
    assert client.closed.kind is CloseKind.UNAUTHENTICATED
    assert not any(server.received for server in b.accepted_from(a)[before:])


@pytest.fixture
def pool(tmp_path: Path) -> tuple[Security, Security]:
    """Return the security of the names that begin with ``b``, and that of the node ``a``."""
    top = root()
    leaves = top.authority().leaf("b*", kind="p256"), top.leaf("a")
    return tuple(Files(tmp_path / str(n)).write(ca=top.pem, leaf=leaf).security() for n, leaf in enumerate(leaves))


async def test_replicas_with_one_certificate_keep_their_own_names_in_tickets(network: Network, pool) -> None:
    shared, _ = pool
    hub, replicas = network.start("b0", shared), {name: network.start(name, shared) for name in ("b1", "b2")}
    network.keep_busy(hub, shared)
    for is_resumed in (False, True, True):
        outgoing = {name: network.dial(hub, host, name)[0] for name, host in replicas.items()}
        incoming = {name: network.dial(host, hub, "b0")[0] for name, host in replicas.items()}
        network.run()
        for name, host in replicas.items():
            accepted = hub.accepted_from(host)[-1]
            assert (outgoing[name].peer_name, accepted.link.peer_name, incoming[name].peer_name) == (name, name, "b0")
            assert outgoing[name].engine.is_resumed == bool(accepted.received) == is_resumed
    successor = network.start("b3", shared, replacing=replicas["b1"])
    _, client = network.dial(hub, successor, "b1")
    network.run()
    assert "is node 'b3', not 'b1'" in client.closed.message
    assert not any(server.received for server in successor.accepted)


class Overreaching(Careless):
    """A holder of the prefix ``b`` that claims any name."""

    def issue(self, name, now=None):
        honest = self.real.issue("b")
        return with_claim(attrs.evolve(honest, chain=honest.chain[:-1]), NodeIdentity("prod", name))


async def test_a_name_outside_the_prefix_is_refused_in_both_directions(network: Network, pool) -> None:
    shared, own = pool
    a, other = network.start("a", own), network.start("ops", Overreaching(shared))
    network.keep_busy(a, shared)
    for _ in range(2):  # a ticket from the first round would not help either
        clients = [network.dial(other, a)[1], network.dial(a, other, "ops")[1]]
        network.run()
        assert all("does not prove rpcnet://prod/ops" in client.closed.message for client in clients)
    assert a.accepted_from(other) == []
