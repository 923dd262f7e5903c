"""Connections while DNS is slow or down, and calls that wait long for their server."""

from __future__ import annotations

import math
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import attrs
import pytest
import trio
from _servers import serve
from _world import Work, World, stub

import rpcnet
from rpcnet._net.addresses import is_literal
from rpcnet._simulator.net.memory import SimulatedEnvironment
from rpcnet.testing import SimulatedCluster, run

Scenario = Callable[[SimulatedCluster, trio.Nursery], Awaitable[None]]
IP, OTHER_IP = "10.9.9.9", "10.9.9.10"
ADDRESS, OTHER_ADDRESS, NAMED = f"{IP}:7000", f"{OTHER_IP}:7000", "shop.test:7000"
DEAD_FIRST_SERVER = 5.2
"""Seconds that glibc needs if its first name server is down."""
PATIENT = rpcnet.RpcConfig(connect_timeout=25)
HASTY = rpcnet.RpcConfig(connect_timeout=1, idle_timeout=3)
UNTIL_IDLE = 90.0
SOON_IDLE = rpcnet.RpcConfig(idle_timeout=3)


def play(scenario: Scenario) -> None:
    async def main(cluster: SimulatedCluster) -> None:
        cluster.set_name("shop.test", [IP])
        async with trio.open_nursery() as nursery:
            await scenario(cluster, nursery)
            nursery.cancel_scope.cancel()

    run(main)


@rpcnet.service
class Other:
    @rpcnet.rpc
    async def rest(self) -> None:
        pass


@attrs.define
class Dns:
    """The state of the name servers."""

    delay: float = 0.0
    is_down: bool = False
    n_lookups: int = 0


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> Dns:
    state = Dns()

    def slowed(method: Callable[[SimulatedEnvironment, str], Awaitable[list[str]]]) -> object:
        async def resolve(self: SimulatedEnvironment, host: str) -> list[str]:
            if not is_literal(host):
                state.n_lookups += 1
                await trio.sleep(state.delay)
                if state.is_down:
                    raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
            return await method(self, host)

        return resolve

    monkeypatch.setattr(SimulatedEnvironment, "resolve", slowed(SimulatedEnvironment.resolve))
    monkeypatch.setattr(SimulatedEnvironment, "lookup", slowed(SimulatedEnvironment.lookup))
    return state


async def start_node(cluster: SimulatedCluster) -> str:
    """Start a node that ``shop.test`` names, and return its address by that name."""
    (node,) = await World(cluster).start(1)
    ip, port = node.address.split(":")
    cluster.set_name("shop.test", [ip])
    return f"shop.test:{port}"


# --- slow lookups


