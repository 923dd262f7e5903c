"""``SimulatedEnvironment``: what a node gets from its machine, replaced for a simulation.

A node reaches the outside only through its ``Environment``: ports, DNS, files, the wall clock, randomness and threads.
This implementation takes ports and DNS from a ``MemoryNetwork``, keeps files in a dict, and draws everything random
from one seed. So a run depends only on the seed and on the test. Each simulated host has its own copy of the
environment; see :meth:`SimulatedEnvironment.host`.

The module also re-exports the public names of its neighbours in this directory.
"""

from __future__ import annotations

import copy
import errno
import os
from collections.abc import Callable
from random import Random
from typing import Any

import attrs
import trio

# Import the default QUIC engine now, so that no simulation has to wait for that.
import rpcnet._net.quic.python_engine.endpoint  # noqa: F401
from rpcnet._net.addresses import is_literal, is_loopback, is_wildcard, parse_address
from rpcnet._net.environment import current_environment, environment_of_run
from rpcnet._net.ports import ServiceRecord
from rpcnet._net.udp.files import read_head_now
from rpcnet._util.concurrency.threads import Portal

from .latency import AnyLatency, Latency
from .memory_links import DatagramKind, DatagramObserver, Link, LinkSettings
from .memory_network import MemoryNetwork, NetworkStatistics
from .memory_port import MemoryPort
from .memory_store import SimulatedStores, StoreAccess
from .memory_threads import run_in_turns, run_plain

__all__ = [
    "STARTS_AT",
    "DatagramKind",
    "DatagramObserver",
    "Link",
    "LinkSettings",
    "MemoryNetwork",
    "MemoryPort",
    "NetworkStatistics",
    "SimulatedDisk",
    "SimulatedEnvironment",
    "thread_seconds",
]

_DEFAULT_PORT = 7946
STARTS_AT = 1893456000.0
"""The default start time of wall clocks: 2030-01-01, in seconds since 1970."""


def thread_seconds() -> float | None:
    """Return the delay of a function that would run in a thread; None if the current task is not in a simulation.

    If the task has installed an environment of its own, the simulated environment of the run still decides.
    """
    environment = current_environment()
    if not isinstance(environment, SimulatedEnvironment):
        environment = environment_of_run()
    return environment.draw_thread_time() if isinstance(environment, SimulatedEnvironment) else None


@attrs.define(eq=False)
class SimulatedDisk:
    """The disk of a simulated host. It replaces files atomically, and outlives the processes of its host."""

    files: dict[str, bytes] = attrs.field(factory=dict)
    """The content of each file, by path."""
    is_full: bool = False
    """Whether writes fail."""
    is_broken: bool = False
    """Whether reads and writes fail."""

    def check_readable(self, path: str) -> None:
        """Raise an error if the disk cannot be read.

        Raises:
            OSError: the disk is broken.
        """
        if self.is_broken:
            raise OSError(errno.EIO, os.strerror(errno.EIO), path)

    def read(self, path: str) -> bytes | None:
        """Return the content of a file; None if it does not exist.

        Raises:
            OSError: the disk is broken.
        """
        self.check_readable(path)
        return self.files.get(path)

    def write(self, path: str, data: bytes) -> None:
        """Replace a file.

        Raises:
            OSError: the disk is full or broken; the old content is kept.
        """
        self.check_readable(path)
        if self.is_full:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)
        self.files[path] = data


