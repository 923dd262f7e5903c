"""Alarms of stored values, on real nodes and databases."""

import operator
import os
import sqlite3
import sys
from contextlib import closing
from datetime import UTC, date, datetime, timedelta, timezone

import attrs
import psycopg
import pytest
import trio
from _timers_app import (
    KINDS,
    PATIENCE,
    AsyncioTimers,
    PlainTimers,
    SlowTimers,
    Timer,
    Timers,
    Unarmed,
    WithoutAlarm,
    now,
    until,
    until_rung,
)

import rpcnet
from rpcnet._builtin.handover import Handover
from rpcnet._store.database import Database

NEXT_YEAR = now() + timedelta(days=365)


@pytest.fixture
def file(tmp_path):
    return str(tmp_path / "state.db")


def execute(store, statement):
    """Run a statement as an operator would, and return its rows."""
    if store.startswith("postgresql:"):
        with psycopg.connect(store, autocommit=True) as connection:
            return connection.execute(statement).fetchall()
    with closing(sqlite3.connect(store, timeout=PATIENCE, autocommit=True)) as connection:
        return connection.execute(statement).fetchall()


async def until_settled(store):
    """Wait until no row has an alarm that is due, claimed or unexamined."""
    due = f"SELECT 1 FROM rpcnet_values WHERE alarm_retry IS NOT NULL OR alarm_at <= {now().timestamp() * 1e6:.0f}"
    await until(lambda: not execute(store, due))


async def until_all_see(nodes):
    await until(lambda: all(len(node.workers.owners(Timers, "any")) == len(nodes) for node in nodes))


def key_owned_by(node):
    return next(name for name in map(str, range(1000)) if node.workers.owners(Timers, name)[0].id == node.id)


# --- when an alarm runs


@pytest.mark.parametrize("kind", KINDS)
async def test_an_alarm_commits_once_and_not_before_its_time(kind, store):
    async with rpcnet.Node(services=[kind()], store=store) as node:
        timers = node.stub(Timers)
        due = (now() + timedelta(seconds=0.05)).astimezone(timezone(timedelta(hours=-7)))
        await timers.set("tea", due)
        await until_rung(timers, "tea")
        await timers.set("tea", due, "the same time")
        await until_settled(store)
        [rung_at] = (await timers.get("tea")).rung_at
    assert rung_at >= due


async def test_a_server_runs_alarms(file):
    async with rpcnet.Server([Timers()], store=file) as server, rpcnet.connect(server.address) as connection:
        await connection.stub(Timers).set("tea", now())
        assert len((await until_rung(connection.stub(Timers), "tea")).rung_at) == 1


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes")
@pytest.mark.parametrize("kind", [AsyncioTimers, PlainTimers])
async def test_an_alarm_runs_in_the_worker_process_of_its_key_even_if_it_is_due_at_the_start(kind, file, caplog):
    names = [str(number) for number in range(12)]
    async with rpcnet.Node(services=[WithoutAlarm()], store=file) as node:
        await node.stub(Timers).set("overdue", now())
    async with rpcnet.Node(services=[rpcnet.ProcessPool(kind, workers=2)], store=file) as node:
        await until(lambda: [process.state for process in node.statistics().processes] == ["ready", "ready"])
        timers = node.stub(Timers)
        owners = [await timers.set(name, now()) for name in names]
        assert [(await until_rung(timers, name)).rung_in for name in names] == owners
        assert len({*owners, os.getpid()}) == 3
        assert len((await until_rung(timers, "overdue")).rung_at) == 1
        await until(lambda: node.statistics().store.alarms == len(names) + 1)
    assert "tried again" not in caplog.text


@pytest.mark.medium
@pytest.mark.parametrize("later", [None, NEXT_YEAR], ids=["cancelled", "moved"])
async def test_a_claimed_alarm_does_not_run_if_its_time_changes_at_the_last_moment(later, file):
    service = Timers()

    async def overtake(call, proceed):
        if call.is_periodic:
            async with service.timer("tea") as timer:
                timer.due = later
        result = await proceed()
        if call.is_periodic:
            has_ended.set()
        return result

    has_ended = trio.Event()
    async with rpcnet.Node(services=[service], store=file, middleware=[overtake]) as node:
        await node.stub(Timers).set("tea", now())
        with trio.fail_after(PATIENCE):
            await has_ended.wait()
        await until_settled(file)
        assert await node.stub(Timers).get("tea") == Timer(due=later)
        assert node.statistics().store.alarms == 0


