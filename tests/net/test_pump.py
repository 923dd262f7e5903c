from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, cast

import trio
from trio.testing import wait_all_tasks_blocked

from rpcnet._net.pump import PortPump


class Port:
    """A port on which nothing arrives."""

    wait_readable = staticmethod(trio.sleep_forever)


class Quic:
    """Counts flushes."""

    def __init__(self) -> None:
        self.flushes = 0
        self.held: deque[Any] = deque()
        self.next_due = float("inf")
        self.on_dirty: Callable[[], None]

    def next_timer(self) -> None:
        """Return None: there is no timer."""

    def awaits(self, data: bytes) -> bool:
        return False

    def flush(self, now: float) -> int:
        self.flushes += 1
        return 0


class Output:
    """Counts how often it was written out."""

    def __init__(self, quic: Quic) -> None:
        self.written = 0
        self._quic = quic

    def take_only_output(self) -> None:
        """Return None: it is long."""

    def write_out(self) -> None:
        self.written += 1
        self._quic.on_dirty()


async def test_output_of_tasks_that_were_just_woken_goes_out_with_the_rest() -> None:
    quic = Quic()
    first, second, third = Output(quic), Output(quic), Output(quic)
    pump = PortPump(cast(Any, Port()), cast(Any, quic), cast(Any, None), lambda *_: None)

    def turn(output: Output, *, expects_writers: bool) -> None:
        pump.busy = True
        pump.add_writer(output)
        if expects_writers:
            pump.expect_writers()
        pump.finish()

    async with trio.open_nursery() as nursery:
        await nursery.start(pump.run)
        await wait_all_tasks_blocked()
        turn(first, expects_writers=True)
        assert (quic.flushes, first.written) == (0, 0)
        turn(second, expects_writers=False)
        assert (quic.flushes, first.written, second.written) == (1, 1, 1)
        await wait_all_tasks_blocked()
        assert quic.flushes == 1
        turn(third, expects_writers=True)
        await wait_all_tasks_blocked()  # nobody has written: the flusher sends it
        assert (quic.flushes, third.written) == (2, 1)
        nursery.cancel_scope.cancel()


async def test_the_first_datagrams_of_many_clients_wait_for_a_starting_server() -> None:
    sent = [(b"\xc0", ("127.0.0.1", port)) for port in range(1, 1025)]
    waiting, received, port, quic = deque(sent), [], cast(Any, Port()), cast(Any, Quic())

    async def wait_readable() -> None:
        if not waiting:
            await trio.sleep_forever()

    port.wait_readable = wait_readable
    port.receive = lambda: waiting.popleft() if waiting else None
    quic.receive, quic.settle = lambda data, address, _: received.append((data, address)), lambda _: None
    pump = PortPump(port, quic, cast(Any, None), lambda *_: None)
    for phase in (pump.answer_health_checks, pump.run):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(phase)
            await wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
    assert received == sent
