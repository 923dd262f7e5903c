"""Carries the client's QUIC datagrams through the standard streams of the hosts' commands, instead of UDP.

The *script* is the user's program, and it starts one command, such as ssh, for each host that runs its tasks. A
*tunnel* is the pair of pipes to one command. :class:`TunnelPort` looks like a UDP port to the script's client, and
gives each tunnel a made-up address. So calls, retries and flow control work as in any cluster.

The port only writes to the pipes. The owner of a tunnel reads its frames, and passes each datagram to
:meth:`TunnelPort.deliver`. The owner also writes the frames that are not datagrams, with :meth:`Pipe.write`.

The rules of this file:

* Sending never waits. A datagram is dropped while too much is queued, as on any network. Other frames are never
  dropped.
* The address of a tunnel is from the reserved range 240.0.0.0/4. It is never used again, so nothing that is known about
  a lost node applies to its successor.
* The source address of a datagram is that of its tunnel, so a host cannot pretend to be another.
* A host sends its results with BBR, unless it uses aioquic, which lacks it (``plan.py``). That keeps the queue of the
  command's TCP connection short.
"""

from __future__ import annotations

import contextlib
import ipaddress
import itertools
import os
import re
import sys
from collections import deque
from collections.abc import Sequence

import trio

from rpcnet._net.ports import Address, PortStatistics

from .keeper.frames import READ_BYTES, encode_datagrams

_MAX_QUEUED_BYTES = 8 << 20
_MAX_ARRIVED = 4096
"""How many received datagrams may wait for the client. Further ones are dropped."""
_WRITTEN_AT_ONCE = 128
"""How many queued pieces go into one ``writev``."""
_DATAGRAM_BYTES = 16_000  # The program at the far end can pass on four of these in one system call.
_MAX_ARRIVING_BYTES = 16_383  # the maximum of the QUIC engine
_FIRST_ADDRESS = ipaddress.IPv4Address("240.0.0.1")
_ADDRESS = re.compile(r"(?: at )?\b240\.\d+\.\d+\.\d+:1\b")
"""Finds the made-up address of a tunnel in an error message."""


class Pipe:
    """The script's end of a pipe to a command, which never blocks. ``theirs`` is the descriptor for the command.

    Args:
        is_input: whether the pipe is the command's stdin, so that the script writes to it.
    """

    def __init__(self, *, is_input: bool) -> None:
        reading, writing = os.pipe()
        self._descriptor = writing if is_input else reading
        self.theirs = reading if is_input else writing
        if sys.platform != "win32":  # pragma: no branch: for mypy
            os.set_blocking(self._descriptor, False)
        self._queued: deque[bytes | memoryview] = deque()
        self._queued_bytes = 0
        self._has_queued = trio.Event()

    def fileno(self) -> int:
        """Return the descriptor; -1 if it is closed."""
        return self._descriptor

    def close(self) -> None:
        if (descriptor := self._descriptor) >= 0:
            self._descriptor = -1
            trio.lowlevel.notify_closing(descriptor)
            os.close(descriptor)

    async def read(self) -> bytes:
        """Return the next bytes; empty at the end of the stream. A checkpoint."""
        while True:
            await trio.lowlevel.wait_readable(self._descriptor)
            with contextlib.suppress(BlockingIOError):
                return os.read(self._descriptor, READ_BYTES)

    @property
    def is_full(self) -> bool:
        return self._queued_bytes > _MAX_QUEUED_BYTES

    def write(self, *parts: bytes) -> None:
        """Write what the pipe takes now, and queue the rest for :meth:`keep_writing`."""
        was_empty = not self._queued
        self._queued += parts
        self._queued_bytes += sum(map(len, parts))
        if was_empty:  # Otherwise the pipe was full, and `keep_writing` is already waiting for it.
            self._write_some()
        if self._queued:
            self._has_queued.set()

    async def keep_writing(self) -> None:
        """Write what is queued, until cancelled."""
        while True:
            await self._has_queued.wait()
            while self._queued:
                await trio.lowlevel.wait_writable(self._descriptor)
                self._write_some()
            self._has_queued = trio.Event()

    def _write_some(self) -> None:
        """Write as much of the queue as the pipe takes without blocking."""
        if sys.platform == "win32":
            raise NotImplementedError
        queued = self._queued
        try:
            written = os.writev(self._descriptor, list(itertools.islice(queued, _WRITTEN_AT_ONCE)))
        except BlockingIOError:
            return
        except OSError:  # The command has ended, which the reader of its output reports. Discard the whole queue.
            written = self._queued_bytes
        self._queued_bytes -= written
        # Remove what was written from the queue.
        while queued and written >= len(queued[0]):
            written -= len(queued.popleft())
        if written:
            queued[0] = memoryview(queued[0])[written:]