async def test_an_alarm_that_stores_its_next_time_runs_again_while_its_first_call_is_still_in_middleware(file):
    def repeat(_name, timer):
        timer.due = now() if len(timer.rung_at) < 2 else None

    async def linger(call, proceed):
        result = await proceed()
        if call.is_periodic:
            await may_end.wait()
        return result

    may_end = trio.Event()
    async with rpcnet.Node(services=[Timers(repeat)], store=file, middleware=[linger]) as node:
        await node.stub(Timers).set("tea", now())
        try:
            assert (await until_rung(node.stub(Timers), "tea", times=2)).due is None
        finally:
            may_end.set()


@pytest.mark.parametrize("kind", [Timers, PlainTimers])
async def test_an_alarm_that_has_cleared_its_time_runs_again_if_the_same_time_is_set_again(kind, store):
    def clear(_name, timer):
        timer.due = None

    closing_time = now()
    async with rpcnet.Node(services=[kind(clear)], store=store) as node:
        for times in (1, 2):
            await node.stub(Timers).set("tea", closing_time)
            timer = await until_rung(node.stub(Timers), "tea", times)
            assert (timer.due, len(timer.rung_at)) == (None, times)


@pytest.mark.parametrize("kind", KINDS)
async def test_an_alarm_can_delete_its_row_and_a_new_row_has_a_new_alarm(kind, file):
    def expire(name, _timer):
        runs.append(name)
        return service.timer(name).delete()

    runs = []
    service = kind(expire)
    due = now()
    async with rpcnet.Node(services=[service], store=file) as node:
        for _ in range(2):
            await node.stub(Timers).set("tea", due)
            await until_settled(file)
            assert await node.stub(Timers).get("tea") is None
    assert runs == ["tea", "tea"]


async def test_the_first_date_is_due_and_the_last_date_is_not(store):
    async with rpcnet.Node(services=[Timers()], store=store) as node:
        timers = node.stub(Timers)
        await timers.set("last", datetime.max.replace(tzinfo=UTC))
        await timers.set("first", datetime.min.replace(tzinfo=UTC))
        await until_settled(store)
        assert [len((await timers.get(name)).rung_at) for name in ("first", "last")] == [1, 0]


@pytest.mark.parametrize(
    ("time", "got"),
    [(datetime(2030, 1, 1), "a datetime without a time zone"), (date(2030, 1, 1), "date"), (float("nan"), "float")],  # noqa: DTZ001
)
async def test_a_block_fails_if_at_gives_no_aware_time(time, got, file):
    @rpcnet.service
    class Wrong(Unarmed):
        @rpcnet.alarm(Unarmed.timer, at=lambda _: time)
        async def ring(self, name: str, timer: Timer) -> None: ...

    service = Wrong()
    async with rpcnet.Node(services=[service], store=file):
        with pytest.raises(TypeError, match=f"of Wrong.ring has returned {got}, but must"):
            await service.set("tea")
        assert await service.get("tea") is None


# --- failures, and alarms that hold each other up


@pytest.mark.medium
@pytest.mark.parametrize("kind", KINDS)
async def test_a_failed_alarm_is_undone_logged_without_its_value_and_tried_again(kind, file, caplog):
    def fail_once(_name, _timer):
        if not attempts:
            attempts.append(now())
            raise OSError("no answer")

    attempts = []
    async with rpcnet.Node(services=[kind(fail_once)], store=file) as node:
        await node.stub(Timers).set("tea", now(), "planted-secret")
        [rung_at] = (await until_rung(node.stub(Timers), "tea")).rung_at
        await until(lambda: node.statistics().store.alarms == 1)
        assert node.statistics().store.failed_alarms == 1
    assert rung_at > attempts[0]
    assert "the alarm Timers.ring('tea') has failed, and will be tried again" in caplog.text
    assert "planted-secret" not in caplog.text


