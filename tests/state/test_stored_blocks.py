"""Blocks, `get`, `delete`, `keys` and `together`, on a real database."""

import asyncio
import enum
import sqlite3
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, asynccontextmanager, closing, contextmanager
from dataclasses import dataclass
from typing import Literal

import pytest
import trio
from _one_name import assign, served, service_with
from trio.testing import wait_all_tasks_blocked

import rpcnet
import rpcnet.ext.asyncio
from rpcnet._handlers.loaded.lines import KeyLines
from rpcnet._handlers.stored import commits, tables


@dataclass
class Account:
    balance: int = 0


class Ledger:
    @rpcnet.stored("accounts")
    def account(self, name: str) -> Account:
        return Account()

    @rpcnet.stored("entries")
    def entries(self, name: str) -> list[int]:
        return []


@rpcnet.service
class Bank(Ledger):
    @rpcnet.rpc(key="name")
    async def add(self, name: str, amount: int) -> Account:
        async with self.account(name) as account:
            account.balance += amount
            if account.balance < 0:
                raise rpcnet.FailedPrecondition("overdrawn")
            return account

    @rpcnet.rpc
    async def transfer(self, source: str, target: str, amount: int) -> None:
        async with rpcnet.together(self.account(source), self.account(target)) as (payer, payee):
            payee.balance += amount
            payer.balance -= amount
            if payer.balance < 0:
                raise rpcnet.FailedPrecondition("overdrawn")

    @rpcnet.rpc
    async def nest(self, outer: str, inner: str) -> None:
        async with self.account(outer) as account:
            account.balance += 1
            await self.account("unrelated").get()
            try:
                async with self.account(inner):
                    pass
            except RuntimeError as error:
                raise rpcnet.FailedPrecondition(str(error)) from None

    @rpcnet.rpc
    async def close(self, name: str, in_block: bool) -> None:
        if not in_block:
            await self.account(name).delete()
            return
        async with self.account(name):
            await self.account(name).delete()

    @rpcnet.rpc
    async def balances(self) -> dict[str, int]:
        return {name: (await self.account(name).get()).balance async for name in self.account.keys()}  # noqa: SIM118


@rpcnet.service(name="Bank", asyncio=True)
class AsyncioBank(Bank):
    pass


@rpcnet.service(name="Bank")
class PlainBank(Ledger):
    @rpcnet.rpc(key="name")
    def add(self, name: str, amount: int) -> Account:
        with self.account(name) as account:
            account.balance += amount
            if account.balance < 0:
                raise rpcnet.FailedPrecondition("overdrawn")
            return account

    @rpcnet.rpc
    def transfer(self, source: str, target: str, amount: int) -> None:
        with rpcnet.together(self.account(source), self.account(target)) as (payer, payee):
            payee.balance += amount
            payer.balance -= amount
            if payer.balance < 0:
                raise rpcnet.FailedPrecondition("overdrawn")

    @rpcnet.rpc
    def nest(self, outer: str, inner: str) -> None:
        with self.account(outer) as account:
            account.balance += 1
            self.account("unrelated").get()
            try:
                with self.account(inner):
                    pass
            except RuntimeError as error:
                raise rpcnet.FailedPrecondition(str(error)) from None

    @rpcnet.rpc
    def close(self, name: str, in_block: bool) -> None:
        if not in_block:
            self.account(name).delete()
            return
        with self.account(name):
            self.account(name).delete()

    @rpcnet.rpc
    def balances(self) -> dict[str, int]:
        return {name: self.account(name).get().balance for name in self.account.keys()}  # noqa: SIM118


@pytest.fixture
def path(tmp_path):
    return tmp_path / "state.db"


@asynccontextmanager
async def on_node(store, service=None):
    """Yield a service object and its node. Unlike a server, a node remembers the rows of its keys."""
    service = service or Bank()
    with pytest.MonkeyPatch.context() as patch:
        # On a loaded machine, a stall would end the node's lease, and with it the use of remembered rows.
        patch.setattr(KeyLines, "has_lease", lambda _: True)
        async with rpcnet.Node(services=[service], store=store) as node:
            yield service, node


