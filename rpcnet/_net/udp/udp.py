"""The real network and the real machine: the implementations of the protocols in ``ports.py``.

:class:`UdpPort` wraps one non-blocking UDP socket. :class:`RealEnvironment` binds such ports, and provides DNS, files,
randomness and the wall clock.

The rules of this file:

* The reader empties the socket and then waits once for readability: three times as fast as awaiting every datagram.
* A datagram that the kernel does not accept is lost and counted. QUIC and membership (gossip) repeat what matters.
* On Linux, the port *lends* its socket to the *engine*, the native implementation of QUIC, which reads and writes the
  socket itself (``engine/src/socket.rs``). Python still waits for the socket, sends membership datagrams, reads the
  socket's errors and closes it.
* On Linux, the socket's *error queue* (ip(7), IP_RECVERR) reports undelivered datagrams, with their addresses. A report
  that nothing listens at a port is a *refusal*, and hints that the peer's process has ended. Other platforms report no
  addresses for unconnected sockets.
* A socket that is bound to all addresses answers from the address that the peer has written to
  (``local_addresses.py``).
* Datagrams above ``SAFE_DATAGRAM_BYTES`` are sent only after *probes* of that size have arrived (path MTU discovery),
  or over loopback, whose MTU the kernel reports. Both engines fall back to the safe size if such datagrams get lost.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import struct
import sys
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from pathlib import Path
from random import Random
from typing import Any, Protocol

import attrs
import trio

from rpcnet._net.addresses import (
    Address,
    format_address,
    from_socket,
    is_literal,
    is_loopback,
    parse_address,
    to_socket,
)
from rpcnet._net.ports import (
    SAFE_DATAGRAM_BYTES,
    DatagramPort,
    PortStatistics,
    ServiceRecord,
    SocketTraffic,
    SocketUser,
)
from rpcnet.errors import ConfigError

from .dns_resolver import DnsResolver
from .files import read_head, replace_file
from .local_addresses import LocalAddresses
from .routes import max_payload_bytes, route_problem, scope_problem, source_towards
from .segments import runs_of, send_run
from .system_resolver import addresses_of_host

_BUFFER_BYTES = 4 << 20
_MIN_BUFFER_BYTES = 1 << 16
# Constants of Linux, some of which the socket module lacks; see socket(7), ip(7) and ipv6(7).
_SO_SNDBUFFORCE = 32
_SO_RCVBUFFORCE = 33
_SO_MEMINFO = 55
_IP_RECVERR = 11
_IPV6_RECVERR = 25
_IP_MTU_DISCOVER = 10
_IPV6_MTU_DISCOVER = 23
_FRAGMENT_IF_NEEDED = 1  # IP_PMTUDISC_WANT
_NEVER_FRAGMENT = 3  # IP_PMTUDISC_PROBE
_MEMORY_INFO = struct.Struct("=9I")  # The result of SO_MEMINFO. Its last number is SK_MEMINFO_DROPS.
# An entry of the error queue is a sock_extended_err, followed by the socket address of the host that reported it.
_ERRORS = (_IP_RECVERR, _IPV6_RECVERR)
_EXTENDED_ERROR = struct.Struct("=IB11x2x")  # errno and origin; skips the other fields and the address family
_ORIGINS_OF_NETWORK = (2, 3)  # ICMP and ICMPv6
_OFFENDERS_IPV4 = slice(20, 24)  # Where the IP address of the reporting host is.
_OFFENDERS_IPV6 = slice(24, 40)
_ANCILLARY_BYTES = 256
_MAX_ERRORS_AT_ONCE = 256
_MAX_REFUSED = 256
_MAX_ERRORS_PER_READ = 4
_READ_BYTES = 65536
_MAX_FILE_BYTES = 1 << 20
_MAX_PROBE_BYTES = 16383  # The largest datagram that the QUIC engine supports.
_LOOPBACK_DATAGRAM_BYTES = _MAX_PROBE_BYTES
_HEADER_BYTES = 48  # IPv6 and UDP
_LOOPBACK_MTU_FILE = Path("/sys/class/net/lo/mtu")


class HasDescriptor(Protocol):
    """The owner of a socket."""

    def fileno(self) -> int: ...


class UdpPort:
    """A UDP socket that never blocks; see :class:`DatagramPort`.

    The *reader* is the task or the event loop that serves the port. It repeats three steps:

    1. It waits until the socket is readable, which a datagram or an entry in the error queue can cause.
       :meth:`wait_readable` or :meth:`on_woken` copies the counter ``_received`` to ``_received_when_woken``.
    2. It reads until the socket is empty. Every read goes through :meth:`read_lent`, even if the socket is not lent.
    3. If ``_received`` has not grown since step 1, the error queue must have woken the reader, so that queue is read.
       The engine's reads do not count in ``_received``, so on a lent socket this happens whenever the socket is empty.

    Two similar words have unrelated meanings:

    * A *refused datagram* is one that the local kernel did not accept for sending. ``_refused`` counts these.
    * A *refusal* is a remote host's report that nothing listens at a port. ``_refusals`` counts these, and
      ``_refused_at`` collects their addresses for :meth:`refused`.

    Args:
        sock: a bound, non-blocking datagram socket; the port takes ownership.
    """

    def __init__(self, sock: socket.socket) -> None:
        self._take_socket(sock)
        self._is_ipv4 = sock.family == socket.AF_INET
        self._loopback_bytes = _loopback_datagram_bytes()
        self._closed = False
        # The counters of `PortStatistics`, without what the engine reads and writes on a lent socket.
        self._received = 0
        self._received_bytes = 0
        self._sent = 0
        self._sent_bytes = 0
        self._refused = 0
        self._refusals = 0
        self._network_errors = 0  # Reports in the error queue that are not refusals.
        self._overflowed = 0  # Datagrams that the kernel has dropped, because the receive buffer was full.
        self._overflowed_before = 0  # The part of `_overflowed` from the sockets that `rebind` has replaced.
        self._refused_at: dict[Address, None] = {}
        """The addresses from which refusals have come. The next call of :meth:`refused` returns them."""
        if self._is_ipv4:  # The level and the number of the socket option that controls IP fragmentation.
            self._fragmentation = (socket.IPPROTO_IP, _IP_MTU_DISCOVER)
        else:
            self._fragmentation = (socket.IPPROTO_IPV6, _IPV6_MTU_DISCOVER)
        self._user: SocketUser | None = None
        """The engine to which the socket is lent."""
        self._lent_traffic: SocketTraffic | None = None
        """The engine's counters as they were last read, for the times when :meth:`statistics` cannot read them."""
        self.on_close: Callable[[], object] = bool  # `bool()` does nothing.
        """Called before the socket is closed or replaced, so that an event loop can stop watching it."""

    def _take_socket(self, sock: socket.socket) -> None:
        """Start to use a bound socket: the first socket, or the new socket of :meth:`rebind`."""
        self._socket = sock
        self._local_addresses = LocalAddresses.of(sock)
        """Remembers to which local address each peer has written; None unless the socket is bound to all addresses."""
        self._local_address = format_address(from_socket(sock.getsockname()))
        self._has_error_queue = _enable_error_queue(sock)
        self._received_when_woken = -1
        """The value of ``_received`` when the reader was last woken; -1 if this socket has not woken it yet."""

    def rebind(self) -> None:
        """Replace the socket with a socket on another port number; keep the old socket if that is impossible.

        A client does this if its handshakes get no answer, because a NAT or a load balancer chooses a new target only
        for a new source port. No task may wait for the port meanwhile. The counters continue.
        """
        if self._closed:
            return
        ip, _ = parse_address(self._local_address)
        with contextlib.ExitStack() as on_failure:
            try:
                sock = on_failure.enter_context(_open_socket(ip))
                sock.bind(to_socket((ip, 0)))  # The old socket is still open, so the number differs.
            except OSError:  # There are no free descriptors or ports.
                return
            on_failure.pop_all()
        # The engine's counters start again with the new socket, so move their values into this port's own counters.
        total = self.statistics()
        self._close_socket()
        self._received = total.datagrams_received
        self._received_bytes = total.bytes_received
        self._sent = total.datagrams_sent
        self._sent_bytes = total.bytes_sent
        self._refused = total.datagrams_refused
        self._overflowed_before = total.datagrams_overflowed
        self._take_socket(sock)
        if self._user is not None:
            self.lend_socket(self._user)

    @property
    def local_address(self) -> str:
        return self._local_address

    def fileno(self) -> int:
        """Return the descriptor of the socket; -1 if it is closed."""
        return self._socket.fileno()

    def receive(self) -> tuple[bytes, Address] | None:
        datagram = self.read_lent(self._receive)
        if datagram is None:
            return None
        data, source = datagram
        self._received += 1
        self._received_bytes += len(data)
        return data, source

    def lend_socket(self, user: SocketUser) -> None:
        """Lend the socket to an engine until the port is closed; read only with :meth:`read_lent` from now on."""
        user.use_socket(self._socket.fileno())
        self._user = user
        self._lent_traffic = user.traffic()

    def read_lent[T](self, read: Callable[..., T], *args: float) -> T | None:
        """Call ``read(*args)``, which reads the socket, and return its result; None if nothing waits.

        ``read`` is the engine's function for a lent socket, and otherwise :meth:`_receive`. The socket stays readable
        until its error queue is empty. So this method reads that queue after an error, and whenever the reader was
        woken without a datagram.
        """
        for _ in range(_MAX_ERRORS_PER_READ):
            try:
                return read(*args)
            except BlockingIOError:
                was_woken_without_datagram = self._received == self._received_when_woken
                if was_woken_without_datagram:
                    self._read_errors()
                return None
            except OSError:  # The kernel reports the error of a datagram that was sent earlier. Read again.
                self._read_errors()
                if self._closed:
                    return None
        return None

    def source_of(self, name: tuple[Any, ...], ancillary: list[tuple[int, int, bytes]]) -> Address:
        """Return the source of a datagram that the engine has read and passed on, given the results of ``recvmsg``."""
        source = from_socket(name)
        return source if self._local_addresses is None else self._local_addresses.learn(source, ancillary)

    def _receive(self) -> tuple[bytes, Address]:
        if self._local_addresses is not None:
            return self._local_addresses.receive(_READ_BYTES)
        data, source = self._socket.recvfrom(_READ_BYTES)
        return (data, source) if self._is_ipv4 else (data, from_socket(source))

    def on_woken(self) -> None:
        """Record that the socket is readable; for a loop that watches it instead of :meth:`wait_readable`."""
        self._received_when_woken = self._received

    def wait_readable(self) -> Coroutine[Any, Any, None]:
        """Wait until :meth:`receive` may return something. A checkpoint.

        Raises:
            trio.ClosedResourceError: the port is closed, before or during the wait.
        """
        # This does what `on_woken` does. It can be done in advance, because nobody reads during the wait.
        self._received_when_woken = self._received
        if self._closed:
            return _fail_closed()
        return trio.lowlevel.wait_readable(self._socket)  # noqa: ASYNC105 - awaited by the caller, which saves a frame

    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> int:
        """Send datagrams without waiting and return how many the kernel accepted; the others are lost."""
        sendto = self._socket.sendto if self._local_addresses is None else self._local_addresses.send
        taken = 0
        size = 0
        for data, address in datagrams:
            try:
                size += sendto(data, address)
            except BlockingIOError:  # the buffer is full; as on any network, the datagram is lost
                continue
            except OSError as error:  # This may be an earlier datagram's error, which the kernel reports only once.
                try:
                    size += self._send_again(sendto, data, address, error)
                except OSError:  # EMSGSIZE, ENETUNREACH, or EPERM from a firewall
                    continue
            taken += 1
        self._sent += taken
        self._sent_bytes += size
        self._refused += len(datagrams) - taken
        return taken

    def send_in_runs(self, datagrams: Sequence[tuple[bytes, Address]]) -> None:
        """Send like :meth:`send`, with fewer system calls; see ``segments.py``.

        Only for a port that dials, because this does not choose the source address. No datagram may be empty.
        """
        runs = runs_of(datagrams) if len(datagrams) > 1 else (datagrams,)
        for run in runs:
            if size := send_run(self._socket, run):
                self._sent += len(run)
                self._sent_bytes += size
            else:  # The run has only one datagram, or could not be sent in one system call.
                self.send(run)

    def _send_again(self, sendto: Callable[[bytes, Any], int], data: bytes, address: Address, error: OSError) -> int:
        """Send a datagram a second time after ``error``, which may have belonged to an earlier datagram.

        If the address names an interface, as ``fe80::1%eth0`` does, this attempt also passes the interface's number.

        The engine switches IP fragmentation off on a lent socket, so a membership datagram may also have failed because
        it exceeds the MTU of its path. Fragmentation is therefore switched on for the second attempt.
        """
        if self._user is None:  # The socket is not lent.
            return sendto(data, to_socket(address))
        with self._fragmenting(_FRAGMENT_IF_NEEDED):
            # The kernel checks the size of a datagram before it reports the error of an earlier one. So after
            # EMSGSIZE, such an error may still be pending. An extra attempt either succeeds or consumes that error.
            if error.errno == errno.EMSGSIZE:
                with contextlib.suppress(OSError):
                    return sendto(data, to_socket(address))
            return sendto(data, to_socket(address))

    def send_probe(self, data: bytes, address: Address) -> int:
        """Send a probe of path MTU discovery, which is lost if it is too large; return 1 if the kernel accepted it.

        This is only used while the socket is not lent, so :meth:`_send_again` never fragments a probe.
        """
        with self._fragmenting(_NEVER_FRAGMENT):
            return self.send([(data, address)])

    @contextlib.contextmanager
    def _fragmenting(self, mode: int) -> Iterator[None]:
        """Set the socket's mode of IP fragmentation during a block."""
        level, option = self._fragmentation
        before = self._socket.getsockopt(level, option)
        self._socket.setsockopt(level, option, mode)
        try:
            yield
        finally:
            self._socket.setsockopt(level, option, before)

    def route_problem(self, ip: str) -> str:
        """Return why no datagram can leave for an IP address; empty if one can. Sends nothing."""
        return route_problem(parse_address(self._local_address)[0], ip)

    def refused(self) -> list[Address]:
        """Return the addresses reported as not listening since the last call; always empty except on Linux."""
        if not self._refused_at:
            return []
        refused = list(self._refused_at)
        self._refused_at = {}
        return refused

    def max_datagram_bytes(self, host: str) -> int:
        """Return the largest payload that is expected to reach a host without fragmentation."""
        return self._loopback_bytes if is_loopback(host) else SAFE_DATAGRAM_BYTES

    def max_probe_bytes(self, host: str) -> int:
        """Return the largest payload that :meth:`send_probe` may get through to a host; 0 if probing is pointless."""
        if is_loopback(host) or not sys.platform.startswith("linux"):
            return 0
        return min(max_payload_bytes(host), _MAX_PROBE_BYTES)

    def close(self) -> None:
        if not self._closed:
            self._update_overflowed()  # A closed socket cannot be asked, so save the count for later statistics.
            self._closed = True
            self._close_socket()

    def _close_socket(self) -> None:
        self.on_close()
        if self._user is not None:
            self._user.leave_socket()
        trio.lowlevel.notify_closing(self._socket)
        self._socket.close()

    def statistics(self) -> PortStatistics:
        without_lent = PortStatistics(
            datagrams_received=self._received,
            bytes_received=self._received_bytes,
            datagrams_sent=self._sent,
            bytes_sent=self._sent_bytes,
            datagrams_refused=self._refused,
            datagrams_overflowed=self._update_overflowed(),
            refusals=self._refusals,
            network_errors=self._network_errors,
        )
        if self._user is not None:
            # The engine raises if it is in use: another thread may ask for statistics while the engine waits for the
            # signature of a handshake. The previous counters are used then.
            with contextlib.suppress(RuntimeError):
                self._lent_traffic = self._user.traffic()
        lent = self._lent_traffic
        if lent is None:
            return without_lent
        return attrs.evolve(
            without_lent,
            datagrams_received=self._received + lent.received,
            bytes_received=self._received_bytes + lent.received_bytes,
            datagrams_sent=self._sent + lent.sent,
            bytes_sent=self._sent_bytes + lent.sent_bytes,
            datagrams_refused=self._refused + lent.refused,
            segmentation_offload=lent.is_batching,
        )

    def _update_overflowed(self) -> int:
        """Ask the kernel how many unread datagrams it has dropped; store and return the total, or 0 if unreported."""
        if not self._closed and sys.platform.startswith("linux"):
            with contextlib.suppress(OSError, struct.error):  # kernels before 4.12 do not report this
                info = self._socket.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMORY_INFO.size)
                self._overflowed = self._overflowed_before + _MEMORY_INFO.unpack(info)[-1]
        return self._overflowed

    def _read_errors(self) -> None:
        """Read the error queue, up to a limit; if more is left, the socket becomes readable again."""
        if sys.platform != "linux" or not self._has_error_queue:
            return
        for _ in range(_MAX_ERRORS_AT_ONCE):
            try:
                # `destination` is the address to which the undelivered datagram was sent.
                _, ancillary, _, destination = self._socket.recvmsg(0, _ANCILLARY_BYTES, socket.MSG_ERRQUEUE)
            except OSError:  # The queue is empty.
                return
            is_refusal = any(_is_refusal(data, destination[0]) for _, kind, data in ancillary if kind in _ERRORS)
            if not is_refusal:
                self._network_errors += 1
                continue
            self._refusals += 1
            if len(self._refused_at) < _MAX_REFUSED:
                self._refused_at[from_socket(destination)] = None


