"""Real nodes with worker processes lose nothing that they have acknowledged, in any fault of theirs or of the store."""

import errno
import itertools
import os
import signal
import subprocess
import sys
import tempfile
from collections import defaultdict
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from random import Random

import httpx
import psycopg
import pytest
import trio
from _bank_app import Bank
from _store_commands import PATIENCE, Commands, security, until

import rpcnet
from _ports import free_address
from _postgresql import PostgreSQLServer

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes")

ACCOUNTS = [f"account-{number}" for number in range(16)]
WRITERS = 8
FAULT_TIMEOUT = 5
"""Seconds after which a call is given up during a fault. It then counts as neither acknowledged nor lost."""
SCAN_BYTES = 200_000
# A busy machine must not look like an overloaded node.
LIMITS = {"queue_timeout": PATIENCE / 2, "connect_timeout": PATIENCE / 2}


class Cluster:
    """Three nodes with two worker processes each, and a record of all operations that were sent to them."""

    def __init__(self, commands, store):
        self._commands = commands
        self._store = store
        self._rng = Random(0)
        self.addresses = [free_address() for _ in range(3)]
        self.nodes = {}
        self.client = None
        self.sent = []
        """For each operation, by its number: the amount for each of its accounts."""
        self.acknowledged = set()
        self.failures = []

    def start(self, index, seeds):
        words = ["--name", f"n{index}", "--bind", self.addresses[index], "--workers=2", "--config=node.toml"]
        words += [f"--seed={seed}" for seed in seeds]
        self.nodes[index] = self._commands.run(*words, RPCNET_STORE=self._store)
        return self.nodes[index]

    async def start_again(self, index):
        await self.start(index, [address for address in self.addresses if address != self.addresses[index]]).address()

    @asynccontextmanager
    async def admin(self, index):
        async with rpcnet.connect(
            self.addresses[index], security=security(), config=rpcnet.RpcConfig(**LIMITS)
        ) as node:
            yield node.stub(rpcnet.Admin)

    async def wait_for_report(self, index, condition):
        """Wait until the report of a node meets a condition, and return that report."""
        with trio.fail_after(PATIENCE):
            async with self.admin(index) as admin:
                while not condition(report := await admin.info()):  # noqa: ASYNC110 - in another process
                    await trio.sleep(0.1)
        return report

    async def workers(self, index):
        """Wait until both worker processes of a node are ready, and return their ids."""
        report = await self.wait_for_report(index, lambda report: _states(report) == ["ready", "ready"])
        return [process["pid"] for process in report.statistics["processes"]]

    async def _operate(self, source, target, seconds):
        """Deposit into ``source`` if there is no target, or else transfer. Return whether that was acknowledged."""
        operation = len(self.sent)
        amount = self._rng.randrange(1, 100)
        self.sent.append({source: amount} if target is None else {source: -amount, target: amount})
        bank = self.client.stub(Bank)
        try:
            with trio.fail_after(seconds):
                if target is None:
                    await bank.deposit(source, operation, amount)
                else:
                    await bank.transfer(source, target, operation, amount)
        except (rpcnet.Unavailable, rpcnet.DeadlineExceeded, rpcnet.ResourceExhausted, trio.TooSlowError) as error:
            self.failures.append(error)
            return False
        self.acknowledged.add(operation)
        return True

    async def _keep_writing(self, stop, seconds):
        while not stop.is_set():
            source, target = self._rng.sample(ACCOUNTS, 2)
            if not await self._operate(source, self._rng.choice([None, target]), seconds):
                await trio.sleep(0.05)

    async def progress(self):
        goal = len(self.acknowledged) + 50
        await until(lambda: len(self.acknowledged) >= goal)

    async def failure(self):
        """Wait until each writer may have had a failure."""
        goal = len(self.failures) + WRITERS
        await until(lambda: len(self.failures) >= goal)

    async def every_key_works(self):
        async def deposit(name):
            while not await self._operate(name, None, FAULT_TIMEOUT):  # noqa: ASYNC110 - retries
                await trio.sleep(0.1)

        with trio.fail_after(PATIENCE):
            async with trio.open_nursery() as nursery:
                for name in ACCOUNTS:
                    nursery.start_soon(deposit, name)

    @asynccontextmanager
    async def under_load(self, *, is_graceful=False):
        """Write before, during and after the block, and then check all accounts."""
        self.failures.clear()
        stop = trio.Event()
        async with trio.open_nursery() as nursery:
            for _ in range(WRITERS):
                nursery.start_soon(self._keep_writing, stop, PATIENCE if is_graceful else FAULT_TIMEOUT)
            await self.progress()
            yield
            await self.progress()
            stop.set()
        if is_graceful:
            assert self.failures == []
        await self.every_key_works()
        await self._check_accounts()

    async def _statements(self):
        statements = {}
        for name in ACCOUNTS:
            statements[name] = await patiently(self.client.stub(Bank).statement, name)
        return statements

    async def _check_accounts(self):
        # An operation that its caller has given up may still be committed between two of the reads.
        statements = await self._statements()
        while statements != (again := await self._statements()):
            statements = again
        booked = defaultdict(dict)
        for name, account in statements.items():
            assert account.balance == sum(account.entries.values()), f"{name} has booked an operation twice"
            for operation, amount in account.entries.items():
                booked[operation][name] = amount
        assert self.acknowledged - booked.keys() == set(), "acknowledged operations are lost"
        assert booked == {operation: self.sent[operation] for operation in booked}, "a transfer is incomplete"