@contextmanager
def commits_held(path):
    """Hold the lock of a SQLite file, so that a commit stays under way. Yield the connection."""
    with closing(sqlite3.connect(path, autocommit=True)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        yield connection
        connection.execute("COMMIT")


async def outcome_into(outcomes, function, *arguments):
    try:
        outcomes.append(await function(*arguments))
    except rpcnet.Unavailable as error:
        outcomes.append(str(error))


# --- each kind of handler, on a node and on a server


async def all_in_trio(calls):
    results = []
    async with trio.open_nursery() as nursery:
        for call in calls:
            nursery.start_soon(outcome_into, results, *call)
    return results


async def all_in_asyncio(calls):
    return await asyncio.gather(*(function(*arguments) for function, *arguments in calls))


async def use_every_feature(bank, concurrently):
    accounts = await concurrently([(bank.add, "ann", 1)] * 20)
    assert sorted(account.balance for account in accounts) == list(range(1, 21))
    await bank.add("bob", 20)
    assert set(await concurrently([(bank.transfer, "ann", "bob", 1), (bank.transfer, "bob", "ann", 2)] * 5)) == {None}
    await bank.transfer("ann", "ann", 7)

    for overdraw in (
        lambda: bank.add("ann", -99),
        lambda: bank.add("new", -1),
        lambda: bank.transfer("bob", "new", 99),
    ):
        with pytest.raises(rpcnet.FailedPrecondition, match="overdrawn"):
            await overdraw()
    for inner in ("ann", "bob"):
        with pytest.raises(rpcnet.FailedPrecondition, match=rf"account\('{inner}'\) is inside .*rpcnet\.together"):
            await bank.nest("ann", inner)
    assert await bank.balances() == {"ann": 25, "bob": 15}

    await bank.close("ann", in_block=True)
    await bank.close("bob", in_block=False)
    await bank.close("never seen", in_block=True)
    assert await bank.add("ann", 1) == Account(1)
    assert await bank.balances() == {"ann": 1}


async def serve_and_use(module, kind, service, store, concurrently):
    if kind == "Node":
        async with module.Node(services=[service], store=store) as node:
            await use_every_feature(node.stub(Bank), concurrently)
    else:
        async with module.Server([service], store=store) as server, module.connect(server.address) as connection:
            await use_every_feature(connection.stub(Bank), concurrently)


@pytest.mark.parametrize("kind", ["Node", pytest.param("Server", marks=pytest.mark.medium)])
@pytest.mark.parametrize("cls", [Bank, PlainBank, AsyncioBank])
async def test_every_feature_works_in_a_trio_program(store, kind, cls):
    await serve_and_use(rpcnet, kind, cls(), store, all_in_trio)


@pytest.mark.medium
@pytest.mark.parametrize("kind", ["Node", "Server"])
@pytest.mark.parametrize("cls", [Bank, PlainBank, AsyncioBank])
def test_every_feature_works_in_an_asyncio_program(store, kind, cls):
    asyncio.run(serve_and_use(rpcnet.ext.asyncio, kind, cls(), store, all_in_asyncio))


async def test_a_value_outlives_its_node(store):
    for expected in (5, 10):
        async with rpcnet.Node(services=[Bank()], store=store) as node:
            assert await node.stub(Bank).add("ann", 5) == Account(expected)


# --- a block is a transaction


async def test_a_block_that_only_reads_creates_its_row_and_get_does_not(path):
    async with on_node(path) as (bank, _):
        assert await bank.account("ann").get() is None
        assert [name async for name in bank.account.keys()] == []  # noqa: SIM118
        await assign(bank.account("ann"))
        assert await bank.account("ann").get() == Account()


async def test_a_value_that_has_left_its_block_or_came_from_get_is_a_private_copy(path):
    async with on_node(path) as (bank, _):
        accounts = await all_in_trio([(bank.add, "ann", 1)] * 3)
        for account in (*accounts, await bank.account("ann").get()):
            account.balance = 99
        assert await bank.add("ann", 1) == Account(4)


async def test_get_shows_no_uncommitted_change_and_waits_for_no_block(path):
    async with on_node(path) as (bank, _):
        await bank.add("ann", 1)
        async with bank.account("ann") as account:
            account.balance = 2
            assert await all_in_trio([(bank.account("ann").get,)]) == [Account(1)]
            with pytest.raises(RuntimeError, match="would not show the changes of this block"):
                await bank.account("ann").get()


@pytest.mark.parametrize("has_checkpoint", [True, False])
async def test_a_cancelled_block_changes_nothing(path, has_checkpoint):
    async with on_node(path) as (bank, _):
        await bank.add("ann", 1)
        with trio.CancelScope() as scope:
            async with bank.account("ann") as account:
                account.balance = 99
                scope.cancel()
                if has_checkpoint:
                    await trio.sleep_forever()
        assert scope.cancelled_caught
        assert await bank.add("ann", 1) == Account(2)


def test_a_cancelled_asyncio_task_changes_nothing_and_frees_its_key(path):
    async def main():
        bank = AsyncioBank()
        async with rpcnet.ext.asyncio.Node(services=[bank], store=path):
            with pytest.raises(TimeoutError):  # noqa: PT012
                async with asyncio.timeout(None) as timeout, bank.account("ann") as account:
                    account.balance = 99
                    timeout.reschedule(0)
                    await asyncio.Event().wait()
            assert await bank.add("ann", 1) == Account(1)

    asyncio.run(main())


async def test_a_block_that_is_cancelled_during_its_commit_does_not_disturb_the_next(path):
    async with on_node(path) as (bank, _):
        await bank.add("ann", 1)
        with commits_held(path):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(bank.add, "ann", 10)
                await wait_all_tasks_blocked()
                nursery.cancel_scope.cancel()
        assert await bank.add("ann", 100) == Account(111)
        assert await bank.account("ann").get() == Account(111)


async def test_a_block_whose_body_raises_does_not_delete(path):
    async with on_node(path) as (bank, _):
        await bank.add("ann", 1)
        with pytest.raises(KeyError):  # noqa: PT012
            async with bank.account("ann"):
                await bank.account("ann").delete()
                raise KeyError
        assert await bank.account("ann").get() == Account(1)


async def test_an_unreadable_row_can_be_deleted(path):
    async with served(path, Account) as value:
        await assign(value("k"), balance=5)
        with commits_held(path) as connection:
            connection.execute("UPDATE rpcnet_values SET value = x'ff'")
        with pytest.raises(rpcnet.DataLoss, match=r"Keeper\.value\('k'\)"):
            await assign(value("k"))
        await value("k").delete()
        assert await value("k").get() is None


async def test_the_wrong_form_for_an_event_loop_names_the_right_one(path):
    async with on_node(path) as (bank, _):
        with pytest.raises(RuntimeError, match="write `async with`"), bank.account("ann"):
            pass
        with pytest.raises(RuntimeError, match="write `async for`"):
            list(bank.account.keys())
        block = bank.account("ann")
        await assign(block)
        with pytest.raises(RuntimeError, match="can be entered once"):
            await assign(block)


# --- nesting


@rpcnet.service
class Statements(Ledger):
    @rpcnet.rpc
    async def in_task(self) -> AsyncIterator[int]:
        async with self.account("ann") as account:
            account.balance += 1
            yield account.balance

    @rpcnet.rpc
    def in_thread(self) -> Iterator[int]:
        with self.account("ann") as account:
            account.balance += 1
            yield account.balance


async def test_the_consumer_of_a_generator_counts_as_inside_its_block_and_closing_it_rolls_back(path):
    async def balances_of(name):
        async with service.account(name) as account:
            account.balance += 1
            yield account.balance

    async with on_node(path) as (service, _):
        async with aclosing(balances_of("ann")) as balances:
            await anext(balances)
            with pytest.raises(RuntimeError, match="together"):
                await assign(service.account("bob"), balance=1)
        assert [name async for name in service.account.keys()] == []  # noqa: SIM118
        await assign(service.account("bob"), balance=1)


async def test_a_block_around_the_yield_of_a_stream_is_committed_at_its_end(path):
    async with on_node(path, Statements()) as (service, node):
        stub = node.stub(Statements)
        for expected, method in enumerate([stub.in_task, stub.in_thread], 1):
            async with method() as stream:
                assert [balance async for balance in stream] == [expected]
            assert await service.account("ann").get() == Account(expected)


async def test_a_child_task_and_a_call_commit_by_themselves(path):
    async with on_node(path) as (bank, node):
        with pytest.raises(KeyError):  # noqa: PT012
            async with bank.account("parent"):
                await all_in_trio([(bank.add, "child", 1)])
                await node.stub(Bank).add("callee", 2)
                raise KeyError
        assert await bank.balances() == {"child": 1, "callee": 2}


async def test_deleting_another_key_inside_a_block_names_together(path):
    async with on_node(path) as (bank, _), bank.account("ann"):
        for other in (bank.account("bob"), bank.entries("ann")):
            with pytest.raises(RuntimeError, match="together"):
                await other.delete()


# --- together


async def test_together_changes_and_deletes_values_of_several_names(store):
    async with on_node(store) as (bank, _):
        await bank.add("old", 5)
        blocks = (bank.entries("new"), bank.account("old"), bank.account("new"), bank.entries("new"))
        async with rpcnet.together(*blocks) as (entries, old, new, same_entries):
            assert entries is same_entries
            new.balance = old.balance
            entries.append(old.balance)
            await bank.account("old").delete()
        assert await bank.balances() == {"new": 5}
        assert await bank.entries("new").get() == [5]


async def test_together_changes_nothing_if_one_value_cannot_be_stored(path):
    async with on_node(path) as (bank, _):
        with pytest.raises(TypeError, match=r"Bank\.entries\('ann'\) cannot be stored"):  # noqa: PT012
            async with rpcnet.together(bank.account("ann"), bank.entries("ann")) as (account, entries):
                account.balance = 1
                entries.append("one")
        assert await bank.add("ann", 0) == Account(0)


async def test_together_allows_no_write_skew(store):
    async with served(store, Account) as here, served(store, Account) as there:
        for name in "ab":
            await assign(here(name), balance=1)
        # Each block only withdraws from one account if the other still has money.
        with pytest.raises(rpcnet.Unavailable, match="changed by another process"):  # noqa: PT012
            async with rpcnet.together(here("a"), here("b")) as (first, _):
                first.balance = 0
                async with rpcnet.together(there("a"), there("b")) as (_, second):
                    second.balance = 0
        assert [await here(name).get() for name in "ab"] == [Account(1), Account(0)]


async def test_together_writes_the_rows_that_it_has_only_read(path):
    async with on_node(path) as (bank, node):
        await bank.transfer("ann", "bob", 0)
        await bank.transfer("ann", "bob", 0)
        assert node.statistics().store.rows_written == 4


async def test_together_frees_its_first_keys_when_it_is_cancelled_in_a_line(path):
    async with on_node(path) as (bank, _), bank.account("bob"):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bank.transfer, "ann", "bob", 0)
            await wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
        assert await all_in_trio([(bank.add, "ann", 1)]) == [Account(1)]