async def _fail_closed() -> None:
    await trio.lowlevel.checkpoint()
    raise trio.ClosedResourceError("the UDP port is closed")


class RealEnvironment:
    """The machine that the process runs on; see :class:`Environment`.

    Args:
        dns: queries DNS; by default with the system's servers.
    """

    def __init__(self, dns: DnsResolver | None = None) -> None:
        self._dns = dns or DnsResolver()

    async def bind(self, address: str) -> DatagramPort:
        """Open a UDP port; port number 0 asks for any free one.

        Raises:
            ConfigError: the address is invalid, in use, or not one of this machine; the message names it.
        """
        host, port = parse_address(address)
        try:
            ip = (await self.resolve(host))[0]
            sock = _open_socket(ip)
        except OSError as error:
            raise ConfigError(f"bind address {address!r}: {_why(error)}") from error
        try:
            sock.bind(to_socket((ip, port)))
        except OSError as error:
            sock.close()
            raise ConfigError(f"bind address {address!r}: {scope_problem(ip) or _why(error)}") from error
        return UdpPort(sock)

    def note_connection(self, connection: HasDescriptor) -> None:
        """Do nothing. The blocking client overrides this to learn of a TCP connection that replaces a UDP port."""

    def note_retry(self, reason: str | None) -> None:
        """Do nothing. The blocking client overrides this to learn why connecting is retried; None means no longer."""

    async def resolve(self, host: str) -> list[str]:
        """Return the IP addresses of a host, the best first; an IP address is returned unchanged. A checkpoint.

        This asks the system's resolver, whereas :meth:`lookup` queries DNS for the records of a name.

        Raises:
            OSError: the name is unknown or the resolver does not answer.
        """
        if is_literal(host):
            await trio.lowlevel.checkpoint()
            return [host]
        return await addresses_of_host(host)

    async def lookup(self, name: str) -> list[str]:
        """Return all addresses in the A and AAAA records of a name, possibly none. A checkpoint.

        Raises:
            OSError: the name does not exist or no server answers in time.
        """
        return await self._dns.addresses(name)

    async def lookup_service(self, name: str) -> list[ServiceRecord]:
        """Return the SRV records of a name in any order, possibly none. A checkpoint.

        Raises:
            OSError: the name does not exist or no server answers in time.
        """
        return await self._dns.services(name)

    async def read_head(self, path: str, limit: int) -> bytes:
        """Return the first ``limit`` bytes of a file. A checkpoint; cancelling does not wait for the disk.

        Raises:
            OSError: the file cannot be read, or is a pipe or a device.
        """
        return await read_head(path, limit)

    def rng(self) -> Random:
        """Return a new random number generator for one node, seeded by the system."""
        return Random()

    def token_bytes(self, size: int) -> bytes:
        return os.urandom(size)

    def wall_clock(self) -> float:
        return time.time()

    def hostname(self) -> str:
        return socket.gethostname()

    def outward_address(self, *, is_ipv6: bool) -> str | None:
        """Return the source address of packets to other networks; None without a route. Sends nothing."""
        # Addresses reserved for documentation: connecting looks up the route, and sends nothing.
        return source_towards("2001:db8::1" if is_ipv6 else "198.51.100.1")

    async def read_file(self, path: str) -> bytes | None:
        """Return the content of a file, at most the first mebibyte; None if it does not exist. A checkpoint.

        Raises:
            OSError: the file cannot be read, or is a pipe or a device.
        """
        try:
            return await read_head(path, _MAX_FILE_BYTES)
        except FileNotFoundError:
            return None

    async def write_file(self, path: str, data: bytes) -> None:
        """Replace a file atomically. A checkpoint; cancelling does not wait for the disk.

        Raises:
            OSError: the file cannot be written; the old content remains.
        """
        await replace_file(path, data)

    async def run_in_thread[T](
        self, function: Callable[..., T], *args: Any, limiter: trio.CapacityLimiter | None = None
    ) -> T:
        """Run a function in a thread and return its result. A checkpoint.

        Cancelling waits until the function has returned. The function can call ``trio.from_thread.check_cancelled()``.
        """
        return await trio.to_thread.run_sync(function, *args, limiter=limiter)


