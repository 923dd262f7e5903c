"""Service objects with ``__enter__`` and ``__exit__`` start and stop in a thread."""

from __future__ import annotations

import functools
import sqlite3
import threading

import pytest
import trio

import rpcnet
from rpcnet.testing import run

pytestmark = pytest.mark.traced


@rpcnet.service
class Model:
    def __init__(self, log, name="a", fails=""):
        self.log, self.name, self.fails = log, name, fails

    def __enter__(self):
        self.log.append(f"enter {self.name}")
        if self.fails == "entering":
            raise ValueError("no weights")
        self.database = sqlite3.connect(":memory:")  # refuses to be closed by another thread
        return self

    def __exit__(self, kind, error, traceback):
        self.database.close()
        self.log.append(f"exit {self.name}" if error is None else f"exit {self.name}: {error}")
        if self.fails == "leaving":
            raise ValueError("stuck")
        return True

    @rpcnet.rpc
    def ask(self) -> int:
        self.log.append("call")
        return 1


@rpcnet.service
class Other(Model):
    pass


async def serve(*services):
    async with rpcnet.Server(services) as server, rpcnet.connect(server.address) as connection:
        await connection.stub(type(services[0])).ask()


@pytest.mark.medium
async def test_objects_are_entered_in_order_and_left_in_reverse():
    log = []
    await serve(Model(log), Other(log, "b"))
    assert log == ["enter a", "enter b", "call", "exit b", "exit a"]


def test_a_simulated_node_enters_and_leaves_them():
    log = []

    async def scenario(cluster):
        [server] = await cluster.start(services=lambda _: [Model(log)])
        await server.node.stub(Model, wait_for_worker=60).ask()
        await cluster.stop(server)

    run(scenario)
    assert log == ["enter a", "call", "exit a"]


async def test_the_node_is_live_but_not_ready_while_enter_blocks():
    proceed, seen = threading.Event(), []

    class Slow(Model):
        def __enter__(self):
            seen.append(trio.from_thread.run_sync(lambda: server.health.is_starting))
            assert proceed.wait(60)
            return super().__enter__()

    async def release():
        while not seen:
            await trio.lowlevel.checkpoint()
        proceed.set()

    server = rpcnet.Server([Slow([])])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(release)
        async with server:
            assert seen == [True]


async def test_an_error_of_enter_is_the_error_of_the_start():
    log = []
    with pytest.raises(ValueError, match="no weights"):
        await serve(Model(log), Other(log, "b", "entering"))
    assert log == ["enter a", "enter b", "exit a: no weights"]


@pytest.mark.medium
async def test_an_error_of_exit_crashes_the_node():
    with pytest.raises(rpcnet.NodeCrashed, match="stuck"):
        await serve(Model([], fails="leaving"))


async def test_a_cancelled_start_leaves_the_object():
    log = []

    class Cancelling(Model):
        def __enter__(self):
            trio.from_thread.run_sync(scope.cancel)
            return super().__enter__()

    with trio.CancelScope() as scope:
        await serve(Cancelling(log))
    assert [line[:6] for line in log] == ["enter ", "exit a"]


@pytest.mark.medium
async def test_an_object_that_the_program_has_entered_is_left_alone():
    log = []
    with Model(log) as model:
        await serve(model)
    await serve(model)
    assert log == ["enter a", "call", "exit a"] * 2


async def test_an_object_whose_methods_enter_it_is_left_alone():
    class Transactional(Model):
        def ask(self) -> int:
            with self:
                self.log.append("call")
            return 1

    log = []
    await serve(Transactional(log))
    assert log == ["enter a", "call", "exit a"]


@pytest.mark.medium
async def test_an_object_that_a_decorator_enters_is_left_alone():
    def in_transaction(method):
        @functools.wraps(method)
        def wrapper(self):
            with self:
                return method(self)

        return wrapper

    class Transactional(Model):
        @rpcnet.rpc
        @in_transaction
        def ask(self) -> int:
            self.log.append("call")
            return 1

    log = []
    await serve(Transactional(log))
    assert log == ["enter a", "call", "exit a"]


async def test_aenter_takes_precedence():
    class Both(Model):
        async def __aenter__(self):
            self.log.append("aenter")

        async def __aexit__(self, *error):
            pass

    log = []
    await serve(Both(log))
    assert log == ["aenter", "call"]


def through_a_helper(service):
    with service:
        service.log.append("call")


@pytest.mark.medium
async def test_enter_false_leaves_an_object_alone_that_a_helper_enters():
    @rpcnet.service(enter=False)
    class Locked(Model):
        def ask(self) -> int:
            through_a_helper(self)
            return 1

    @rpcnet.service
    class Inheriting(Locked):
        async def __aenter__(self):
            self.log.append("aenter")

        async def __aexit__(self, *error):
            self.log.append("aexit")

    for kind in (Locked, Inheriting):
        log = []
        await serve(kind(log))
        assert log == ["enter a", "call", "exit a"]


@pytest.mark.medium
async def test_enter_true_enters_an_object_although_a_method_does():
    @rpcnet.service(enter=True)
    class Reopening(Model):
        def check(self):
            with self:
                pass

    log = []
    await serve(Reopening(log))
    assert log == ["enter a", "call", "exit a"]


@pytest.mark.medium
async def test_only_a_guess_is_logged_with_the_argument_that_overrides_it(caplog):
    @rpcnet.service(enter=True)
    class Explicit(Model):
        pass

    with caplog.at_level("INFO", "rpcnet.node"), Other([]) as entered:
        await serve(Model([]), entered, Explicit([]))
    assert [message for message in caplog.messages if "__enter__" in message] == [
        "the node calls Model.__enter__; to change that, write @rpcnet.service(enter=False)",
        "the node does not call Other.__enter__; to change that, write @rpcnet.service(enter=True)",
    ]


@pytest.mark.medium
async def test_a_wrong_enter_is_rejected():
    class Bare:
        @rpcnet.rpc
        def ask(self) -> None: ...

    with pytest.raises(rpcnet.ConfigError, match="service Bare: enter = 'no': must be True or False"):
        rpcnet.service(enter="no")(Bare)
    with pytest.raises(rpcnet.ConfigError, match="service Bare: enter = True, but it has neither __enter__ nor"):
        await serve(rpcnet.service(enter=True)(Bare)())