async def test_blocks_of_together_that_need_more_keys_than_a_node_has_room_for_do_not_deadlock(path, monkeypatch):
    monkeypatch.setattr(tables, "_MAX_OPEN_KEYS", 4)

    async def open_accounts(owner):
        async with rpcnet.together(*(bank.account(f"{owner}/{number}") for number in range(3))):
            pass

    async with on_node(path) as (bank, _):
        assert await all_in_trio([(open_accounts, owner) for owner in range(10)]) == [None] * 10
        assert len(await bank.balances()) == 30


@pytest.mark.medium
async def test_together_with_more_than_16_mib_changes_nothing(path):
    async def fill(n_keys):
        async with rpcnet.together(*map(value, "abcde"[:n_keys])) as values:
            for data in values:
                data[:] = bytes([n_keys]) * ((4 << 20) - 8)

    async with served(path, bytearray) as value:
        await fill(4)
        with pytest.raises(rpcnet.ResourceExhausted, match=r"and others cannot be stored: .* more than 16777216 bytes"):
            await fill(5)
        assert [(await value(key).get())[0] for key in "abcd"] == [4] * 4
        assert await value("e").get() is None


async def test_together_takes_from_1_to_100_stored_values(path):
    async with on_node(path) as (bank, _):
        blocks = [bank.account(str(number)) for number in range(101)]
        for wrong in ([], blocks):
            with pytest.raises(ValueError, match="from 1 to 100"):
                rpcnet.together(*wrong)
        with pytest.raises(TypeError, match="not list"):
            rpcnet.together(blocks[:2])
        async with rpcnet.together(*blocks[:100]):
            pass
        assert len(await bank.balances()) == 100


