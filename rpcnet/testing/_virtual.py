"""Replaces functions of the standard library, so that unchanged programs become reproducible in a simulation.

rpcnet itself gets time and randomness from its simulated environment. But the user's code and its libraries call
``time.time()``, ``os.urandom()`` or ``socket.gethostname()``, whose real results differ in each run. Inside the block
of ``virtual_machine``, these functions answer for the *simulated process* that calls them: the tasks of one node, of
one program, or of the test itself. A *program* is an async function that the test has started with
``SimulatedCluster.spawn``.

Not every process gets every replacement:

* A *strict* process gets virtual clocks, seeded randomness, and the cluster's secret from ``Security.default``.
  Programs are always strict. ``run(strict=True)`` makes the test and its nodes strict too.
* A program also gets a simulated host name, and can receive a simulated SIGTERM.
* Any other caller, such as another thread of pytest, gets the real function.

The global generator of the module ``random`` is an exception: it is seeded once, and all callers share it.

Everything is restored when the run ends, however it ends.
"""

from __future__ import annotations

import os
import random
import signal
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import trio

from rpcnet._net.security.identity import Security
from rpcnet._simulator.net.patching import assigned, replaced

from ._nodes import Process, current_process

_SECRET = bytes.fromhex("6f1c1b7d2a93de4580c46b0e97f32a5d1e88c07b45f9a6d3")
_NANOSECONDS = 10**9


def simulated_security(*, cluster: str | None = None) -> Security:
    """Return what ``Security.default`` means in a simulation: a fixed secret, and by default a fixed cluster name.

    A caller that passes ``cluster="rpcnet"`` names the default cluster of real machines, and so gets the default
    cluster of the simulation too.
    """
    return Security.shared_secret(_SECRET, cluster="simulation" if cluster is None or cluster == "rpcnet" else cluster)


def strict_process() -> Process | None:
    """Return the calling process if it is strict, and otherwise None."""
    process = current_process()
    return process if process is not None and process.is_strict else None


def _program() -> Process | None:
    """Return the calling process if it runs a program, and otherwise None."""
    process = current_process()
    return process if process is not None and process.is_program else None


@contextmanager
def virtual_machine(seed: int) -> Iterator[None]:
    """Replace the clocks, the randomness, the signals, the host name and the default security inside the block."""
    # `replaced(owner, name, find, fake)` replaces the function `owner.name`. At each call, `find` looks for the calling
    # process. If it finds one, `fake` gets that process and the caller's arguments. Otherwise the real function runs.
    fakes: list[tuple[object, str, Callable[..., Any]]] = [
        (os, "urandom", Process.random_bytes),
        (random, "_urandom", Process.random_bytes),  # `SystemRandom` and `secrets` use this alias of `os.urandom`.
        (Security, "default", lambda _, **options: simulated_security(**options)),
    ]
    for name in ("monotonic", "perf_counter"):
        fakes.append((time, name, lambda process: process.environment.clock()))
        fakes.append((time, f"{name}_ns", lambda process: round(process.environment.clock() * _NANOSECONDS)))
    with ExitStack() as stack:
        for owner, name, fake in fakes:
            stack.enter_context(replaced(owner, name, strict_process, fake))
        stack.enter_context(replaced(trio, "open_signal_receiver", _program, _signal_receiver))
        stack.enter_context(replaced(socket, "gethostname", _program, lambda process: process.name))
        stack.enter_context(_wall_clock())
        stack.enter_context(_seeded_generators(seed))
        yield


@contextmanager
def _seeded_generators(seed: int) -> Iterator[None]:
    """Seed the global generator of ``random``, and every ``Random()`` that a strict process creates without a seed."""
    real_seed = random.Random.seed
    state = random.getstate()

    def seed_from_process(self: random.Random, a: Any = None, version: int = 2) -> None:
        if a is None and (process := strict_process()) is not None:
            a = process.random_bytes(24)
        real_seed(self, a, version)

    random.seed(seed)
    try:
        with assigned(random.Random, "seed", seed_from_process):
            yield
    finally:
        random.setstate(state)


def _time_ns(process: Process) -> int:
    return round(process.environment.wall_clock() * _NANOSECONDS)


@contextmanager
def _wall_clock() -> Iterator[None]:
    """Give strict processes the wall clock of their host inside the block.

    The optional package time-machine replaces the clock inside the interpreter, which also affects ``datetime.now()``
    and an earlier ``from time import time``. Without that package, only ``time.time`` and ``time.time_ns`` change.
    """
    try:
        import time_machine  # noqa: PLC0415 - an extra
    except ImportError:
        pass
    else:
        # While time-machine is active, the interpreter gets every wall time from `traveller.time_ns`, which is replaced
        # below. The traveller starts at the present, so that callers outside of strict processes see the real time.
        now = time.time_ns()
        with time_machine.travel(now / _NANOSECONDS) as traveller:
            real_time_ns = traveller.time_ns
            real_time_ns()  # The traveller's clock only ticks from its first use on.

            def time_ns() -> int:
                process = strict_process()
                return real_time_ns() if process is None else _time_ns(process)

            vars(traveller)["time_ns"] = time_ns
            yield
        return
    with (
        replaced(time, "time", strict_process, lambda process: process.environment.wall_clock()),
        replaced(time, "time_ns", strict_process, _time_ns),
    ):
        yield


@contextmanager
def _signal_receiver(process: Process, *signals: int) -> Iterator[trio.MemoryReceiveChannel[int]]:
    """Replace ``trio.open_signal_receiver``. Only SIGTERM ever arrives, from ``SimulatedCluster.stop``."""
    if not signals:
        raise TypeError("No signals were provided")
    send, receive = trio.open_memory_channel[int](1)
    # A receiver for other signals goes into a list that nothing reads, so it waits forever.
    receivers = process.signal_receivers if signal.SIGTERM in signals else []
    receivers.append(send)
    try:
        yield receive
    finally:
        receivers.remove(send)
