"""What docs/production.md says about the store holds: its commands for backups, and the privileges of the role."""

import os
import re
import shutil
import subprocess
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
import pytest
import trio

import rpcnet
from _postgresql import PASSWORD
from _stepping import PATIENCE

pytestmark = pytest.mark.medium

PAGE = (Path(__file__).resolve().parents[2] / "docs" / "production.md").read_text(encoding="utf-8")


@dataclass
class Account:
    balance: int = 0
    bonus_at: datetime | None = None


@rpcnet.service
class Bank:
    @rpcnet.stored("accounts")
    def account(self, name: str) -> Account:
        return Account()

    @rpcnet.rpc(key="name")
    async def add(self, name: str, amount: int, bonus_at: datetime | None = None) -> int:
        async with self.account(name) as account:
            account.balance += amount
            account.bonus_at = bonus_at
            return account.balance

    @rpcnet.rpc
    async def balances(self) -> dict[str, int]:
        names = self.account.keys()
        return {name: (await self.account(name).get()).balance async for name in names}


@rpcnet.service
class GenerousBank(Bank):
    @rpcnet.alarm(Bank.account, at=lambda account: account.bonus_at)
    async def pay_bonus(self, name: str, account: Account) -> None:
        account.balance += 100
        account.bonus_at = None

    @rpcnet.rpc(key="name")
    async def balance_after_bonus(self, name: str) -> int:
        async for account in self.account(name).watch():
            if account.bonus_at is None:
                return account.balance
        raise rpcnet.NotFound(name)


class Backups:
    """Runs the commands of the manual on a store. If the store is a file, it is the manual's state.db."""

    def __init__(self, store, directory):
        self._directory = directory
        self._variables = dict(os.environ)
        url = urlsplit(store)
        if url.scheme == "postgresql":
            self._variables |= {"PGHOST": url.hostname, "PGPORT": str(url.port)}
            self._variables |= {"PGUSER": url.username, "PGPASSWORD": url.password}
            lines = re.findall(r"^pg_\w+ .*", PAGE, re.MULTILINE)
            lines = [line.replace("shop", url.path.removeprefix("/")) for line in lines]
        else:
            lines = re.findall(r"^sqlite3 .*", PAGE, re.MULTILINE)
        self._backup, self._restore = lines
        for program in (line.split()[0] for line in lines):
            if shutil.which(program) is None:
                pytest.skip(f"needs {program}")

    async def _run(self, line):
        await trio.run_process(["sh", "-c", line], cwd=self._directory, env=self._variables, stdin=subprocess.DEVNULL)

    async def make(self):
        await self._run(self._backup)

    async def restore(self):
        await self._run(self._restore)


@pytest.fixture
def backups(store, tmp_path):
    return Backups(store, tmp_path)


async def test_a_restore_returns_to_the_values_of_a_backup_that_was_made_while_a_node_ran(store, backups):
    async with rpcnet.Node(services=[Bank()], store=store) as node:
        await node.stub(Bank).add("ann", 5)
        await backups.make()
        await node.stub(Bank).add("ann", 10)
        await node.stub(Bank).add("bob", 20)
    await backups.restore()
    async with rpcnet.Node(services=[Bank()], store=store) as node:
        assert await node.stub(Bank).balances() == {"ann": 5}
        assert await node.stub(Bank).add("ann", 1) == 6


async def test_a_node_that_runs_during_a_restore_fails_one_block_and_then_uses_the_restored_value(store, backups):
    async with rpcnet.Node(services=[Bank()], store=store) as node:
        bank = node.stub(Bank)
        await bank.add("ann", 5)
        await backups.make()
        await bank.add("ann", 10)
        await backups.restore()
        with pytest.raises(rpcnet.Unavailable, match="has no effect"):
            await bank.add("ann", 1)
        assert await bank.add("ann", 1) == 6


async def test_an_alarm_that_was_pending_in_the_backup_runs_again(store, backups):
    async with rpcnet.Node(services=[Bank()], store=store) as node:  # This version has no alarm that could run yet.
        await node.stub(Bank).add("ann", 5, bonus_at=datetime.now(UTC))
    await backups.make()
    for _ in range(2):
        async with rpcnet.Node(services=[GenerousBank()], store=store) as node:
            with trio.fail_after(PATIENCE):
                assert await node.stub(GenerousBank).balance_after_bonus("ann") == 105
            await node.stub(GenerousBank).add("ann", 1)
        await backups.restore()


async def test_only_the_first_start_needs_the_right_to_create_and_none_needs_a_superuser(postgresql):
    url = postgresql.new_database()

    async def add_as(role):
        async with rpcnet.Node(services=[Bank()], store=url.replace("//rpcnet:", f"//{role}:")) as node:
            return await node.stub(Bank).add("ann", 1)

    with psycopg.connect(url, autocommit=True) as superuser:
        for role in ("creator", "writer"):
            superuser.execute(f"CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}'")
        superuser.execute("REVOKE CREATE ON SCHEMA public FROM PUBLIC; GRANT CREATE ON SCHEMA public TO creator")
        with pytest.raises(rpcnet.ConfigError, match="permission denied for schema public"):
            await add_as("writer")
        assert await add_as("creator") == 1
        superuser.execute("GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO writer")
        assert await add_as("writer") == 2