# --- the group commit


async def test_the_blocks_that_end_during_a_commit_share_the_next_and_none_ends_before_it(path):
    async with on_node(path) as (bank, node):
        for name in "abc":
            await bank.add(name, 0)
        ended = []
        async with trio.open_nursery() as nursery:
            with commits_held(path):
                for name in "a" + "abc" * 5:
                    nursery.start_soon(outcome_into, ended, bank.add, name, 1)
                    await wait_all_tasks_blocked()
                assert ended == []
        assert await bank.balances() == {"a": 6, "b": 5, "c": 5}
        statistics = node.statistics().store
        assert (statistics.commits, statistics.rows_written) == (3 + 2, 3 + 1 + 3)


@pytest.mark.parametrize("order", [["first", "stale"], ["stale", "first"]], ids=["in one commit", "in two commits"])
async def test_a_conflict_fails_the_blocks_that_built_on_it_and_no_other_key(path, caplog, order):
    async with on_node(path) as (bank, node):
        for name in ("first", "stale", "other"):
            await bank.add(name, 0)
        outcomes = {"first": [], "stale": [], "other": []}
        async with trio.open_nursery() as nursery:
            with commits_held(path) as connection:
                connection.execute("UPDATE rpcnet_values SET version = 1 WHERE key = ?", (b"stale",))
                # The last blocks of the stale key only read, and raise an error of their own.
                for name, amount in [*((name, 1) for name in (*order, "other", "stale")), ("stale", 0), ("stale", -9)]:
                    nursery.start_soon(outcome_into, outcomes[name], bank.add, name, amount)
                    await wait_all_tasks_blocked()
        failure = "Bank.account('stale') was changed by another process meanwhile, so this block has no effect"
        assert outcomes == {"first": [Account(1)], "stale": [failure] * 4, "other": [Account(1)]}
        assert await bank.add("stale", 1) == Account(1)
        assert node.statistics().store.conflicts == 1
    assert "a block of Bank.account('stale') has failed" in caplog.text