def _states(report):
    return [process["state"] for process in report.statistics["processes"]]


async def patiently(read, key):
    """Call a method that only reads, until the key has settled after a fault."""
    with trio.fail_after(PATIENCE):
        while True:
            with suppress(rpcnet.Unavailable, rpcnet.DeadlineExceeded):
                return await read(key)
            await trio.sleep(0.1)


@asynccontextmanager
async def running_cluster(directory, store):
    (directory / "node.toml").write_text("".join(f"rpc.{name} = {value}\n" for name, value in LIMITS.items()))
    with Commands(directory) as commands:
        cluster = Cluster(commands, store)
        first = await cluster.start(0, []).address()
        for node in [cluster.start(index, [first]) for index in (1, 2)]:
            await node.address()
        config = rpcnet.RpcConfig(**LIMITS)
        async with rpcnet.connect_cluster(cluster.addresses, security=security(), config=config) as cluster.client:
            yield cluster


@contextmanager
def stopped(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):  # The node kills a worker process that is stuck.
            os.kill(pid, signal.SIGCONT)


async def kill_a_worker(cluster):
    async with cluster.under_load():
        os.kill((await cluster.workers(1))[0], signal.SIGKILL)
        await cluster.every_key_works()


@pytest.mark.slow
async def test_a_killed_worker_loses_nothing(tmp_path):
    async with running_cluster(tmp_path, "bank.db") as cluster:
        await kill_a_worker(cluster)


@pytest.mark.release
async def test_a_rolling_restart_and_a_reload_fail_no_call(tmp_path, store):
    async with running_cluster(tmp_path, store) as cluster:
        async with cluster.under_load(is_graceful=True):
            for index in range(3):
                cluster.nodes[index].process.terminate()
                assert await cluster.nodes[index].exit_code() == 0
                await cluster.progress()
                await cluster.start_again(index)
                await cluster.progress()
        async with cluster.under_load(is_graceful=True):
            for index in range(3):
                old = await cluster.workers(index)
                async with cluster.admin(index) as admin:
                    await admin.reload(wait=True)
                assert set(await cluster.workers(index)).isdisjoint(old)


