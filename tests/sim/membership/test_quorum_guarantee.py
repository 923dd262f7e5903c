"""``StaticQuorum`` and ``LeaseQuorum`` keep their bound, and do not halt a healthy cluster."""

import contextlib
import itertools
import random

import pytest
import trio

import rpcnet
from rpcnet._core.partition.partition import PartitionSnapshot
from rpcnet._core.partition.prover import Prover
from rpcnet.testing import run

pytestmark = pytest.mark.medium

BOUND = 20.0
"""The manual's limit for two writable sides, in seconds since the network last changed."""
each_strategy = pytest.mark.parametrize("kind", ["static", "lease"])


class Pool:
    """Nodes with one of the two strategies. They claim the lease as the manual says."""

    def __init__(self, cluster, kind, size):
        self.cluster = cluster
        self.kind = kind
        self.size = size
        self.owner = None
        self.owned_until = 0.0
        self.requests = 0
        self.halts = []

    async def start(self, count=None, **options):
        return [await self._start_one(options) for _ in range(count or self.size)]

    async def _start_one(self, options):
        number = len(self.cluster.nodes)

        async def acquire():
            self.requests += 1
            reachable = self.cluster.nodes[number].node.membership.partition.reachable
            claimant = min(node.id for node in reachable)
            if self.owner == claimant or trio.current_time() >= self.owned_until:
                self.owner = claimant
                self.owned_until = trio.current_time() + 16
            is_granted = self.owner == claimant
            await trio.sleep(0.02)
            return is_granted

        strategies = {
            "static": rpcnet.StaticQuorum(self.size // 2 + 1),
            "lease": rpcnet.LeaseQuorum(acquire),
            "default": rpcnet.KeepMajority(),
        }
        config = rpcnet.NodeConfig(partition=rpcnet.PartitionConfig(strategy=strategies[self.kind]))
        (node,) = await self.cluster.start(1, config=config, **options)
        return node

    async def record_halts(self, node, task_status):
        async with node.node.events(rpcnet.WritableChanged) as events:
            task_status.started()
            async for event in events:
                if not event.writable:
                    self.halts.append((node.name, event.at, node.node.membership.health.halt_reason))


def writable(nodes):
    return [node for node in nodes if node.is_running and node.node.membership.writable]


def by_id(nodes):
    return sorted(nodes, key=lambda node: node.node.id)


async def assert_never_writable(nodes, seconds):
    for _ in range(seconds * 10):
        assert writable(nodes) == []
        await trio.sleep(0.1)


@rpcnet.service
class Billing:
    def __init__(self, runs):
        self.runs = runs

    @rpcnet.periodic(every=2)
    async def bill(self) -> None:
        self.runs.append(rpcnet.current_node().name)


# --- the bound


@pytest.mark.parametrize("kind", ["static", pytest.param("lease", marks=pytest.mark.slow)])
def test_a_paused_node_that_is_cut_off_wakes_up_halted_and_starts_no_periodic_run(kind):
    async def scenario(cluster):
        runs = []
        paused, *others = await Pool(cluster, kind, 3).start(services=lambda _: [Billing(runs)])
        await trio.sleep(10)
        assert set(runs) == {paused.name}
        cluster.pause(paused)
        cluster.partition(paused, others)
        await trio.sleep(BOUND)
        assert "has not answered recently" in paused.node.membership.health.halt_reason
        runs.clear()
        cluster.resume(paused)
        await assert_never_writable([paused], 10)
        assert set(runs) == {others[0].name}

    run(scenario, seed=0)


@pytest.mark.slow
@each_strategy
def test_a_late_node_halts_although_it_does_not_notice_the_cut(kind):
    async def scenario(cluster):
        *others, late = by_id(await Pool(cluster, kind, 3).start())
        await trio.sleep(20)
        cluster.set_lag(late, 3)
        await trio.sleep(30)
        cluster.partition(late, others)
        await trio.sleep(BOUND)
        await assert_never_writable([late], 60)
        assert writable(others) == others
        cluster.set_lag(late, 0)

    run(scenario, seed=0)


@pytest.mark.slow
def test_a_late_node_cannot_use_the_lease_of_a_side_from_which_it_is_cut_off():
    async def scenario(cluster):
        *others, late, gone = by_id(await Pool(cluster, "lease", 4).start())
        await trio.sleep(20)
        await cluster.crash(gone)
        await trio.sleep(40)
        assert writable([late])
        cluster.set_lag(late, 3)
        await trio.sleep(30)
        cluster.partition(late, others)
        await trio.sleep(BOUND)
        await assert_never_writable([late], 60)
        assert writable(others) == others
        cluster.set_lag(late, 0)

    run(scenario, seed=0)


@pytest.mark.slow
@pytest.mark.parametrize("has_lease", [True, False])
def test_a_side_still_depends_on_the_lease_after_all_its_nodes_have_restarted(has_lease):
    async def scenario(cluster):
        pool = Pool(cluster, "lease", 3)
        alone, *pair = await pool.start()
        await trio.sleep(20)
        holders, halted = (pair, [alone]) if has_lease else ([alone], pair)
        pool.owner = by_id(holders)[0].node.id
        pool.owned_until = trio.current_time() + 100
        cluster.partition(alone, pair)
        await trio.sleep(60)
        for node, seed in itertools.permutations(pair):
            await cluster.bounce(node, seeds=[seed.address])
            assert writable(halted) == []
        await assert_never_writable(halted, 60)
        assert writable(holders) == holders
        cluster.repair()
        await trio.sleep(90)
        requests = pool.requests
        await trio.sleep(20)
        assert (len(writable(cluster.nodes)), pool.requests) == (3, requests)

    run(scenario, seed=0)


@pytest.mark.slow
def test_a_restarted_membership_task_keeps_the_proof_and_the_lost_witnesses(monkeypatch):
    async def scenario(cluster):
        pool = Pool(cluster, "lease", 2)
        old, gone = await pool.start()
        await trio.sleep(20)
        await cluster.crash(gone)
        await trio.sleep(60)
        (new,) = await pool.start(1)
        await cluster.stop(old)
        pool.owner = "the other side"
        pool.owned_until = trio.current_time() + 1000
        await trio.sleep(11)

        def fail_once(self, now):
            monkeypatch.undo()
            raise RuntimeError("a bug")

        monkeypatch.setattr(Prover, "step", fail_once)
        await assert_never_writable([new], 30)
        assert new.node.statistics().restarts["membership"] == 1

    run(scenario, seed=0)


@pytest.mark.slow
def test_answers_that_the_network_delays_do_not_renew_a_proof():
    async def scenario(cluster):
        late, *others = await Pool(cluster, "static", 3).start()
        cluster.set_lag(late, 3)
        await trio.sleep(40)
        cluster.hold_oneway(others, late)
        await trio.sleep(10)
        cluster.partition_oneway(late, others)
        await trio.sleep(BOUND)
        cluster.release_oneway(others, late)
        await assert_never_writable([late], 30)
        cluster.set_lag(late, 0)

    run(scenario, seed=0)


class History:
    """Random cuts, with nodes that are late, paused and restarted."""

    def __init__(self, pool, nodes, rng):
        self.pool = pool
        self.cluster = pool.cluster
        self.by_id = {node.node.id: node for node in nodes}
        self.nodes = nodes
        self.rng = rng
        self.sides = [nodes]
        self.changed_at = trio.current_time()

    async def check(self):
        while True:
            await trio.sleep(0.1)
            elapsed = trio.current_time() - self.changed_at
            if elapsed >= BOUND:
                wrong = [node.name for side in self.sides if not self.may_write(side) for node in writable(side)]
                assert not wrong, f"{wrong} after {elapsed:.1f} s"

    def may_write(self, side):
        """Return True for at most one side, whether or not its nodes are writable."""
        if self.pool.kind == "static":
            return 2 * len(side) > len(self.nodes)
        holds_lease = self.by_id.get(self.pool.owner) in side and trio.current_time() < self.pool.owned_until
        return holds_lease or len(self.sides) == 1

    def cut(self):
        shuffled = self.rng.sample(self.nodes, len(self.nodes))
        borders = sorted(self.rng.sample(range(1, len(shuffled)), self.rng.choice([1, 1, 2])))
        self.sides = [shuffled[start:end] for start, end in itertools.pairwise([0, *borders, None])]
        self.cluster.repair()
        for one, other in itertools.combinations(self.sides, 2):
            self.cluster.partition(one, other)
        self.changed_at = trio.current_time()

    async def disturb(self):
        side = self.rng.choice(self.sides)
        node = self.rng.choice(side)
        fault = self.rng.choice(["lag", "pause", "restart", "restart"])
        seeds = [peer.address for peer in side if peer is not node and not (peer.is_paused or peer.lag)]
        if node.is_paused:
            self.cluster.resume(node)
        elif fault == "pause":
            self.cluster.pause(node)
        elif fault == "restart" and seeds:
            self.cluster.set_lag(node, 0)
            await self.rng.choice([self.cluster.stop, self.cluster.kill, self.cluster.crash])(node)
            await self.cluster.bounce(node, seeds=seeds)
        else:
            self.cluster.set_lag(node, self.rng.choice([0, 0.5, 1, 3, 6]))
        await trio.sleep(self.rng.uniform(0, 15))


@pytest.mark.slow
@each_strategy
@pytest.mark.parametrize("seed", range(25))
def test_no_history_has_two_writable_sides_beyond_the_bound(kind, seed):
    async def scenario(cluster):
        rng = random.Random(seed)
        pool = Pool(cluster, kind, rng.randint(3, 6))
        nodes = await pool.start()
        await cluster.converged()
        history = History(pool, nodes, rng)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(history.check)
            await history.disturb()
            for _ in range(2):
                history.cut()
                for _ in range(6):
                    await history.disturb()
            nursery.cancel_scope.cancel()
        cluster.repair()
        for node in nodes:
            cluster.set_lag(node, 0)
            cluster.resume(node)
        with trio.fail_after(300):
            while writable(nodes) != nodes:  # noqa: ASYNC110 - no single event tells this
                await trio.sleep(1)
            requests = 0
            while requests < pool.requests:
                requests = pool.requests
                await trio.sleep(11)

    run(scenario, seed=seed)


# --- healthy clusters


@pytest.mark.slow
def test_the_first_node_is_writable_when_it_has_waited_for_the_second():
    async def scenario(cluster):
        pool = Pool(cluster, "static", 2)
        (first,) = await pool.start(1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pool.start, 1)
            await first.node.registry.wait_for(2)
            assert writable([first])
        await cluster.stop(cluster.nodes[1])
        await trio.sleep(2 * BOUND)
        await pool.start(1)
        assert writable([first])

    run(scenario, seed=0)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_a_rollout_that_kills_its_nodes_ends_without_the_lease(seed):
    async def scenario(cluster):
        pool = Pool(cluster, "lease", 5)
        olds = await pool.start()
        await trio.sleep(10)
        for old in olds:
            await cluster.kill(old)
            await trio.sleep(1.5)
            await pool.start(1, seeds=[cluster.running[-1].address])
            await trio.sleep(3)
        await trio.sleep(30)
        assert [node.node._assembly.bus.latest(PartitionSnapshot).proof.lost for node in cluster.running] == [{}] * 5
        assert len(writable(cluster.running)) == 5

    run(scenario, seed=seed)


@pytest.mark.slow
@each_strategy
@pytest.mark.parametrize(("size", "seconds"), [(3, 200), (20, 45), pytest.param(200, 45, marks=pytest.mark.release)])
def test_packet_loss_and_other_traffic_halt_no_node(kind, size, seconds):
    async def scenario(cluster):
        pool = Pool(cluster, kind, size)
        nodes = await pool.start()
        await cluster.converged(within=60)
        await trio.sleep(1)
        assert writable(nodes) == nodes
        cluster.set_loss(nodes, nodes, 0.1)
        cluster.set_duplication(nodes, nodes, 0.05)
        async with trio.open_nursery() as nursery:
            for node in nodes:
                await nursery.start(pool.record_halts, node)
            for _ in range(seconds // 5):
                await nodes[0].node.publish("noise", bytes(400))
                await trio.sleep(5)
            nursery.cancel_scope.cancel()
        assert (pool.halts, pool.requests) == ([], 0)

    run(scenario, seed=0, stuck_after=None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "interval"),
    [
        *((kind, kind, interval) for kind in ("static", "lease") for interval in (0.3, 8)),
        ("default", "static", 8),
        ("static", "lease", 8),
    ],
)
def test_a_rollout_halts_no_node_even_if_it_changes_the_strategy(before, after, interval):
    async def scenario(cluster):
        pool = Pool(cluster, before, 4)
        olds = await pool.start()
        await trio.sleep(10)
        pool.kind = after
        async with trio.open_nursery() as nursery:
            for old in olds:
                await nursery.start(pool.record_halts, old)
            for old in olds:
                (new,) = await pool.start(1)
                assert writable([new])
                await nursery.start(pool.record_halts, new)
                await trio.sleep(interval)
                await cluster.stop(old)
            await trio.sleep(BOUND + 5)
            nursery.cancel_scope.cancel()
        assert (pool.halts, pool.requests) == ([], 0)

    run(scenario, seed=0)


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0, 2, 30])
def test_a_new_node_needs_no_lease_because_of_a_killed_one(delay):
    async def scenario(cluster):
        pool = Pool(cluster, "lease", 3)
        *olds, killed = await pool.start()
        await trio.sleep(10)
        await cluster.kill(killed)
        await trio.sleep(delay)
        news = await pool.start(2)
        for old in olds:
            await cluster.stop(old)
        await trio.sleep(2 * BOUND)
        assert (writable(news), pool.requests) == (news, 0)

    run(scenario, seed=0)