class SimulatedEnvironment:
    """An environment on a simulated network; everything in it depends on the seed.

    Args:
        network: carries the datagrams.
        seed: determines every generator and token.
        names: IP addresses by host name, for the network's DNS.
    """

    is_simulated: bool = True
    """Tells a node that it has no real processes or signals."""
    usual_engine: str = "aioquic"
    """The default implementation of QUIC. This one is always available, so a seed gives the same run everywhere."""

    def __init__(self, network: MemoryNetwork, seed: int, names: dict[str, list[str]] | None = None) -> None:
        self.network = network
        self._rng = Random(seed)
        for name, ips in (names or {}).items():
            network.set_name(name, ips)
        self.disk: SimulatedDisk = SimulatedDisk()
        """The disk of the host. It survives restarts and crashes of nodes."""
        self.stores = StoreAccess(SimulatedStores(self._rng))
        """The host's way to the stores for ``@rpcnet.stored``, which all hosts share."""
        self.starts_at = STARTS_AT
        """The time of the wall clock when the simulation starts, without the offset; in seconds since 1970."""
        self.offset: float = 0.0
        """Seconds by which the wall clock is ahead of the simulation's."""
        self.thread_time: AnyLatency = Latency(0.002, 0.7, "lognormal")
        """The duration of functions that would run in threads."""
        self.clock: Callable[[], float] = trio.current_time
        """The clock on which the wall clock is based."""
        self.process: Any = None
        """The latest ``Process`` of the host (``testing/_nodes.py``). Only a simulated cluster sets and reads this."""

    def host(self) -> SimulatedEnvironment:
        """Return the environment of a new host. It shares the network and the generator, and has an empty disk."""
        environment = copy.copy(self)
        environment.disk = SimulatedDisk()
        environment.stores = StoreAccess(self.stores.shared, self.stores.state)
        return environment

    @property
    def files(self) -> dict[str, bytes]:
        """The content of each file on the disk, by path."""
        return self.disk.files

    async def bind(self, address: str) -> MemoryPort:
        """Open a port. A loopback or wildcard address with port 0 creates a new host, ``10.0.0.N:7946``.

        Raises:
            ConfigError: the address is invalid or in use; the message names it.
        """
        host, port = parse_address(address)
        await trio.lowlevel.checkpoint()
        if port == 0 and (is_loopback(host) or is_wildcard(host)):
            return self.network.bind(self.network.next_host())
        return self.network.bind((host, port or _DEFAULT_PORT))

    async def resolve(self, host: str) -> list[str]:
        """Return the addresses of a host from the simulated DNS. A checkpoint.

        Raises:
            OSError: the name is unknown.
        """
        await trio.lowlevel.checkpoint()
        if is_literal(host):
            return [host]
        return self.network.ips(host)

    async def lookup(self, name: str) -> list[str]:
        """Return the addresses of a name from the simulated DNS. A checkpoint.

        Raises:
            OSError: the name is unknown.
        """
        await trio.lowlevel.checkpoint()
        return self.network.ips(name)

    async def lookup_service(self, name: str) -> list[ServiceRecord]:
        """Return the SRV records of a name from the simulated DNS. A checkpoint.

        Raises:
            OSError: the name is unknown.
        """
        await trio.lowlevel.checkpoint()
        return self.network.services(name)

    async def read_head(self, path: str, limit: int) -> bytes:
        """Return the first ``limit`` bytes of a real file, read without a thread. A checkpoint.

        Raises:
            OSError: the file cannot be read, or is a pipe or a device.
        """
        await trio.lowlevel.checkpoint()
        self.disk.check_readable(path)
        return read_head_now(path, limit)

    def rng(self) -> Random:
        """Return a fresh generator for one node."""
        return Random(self._rng.getrandbits(64))

    def token_bytes(self, size: int) -> bytes:
        """Return random bytes from the seeded generator."""
        return self._rng.randbytes(size)

    def simulated_time(self) -> float:
        """Return the Trio time of this host, also outside its tasks."""
        return self.clock()

    def wall_clock(self) -> float:
        """Return virtual seconds since 1970; by default, a run starts in 2030."""
        return self.starts_at + self.clock() + self.offset

    def hostname(self) -> str:
        """Return the same name on every simulated host."""
        return "simulated"

    def outward_address(self, *, is_ipv6: bool) -> str | None:
        """Return None: simulated hosts are reachable at the address that they bind."""
        return None

    async def read_file(self, path: str) -> bytes | None:
        """Return the content of a file on the simulated disk; None if it does not exist. A checkpoint.

        Raises:
            OSError: the disk is broken.
        """
        await trio.lowlevel.checkpoint()
        return self.disk.read(path)

    async def write_file(self, path: str, data: bytes) -> None:
        """Replace a file on the simulated disk. A checkpoint.

        Raises:
            OSError: the disk is full or broken; the old content is kept.
        """
        await trio.lowlevel.checkpoint()
        self.disk.write(path, data)

    async def run_in_thread[T](
        self, function: Callable[..., T], *args: Any, limiter: trio.CapacityLimiter | None = None
    ) -> T:
        """Run a synchronous function in a simulated thread, after a seeded delay, and return its result.

        A checkpoint. Cancelling waits until the function has returned. ``memory_threads.py`` explains the threads.
        """
        return await run_plain(function, *args, seconds=self.draw_thread_time(), limiter=limiter)

    async def run_with_portal[T](
        self, function: Callable[[Portal], T], *, limiter: trio.CapacityLimiter | None = None
    ) -> T:
        """Run a function in a simulated thread, and return its result. A checkpoint.

        The function gets a *portal*, an object through which it can call into Trio. Each such call adds a seeded delay.
        """
        return await run_in_turns(function, seconds=self.draw_thread_time, limiter=limiter)

    def draw_thread_time(self) -> float:
        """Return the delay of the next function that would run in a thread."""
        return self.thread_time.draw(self._rng)