@pytest.mark.release
async def test_killed_and_stopped_processes_lose_nothing(tmp_path, store):
    # In SQLite, a process that is stopped during its commit keeps the lock of the whole file.
    works_meanwhile = store.startswith("postgresql:")
    async with running_cluster(tmp_path, store) as cluster:
        await kill_a_worker(cluster)

        async with cluster.under_load():
            cluster.nodes[0].process.kill()
            await cluster.nodes[0].exit_code()
            await cluster.every_key_works()
            await cluster.start_again(0)

        async with cluster.under_load():
            with stopped((await cluster.workers(2))[0]):
                await cluster.wait_for_report(2, lambda report: _states(report) != ["ready", "ready"])
                if works_meanwhile:
                    await cluster.every_key_works()

        async with cluster.under_load():
            with stopped(cluster.nodes[1].process.pid):
                await cluster.wait_for_report(0, lambda report: report.cluster.failed > 0)
                await cluster.every_key_works()  # Only its worker processes use the store, and they still run.
            await cluster.wait_for_report(0, lambda report: report.cluster.alive == 3)


@pytest.mark.release
async def test_restarts_and_a_pause_of_postgresql_lose_nothing(tmp_path):
    with PostgreSQLServer() as database:
        async with running_cluster(tmp_path, database.url()) as cluster:
            for mode in ("fast", "immediate"):
                async with cluster.under_load():
                    await trio.to_thread.run_sync(database.stop, mode)
                    await cluster.failure()
                    await trio.to_thread.run_sync(database.start)

            async with cluster.under_load():
                with database.paused():
                    await until(lambda: any("no answer within" in node.output for node in cluster.nodes.values()))

            await cluster.wait_for_report(0, lambda report: report.statistics["store"]["failures"] > 0)


# --- a full disk


@pytest.fixture
def small_disk():
    """An empty file system. It is not in pytest's own directories, which PostgreSQL's user cannot enter."""
    with tempfile.TemporaryDirectory(prefix="rpcnet-disk-") as directory:
        try:
            mount = ["mount", "-t", "tmpfs", "-o", "size=128m,mode=1777", "rpcnet-test", directory]
            subprocess.run(mount, check=True, capture_output=True)
        except (OSError, subprocess.CalledProcessError) as error:
            pytest.skip(f"this machine does not allow to mount a file system: {error}")
        try:
            yield Path(directory)
        finally:
            # The worker processes of killed nodes may still have files open.
            subprocess.run(["umount", "--lazy", directory], check=True)


def fill(path):
    with path.open("wb", buffering=0) as file, pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):  # noqa: PT012
        while True:
            file.write(bytes(1 << 20))


async def overflow(cluster, disk):
    """Fill the disk, add large values until the store refuses one, and free the disk. Return the acknowledged keys."""
    bank = cluster.client.stub(Bank)
    await patiently(lambda number: bank.add_scan(number, SCAN_BYTES), -1)
    fill(disk / "ballast")
    acknowledged = []
    with trio.fail_after(PATIENCE), suppress(rpcnet.Unavailable):
        for number in itertools.count():
            await bank.add_scan(number, SCAN_BYTES)
            acknowledged.append(number)
    await until(lambda: any("has failed, first for" in node.output for node in cluster.nodes.values()))
    (disk / "ballast").unlink()
    return acknowledged


async def check_scans(cluster, acknowledged):
    bank = cluster.client.stub(Bank)
    for number in acknowledged:
        assert await patiently(bank.scan_size, number) == SCAN_BYTES
    refused = len(acknowledged)
    await patiently(lambda number: bank.add_scan(number, SCAN_BYTES), refused)


@pytest.mark.release
async def test_a_full_disk_loses_nothing_in_sqlite(tmp_path, small_disk):
    async with running_cluster(tmp_path, str(small_disk / "bank.db")) as cluster:
        async with cluster.under_load():
            acknowledged = await overflow(cluster, small_disk)
        await check_scans(cluster, acknowledged)
        assert any("disk is full" in node.output for node in cluster.nodes.values())