def _open_socket(ip: str) -> socket.socket:
    """Return an unbound, non-blocking UDP socket for the family of an IP address, with large buffers."""
    sock = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM)
    sock.settimeout(0.0)
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    if sys.platform == "win32":  # otherwise another socket could bind the same port and take its datagrams
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE, 1)
    for forced, plain in ((_SO_RCVBUFFORCE, socket.SO_RCVBUF), (_SO_SNDBUFFORCE, socket.SO_SNDBUF)):
        _enlarge_buffer(sock, plain)
        if sys.platform == "linux":  # A privileged process may go beyond the system's limit.
            with contextlib.suppress(OSError):
                sock.setsockopt(socket.SOL_SOCKET, forced, _BUFFER_BYTES)
    return sock


def _enlarge_buffer(sock: socket.socket, option: int) -> None:
    """Ask for a large buffer. Linux reduces a size above its limit; macOS and the BSDs refuse it."""
    size = _BUFFER_BYTES
    while size >= _MIN_BUFFER_BYTES:
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, option, size)
            return
        size = size * 3 // 4


def _enable_error_queue(sock: socket.socket) -> bool:
    """Enable the error queue, with the address of each error; return whether the platform supports it."""
    if sys.platform != "linux":  # Windows has MSG_ERRQUEUE too, but the numbers of the options mean something else
        return False
    is_ipv6 = sock.family == socket.AF_INET6
    level, option = (socket.IPPROTO_IPV6, _IPV6_RECVERR) if is_ipv6 else (socket.IPPROTO_IP, _IP_RECVERR)
    try:
        sock.setsockopt(level, option, 1)
    except OSError:
        return False
    return True