@pytest.mark.slow
@pytest.mark.parametrize("drift", [-0.3, 0.3])
def test_a_scenario_reads_writable_with_the_clock_of_the_node(drift):
    async def scenario(cluster):
        node, _ = await Pool(cluster, "static", 2).start()
        cluster.set_clock_skew(node, drift=drift)
        await trio.sleep(100)
        assert writable([node])
        cluster.pause(node)
        await trio.sleep(BOUND / (1 + drift))
        assert not writable([node])
        cluster.resume(node)

    run(scenario, seed=0)


# --- while a node joins


@rpcnet.service
class Ledger:
    def __init__(self, writers):
        self.writers = writers

    @rpcnet.rpc
    async def write(self, delay: float) -> str:
        await trio.sleep(delay)
        node = rpcnet.current_node()
        if node.membership.writable:
            self.writers.add(node.name)
        return node.membership.health.halt_reason

    @rpcnet.periodic(every=0.5)
    async def book(self) -> None:
        self.writers.add(rpcnet.current_node().name)


async def keep_serving(name, seeds, service):
    """Run a node as a process manager would. Only the one called "a" gets the lease."""

    async def acquire():
        return name == "a"

    config = rpcnet.NodeConfig(partition=rpcnet.PartitionConfig(strategy=rpcnet.LeaseQuorum(acquire)))
    while True:
        with contextlib.suppress(rpcnet.JoinError):
            async with rpcnet.Node(name, seeds=seeds, services=[service], config=config):
                await trio.sleep_forever()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("seeds", [["a:7946"], ["a:7946", "b:7946", "c:7946"]], ids=["no answer", "a halted seed"])