def test_a_slow_lookup_does_not_count_towards_the_connect_timeout(dns: Dns) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        await serve(nursery, cluster, bind=ADDRESS)
        dns.delay = DEAD_FIRST_SERVER
        async with rpcnet.connect(NAMED, security=cluster.security) as connection:
            assert await connection.stub(Work).who() == "server"
        assert trio.current_time() < DEAD_FIRST_SERVER + 1.1

    play(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("seeds", [["{}"], ["dns://{}"], [OTHER_ADDRESS, "{}"]], ids=str)
def test_a_client_of_a_cluster_waits_for_a_slow_lookup(dns: Dns, seeds: list[str]) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        named = await start_node(cluster)
        dns.delay = DEAD_FIRST_SERVER
        async with rpcnet.connect_cluster([seed.format(named) for seed in seeds], security=cluster.security) as client:
            assert await client.stub(Work).who() == "n0"

    play(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("silent", ["silent.test:7000", "dns://silent.test:7000"])
def test_a_silent_lookup_delays_another_seed_only_for_the_connect_timeout(dns: Dns, silent: str) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        (node,) = await World(cluster).start(1)
        dns.delay = math.inf
        begun = trio.current_time()
        async with rpcnet.connect_cluster([silent, node.address], security=cluster.security):
            assert trio.current_time() - begun < 5.1

    play(scenario)


@pytest.mark.medium
def test_a_client_that_joins_in_the_background_opens_before_a_slow_lookup_ends(dns: Dns) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        named = await start_node(cluster)
        dns.delay = 10.2
        begun = trio.current_time()
        async with rpcnet.connect_cluster([named], join="background", security=cluster.security) as client:
            assert trio.current_time() - begun < 5.1
            assert await client.stub(Work, wait_for_worker=12).who() == "n0"

    play(scenario)


@pytest.mark.medium
def test_a_silent_lookup_beside_a_dead_seed_does_not_delay_joining_in_the_background(dns: Dns) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        dns.delay = math.inf
        async with rpcnet.connect_cluster([OTHER_ADDRESS, NAMED], join="background", security=cluster.security):
            assert trio.current_time() < 10.1  # The lookups and the dead seed each take one connect_timeout.

    play(scenario)


@pytest.mark.medium
def test_a_node_joins_through_a_name_with_a_slow_lookup(dns: Dns) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        named = await start_node(cluster)
        dns.delay = DEAD_FIRST_SERVER
        async with rpcnet.Node("late", seeds=[named], security=cluster.security, bind=OTHER_ADDRESS) as node:
            assert len(node.registry.nodes()) == 2

    play(scenario)


@pytest.mark.medium
def test_a_member_that_advertises_a_name_is_called_after_a_slow_lookup(dns: Dns) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        (seed,) = await World(cluster).start(1)
        options = {"security": cluster.security, "seeds": [seed.address], "services": [Work("named")]}
        async with rpcnet.Node("named", bind=ADDRESS, advertise=NAMED, **options):
            await trio.sleep(2)
            dns.delay = DEAD_FIRST_SERVER
            async with rpcnet.connect_cluster([seed.address], security=cluster.security) as client:
                with pytest.raises(rpcnet.DeadlineExceeded):
                    await client.stub(Work, node="named", timeout=3).who()
                # The lookup has outlived the first call.
                assert await client.stub(Work, node="named", timeout=3).who() == "named"

    play(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("delay", [DEAD_FIRST_SERVER, math.inf])
def test_calls_do_not_wait_for_the_lookup_of_one_member_if_another_member_is_connected(dns: Dns, delay: float) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        (seed,) = await World(cluster).start(1)
        options = {"security": cluster.security, "seeds": [seed.address], "services": [Work("named")]}
        async with rpcnet.Node("named", bind=ADDRESS, advertise=NAMED, **options):
            await trio.sleep(2)
            dns.delay = delay
            async with rpcnet.connect_cluster([seed.address], security=cluster.security) as client:
                await client.stub(Work, node="n0").who()
                answers = set()
                for number in range(100):
                    with trio.fail_after(1.5):
                        answers.add(await client.stub(Work).once(str(number), 0.2))
                assert answers == ({"n0"} if delay == math.inf else {"n0", "named"})

    play(scenario)


def test_a_lookup_may_wait_for_a_dead_name_server_in_several_search_domains(dns: Dns) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        await serve(nursery, cluster, bind=ADDRESS)
        dns.delay = 6 * DEAD_FIRST_SERVER
        async with rpcnet.connect(NAMED, security=cluster.security) as connection:
            assert await connection.stub(Work).who() == "server"

    play(scenario)


@pytest.mark.parametrize("seed", [None, NAMED, f"dns://{NAMED}"])
def test_a_short_connect_timeout_includes_the_first_lookup(dns: Dns, seed: str | None) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        dns.delay = math.inf
        options = {"security": cluster.security, "config": HASTY}
        client = rpcnet.connect(NAMED, **options) if seed is None else rpcnet.connect_cluster([seed], **options)
        with pytest.raises((rpcnet.Unavailable, rpcnet.JoinError), match=r"shop\.test"):
            async with client:
                pass
        assert trio.current_time() == pytest.approx(1)

    play(scenario)


@pytest.mark.medium
def test_a_short_connect_timeout_includes_the_lookup_of_a_member(dns: Dns) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        (seed,) = await World(cluster).start(1)
        options = {"security": cluster.security, "seeds": [seed.address], "services": [Work("named")]}
        async with rpcnet.Node("named", bind=ADDRESS, advertise=NAMED, **options):
            await trio.sleep(2)
            dns.delay = math.inf
            async with rpcnet.connect_cluster([seed.address], security=cluster.security, config=HASTY) as client:
                with trio.fail_after(5), pytest.raises(rpcnet.Unavailable, match=r"shop\.test does not resolve"):
                    await client.stub(Work, node="named").who()

    play(scenario)


def test_the_error_names_a_lookup_without_an_answer(dns: Dns) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        dns.delay = math.inf
        with pytest.raises(rpcnet.Unavailable) as failed:
            async with rpcnet.connect(NAMED, security=cluster.security):
                pass
        assert failed.value.message == "shop.test does not resolve: the DNS lookup got no answer within 40 s"
        assert trio.current_time() == pytest.approx(40)

    play(scenario)


def test_a_node_that_cannot_join_names_the_lookup_instead_of_a_firewall(dns: Dns) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        dns.delay = math.inf
        with pytest.raises(rpcnet.JoinError, match=r"shop\.test does not resolve: the DNS lookup") as failed:
            async with rpcnet.Node("late", seeds=[NAMED], security=cluster.security, bind=OTHER_ADDRESS):
                pass
        assert "firewall" not in str(failed.value)

    play(scenario)


# --- DNS is down


@pytest.mark.parametrize(("delay", "seconds"), [(0.0, 0.1), (math.inf, 1.1)])
def test_an_idle_client_uses_the_last_address_while_dns_is_down(dns: Dns, delay: float, seconds: float) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        await serve(nursery, cluster, bind=ADDRESS)
        async with rpcnet.connect(NAMED, security=cluster.security, config=SOON_IDLE) as connection:
            dns.delay = delay
            dns.is_down = True
            await trio.sleep(10)
            assert not connection.is_connected
            before = dns.n_lookups
            with trio.fail_after(seconds):
                async with trio.open_nursery() as calls:
                    for number in range(10):
                        calls.start_soon(connection.stub(Work).once, str(number), 0.0)
            assert dns.n_lookups == before + 1

    play(scenario)


@pytest.mark.medium
def test_the_last_address_is_not_used_for_a_name_that_no_longer_exists() -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        await serve(nursery, cluster, bind=ADDRESS)
        async with rpcnet.connect(NAMED, security=cluster.security, config=SOON_IDLE) as connection:
            cluster.set_name("shop.test", [])
            await trio.sleep(10)
            with pytest.raises(rpcnet.Unavailable, match=r"shop\.test does not resolve"):
                await connection.stub(Work).who()

    play(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("method", ["once", "again"])
@pytest.mark.parametrize("delay", [1.5, DEAD_FIRST_SERVER])
def test_a_late_answer_leads_a_waiting_call_to_the_moved_server(dns: Dns, delay: float, method: str) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        old = await serve(nursery, cluster, bind=ADDRESS)
        async with rpcnet.connect(NAMED, security=cluster.security) as connection:
            await old.stop()
            await serve(nursery, cluster, bind=OTHER_ADDRESS, name="moved")
            cluster.set_name("shop.test", [OTHER_IP])
            dns.delay = delay
            await trio.sleep(1)
            with trio.fail_after(delay + 0.1):
                assert await getattr(connection.stub(Work), method)("key", 0.0) == "moved"

    play(scenario)


@asynccontextmanager
async def idle_connection(
    cluster: SimulatedCluster, nursery: trio.Nursery, config: rpcnet.RpcConfig = SOON_IDLE
) -> AsyncIterator[rpcnet.Connection]:
    """Yield a client of the server "former" whose connection has ended. The server "current" is at ``OTHER_IP``."""
    await serve(nursery, cluster, bind=ADDRESS, name="former")
    await serve(nursery, cluster, bind=OTHER_ADDRESS, name="current")
    async with rpcnet.connect(NAMED, security=cluster.security, config=config) as connection:
        await trio.sleep(10)
        assert not connection.is_connected
        yield connection


async def repair_after(dns: Dns, seconds: float) -> None:
    await trio.sleep(seconds)
    dns.is_down = False


@pytest.mark.parametrize(
    ("delay", "outage", "connect_timeout"),
    [
        *[(1.5, 0, 5), (DEAD_FIRST_SERVER, 0, 5), (0, 0.1, 5), (0, 3, 5), (15, 0, 20)],
        *[(2.5, 0, 3), (0.7, 0, 1), (0, 0.2, 1), (0.7, 0, 0.3)],
    ],
)
def test_a_slow_or_failed_lookup_sends_no_call_to_the_former_server(
    dns: Dns, delay: float, outage: float, connect_timeout: float
) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        config = attrs.evolve(SOON_IDLE, connect_timeout=connect_timeout)
        async with idle_connection(cluster, nursery, config) as connection:
            cluster.set_name("shop.test", [OTHER_IP])
            dns.delay = delay
            dns.is_down = True
            nursery.start_soon(repair_after, dns, outage)
            assert await connection.stub(Work).once("key", 0.0) == "current"

    play(scenario)


@pytest.mark.parametrize("delay", [0.0, math.inf])
@pytest.mark.parametrize(
    ("connect_timeout", "timeout", "seconds"), [(5, 2, 1.1), (5, None, 6.1), (1, None, 1.1), (3, None, 3.1)]
)
def test_the_last_address_is_used_in_time_for_the_call(
    dns: Dns, delay: float, connect_timeout: float, timeout: float | None, seconds: float
) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        config = attrs.evolve(SOON_IDLE, connect_timeout=connect_timeout)
        async with idle_connection(cluster, nursery, config) as connection:
            dns.delay = delay
            dns.is_down = True
            begun = trio.current_time()
            assert await connection.stub(Work, timeout=timeout).once("key", 0.0) == "former"
            assert trio.current_time() - begun < seconds

    play(scenario)


@pytest.mark.parametrize(("delay", "interval"), [(0.0, 0.05), (0.0, 0.7), (1.5, 0.7)])
def test_calls_keep_half_of_their_time_while_lookups_fail(dns: Dns, delay: float, interval: float) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        async def call(key: str) -> None:
            assert await connection.stub(Work, timeout=5).once(key, 2.2) == "former"

        async with idle_connection(cluster, nursery) as connection, trio.open_nursery() as calls:
            dns.delay = delay
            dns.is_down = True
            for key in "abcdef":
                calls.start_soon(call, key)
                await trio.sleep(interval)

    play(scenario)


def test_a_call_waits_for_a_slow_lookup_for_more_than_half_of_its_time(dns: Dns) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        async with idle_connection(cluster, nursery) as connection:
            cluster.set_name("shop.test", [OTHER_IP])
            dns.delay = DEAD_FIRST_SERVER
            assert await connection.stub(Work, timeout=7).once("key", 0.0) == "current"

    play(scenario)


def test_a_handshake_with_the_last_address_gets_all_of_a_short_connect_timeout(dns: Dns) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        await serve(nursery, cluster, bind=ADDRESS)
        once = rpcnet.RetryPolicy(max_attempts=1)
        async with rpcnet.connect(NAMED, security=cluster.security, config=HASTY, retry=once) as connection:
            await trio.sleep(10)
            assert not connection.is_connected
            cluster.set_latency(None, None, 0.4, 0.4)
            dns.delay = math.inf
            assert await connection.stub(Work).once("key", 0.0) == "server"

    play(scenario)


def test_a_long_connect_timeout_is_not_spent_on_failing_lookups(dns: Dns) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        async with idle_connection(cluster, nursery, attrs.evolve(SOON_IDLE, connect_timeout=300)) as connection:
            dns.is_down = True
            begun = trio.current_time()
            assert await connection.stub(Work).who() == "former"
            assert trio.current_time() - begun < 6.1

    play(scenario)


def test_after_a_call_was_cancelled_while_dns_is_down_the_next_call_uses_the_last_address(dns: Dns) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        async with idle_connection(cluster, nursery) as connection:
            dns.is_down = True
            async with trio.open_nursery() as calls:  # The call cannot see this limit, as with `asyncio.timeout`.
                calls.start_soon(connection.stub(Work).who)
                await trio.sleep(2)
                calls.cancel_scope.cancel()
            await trio.sleep(100)
            begun = trio.current_time()
            assert await connection.stub(Work).who() == "former"
            assert trio.current_time() - begun < 0.1

    play(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("outage", [10, 50])
@pytest.mark.parametrize(("ips", "expected"), [([OTHER_IP], "current"), ([OTHER_IP, IP], "former")])
def test_a_busy_connection_to_the_last_address_is_left_if_dns_no_longer_lists_it(
    dns: Dns, outage: float, ips: list[str], expected: str
) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        async def long_call() -> None:
            assert await connection.stub(Work).once("long", outage + 10) == "former"

        async with idle_connection(cluster, nursery) as connection, trio.open_nursery() as calls:
            cluster.set_name("shop.test", ips)
            dns.is_down = True
            calls.start_soon(long_call)
            await repair_after(dns, outage)
            assert dns.n_lookups < 10 + outage / 2
            await trio.sleep(2.1)
            assert await connection.stub(Work).who() == expected

    play(scenario)


@pytest.mark.parametrize("delay", [0.0, 0.5])
def test_a_new_connection_asks_dns_although_an_earlier_lookup_is_pausing(dns: Dns, delay: float) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        async with idle_connection(cluster, nursery) as connection:
            dns.is_down = True
            assert await connection.stub(Work).who() == "former"
            await repair_after(dns, 10)
            assert not connection.is_connected
            cluster.set_name("shop.test", [OTHER_IP])
            dns.delay = delay
            assert await connection.stub(Work).who() == "current"

    play(scenario)


def test_lookups_end_with_the_connection_to_the_last_address(dns: Dns) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        async with idle_connection(cluster, nursery) as connection:
            dns.is_down = True
            await connection.stub(Work).who()
            await trio.sleep(60)
            before = dns.n_lookups
            await trio.sleep(60)
            assert dns.n_lookups == before

    play(scenario)


def test_an_answer_with_only_the_other_family_does_not_replace_the_last_address() -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        async with idle_connection(cluster, nursery) as connection:
            cluster.set_name("shop.test", ["fd00::9"])
            assert await connection.stub(Work, timeout=2).who() == "former"

    play(scenario)


# --- a long connect_timeout


@pytest.mark.parametrize("method", ["once", pytest.param("again", marks=pytest.mark.medium)])
@pytest.mark.parametrize("outage", [18, *[pytest.param(each, marks=pytest.mark.medium) for each in (5, 13.1, 22.5)]])
def test_waiting_calls_notice_their_server_within_two_seconds(method: str, outage: float) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        served = await serve(nursery, cluster, bind=ADDRESS)
        once = rpcnet.RetryPolicy(max_attempts=1)
        async with rpcnet.connect(ADDRESS, security=cluster.security, config=PATIENT, retry=once) as connection:
            await trio.sleep(UNTIL_IDLE)
            cluster._network.change(None, IP, is_blocked=True)
            with trio.fail_after(outage + 2.1):
                async with trio.open_nursery() as calls:
                    for number in range(20):
                        calls.start_soon(getattr(connection.stub(Work), method), str(number), 0.0)
                    await trio.sleep(outage)
                    cluster.repair()
            await trio.sleep(1)
            assert len(served.work.runs) == 20
            assert set(served.work.runs.values()) == {1} or method == "again"
            assert connection.statistics().quic.early == 1
            assert connection.statistics().quic.links == 1

    play(scenario)


@pytest.mark.medium
def test_only_idempotent_calls_run_twice_if_the_answers_to_a_handshake_are_lost() -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        served = await serve(nursery, cluster, bind=ADDRESS)
        async with rpcnet.connect(ADDRESS, security=cluster.security, config=PATIENT) as connection:
            await trio.sleep(UNTIL_IDLE)
            cluster._network.change(IP, None, is_blocked=True)
            async with trio.open_nursery() as calls:
                calls.start_soon(connection.stub(Work).again, "again", 0.0)
                calls.start_soon(connection.stub(Work).once, "once", 0.0)
                await trio.sleep(18)
                assert served.work.runs == {"again": 1}
                cluster.repair()
            await trio.sleep(30)
            assert served.work.runs["once"] == 1

    play(scenario)


@pytest.mark.medium
def test_a_call_that_has_run_as_early_data_does_not_claim_that_it_never_ran() -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        served = await serve(nursery, cluster, bind=ADDRESS)
        once = rpcnet.RetryPolicy(max_attempts=1)

        async def replace_server() -> None:
            await trio.sleep(14.5)  # The next packet is from a spare handshake.
            await served.kill()
            cluster.repair()
            async with rpcnet.Server([Other()], name="other", bind=ADDRESS, security=cluster.security):
                await trio.sleep_forever()

        async with rpcnet.connect(ADDRESS, security=cluster.security, config=PATIENT, retry=once) as connection:
            await trio.sleep(UNTIL_IDLE)
            cluster._network.change(IP, None, is_blocked=True)
            nursery.start_soon(replace_server)
            with pytest.raises(rpcnet.Unimplemented) as failed:
                await connection.stub(Work).again("key", 0.0)
            assert served.work.runs == {"key": 1}
            assert not failed.value.never_ran

    play(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("is_named", [True, False])
def test_entering_waits_for_a_server_that_starts_late(is_named: bool) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        await (await serve(nursery, cluster, bind=ADDRESS)).stop()  # so its host reports a closed port
        cluster.set_name("shop.test", [IP] if is_named else [])

        async def start() -> None:
            await trio.sleep(18.5)
            await serve(nursery, cluster, bind=ADDRESS)
            cluster.set_name("shop.test", [IP])

        nursery.start_soon(start)
        async with rpcnet.connect(NAMED, security=cluster.security, config=PATIENT):
            assert trio.current_time() < 20.6

    play(scenario)


@pytest.mark.medium
def test_entering_waits_longer_than_the_idle_timeout() -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        async def start() -> None:
            await trio.sleep(100)
            await serve(nursery, cluster, bind=ADDRESS)

        nursery.start_soon(start)
        async with rpcnet.connect(ADDRESS, security=cluster.security, config=rpcnet.RpcConfig(connect_timeout=120)):
            assert trio.current_time() < 102.1

    play(scenario)


def test_entering_waits_for_a_name_only_for_the_connect_timeout(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        with pytest.raises(rpcnet.JoinError, match=r"typo\.test does not resolve"):
            async with rpcnet.connect_cluster(["typo.test:7000"], security=cluster.security, config=PATIENT):
                pass
        assert 24 <= trio.current_time() <= 25
        assert caplog.text.count("typo.test does not resolve") == 1

    play(scenario)


@pytest.mark.medium
def test_a_long_dial_tries_the_next_address_of_a_name() -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        await serve(nursery, cluster, bind=ADDRESS)
        cluster.set_name("shop.test", [OTHER_IP, IP])
        async with rpcnet.connect(NAMED, security=cluster.security, config=PATIENT):
            assert trio.current_time() < 1.1

    play(scenario)


@pytest.mark.medium
def test_a_long_dial_ends_when_a_late_server_refuses_it() -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        async def start() -> None:
            await trio.sleep(14)
            await serve(nursery, cluster, bind=ADDRESS, name="squatter")

        nursery.start_soon(start)
        with pytest.raises(rpcnet.Unauthenticated, match="is node 'squatter'"):
            async with rpcnet.connect(ADDRESS, server="server", security=cluster.security, config=PATIENT):
                pass
        assert trio.current_time() < 16.1

    play(scenario)


@pytest.mark.medium
@pytest.mark.parametrize("latency", [2.0, 2.5, 3.0, 6.0])
def test_a_slow_link_keeps_its_first_handshake(latency: float) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        config = rpcnet.RpcConfig(connect_timeout=30, silence_timeout=60)
        await serve(nursery, cluster, bind=ADDRESS, config=config)
        cluster.set_latency(None, None, latency, latency)
        async with rpcnet.connect(ADDRESS, security=cluster.security, config=config) as connection:
            assert trio.current_time() < 4 * latency + 0.5
            assert await connection.stub(Work).once("key", 0.0) == "server"
            assert connection.statistics().quic.links == 1

    play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("outage", [4.9, 6.1, 12.5, 18.0])
def test_nodes_that_dial_each_other_through_an_outage_run_each_call_once(outage: float) -> None:
    async def scenario(cluster: SimulatedCluster, nursery: trio.Nursery) -> None:
        world = World(cluster)
        one, other, third = await world.start(3, config=rpcnet.NodeConfig(rpc=PATIENT))
        await stub(one, other).who()
        cluster.set_latency(None, None, 0.01, 0.06)
        cluster.partition(one, other)  # Both stay members through the third node.
        await trio.sleep(UNTIL_IDLE)
        async with trio.open_nursery() as calls:
            calls.start_soon(stub(one, other).once, "there", 1.0)
            calls.start_soon(stub(other, one).once, "back", 1.0)
            calls.start_soon(stub(one, third).once, "beside", outage + 1)
            await trio.sleep(outage)
            cluster.repair()
            repaired_at = trio.current_time()
        assert trio.current_time() - repaired_at < 4
        assert [world.ran(key) for key in ("there", "back", "beside")] == [1, 1, 1]

    play(scenario)