async def test_a_block_that_still_runs_on_the_row_of_a_failed_commit_fails_too(path):
    async with on_node(path) as (bank, _):
        await bank.add("ann", 0)
        outcomes = []
        may_end = trio.Event()

        async def fail_and_report():
            await outcome_into(outcomes, bank.add, "ann", 10)
            may_end.set()

        async def build_on_it():
            async with bank.account("ann") as account:
                assert account.balance == 10
                await may_end.wait()

        async with trio.open_nursery() as nursery:
            with commits_held(path) as connection:
                connection.execute("UPDATE rpcnet_values SET version = 1")
                nursery.start_soon(fail_and_report)
                await wait_all_tasks_blocked()
                nursery.start_soon(outcome_into, outcomes, build_on_it)
                await wait_all_tasks_blocked()
        assert ["changed by another process" in outcome for outcome in outcomes] == [True, True]
        assert await bank.account("ann").get() == Account(0)


@pytest.mark.parametrize("amount", [1, 0, -5], ids=["writes", "reads", "raises"])
async def test_a_block_on_a_remembered_row_notices_a_delete_and_a_new_row(store, amount):
    async with on_node(store) as (bank, _), on_node(store) as (stranger, _):
        await bank.add("ann", 1)
        await stranger.account("ann").delete()
        await stranger.add("ann", 50)
        with pytest.raises(rpcnet.Unavailable, match="changed by another process"):
            await bank.add("ann", amount)
        assert await bank.add("ann", amount) == Account(50 + amount)