class TunnelPort:
    """A :class:`DatagramPort` that reaches one node through each attached pipe."""

    local_address = "0.0.0.0:0"

    def __init__(self) -> None:
        self._pipes: dict[Address, Pipe] = {}
        self._numbers = itertools.count()
        self._arrived: deque[tuple[bytes, Address]] = deque()
        self._reader = trio.lowlevel.ParkingLot()
        self._is_closed = False
        # The counters of `statistics`.
        self._received = self._received_bytes = self._sent = self._sent_bytes = self._dropped = self._overflowed = 0

    def attach(self, pipe: Pipe) -> Address:
        """Return a new address, whose datagrams go into a pipe."""
        address = str(_FIRST_ADDRESS + next(self._numbers)), 1  # The port is always 1, which `_ADDRESS` relies on.
        self._pipes[address] = pipe
        return address

    def detach(self, address: Address) -> None:
        del self._pipes[address]

    def deliver(self, data: bytes, source: Address) -> None:
        """Take a datagram that has come through a tunnel."""
        if len(self._arrived) >= _MAX_ARRIVED or len(data) > _MAX_ARRIVING_BYTES:
            self._overflowed += 1
            return
        self._received += 1
        self._received_bytes += len(data)
        self._arrived.append((data, source))
        if self._reader:
            self._reader.unpark_all()

    def explain(self, message: str) -> str:
        """Return the message of a failed connection without the address of its tunnel, which means nothing to users."""
        # " at 240.0.0.1:1" is removed as a whole, and an address alone becomes "the host".
        return _ADDRESS.sub(lambda match: "" if match[0].startswith(" ") else "the host", message)

    async def wait_readable(self) -> None:
        if self._arrived or self._is_closed:
            await trio.lowlevel.checkpoint()
        else:
            await self._reader.park()
        if self._is_closed:
            raise trio.ClosedResourceError("the port to the hosts is closed")

    def receive(self) -> tuple[bytes, Address] | None:
        return self._arrived.popleft() if self._arrived else None

    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> int:
        """Send datagrams through the tunnels of their addresses, and return how many were not dropped."""
        taken = 0
        # Consecutive datagrams for the same address are written together.
        for address, run in itertools.groupby(datagrams, lambda datagram: datagram[1]):
            if (pipe := self._pipes.get(address)) is not None and not pipe.is_full:
                payloads = [data for data, _ in run]
                pipe.write(*encode_datagrams(payloads))
                taken += len(payloads)
                self._sent_bytes += sum(map(len, payloads))
        self._sent += taken
        self._dropped += len(datagrams) - taken
        return taken

    def refused(self) -> list[Address]:
        """Return no address, because a tunnel gets no ICMP errors."""
        return []

    def max_datagram_bytes(self, host: str) -> int:
        return _DATAGRAM_BYTES

    def close(self) -> None:
        self._is_closed = True
        self._reader.unpark_all()

    def statistics(self) -> PortStatistics:
        counts = self._received, self._received_bytes, self._sent, self._sent_bytes, self._dropped, self._overflowed
        return PortStatistics(*counts)