async def test_a_run_is_cancelled_and_undone_after_its_timeout(file, caplog):
    @rpcnet.service
    class Stuck(Unarmed):
        @rpcnet.alarm(Unarmed.timer, at=operator.attrgetter("due"), timeout=0.05)
        async def ring(self, name: str, timer: Timer) -> None:
            self.note_ring(name, timer)
            await trio.sleep_forever()

    async with rpcnet.Node(services=[Stuck()], store=file) as node:
        await node.stub(Stuck).set("tea", now())
        await until(lambda: "Stuck.ring('tea') has failed" in caplog.text)
        assert (await node.stub(Stuck).get("tea")).rung_at == []


@pytest.mark.medium
async def test_alarms_that_hang_at_their_second_attempt_delay_no_first_attempt(store):
    async def hang(name):
        if name not in failed:
            failed.add(name)
            raise rpcnet.Unavailable("not yet")
        hanging.add(name)
        await may_end.wait()

    failed, hanging, may_end = set(), set(), trio.Event()
    service = Timers(lambda name, _: None if name == "tea" else hang(name))
    async with rpcnet.Node(services=[service], store=store) as node:
        try:
            async with trio.open_nursery() as nursery:
                for number in range(100):
                    nursery.start_soon(service.set, str(number), now())
            await until(lambda: len(failed) == 100 and len(hanging) >= 16)
            await service.set("tea", now())
            await until_rung(node.stub(Timers), "tea")
            assert len(hanging) == 16
        finally:
            may_end.set()


@pytest.mark.medium
async def test_a_backlog_stays_in_the_store_and_each_of_its_alarms_commits_once(store):
    async def wait(name):
        begun.append(name)
        await may_end.wait()

    begun, may_end = [], trio.Event()
    names = [str(number) for number in range(200)]
    service = Timers(lambda name, _: wait(name))
    async with rpcnet.Node(services=[service], store=store):
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(service.set, name, now())
        await until(lambda: len(begun) >= 64)
        claimed = execute(store, "SELECT count(*) FROM rpcnet_values WHERE alarm_retry IS NOT NULL")
        may_end.set()
        await until_settled(store)
    assert claimed == [(64,)]
    assert sorted(begun) == sorted(names)


@pytest.mark.parametrize(
    "in_process", [pytest.param(False, marks=pytest.mark.medium), pytest.param(True, marks=pytest.mark.slow)]
)
async def test_slow_plain_alarms_leave_threads_for_calls(in_process, file, tmp_path):
    if in_process and sys.platform == "win32":
        pytest.skip("Windows has no worker processes")
    gate = tmp_path / "gate"
    service = rpcnet.ProcessPool(SlowTimers, workers=1) if in_process else SlowTimers()
    config = attrs.evolve(rpcnet.NodeConfig.lan(), rpc=rpcnet.RpcConfig(max_threads=4))
    names = [str(number) for number in range(8)]
    async with rpcnet.Node(services=[service], store=file, config=config) as node:
        try:
            for name in names:
                await node.stub(Timers).set(name, now(), str(gate))
            await until(lambda: not execute(file, "SELECT 1 FROM rpcnet_values WHERE alarm_retry IS NULL"))
            await until(lambda: len(list(tmp_path.glob("gate-*"))) >= 2)
            assert await node.stub(PlainTimers, timeout=PATIENCE).ping() == "pong"
            assert len(list(tmp_path.glob("gate-*"))) == 2
        finally:
            gate.touch()
        await until_settled(file)
        assert [len((await node.stub(Timers).get(name)).rung_at) for name in names] == [1] * len(names)


async def test_a_node_survives_an_operator_who_clears_the_time_of_a_claimed_alarm(store):
    async with rpcnet.Node(services=[WithoutAlarm()], store=store) as node:
        await node.stub(Timers).set("tea", now())
    execute(store, "UPDATE rpcnet_values SET alarm_at = NULL, alarm_retry = 1, alarm_attempts = 1 RETURNING 1")
    async with rpcnet.Node(services=[Timers()], store=store) as node:
        await until_rung(node.stub(Timers), "tea")
        await until_settled(store)