async def test_deleting_a_key_that_was_remembered_as_absent_notices_its_new_row(path):
    async with on_node(path) as (bank, _), on_node(path) as (stranger, _):
        await bank.account("ann").delete()
        await stranger.add("ann", 50)
        with pytest.raises(rpcnet.Unavailable, match="changed by another process"):
            await bank.account("ann").delete()


@pytest.mark.parametrize("in_thread", [False, True], ids=["in a task", "in a thread"])
async def test_an_error_of_the_first_value_is_only_raised_if_the_key_still_has_no_row(path, in_thread):
    def refuse():
        raise rpcnet.NotFound("no such account")

    def read_in_thread():
        with service.value("ann") as account:
            return account

    async def read():
        if in_thread:
            return await trio.to_thread.run_sync(read_in_thread)
        async with service.value("ann") as account:
            return account

    async with on_node(path, service_with(Account, refuse)) as (service, _), served(path, Account) as stranger:
        for _ in range(2):  # The second block begins on what the node remembers.
            with pytest.raises(rpcnet.NotFound, match="no such account"):
                await read()
        await assign(stranger("ann"), balance=50)
        with pytest.raises(rpcnet.Unavailable, match="changed by another process"):
            await read()
        assert await read() == Account(50)


@pytest.mark.parametrize(
    ("amount", "doubt"),
    [(1, "may or may not be committed"), (0, "cannot be confirmed"), (-5, "cannot be confirmed")],
    ids=["writes", "reads", "raises"],
)
async def test_if_the_store_fails_only_a_block_that_has_written_may_be_committed(path, amount, doubt):
    async with on_node(path) as (bank, _):
        await bank.add("ann", 1)
        with commits_held(path) as connection:
            connection.execute("DROP TABLE rpcnet_values")
        with pytest.raises(rpcnet.Unavailable, match=rf"account\('ann'\) {doubt}, because the store has failed"):
            await bank.add("ann", amount)


async def test_after_a_failure_of_the_store_all_rows_are_read_again(path, caplog):
    async with on_node(path) as (bank, node), on_node(path) as (stranger, _):
        await bank.add("ann", 1)
        await stranger.add("ann", 10)
        with commits_held(path) as connection:
            connection.execute(
                "CREATE TRIGGER t BEFORE INSERT ON rpcnet_values BEGIN SELECT RAISE(FAIL, 'broken'); END"
            )
        with pytest.raises(rpcnet.Unavailable, match=r"account\('bob'\) may or may not be committed"):
            await bank.add("bob", 1)
        assert await bank.add("ann", 100) == Account(111)
        assert node.statistics().store.failures == 1
    assert "first for Bank.account('bob'): broken" in caplog.text


async def test_statistics_count_writes_and_confirmations(path):
    async with on_node(path) as (bank, node):
        for amount in (1, 1, 0):
            await bank.add("ann", amount)
        statistics = node.statistics().store
    assert (statistics.commits, statistics.rows_written, statistics.rows_read) == (2, 2, 2)
    assert statistics.bytes_written == 2 * len(b"\xa1\x67balance\x01")
    assert statistics.commit_seconds > 0


# --- keys and limits