@pytest.mark.release
async def test_a_full_disk_loses_nothing_in_postgresql(tmp_path, small_disk):
    def is_back():
        if not database.is_running:  # The server ends if it has no room for its write-ahead log.
            database.start()
        with suppress(psycopg.OperationalError), psycopg.connect(database.url()):
            return True
        return False

    with PostgreSQLServer(small_disk) as database:
        async with running_cluster(tmp_path, database.url()) as cluster:
            async with cluster.under_load():
                acknowledged = await overflow(cluster, small_disk)
                await until(is_back)
            await check_scans(cluster, acknowledged)


# --- other ways to serve


@pytest.mark.slow
async def test_a_change_through_the_gateway_outlives_its_killed_node(tmp_path):
    with Commands(tmp_path) as commands:
        address = free_address()
        node = commands.run("--store=bank.db", "--bind", address)
        await node.address()
        gateway = commands.start("gateway", "--seed", address, "--expose=Bank", "--bind=127.0.0.1:0")
        url = (await gateway.says(r"http://127\.0\.0\.1:\d+"))[0]
        async with httpx.AsyncClient(base_url=url, timeout=PATIENCE) as http:
            with trio.fail_after(PATIENCE):
                while not (await http.get("/readyz")).is_success:  # noqa: ASYNC110 - in another process
                    await trio.sleep(0.05)
            deposit = await http.post("/Bank/deposit", json={"name": "ann", "operation": 1, "amount": 30})
            assert deposit.json() == 30
            transfer = {"source": "ann", "target": "bob", "operation": 2, "amount": 10}
            assert (await http.post("/Bank/transfer", json=transfer)).is_success
            too_long = await http.post("/Bank/statement", json={"name": "x" * 2000})
            assert too_long.status_code == 400
        node.process.kill()
    async with rpcnet.Node(services=[Bank()], store=tmp_path / "bank.db") as successor:
        assert [(await successor.stub(Bank).statement(name)).balance for name in ("ann", "bob")] == [20, 10]


@pytest.mark.slow
async def test_a_server_keeps_the_values_and_the_counters_of_its_ended_workers(tmp_path):
    def pids():
        return {process.pid for process in server.statistics().processes if process.state == "ready"}

    pool = rpcnet.ProcessPool("_bank_app:Bank", workers=2)
    config = rpcnet.RpcConfig(**LIMITS)
    async with (
        rpcnet.Server([pool], store=tmp_path / "bank.db", config=config) as server,
        rpcnet.connect(server.address, config=config) as client,
    ):
        bank = client.stub(Bank)
        await until(lambda: len(pids()) == 2)
        assert [await bank.deposit(name, 1, 5) for name in ACCOUNTS] == [5] * len(ACCOUNTS)
        await until(lambda: server.statistics().store.rows_written == len(ACCOUNTS))
        killed = pids()
        for pid in killed:
            os.kill(pid, signal.SIGKILL)
        await until(lambda: len(pids() - killed) == 2)
        assert [await bank.deposit(name, 2, 5) for name in ACCOUNTS] == [10] * len(ACCOUNTS)
        await until(lambda: server.statistics().store.rows_written == 2 * len(ACCOUNTS))


async def test_two_servers_on_one_store_serve_alternating_calls(store):
    async with (
        rpcnet.Server([Bank()], store=store) as first,
        rpcnet.Server([Bank()], store=store) as second,
        rpcnet.connect(first.address) as to_first,
        rpcnet.connect(second.address) as to_second,
    ):
        for number, client in enumerate([to_first, to_second] * 5, 1):
            assert await client.stub(Bank).deposit("ann", number, 2) == number + 1
            await client.stub(Bank).transfer("ann", "bob", -number, 1)
        assert (await to_first.stub(Bank).statement("bob")).balance == 10
        assert first.statistics().store.conflicts == second.statistics().store.conflicts == 0