@pytest.mark.medium
async def test_a_due_row_that_an_operator_has_locked_causes_no_busy_loop(postgresql, monkeypatch):
    async def timed_claim(*arguments):
        claimed_at.append(trio.current_time())
        return await claim(*arguments)

    claimed_at, claim = [], Database.claim
    monkeypatch.setattr(Database, "claim", timed_claim)
    store = postgresql.new_database()
    async with rpcnet.Node(services=[WithoutAlarm()], store=store) as node:
        await node.stub(Timers).set("tea", now())
    with psycopg.connect(store) as connection:
        connection.execute("SELECT FROM rpcnet_values FOR UPDATE")
        async with rpcnet.Node(services=[Timers()], store=store) as node:
            await until(lambda: len(claimed_at) >= 5)
            connection.rollback()
            await until_rung(node.stub(Timers), "tea")
    assert claimed_at[4] - claimed_at[0] >= 0.39  # A busy machine only makes this longer.


async def test_a_graceful_stop_lets_a_running_alarm_commit(file):
    async def wait_for_drain():
        has_begun.set()
        await rpcnet.current_call().draining.wait()

    has_begun = trio.Event()
    async with rpcnet.Node(services=[Timers(lambda *_: wait_for_drain())], store=file) as node:
        await node.stub(Timers).set("tea", now())
        with trio.fail_after(PATIENCE):
            await has_begun.wait()
    async with rpcnet.Node(services=[WithoutAlarm()], store=file) as node:
        assert len((await node.stub(Timers).get("tea")).rung_at) == 1


# --- upgrades and clusters


async def test_a_new_alarm_reaches_the_rows_that_exist(store):
    async with rpcnet.Node(services=[WithoutAlarm()], store=store) as node:
        for name, due in {"due": now(), "later": NEXT_YEAR, "never": None}.items():
            await node.stub(Timers).set(name, due)
    async with rpcnet.Node(services=[Timers()], store=store) as node:
        await until_settled(store)
        assert [len((await node.stub(Timers).get(name)).rung_at) for name in ("due", "later", "never")] == [1, 0, 0]
    assert execute(store, "SELECT key FROM rpcnet_values WHERE alarm_at IS NOT NULL") == [(b"later",)]


async def test_an_alarm_does_not_run_again_after_a_node_without_it_has_written_its_row(store):
    due = now()
    for number, kind in enumerate([Timers, WithoutAlarm, Timers]):
        async with rpcnet.Node(services=[kind()], store=store) as node:
            await node.stub(Timers).set("tea", due, f"version {number}")
            if kind is Timers:
                await until_settled(store)
            assert len((await node.stub(Timers).get("tea")).rung_at) == 1


async def test_a_row_gets_the_time_of_a_changed_at_when_its_old_time_comes(file):
    @rpcnet.service(name="Timers")
    class Patient(Timers):
        @rpcnet.alarm(Unarmed.timer, at=lambda _: NEXT_YEAR)
        async def ring(self, name: str, timer: Timer) -> None:
            self.note_ring(name, timer)

    async with rpcnet.Node(services=[Timers()], store=file) as node:
        await node.stub(Timers).set("tea", NEXT_YEAR - timedelta(days=1))
    execute(file, "UPDATE rpcnet_values SET alarm_at = 1")  # The old time has come.
    async with rpcnet.Node(services=[Patient()], store=file) as node:
        await until_settled(file)
        assert (await node.stub(Timers).get("tea")).rung_at == []
    assert execute(file, "SELECT alarm_at / 1000000 FROM rpcnet_values") == [(int(NEXT_YEAR.timestamp()),)]


@pytest.mark.medium
async def test_an_alarm_runs_at_the_owner_of_its_key_whichever_node_has_set_it(store):
    runs = []
    services = [Timers(lambda name, _, index=index: runs.append((name, index))) for index in range(2)]
    async with (
        rpcnet.Node(services=[services[0]], store=store) as first,
        rpcnet.Node(services=[services[1]], store=store, seeds=[first.address]) as second,
    ):
        await until_all_see([first, second])
        names = [key_owned_by(first), key_owned_by(second)]
        for service, name in zip(services, reversed(names), strict=True):
            await service.set(name, now())
        await until_settled(store)
    assert sorted(runs) == sorted([(names[0], 0), (names[1], 1)])


