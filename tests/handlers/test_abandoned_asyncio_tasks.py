"""The garbage collector neither resumes an abandoned asyncio task nor makes asyncio log its error."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

import rpcnet
import rpcnet.ext.asyncio
from rpcnet._handlers import abandoning
from rpcnet._util.trio_internals import keep_until_cancelled

SECURITY = rpcnet.Security.shared_secret("a secret for the tests of abandoned tasks")


@rpcnet.service(asyncio=True)
class Stubborn:
    def __init__(self) -> None:
        self.begun = asyncio.Event()
        self.is_closed = False

    @rpcnet.rpc
    async def consume(self, values: AsyncIterator[int]) -> None:
        """Ignore cancellations, in a wait that nothing refers to. A Trio task serves a stream of requests."""
        self.begun.set()
        try:
            while True:
                with suppress(asyncio.CancelledError):
                    await asyncio.Event().wait()
        finally:
            self.is_closed = True


async def one_value() -> AsyncIterator[int]:
    yield 1


@pytest.mark.slow
def test_a_handler_that_ignores_its_cancellation_is_never_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(abandoning, "CLEANUP_TIMEOUT", 0.3)
    service = Stubborn()

    async def main() -> None:
        async with (
            rpcnet.ext.asyncio.Server([service], drain_timeout=0.1, security=SECURITY) as server,
            rpcnet.ext.asyncio.connect(server.address, security=SECURITY) as connection,
        ):
            call = asyncio.create_task(connection.stub(Stubborn).consume(one_value()))
            await service.begun.wait()
        with pytest.raises(rpcnet.Unavailable):
            await call

    loop = asyncio.SelectorEventLoop()  # `asyncio.run` would wait for the handler.
    loop.run_until_complete(main())
    loop.close()
    gc.collect()
    gc.collect()  # Finalizers of the first collection may have released more.
    assert not service.is_closed


@pytest.mark.medium
@pytest.mark.parametrize(("error", "is_kept"), [(asyncio.CancelledError, False), (ValueError, True)])
def test_an_abandoned_task_is_only_released_if_it_ends_as_cancelled(error: type[BaseException], is_kept: bool) -> None:
    async def fail() -> None:
        raise error

    async def main() -> weakref.ref:
        task = asyncio.create_task(fail())
        keep_until_cancelled(task)
        await asyncio.wait([task])
        return weakref.ref(task)

    reference = asyncio.run(main())
    gc.collect()
    assert (reference() is not None) == is_kept