def _is_refusal(data: bytes, host: str) -> bool:
    """Return whether an entry of the error queue comes from ``host`` itself and says that nothing listens at the port.

    The same message from a firewall or a router counts as any other error.
    """
    if len(data) < _EXTENDED_ERROR.size:
        return False
    code, origin = _EXTENDED_ERROR.unpack_from(data)
    if code != errno.ECONNREFUSED or origin not in _ORIGINS_OF_NETWORK:
        return False
    # Compare the address of the host that has sent the report with `host`, without the zone of an IPv6 address.
    family, position = (socket.AF_INET6, _OFFENDERS_IPV6) if ":" in host else (socket.AF_INET, _OFFENDERS_IPV4)
    return data[position] == socket.inet_pton(family, host.partition("%")[0])


def _loopback_datagram_bytes() -> int:
    """Return the largest payload to send over loopback, from the MTU of that interface if Linux reports it."""
    try:
        mtu = int(_LOOPBACK_MTU_FILE.read_text(encoding="ascii"))
    except OSError, ValueError:
        return SAFE_DATAGRAM_BYTES
    return max(SAFE_DATAGRAM_BYTES, min(_LOOPBACK_DATAGRAM_BYTES, mtu - _HEADER_BYTES))


def _why(error: OSError) -> str:
    return (error.strerror or str(error)).lower()
