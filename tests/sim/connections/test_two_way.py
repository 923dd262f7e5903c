"""Two nodes that call each other use one connection, whichever of them opened it."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable

import msgspec
import pytest
import trio
from _hostile_streams import Scene, engine_of, play
from _raw_peer import Connection, hello, open_raw_peer
from _world import Work, World, stub

import rpcnet
from rpcnet._assembly import common
from rpcnet._core.calls.bodies import Hello
from rpcnet._core.calls.framing import FrameKind, StreamKind, encode_frame
from rpcnet._core.membership.members import node_id_of
from rpcnet._net.addresses import parse_address
from rpcnet._net.endpoint import Endpoint
from rpcnet._net.quic.endpoint import QuicLink
from rpcnet._net.rpc.server_session import ServerSession
from rpcnet._net.rpc.session import CLOSE_NORMAL
from rpcnet._net.rpc.two_way import ReverseClientSession
from rpcnet.testing import SimulatedCluster, SimulatedNode, run

IDLE = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(idle_timeout=6))
FAR = 0.05
LARGE = 300_000
TWO_WAY = encode_frame(FrameKind.TWO_WAY, 0)


def endpoint_of(node: SimulatedNode) -> Endpoint:
    return node.node._running.endpoint


def links(*nodes: SimulatedNode) -> list[int]:
    """Return how many connections each node has."""
    return [node.node.statistics().quic.links for node in nodes]


def opened(node: SimulatedNode) -> int:
    """Return how many connections a node has had, dialled and accepted."""
    return node.node.statistics().quic.established


async def disconnected(*nodes: SimulatedNode) -> None:
    """Wait until all connections are closed because nobody uses them."""
    await trio.sleep(20)
    assert not any(links(*nodes))


async def together(*functions: Callable[[], Awaitable[object]]) -> list[object]:
    """Call functions at the same moment and return what they return, in order."""
    results: dict[int, object] = {}

    async def call(number: int) -> None:
        results[number] = await functions[number]()

    async with trio.open_nursery() as nursery:
        for number in range(len(functions)):
            nursery.start_soon(call, number)
    return [results[number] for number in range(len(functions))]


@pytest.mark.slow
@pytest.mark.parametrize("first", [0, 1])
def test_calls_in_both_directions_share_one_connection(first: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        nodes = await world.start(2, config=IDLE)
        await disconnected(*nodes)
        before = [opened(node) for node in nodes]
        one, other = nodes[first], nodes[1 - first]
        for _ in range(3):
            assert await stub(one, other).who() == other.name
            assert await stub(other, one).who() == one.name
            assert await stub(other, one).measure(bytes(LARGE), 0.0) == LARGE
            assert len(await stub(other, one).produce(LARGE, 0.0)) == LARGE
        assert links(one, other) == [1, 1]
        assert [opened(node) for node in nodes] == [count + 1 for count in before]

    run(scenario)


@rpcnet.service(name="mirror")
class Mirror:
    """A service whose handlers call the caller back before they answer."""

    def __init__(self) -> None:
        self.node: rpcnet.Node | None = None

    @rpcnet.rpc(idempotent=True)
    async def name(self) -> str:
        assert self.node is not None
        return self.node.name

    @rpcnet.rpc(idempotent=True)
    async def ask_back(self, times: int) -> str:
        """Return the names of this node and the caller, each as often as they have called each other."""
        assert self.node is not None
        caller = self.node.stub(Mirror, node=rpcnet.current_call().peer.name)
        return f"{self.node.name} {await caller.ask_back(times - 1) if times else await caller.name()}"


@pytest.mark.slow
@pytest.mark.parametrize("loss", [0.0, 0.2])
def test_a_node_calls_back_at_once_on_the_connection_of_the_first_call(loss: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(idle_timeout=6, resumption=False))
        mirrors = {name: Mirror() for name in ("n0", "n1")}
        one, other = await cluster.start(2, services=lambda name: [mirrors[name]], config=config)
        for node in (one, other):
            mirrors[node.name].node = node.node
        await cluster.converged()
        cluster.set_latency(one, other, FAR, FAR)
        cluster.set_latency(other, one, FAR, FAR)
        await disconnected(one, other)
        assert await one.node.stub(Mirror, node="n1").name() == "n1"  # now it knows the other process
        await disconnected(one, other)
        before = [opened(node) for node in (one, other)]
        cluster.set_loss(one, other, loss)
        cluster.set_loss(other, one, loss)
        begun = trio.current_time()
        assert await one.node.stub(Mirror, node="n1").ask_back(2) == "n1 n0 n1 n0"
        if not loss:
            assert round((trio.current_time() - begun) / (2 * FAR)) == 5  # one for the handshake, one for each call
        assert [opened(node) for node in (one, other)] == [count + 1 for count in before]

    for seed in range(5 if loss else 1):
        run(scenario, seed=seed)


@rpcnet.service(name="guarded")
class Guarded:
    """A service that lets only some nodes in, and says whom."""

    @rpcnet.rpc(allow="role=admin")
    async def caller(self) -> str:
        return rpcnet.current_call().peer.name


@pytest.mark.parametrize("admin", ["n0", "n1"])
def test_calls_in_either_direction_come_from_the_verified_node_with_its_permissions(admin: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        one, other = await cluster.start(
            2, services=lambda _: [Guarded()], tags=lambda name: {"role": "admin" if name == admin else "guest"}
        )
        await cluster.converged()
        for node, callee in ((one, other), (other, one), (one, other)):
            call = node.node.stub(Guarded, node=callee.name).caller
            if node.name == admin:
                assert await call() == admin
            else:
                with pytest.raises(rpcnet.PermissionDenied):
                    await call()
        assert (opened(one), opened(other)) == (1, 1)

    run(scenario)


@pytest.mark.slow
def test_membership_and_calls_use_the_connection_of_the_join() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        one, other = await world.start(2)
        for _ in range(4):
            assert await stub(one, other).who() == "n1"
            assert await stub(other, one).who() == "n0"
            assert (one.node.statistics().two_way, other.node.statistics().two_way) == (1, 1)
            await trio.sleep(40)
        assert (opened(one), opened(other)) == (1, 1)

    run(scenario)


@pytest.mark.slow
def test_of_two_concurrently_dialled_connections_one_is_kept_and_no_call_is_lost() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        one, other = await world.start(2, config=IDLE)
        cluster.set_latency(one, other, FAR, FAR)
        cluster.set_latency(other, one, FAR, FAR)
        await disconnected(one, other)
        answers = await together(
            lambda: stub(one, other).once("there", 20.0),
            lambda: stub(other, one).once("back", 1.0),
            lambda: stub(other, one).once("back, for longer", 10.0),
            lambda: keep_calling(one, other, 20.0),
            lambda: keep_calling(other, one, 20.0),
        )
        assert answers[:3] == ["n1", "n0", "n0"]
        assert links(one, other) == [1, 1]
        assert [world.ran(key) for key in ("there", "back", "back, for longer")] == [1, 1, 1]
        assert [node.node.statistics().client.retries for node in (one, other)] == [0, 0]

    run(scenario)


async def keep_calling(node: SimulatedNode, other: SimulatedNode, seconds: float, pause: float = 0.1) -> None:
    end = trio.current_time() + seconds
    while trio.current_time() < end:
        assert await stub(node, other).once("kept", 0.0) == other.name
        await trio.sleep(pause)


@pytest.mark.slow
@pytest.mark.parametrize("pause", [4.9, 5.5, 5.99, 6.0, 6.001, 6.005, 6.1])
def test_a_reverse_call_around_the_idle_timeout_is_answered_without_delay(pause: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        nodes = await world.start(2, config=IDLE)
        for turn in range(6):
            one, other = nodes[turn % 2], nodes[1 - turn % 2]
            begun = trio.current_time()
            assert await stub(one, other).once("key", 0.0) == other.name
            assert trio.current_time() - begun < 0.1
            await trio.sleep(pause)
        assert world.ran("key") == 6
        assert [node.node.statistics().client.retries for node in nodes] == [0, 0]

    run(scenario)


@pytest.mark.slow
def test_a_draining_node_finishes_calls_in_both_directions() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        nodes = await world.start(2)
        for one, other in (nodes, nodes[::-1]):
            assert await stub(one, other).who() == other.name
        leaver, stayer = nodes

        async def drain() -> None:
            await trio.sleep(1)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(leaver.node.drain)
                await trio.sleep(1)
                with pytest.raises(rpcnet.Unavailable):
                    await stub(stayer, leaver).once("late", 0.0)
                assert await stub(leaver, stayer).once("its own", 0.5) == stayer.name

        answers = await together(
            lambda: stub(stayer, leaver).once("long", 5.0), lambda: stub(leaver, stayer).once("back", 8.0), drain
        )
        assert answers[:2] == [leaver.name, stayer.name]
        assert [world.ran(key) for key in ("long", "back", "late", "its own")] == [1, 1, 0, 1]
        assert links(*nodes) == [1, 1]

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("dials_later", [False, True])
def test_a_node_that_drains_tells_those_that_have_not_called_it_yet(dials_later: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        one, other = await World(cluster).start(2, config=IDLE)
        await disconnected(one, other)
        if dials_later:
            await one.node.drain()
        assert await stub(one, other).who() == "n1"
        if not dials_later:
            await one.node.drain()
        await trio.sleep(0.1)
        [accepted] = endpoint_of(other).sessions()
        assert isinstance(accepted, ServerSession)
        assert accepted.is_client_draining
        with pytest.raises(rpcnet.Unavailable):
            await stub(other, one).who()
        assert accepted.reverse is not None
        assert accepted.reverse.is_draining
        assert links(one, other) == [1, 1]

    run(scenario)


@pytest.mark.slow
def test_a_caller_of_a_draining_node_stops_dialling_and_still_serves_its_calls() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        nodes = await world.start(2)
        for leaver, stayer in (nodes, nodes[::-1]):
            assert await stub(leaver, stayer).who() == stayer.name
        leaver, stayer = nodes
        before = [opened(node) for node in nodes]

        async def drain() -> None:
            await trio.sleep(1)
            await leaver.node.drain()

        async def call_in_vain() -> None:
            await trio.sleep(2)
            for _ in range(20):
                with pytest.raises(rpcnet.Unavailable):
                    await stub(stayer, leaver).once("late", 0.0)

        await together(
            lambda: stub(stayer, leaver).once("long", 30.0),
            drain,
            call_in_vain,
            lambda: keep_calling(leaver, stayer, 25.0),
        )
        assert [opened(node) for node in nodes] == before
        assert world.ran("late") == 0

    run(scenario)


@pytest.mark.slow
def test_a_reverse_call_on_a_closing_connection_uses_another() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        one, other = await world.start(2, config=IDLE)
        await disconnected(one, other)
        assert await stub(one, other).who() == "n1"
        session = endpoint_of(other).session(one.address, "n0")
        assert isinstance(session, ReverseClientSession)
        session.close(CLOSE_NORMAL, "the test wants another one")
        assert await stub(other, one).once("back", 0.0) == "n0"
        assert session.failure is None
        assert world.ran("back") == 1

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [2.0, 40.0])
def test_an_outage_loses_calls_only_if_it_lasts(seconds: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        one, other = await world.start(2, config=IDLE)
        outcomes: dict[str, object] = {}

        async def call(node: SimulatedNode, callee: SimulatedNode) -> None:
            try:
                outcomes[node.name] = await stub(node, callee).once("across", 3.0)
            except rpcnet.Unavailable as error:
                outcomes[node.name] = type(error)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(call, one, other)
            nursery.start_soon(call, other, one)
            await trio.sleep(1)
            cluster.partition([one], [other])
            await trio.sleep(seconds)
            cluster.repair()
        assert outcomes == (
            {"n0": "n1", "n1": "n0"} if seconds < 10 else dict.fromkeys(("n0", "n1"), rpcnet.Unavailable)
        )
        assert world.ran("across") == 2
        await cluster.converged()
        for _ in range(2):
            assert await stub(one, other).who() == "n1"
            assert await stub(other, one).who() == "n0"
        await trio.sleep(5)
        assert await stub(other, one).who() == "n0"
        await trio.sleep(5)
        assert links(one, other) == [1, 1]

    run(scenario)


@pytest.mark.slow
def test_a_restarted_node_is_not_called_on_its_old_connection() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        nodes = await world.start(3)
        one, other = nodes[:2]
        for _ in range(2):
            assert await stub(one, other).who() == "n1"
            assert await stub(other, one).who() == "n0"
            old = {session.link for session in endpoint_of(one).sessions() if session.peer_name == "n1"}
            async with one.node.events(rpcnet.NodeReplaced) as events:
                await world.bounce(other)
                assert await stub(other, one).once("from the new one", 0.0) == "n0"
                await anext(events)
            begun = trio.current_time()
            assert await stub(one, other).once("to the new one", 0.0) == "n1"
            assert trio.current_time() - begun < 0.1
            session = endpoint_of(one).session(other.address, "n1")
            assert session is not None
            assert session.link not in old
        assert world.works["n1"].runs["to the new one"] == 1
        assert one.node.statistics().client.retries == 0

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["raw", "n1"])
def test_a_node_is_never_called_on_the_connection_of_an_impostor(name: str) -> None:
    """Who has the secret can say that it is any node, and can even have a certificate for its name."""

    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        one, other = await world.start(2, config=IDLE)
        await disconnected(one, other)
        boot_id = other.node.membership.local.boot_id + (name == "n1")
        async with open_raw_peer(cluster.security, name=name) as peer:
            connection = await peer.dial(one.address)
            await connection.greet(node_id=other.node.id, boot_id=boot_id, two_way=True)
            connection.send(connection.control, TWO_WAY)
            await trio.sleep(1)
            for _ in range(3):
                assert await stub(one, other).who() == "n1"
            assert set(connection.received) == {connection.control}
            assert connection.closed is None

    run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("old", [("n0",), ("n1",), ("n0", "n1")])
def test_nodes_without_support_for_reverse_calls_use_one_connection_each(
    old: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    old_ids: set[str] = set()

    def hello_of(config: rpcnet.RpcConfig, *, node_id: str, **more: object) -> Hello:
        hello = common.hello_of(config, node_id=node_id, **more)  # type: ignore[arg-type]
        return msgspec.structs.replace(hello, two_way=node_id not in old_ids)

    monkeypatch.setattr("rpcnet._assembly.node.hello_of", hello_of)

    async def scenario(cluster: SimulatedCluster) -> None:
        old_ids.update(node_id_of(cluster.security.cluster, name) for name in old)
        world = World(cluster)
        one, other = await world.start(2, config=IDLE)
        await disconnected(one, other)
        for _ in range(3):
            assert await stub(one, other).once("there", 0.0) == "n1"
            assert await stub(other, one).once("back", 0.0) == "n0"
            assert links(one, other) == [2, 2]
            await trio.sleep(1)
        assert [world.ran("there"), world.ran("back")] == [3, 3]

    run(scenario)


@pytest.mark.slow
def test_a_peer_that_offers_reverse_calls_without_streams_is_disconnected_and_the_node_dials() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        one, other = await world.start(2, config=IDLE)
        await disconnected(one, other)
        async with open_raw_peer(cluster.security, name="n1") as peer:
            connection = await peer.dial(one.address)
            boot_id, services = other.node.membership.local.boot_id, other.node._running.table.entries
            await connection.greet(node_id=other.node.id, boot_id=boot_id, services=services)
            connection.send(connection.control, TWO_WAY)
            await trio.sleep(0.1)
            session, *_ = endpoint_of(one).sessions()
            engine_of(session.link).open_stream = lambda **_: None
            assert await stub(one, other).who() == "n1"
            await connection.ended.wait()
            assert connection.closed is not None
            assert "allows less than 4 lanes" in connection.closed.message

    run(scenario)


@pytest.mark.slow
def test_a_node_that_cannot_be_dialled_is_called_on_the_connection_it_opened() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        world = World(cluster)
        [one] = await world.start(1)
        hidden = rpcnet.Node(
            "hidden",
            bind="10.8.8.8:7946",
            advertise="10.9.9.9:7946",
            seeds=[one.address],
            security=cluster.security,
            services=[Work("hidden")],
        )
        async with hidden:
            for _ in range(2):
                assert await one.node.stub(Work, node="hidden").who() == "hidden"
                assert await hidden.stub(Work, node="n0").who() == "n0"
                await trio.sleep(20)
            assert one.node.statistics().client.retries == 0

    run(scenario)


BROKEN_RULES = {
    "offers twice": (TWO_WAY + TWO_WAY, "TWO_WAY frame on a control stream"),
    "drains what was never offered": (encode_frame(FrameKind.GOAWAY, 0), "GOAWAY frame on a control stream"),
}


@pytest.mark.medium
@pytest.mark.parametrize(("said", "reason"), BROKEN_RULES.values(), ids=BROKEN_RULES)
def test_a_client_that_violates_the_protocol_of_reverse_calls_is_disconnected(said: bytes, reason: str) -> None:
    async def scenario(scene: Scene) -> None:
        connection = await scene.connect()
        connection.send(connection.control, said)
        assert reason in await scene.told(connection)

    play(scenario)


class EarlyConnection(Connection):
    """A connection that begins before the handshake is complete, and offers the way back at once."""

    def link_early(self, link: QuicLink) -> None:
        self.control = link.open_stream()
        link.send(self.control, bytes([StreamKind.CONTROL]) + hello(node_id="n1", two_way=True) + TWO_WAY)

    def link_early_lost(self, link: QuicLink) -> None:
        raise AssertionError("the node takes what comes early")


@pytest.mark.slow
def test_reverse_calls_are_not_offered_before_the_handshake_is_complete(caplog: pytest.LogCaptureFixture) -> None:
    """What comes earlier may be a recording that somebody else plays back."""

    async def scenario(scene: Scene) -> None:
        await scene.connect()
        connection = EarlyConnection(scene.peer.pump)
        address = parse_address(scene.node.address)
        scene.peer.quic.dial(address, connection, expected_name=None, now=trio.current_time(), early=connection)
        scene.peer.pump.flush()
        await scene.told(connection)

    play(scenario)
    assert "closing the connection with raw: TWO_WAY frame on a control stream" in caplog.text


def test_a_starting_node_knows_no_peers_for_reverse_calls() -> None:
    assert rpcnet.Node("a")._assembly._find_node("b") is None


@pytest.mark.slow
def test_nodes_that_start_concurrently_may_dial_each_other() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        addresses = [f"127.0.0.1:{7001 + number}" for number in range(8)]
        found: list[int] = []

        async def live(number: int) -> None:
            await trio.sleep(number * 0.0007)
            seeds = [address for address in addresses if address != addresses[number]]
            node = rpcnet.Node(f"n{number}", bind=addresses[number], seeds=seeds, security=cluster.security)
            async with node:
                await trio.sleep_until(10)
                found.append(len(node.registry.alive()))
                await trio.sleep(1)

        await together(*(functools.partial(live, number) for number in range(8)))
        assert found == [8] * 8

    run(scenario)
