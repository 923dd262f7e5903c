"""While the owner of a key is alive and reachable, a call with that key runs there, waits or fails."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import AsyncIterator

import pytest
import trio

import rpcnet
from rpcnet.testing import run

USERS = [f"user:{number}" for number in range(24)]


@rpcnet.service
class Database:
    @rpcnet.rpc(idempotent=True)
    async def query(self) -> None:
        raise rpcnet.Unavailable("the database is down")


class Site:
    """Records where each call runs, and lets it misbehave as its caller asks."""

    def __init__(self):
        self.runs = []

    async def act(self, user, trouble):
        node = rpcnet.current_node()
        self.runs.append((user, node.name))
        if trouble == "bug":
            raise ZeroDivisionError
        if trouble == "unavailable":
            raise rpcnet.Unavailable("try again")
        if trouble == "nested":
            await node.stub(Database).query()
        await trio.sleep({"slow": 1.5, "hang": 100}.get(trouble, 0.02))


def old_service(site):
    @rpcnet.service(name="Tickets", version=1)
    class Old:
        @rpcnet.rpc(key="user", idempotent=True)
        async def read(self, user: str, trouble: str) -> None:
            await site.act(user, trouble)

        @rpcnet.rpc(key="user", concurrency=2)
        async def draw(self, user: str, trouble: str) -> None:
            await site.act(user, trouble)

        @rpcnet.rpc(idempotent=True)
        async def any_user(self, user: str, trouble: str) -> None:
            await site.act(user, trouble)

    return Old


def new_service(site):
    @rpcnet.service(name="Tickets", version=2)
    class New:
        @rpcnet.rpc(key="user", idempotent=True)
        async def read(self, user: str, trouble: str, cost: int = 1) -> None:
            await site.act(user, trouble)

        @rpcnet.rpc(key="user", concurrency=2)
        async def draw(self, user: str, trouble: str) -> None:
            await site.act(user, trouble)

        @rpcnet.rpc(idempotent=True)
        async def any_user(self, user: str, trouble: str) -> None:
            await site.act(user, trouble)

        @rpcnet.rpc(key="user", end_if_moved=False)
        async def follow(self, user: str, trouble: str) -> AsyncIterator[None]:
            await site.act(user, trouble)
            yield

    return New


def random_client(node, rng):
    return rpcnet.ClusterClient(
        node,
        balancing=rng.choice([None, rpcnet.RoundRobin(), rpcnet.LatencyAware(), rpcnet.ConsistentHash()]),
        retry=rpcnet.RetryPolicy(max_attempts=rng.choice([2, 3, 6])),
        hedge=rng.choice([None, rpcnet.HedgePolicy(delay=0.01, max_hedges=2, budget_ratio=1)]),
        breaker=rng.choice([None, rpcnet.CircuitBreaker(failures=2)]),
        limit=rng.choice([None, rpcnet.LoadLimit(max_in_flight=2, max_waiting=20, max_wait=1)]),
    )


async def read_stream(stream):
    async with stream as values:
        await anext(values)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, *[pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(2, 20)]])
def test_every_keyed_call_runs_at_its_owner_or_not_at_all(seed):
    rng, site, outcomes = random.Random(seed), Site(), Counter()
    old, new = old_service(site), new_service(site)

    async def call(client, user, trouble):
        timeout = rng.choice([0.3, 3, 10])
        stub = client.stub(new, timeout=timeout)
        start = rng.choice(
            [
                lambda: stub.read(user, trouble),
                lambda: stub.read(user, trouble, 2),  # The old version lacks this argument,
                lambda: read_stream(stub.follow(user, trouble)),  # and this method.
                lambda: stub.draw(user, trouble),
                lambda: client.stub(old, timeout=timeout).read(user, trouble),
                lambda: client.stub(new, key=user, timeout=timeout).any_user(user, trouble),
                lambda: client.call_worker("Tickets.read", user, trouble),
            ]
        )
        with trio.move_on_after(10):
            try:
                await start()
            except rpcnet.RpcNetError as error:
                outcomes[type(error)] += 1
            else:
                outcomes[None] += 1

    async def scenario(cluster):
        config = rpcnet.NodeConfig(rpc=rpcnet.RpcConfig(max_running_handlers=8, queue_timeout=0.5))
        workers = await cluster.start(3, services=lambda name: [old() if name == "n0" else new()], config=config)
        [caller] = await cluster.start(1, services=lambda _: [Database()])
        await cluster.converged()
        owners = {user: caller.node.workers.owners(new, user)[0].name for user in USERS}
        broken = rng.choice(workers).name
        clients = [random_client(caller.node, rng) for _ in range(6)]
        async with trio.open_nursery() as nursery:
            for _ in range(300):
                user = rng.choice([USERS[0], rng.choice(USERS), rng.choice(USERS)])  # The first user is a hot key.
                is_troubled = rng.random() < (0.9 if owners[user] == broken else 0.1)
                trouble = rng.choice(["bug", "unavailable", "nested", "slow", "hang"]) if is_troubled else ""
                nursery.start_soon(call, rng.choice(clients), user, trouble)
                await trio.sleep(rng.choice([0, 0, 0.06]))
        assert owners == {user: caller.node.workers.owners(new, user)[0].name for user in USERS}
        assert [(user, name) for user, name in site.runs if name != owners[user]] == []
        assert sum(client.statistics().retries for client in clients) > 0

    run(scenario, seed=seed, allow_errors=(ZeroDivisionError,))
    assert outcomes[None] > 20
    for expected in (rpcnet.DeadlineExceeded, rpcnet.NoWorkers, rpcnet.Internal):
        assert any(issubclass(kind, expected) for kind in outcomes if kind), outcomes


def user_of(node, service, owner):
    return next(user for user in USERS if node.workers.owners(service, user)[0].name == owner.name)


@pytest.mark.medium
def test_a_call_that_its_owner_is_too_old_for_names_the_version_or_waits_for_the_upgrade():
    site = Site()
    new = new_service(site)
    classes = {"n0": old_service(site), "n1": new}

    async def scenario(cluster):
        owner, caller = await cluster.start(2, services=lambda name: [classes[name]()])
        await cluster.converged()
        user = user_of(caller.node, new, owner)
        for _ in range(2):  # before and after the client knows the version
            with pytest.raises(rpcnet.NoWorkers, match=r"the owner of the key .* Tickets\.read .* n0 serves version 1"):
                await caller.node.stub(new).read(user, "", 2)
        assert site.runs == []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(caller.node.stub(new, wait_for_worker=60).read, user, "", 2)
            await trio.sleep(5)
            assert site.runs == []
            classes["n0"] = new
            await cluster.bounce(owner)
        assert len(site.runs) == 1

    run(scenario)


@pytest.mark.medium
def test_calls_wait_in_turn_for_an_owner_that_is_at_the_load_limit():
    site = Site()
    service = new_service(site)

    async def scenario(cluster):
        owner, caller = await cluster.start(2, services=lambda _: [service()])
        await cluster.converged()
        limit = rpcnet.LoadLimit(max_in_flight=1, max_wait=4)
        tickets = rpcnet.ClusterClient(caller.node, limit=limit).stub(service)
        user, other_user = user_of(caller.node, service, owner), user_of(caller.node, service, caller)
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(tickets.read, user, "slow")
            await trio.sleep(0.1)
            await tickets.read(other_user, "")
            assert site.runs == [(user, "n0"), (other_user, "n1")]
            with pytest.raises(rpcnet.ResourceExhausted, match="has 1 calls of this client in flight"):
                await tickets.read(user, "")
        assert site.runs.count((user, "n0")) == 3 == len(site.runs) - 1

    run(scenario)


@pytest.mark.medium
def test_a_lost_connection_moves_a_key_only_if_its_owner_is_dead():
    site = Site()
    service = new_service(site)

    async def scenario(cluster):
        owner, caller = await cluster.start(2, services=lambda _: [service()])
        await cluster.converged()
        user = user_of(caller.node, service, owner)
        client = rpcnet.ClusterClient(caller.node, retry=rpcnet.RetryPolicy(max_attempts=2))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.stub(service).read, user, "slow")
            await trio.sleep(1)
            info = caller.node.registry.get(owner.name)
            client._caller._endpoint.session(info.address, info.name).link.close(0, "")
        assert site.runs == [(user, "n0")] * 2

        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.stub(service).read, user, "slow")
            await trio.sleep(1)
            await cluster.kill(owner)
        assert site.runs[2:] == [(user, "n0"), (user, "n1")]

    run(scenario)


@rpcnet.service
class Rooms:
    @rpcnet.rpc(key="room", idempotent=True, end_if_moved=True)
    async def poll(self, room: str, seconds: float) -> str:
        await trio.sleep(seconds)
        return rpcnet.current_node().name


@pytest.mark.medium
@pytest.mark.parametrize(("fault", "timeout", "seconds"), [("stop", 1, 0.3), ("kill", 100, 10), ("crash", 100, 10)])
def test_a_move_takes_neither_attempts_nor_the_budget_nor_all_of_the_time(fault, timeout, seconds):
    async def scenario(cluster):
        config = rpcnet.NodeConfig.wan()
        owner, *_ = await cluster.start(3, services=lambda _: [Rooms()], config=config)
        [caller] = await cluster.start(1, config=config)
        await cluster.converged()
        # Only the loss of the owner is a failure, and may use the one retry that this client can afford.
        policy = rpcnet.RetryPolicy(max_attempts=2, budget_burst=0 if fault == "stop" else 1, budget_ratio=0)
        rooms = rpcnet.ClusterClient(caller.node, retry=policy).stub(Rooms, timeout=timeout)
        async with trio.open_nursery() as nursery:

            async def remove_owner():
                await trio.sleep(0.1)
                await getattr(cluster, fault)(owner)

            nursery.start_soon(remove_owner)
            assert await rooms.poll(user_of(caller.node, Rooms, owner), seconds) != owner.name

    run(scenario)


@pytest.mark.medium
def test_a_call_that_never_reaches_the_owner_of_its_key_gives_up():
    async def scenario(cluster):
        owner, other = await cluster.start(2, services=lambda _: [Rooms()])
        await cluster.converged()
        with trio.fail_after(60), pytest.raises(rpcnet.Unavailable, match="this node does not own the key"):
            await owner.node.stub(Rooms, node=other.name).poll(user_of(owner.node, Rooms, owner), 10)

    run(scenario)


def test_a_stream_with_a_key_must_say_what_happens_when_the_key_moves():
    def feed(**options):
        @rpcnet.service
        class Feed:
            @rpcnet.rpc(key="user", **options)
            async def listen(self, user: str) -> AsyncIterator[str]:
                yield user

        return Feed()

    async def scenario(cluster):
        for options in ({"end_if_moved": True}, {"end_if_moved": False}, {"spill_over": 8}):
            await cluster.start(1, services=lambda _, options=options: [feed(**options)])
        with pytest.raises(rpcnet.ConfigError, match=r"Feed\.listen: .* end_if_moved=True .* end_if_moved=False"):
            await cluster.start(1, services=lambda _: [feed()])

    run(scenario)