@pytest.mark.medium
async def test_an_alarm_runs_although_the_owner_of_its_key_lacks_it(file):
    async with (
        rpcnet.Node(services=[WithoutAlarm()], store=file) as old,
        rpcnet.Node(services=[Timers()], store=file, seeds=[old.address]) as new,
    ):
        await until_all_see([old, new])
        name = key_owned_by(old)
        await old.stub(Timers).set(name, now())
        await until_settled(file)
        assert len((await old.stub(Timers).get(name)).rung_at) == 1


# --- middleware, access and statistics


async def test_an_alarm_passes_through_middleware_and_around_calls_like_a_periodic_run(file):
    @rpcnet.service(name="Timers")
    class Surrounded(Timers):
        @rpcnet.around_calls
        async def around(self):
            if rpcnet.current_call().is_periodic:
                steps.append("around")
            yield

    async def record(call, proceed):
        if call.is_periodic:
            steps.append(call.method)
        return await proceed()

    steps = []
    service = Surrounded(lambda name, _: steps.append(name))
    async with rpcnet.Node(services=[service], store=file, middleware=[record]) as node:
        await node.stub(Timers).set("tea", now())
        await until_settled(file)
    assert steps[:3] == ["Timers.ring", "around", "tea"]


async def test_a_client_can_neither_call_an_alarm_nor_pass_one_on(file):
    @rpcnet.service(name="Timers")
    class Guess:
        @rpcnet.rpc
        async def ring(self, key: bytes) -> None: ...

    async with rpcnet.Node(services=[Timers()], store=file) as node, rpcnet.connect(node.address) as connection:
        with pytest.raises(rpcnet.Unimplemented):
            await connection.stub(Guess).ring(b"tea")
        with pytest.raises(rpcnet.PermissionDenied, match="only a member"):
            await connection.stub(Handover).run_alarm("timers", b"tea", 1)


async def test_the_statistics_show_how_late_alarms_are(file):
    async with rpcnet.Node(services=[Timers()], store=file) as node:
        due = now() - timedelta(hours=1)
        for name in ("tea", "egg"):
            await node.stub(Timers).set(name, due)
        await until(lambda: node.statistics().store.alarms == 2)
        assert 7200 <= node.statistics().store.alarm_delay_seconds <= 2 * (now() - due).total_seconds()
        assert node.statistics().store.failed_alarms == 0


# --- declarations


async def takes_key_and_value(self, name, timer): ...
async def lacks_the_value(self, name): ...
async def async_time(timer): ...


def generates(self, name, timer):
    yield


@pytest.mark.parametrize(
    ("method", "options", "message"),
    [
        (takes_key_and_value, {"at": NEXT_YEAR}, "at must be a plain function"),
        (takes_key_and_value, {"at": async_time}, "at must be a plain function"),
        (takes_key_and_value, {"at": lambda _self, timer: timer.due}, "at must be a plain function of the value"),
        (takes_key_and_value, {"at": min, "timeout": 0}, "timeout"),
        (lacks_the_value, {"at": min}, "is called with self, the key and the value"),
        (generates, {"at": min}, "cannot be a generator"),
    ],
)
def test_a_wrong_alarm_is_refused_when_it_is_declared(method, options, message):
    with pytest.raises(rpcnet.ConfigError, match=f"{method.__name__}: .*{message}"):
        rpcnet.alarm(Unarmed.timer, **options)(method)


def test_an_alarm_needs_a_stored_method_and_not_its_name():
    with pytest.raises(rpcnet.ConfigError, match="its first argument must be a method with @stored"):
        rpcnet.alarm("timers", at=min)


async def test_a_name_cannot_have_two_alarms(file):
    @rpcnet.service
    class Twice(Timers):
        @rpcnet.alarm(Unarmed.timer, at=min)
        async def snooze(self, name: str, timer: Timer) -> None: ...

    with pytest.raises(rpcnet.ConfigError, match=r"Twice\.ring and Twice\.snooze are both alarms"):
        async with rpcnet.Node(services=[Twice()], store=file):
            pass


async def test_an_alarm_must_be_in_the_service_of_its_values(file):
    @rpcnet.service
    class Elsewhere:
        @rpcnet.alarm(Unarmed.timer, at=min)
        async def ring(self, name: str, timer: Timer) -> None: ...

    with pytest.raises(rpcnet.ConfigError, match="a method with @stored that this service does not have"):
        async with rpcnet.Node(services=[WithoutAlarm(), Elsewhere()], store=file):
            pass
