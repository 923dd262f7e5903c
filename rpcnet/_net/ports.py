"""Everything that a node takes from the outside world, as protocols that a simulation can implement.

A node reaches its socket, DNS, its files (with the addresses of other nodes) and its randomness through the protocols
here, so that ``rpcnet.testing`` can replace the machine with a deterministic simulation. ``udp/udp.py`` has the real
implementations, and ``relay/port.py`` has a port that sends through a relay.

* A :class:`DatagramPort` moves datagrams, and waits only in ``wait_readable``. A datagram that cannot be sent is lost,
  as on any network.
* A :class:`ProbingPort` also supports path MTU discovery. A :class:`SocketPort` can also *lend* its socket to the
  native QUIC engine, which then reads and writes many datagrams with one system call.
* An :class:`Environment` covers everything else that is not computed: binding ports, DNS, files, randomness and the
  wall clock. The monotonic time is not part of it, because ``trio.current_time()`` can be simulated already.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any, Protocol, runtime_checkable

import attrs
import trio

from rpcnet._util.by_fields import ByFields

from .addresses import Address

__all__ = [
    "SAFE_DATAGRAM_BYTES",
    "Address",
    "DatagramPort",
    "Environment",
    "PortStatistics",
    "ProbingPort",
    "ServiceRecord",
    "SocketPort",
    "SocketUser",
]

SAFE_DATAGRAM_BYTES = 1200
"""The largest UDP payload that every path carries (RFC 9000, section 14)."""


@attrs.frozen(eq=False, repr=False)
class PortStatistics(ByFields):
    """Counters of a port since it was bound."""

    datagrams_received: int
    """Datagrams passed to the reader."""
    bytes_received: int
    """Their size, without UDP and IP headers."""
    datagrams_sent: int
    """Datagrams passed to the kernel or the simulated network."""
    bytes_sent: int
    """Their size, without UDP and IP headers."""
    datagrams_refused: int
    """Datagrams that could not be sent: the buffer was full, the datagram too large, or the host unreachable."""
    datagrams_overflowed: int
    """Datagrams that the kernel dropped because they were not read in time; counted on Linux and in simulations."""
    refusals: int = 0
    """Datagrams for which the network reported that nothing listens there; counted on Linux and in simulations."""
    network_errors: int = 0
    """Datagrams for which the network reported another error, such as an unreachable host; counted on Linux."""
    segmentation_offload: bool = False
    """Whether many datagrams are sent with one system call, which takes a third of the CPU time.

    True with the native engine on Linux 4.18 or newer, unless the device or route of the last send did not support it.
    """


@attrs.frozen(eq=False, repr=False)
class ServiceRecord(ByFields):
    """The location of a service in DNS: one SRV record (RFC 2782)."""

    priority: int
    """Targets with the lowest number are tried first."""
    weight: int
    """The target's share of the load among those of equal priority."""
    port: int
    target: str
    """The host name; a name with a final dot is absolute."""


class DatagramPort(Protocol):
    """One UDP port."""

    @property
    def local_address(self) -> str:
        """The address that the port is bound to, with the real port number."""
        ...

    def receive(self) -> tuple[bytes, Address] | None:
        """Return one datagram and its source without waiting; None if there is none."""
        ...

    async def wait_readable(self) -> None:
        """Wait until :meth:`receive` may return something. A checkpoint.

        Raises:
            trio.ClosedResourceError: the port is closed, before or during the wait.
        """
        ...

    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> int:
        """Send datagrams without waiting and return how many were accepted; the others are lost."""
        ...

    def refused(self) -> list[Address]:
        """Return the addresses at which, as the network has reported since the last call, nothing listens.

        Never waits. Lists each address once, up to a limit. Reports are available after a :meth:`receive` that found
        nothing. They are only hints, because any sender that can forge a host's address can forge them. Always empty on
        platforms that do not report this.
        """
        ...

    def max_datagram_bytes(self, host: str) -> int:
        """Return the largest payload that is expected to reach a host without fragmentation."""
        ...

    def close(self) -> None:
        """Close the port; does nothing the second time."""
        ...

    def statistics(self) -> PortStatistics: ...