class Color(enum.Enum):
    RED = "red"
    BLUE = 2


KEYS = {
    str: ["", "\0", "a\0b", "a", "A", "a ", "é", "e\u0301", "\ud800", "\ud83d\ude00", "😀", "'; --", "x" * 1024],
    int: [0, -1, 10, 9, 2**100],
    bytes: [b"", b"\0", bytes(16), b"\xff" * 17],
    uuid.UUID: [uuid.UUID(int=0), uuid.UUID(int=2**127)],
    Color: list(Color),
    Literal["a", 1]: ["a", 1],
}


@pytest.mark.parametrize("key_type", KEYS, ids=str)
async def test_each_key_has_its_own_row_and_is_listed_in_its_type(store, key_type):
    keys = KEYS[key_type]
    async with served(store, Account, key_type=key_type) as value:
        for index, key in enumerate(keys):
            await assign(value(key), balance=index)
        listed = {repr(key): (await value(key).get()).balance async for key in value.keys()}  # noqa: SIM118
    assert listed == {repr(key): index for index, key in enumerate(keys)}


@pytest.mark.parametrize("count", [5, 6])
async def test_keys_can_be_deleted_while_their_pages_are_read(path, monkeypatch, count):
    monkeypatch.setattr(tables, "_KEYS_PER_PAGE", 3)
    names = [str(number) for number in range(count)]
    async with on_node(path) as (bank, _):
        async with rpcnet.together(bank.entries("other name"), *map(bank.account, names)):
            pass
        listed = []
        async for name in bank.account.keys():
            listed.append(name)
            await bank.account(name).delete()
        assert listed == names
        assert await bank.balances() == {}


@pytest.mark.parametrize(
    ("key_type", "key", "message"),
    [
        (str, "x" * 1025, "the key has 1025 bytes, at most 1024"),
        (str, "é" * 513, "the key has 1026 bytes"),
        (str, None, "its key must be str"),
        (int, 1.5, "its key must be int"),
        (int, "07", "its key must be int"),
        (Color, "green", "its key must be Color"),
    ],
    ids=["long", "long as UTF-8", "None", "float", "text", "no member"],
)
async def test_an_invalid_key_is_refused_before_it_reaches_the_store(path, key_type, key, message):
    service = service_with(Account, key_type=key_type)
    async with on_node(path, service) as (_, node):
        for use in (assign, lambda value: value.get(), lambda value: value.delete()):
            with pytest.raises(rpcnet.InvalidArgument, match=message):
                await use(service.value(key))
        assert node.statistics().store == type(node.statistics().store)()


@pytest.mark.medium
async def test_a_value_that_is_too_large_fails_only_its_own_block(store):
    async def extend(key, size):
        async with value(key) as data:
            data.extend(bytes(size))

    async with served(store, bytearray) as value, trio.open_nursery() as nursery:
        await extend("large", (4 << 20) - 8)
        nursery.start_soon(extend, "small", 1)
        with pytest.raises(rpcnet.ResourceExhausted, match=r"Keeper\.value\('large'\).* more than 4194304 bytes"):
            await extend("large", 9)
        assert len(await value("large").get()) == (4 << 20) - 8


@pytest.mark.parametrize(
    ("module", "limit", "setting"), [(tables, "_MAX_OPEN_KEYS", 2), (commits, "_MAX_LARGE_ROWS_BYTES", 5000)]
)
async def test_a_node_remembers_a_bounded_number_of_rows_and_bytes(path, monkeypatch, module, limit, setting):
    monkeypatch.setattr(module, limit, setting)
    async with on_node(path, service_with(bytearray, lambda: bytearray(2000))) as (service, node):

        async def reads_for(key):
            before = node.statistics().store.rows_read
            async with service.value(key) as data:
                data.append(1)
            return node.statistics().store.rows_read - before

        assert [await reads_for(key) for key in "ababcba"] == [1, 1, 0, 0, 1, 0, 1]
        assert len(await service.value("a").get()) == 2003