def test_a_node_that_restarts_without_the_lease_writes_at_no_moment_of_its_join(seeds, seed):
    rng = random.Random(seed)
    writers = set()
    reasons = set()

    async def customer(name, longest_delay):
        while True:
            await trio.sleep(0.2)
            with contextlib.suppress(rpcnet.RpcNetError), trio.move_on_after(4):
                async with rpcnet.connect(f"{name}:7946") as client:
                    while True:
                        reasons.add(await client.stub(Ledger).write(rng.uniform(0, longest_delay)))

    async def scenario(cluster):
        a = await cluster.spawn(keep_serving, "a", [], Ledger(writers), name="a")
        c = await cluster.spawn(keep_serving, "c", ["a:7946"], Ledger(writers), name="c")
        await trio.sleep(1)
        b = await cluster.spawn(keep_serving, "b", seeds, Ledger(writers), name="b")
        await trio.sleep(10)
        cluster.partition(a, [b, c])
        await trio.sleep(2 * BOUND)
        writers.clear()
        cluster.set_lag(c, 0.3)  # Calls arrive between the seed's first answer and the first proof.
        await cluster.bounce(b)
        for name, longest_delay in ("a", 3), ("b", 0.4), ("b", 3):  # The long calls last into the drain.
            await cluster.spawn(customer, name, longest_delay)
        await trio.sleep(rng.uniform(11, 19))
        cluster.pause(b)
        await trio.sleep(rng.uniform(2, 9))
        cluster.resume(b)
        await trio.sleep(5)
        assert writers == {"a"}
        assert any("has not joined" in reason for reason in reasons)
        cluster.set_lag(c, 0)
        cluster.repair()
        with trio.fail_after(6 * BOUND):
            while "b" not in writers:  # noqa: ASYNC110 - the node is replaced with each attempt
                await trio.sleep(1)

    run(scenario, seed=seed, stuck_after=None)


def test_a_node_whose_seed_starts_late_reports_that_it_is_writable_and_warns_of_nothing(caplog):
    @rpcnet.service
    class Patient(Ledger):
        @rpcnet.rpc
        async def wait(self) -> list[bool]:
            node = rpcnet.current_node()
            async with node.events(rpcnet.WritableChanged) as events:
                return [node.membership.writable, (await anext(events)).writable, node.membership.writable]

    seen = []

    async def customer():
        async with rpcnet.connect("b:7946") as client:
            seen.extend(await client.stub(Patient).wait())

    async def scenario(cluster):
        await cluster.spawn(keep_serving, "b", ["a:7946"], Patient(set()), name="b")
        await trio.sleep(1)
        await cluster.spawn(customer)
        await trio.sleep(2)
        await cluster.spawn(keep_serving, "a", ["a:7946"], Patient(set()), name="a")
        await trio.sleep(5)
        assert seen == [False, True, True]
        assert not [record for record in caplog.records if record.levelname == "WARNING"]

    run(scenario, seed=0)