@runtime_checkable
class ProbingPort(DatagramPort, Protocol):
    """A UDP port that can send probes, in order to find the largest datagram that a network path carries."""

    def send_probe(self, data: bytes, address: Address) -> int:
        """Send a datagram that is lost if it is too large for the path; return how many were accepted."""
        ...

    def max_probe_bytes(self, host: str) -> int:
        """Return the largest payload that a path to a host may carry; 0 if probing it is not worthwhile."""
        ...


class SocketTraffic(Protocol):
    """The datagrams that a :class:`SocketUser` has read and written; see :class:`PortStatistics`."""

    received: int
    received_bytes: int
    sent: int
    sent_bytes: int
    refused: int
    is_batching: bool


class SocketUser(Protocol):
    """Reads and writes the socket of a port itself, many datagrams at a time."""

    def use_socket(self, descriptor: int) -> None:
        """Use a non-blocking socket from now on, without owning it."""
        ...

    def leave_socket(self) -> None:
        """Never touch the socket again, because it is about to be closed."""
        ...

    def traffic(self) -> SocketTraffic: ...


@runtime_checkable
class SocketPort(ProbingPort, Protocol):
    """A UDP port whose socket can be lent to a :class:`SocketUser`."""

    def lend_socket(self, user: SocketUser) -> None:
        """Lend the socket until the port is closed; read the port only with :meth:`read_lent` from now on."""
        ...

    def read_lent[T](self, read: Callable[..., T], *args: float) -> T | None:
        """Call a function that reads the lent socket; None if nothing waits.

        Args:
            read: raises OSError as sockets do. The port then reads the errors that the network has reported.
            *args: the arguments of ``read``.
        """
        ...

    def source_of(self, name: tuple[Any, ...], ancillary: list[tuple[int, int, bytes]]) -> Address:
        """Return the source of a datagram from the lent socket, given its socket address and its control messages."""
        ...


class Environment(Protocol):
    """What a node takes from the outside world, except time."""

    async def bind(self, address: str) -> DatagramPort:
        """Open a UDP port; port number 0 asks for any free one.

        Raises:
            ConfigError: the address is invalid, in use, or not one of this machine; the message names it.
        """
        ...

    async def resolve(self, host: str) -> list[str]:
        """Return the IP addresses of a host, the best first; an IP address is returned unchanged. A checkpoint.

        Raises:
            OSError: the name is unknown or the resolver does not answer.
        """
        ...

    async def lookup(self, name: str) -> list[str]:
        """Return all addresses in the A and AAAA records of a name, possibly none. A checkpoint.

        Raises:
            OSError: the name does not exist or no server answers.
        """
        ...

    async def lookup_service(self, name: str) -> list[ServiceRecord]:
        """Return the SRV records of a name in any order, possibly none. A checkpoint.

        Raises:
            OSError: the name does not exist or no server answers.
        """
        ...

    async def read_head(self, path: str, limit: int) -> bytes:
        """Return the first ``limit`` bytes of a file. A checkpoint; cancelling does not wait for the disk.

        Raises:
            OSError: the file cannot be read, or is a pipe or a device.
        """
        ...

    def rng(self) -> Random:
        """Return a new random number generator for one node."""
        ...

    def token_bytes(self, size: int) -> bytes:
        """Return ``size`` unpredictable bytes."""
        ...

    def wall_clock(self) -> float:
        """Return seconds since 1970."""
        ...

    def hostname(self) -> str: ...

    def outward_address(self, *, is_ipv6: bool) -> str | None:
        """Return the IP address, of one family, that this machine uses towards other networks; None without a route."""
        ...

    async def read_file(self, path: str) -> bytes | None:
        """Return the content of a file of this node, up to a size limit; None if it does not exist. A checkpoint.

        Raises:
            OSError: the file cannot be read.
        """
        ...

    async def write_file(self, path: str, data: bytes) -> None:
        """Replace a file atomically, even if the machine fails meanwhile. A checkpoint.

        Cancelling never leaves half a file: it has either the old or the new content.

        Raises:
            OSError: the file cannot be written; the old content remains.
        """
        ...

    async def run_in_thread[T](
        self, function: Callable[..., T], *args: Any, limiter: trio.CapacityLimiter | None = None
    ) -> T:
        """Run a function that may block in a thread and return its result. A checkpoint.

        Cancelling waits until the function has returned. The function can call ``trio.from_thread.check_cancelled()``.

        Args:
            function: the function to run.
            *args: its arguments.
            limiter: bounds how many run at a time; None for Trio's own.
        """
        ...
