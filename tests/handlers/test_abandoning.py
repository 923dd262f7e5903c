"""Leaving takes bounded time, even if handlers ignore their cancellation."""

from __future__ import annotations

import asyncio
import importlib
import threading
import time
from collections.abc import AsyncIterator
from typing import Any, Self

import pytest
import trio

import rpcnet
import rpcnet.ext.asyncio
from rpcnet._handlers import abandoning
from rpcnet._handlers.step_queue import LONG_STEP

SECURITY = rpcnet.Security.shared_secret(bytes(range(32)))
PATIENCE = 30
"""Seconds after which a test gives up; leaving takes a fraction of a second."""


@pytest.fixture(autouse=True)
def quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    # These modules copy the constant. If a test here imported one first, it would keep the short value for later tests.
    for module in ("rpcnet._assembly.server", "rpcnet._handlers.asyncio.dispatch", "rpcnet.testing._processes"):
        importlib.import_module(module)
    monkeypatch.setattr(abandoning, "CLEANUP_TIMEOUT", 0.1)
    monkeypatch.setattr(abandoning, "_GRACE", 0.05)


@rpcnet.service
class Stubborn:
    """Handlers that do not end when they are cancelled."""

    def __init__(self) -> None:
        self.begun = trio.Event()
        self.go = threading.Event()
        self.seen: list[str] = []

    @rpcnet.rpc
    def block(self) -> None:
        trio.from_thread.run_sync(self.begun.set)
        self.go.wait(10 * PATIENCE)
        for ask in (lambda: trio.from_thread.run(trio.sleep, 0), trio.from_thread.check_cancelled):
            try:
                ask()
            except trio.Cancelled:
                self.seen.append("cancelled")
        self.seen.append(trio.from_thread.run_sync(str, "ended"))

    @rpcnet.rpc
    async def wait_for_a_thread(self) -> None:
        await trio.to_thread.run_sync(self.block.__wrapped__, self)

    @rpcnet.rpc
    async def shield(self) -> None:
        self.begun.set()
        with trio.CancelScope(shield=True):
            try:
                await trio.sleep_forever()
            finally:
                self.seen.append("unshielded")

    @rpcnet.rpc
    async def shield_a_child(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.shield)

    @rpcnet.rpc
    async def shield_a_stream(self) -> AsyncIterator[int]:
        yield 1
        await self.shield()

    @rpcnet.rpc
    async def catch_everything(self) -> None:
        self.begun.set()
        while True:
            try:
                await trio.sleep(0.01)
            except BaseException:  # noqa: BLE001 - the mistake that this is about
                self.seen.append("caught")

    @rpcnet.rpc
    async def catch_everything_in_a_child(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.catch_everything)
            await self.catch_everything()


async def call(stub: Any, method: str) -> None:
    with pytest.raises(rpcnet.Unavailable):
        await (read(stub) if method == "shield_a_stream" else getattr(stub, method)())


async def read(stub: Any) -> None:
    async with stub.shield_a_stream() as values:
        async for _ in values:
            pass


async def leave_with(method: str, service: Stubborn) -> float:
    """Call a method, leave the server, and return how long that took."""
    async with trio.open_nursery() as nursery:
        async with (
            rpcnet.Server([service], drain_timeout=0.1, security=SECURITY) as server,
            rpcnet.connect(server.address, security=SECURITY) as connection,
        ):
            nursery.start_soon(call, connection.stub(Stubborn), method)
            await service.begun.wait()
            begun = trio.current_time()
        return trio.current_time() - begun


@pytest.mark.parametrize("method", ["block", "wait_for_a_thread"])
async def test_a_thread_that_does_not_return_is_abandoned(method: str, caplog: pytest.LogCaptureFixture) -> None:
    service = Stubborn()
    assert await leave_with(method, service) < PATIENCE
    assert f"Stubborn.{method} still runs in a thread, which is abandoned" in caplog.messages
    assert service.seen == []
    service.go.set()
    with trio.fail_after(PATIENCE):
        while service.seen != ["cancelled", "cancelled", "ended"]:  # noqa: ASYNC110 - a thread sets no event of Trio
            await trio.sleep(0.01)


@pytest.mark.medium
@pytest.mark.parametrize("method", ["shield", "shield_a_child", "shield_a_stream"])
async def test_shields_are_removed_after_the_timeout(method: str, caplog: pytest.LogCaptureFixture) -> None:
    service = Stubborn()
    assert await leave_with(method, service) < PATIENCE
    assert (
        f"Stubborn.{method} has not ended within 0.1 s after it was cancelled, and is ended by force" in caplog.messages
    )
    assert service.seen == ["unshielded"]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["catch_everything", "catch_everything_in_a_child"])
async def test_a_task_that_catches_every_cancellation_is_stopped(method: str) -> None:
    service = Stubborn()
    assert await leave_with(method, service) < PATIENCE
    seen = len(service.seen)
    await trio.sleep(0.05)
    assert len(service.seen) == seen


@rpcnet.service
class Resident:
    """A service object that does not want to be left."""

    def __init__(self, how: str) -> None:
        self.how, self.go = how, threading.Event()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        if self.how == "thread":
            await trio.to_thread.run_sync(self.go.wait, 10 * PATIENCE)
        with trio.CancelScope(shield=True):
            await trio.sleep_forever()

    @rpcnet.rpc
    async def stay(self) -> None:
        """Be a method, because a service needs one."""


@pytest.mark.medium
@pytest.mark.parametrize("how", ["thread", "shield"])
async def test_a_service_object_that_does_not_exit_is_abandoned(how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rpcnet._assembly.server.CLEANUP_TIMEOUT", 0.1)
    service = Resident(how)
    with trio.fail_after(PATIENCE), pytest.raises(rpcnet.NodeCrashed, match="exit of the service Resident was cut off"):
        async with rpcnet.Server([service], drain_timeout=0.1, security=SECURITY):
            pass
    service.go.set()


@rpcnet.service
class Under:
    def __init__(self) -> None:
        self.begun, self.caught, self.stepped = asyncio.Event(), asyncio.Event(), asyncio.Event()

    @rpcnet.rpc(asyncio=True)
    async def catch(self) -> None:
        self.begun.set()
        while True:
            try:
                time.sleep(2 * LONG_STEP)  # noqa: ASYNC251 - such a handler takes turns with the node
                self.stepped.set()
                await asyncio.sleep(0.01)
            except asyncio.CancelledError:
                self.caught.set()


@pytest.mark.slow
def test_an_asyncio_task_that_catches_its_cancellation_is_abandoned(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        service = Under()
        async with (
            asyncio.timeout(PATIENCE),
            rpcnet.ext.asyncio.Server([service], drain_timeout=0.1, security=SECURITY) as server,
            rpcnet.ext.asyncio.connect(server.address, security=SECURITY) as connection,
        ):
            call = asyncio.create_task(connection.stub(Under).catch())
            await service.begun.wait()
        with pytest.raises(rpcnet.Unavailable):
            await call
        assert service.caught.is_set()
        for _ in range(3):  # it goes on without its node
            service.stepped.clear()
            await asyncio.wait_for(service.stepped.wait(), PATIENCE)

    loop = asyncio.SelectorEventLoop()
    loop.run_until_complete(main())
    (left,) = asyncio.all_tasks(loop)
    left._log_destroy_pending = False
    loop.close()
    assert "Under.catch still runs in asyncio, where it is abandoned" in caplog.messages
