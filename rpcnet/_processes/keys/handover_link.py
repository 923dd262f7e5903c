"""Connects the exclusive and stored values of a worker process with its node, which decides who may have a key.

Both directions use ``Message.HANDOVER``. Its argument begins with the name under which the keys are handed over::

    to the node              [method, key, number]    claim a key
                             [method, key, None]      release a key
                             [method, None, None]     an alarm is due soon
    to the worker process    [method, order]          see ``_core/handover/messages.py``
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Any

import msgspec

from rpcnet._core.handover.messages import Key, Order
from rpcnet._handlers.loaded.loaded_values import LoadedValues
from rpcnet._processes.process_socket import Message, ProcessSocket


def lease_clock() -> float:
    """Return seconds on a clock that all processes of this host share, and that goes on while the host is suspended."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    elif sys.platform == "darwin":  # noqa: RET505 - for mypy
        return time.clock_gettime(time.CLOCK_MONOTONIC)  # The clock of `time.monotonic` stops while a Mac sleeps.
    else:
        return time.monotonic()


def write_order(method: str, order: Order) -> list[object]:
    """Return the argument of the message that carries an order."""
    return [method, msgspec.to_builtins(order, builtin_types=(bytes,))]


class NodeLink:
    """The worker process's side, for all its exclusive and stored values."""

    def __init__(self, sock: ProcessSocket, loaded: LoadedValues) -> None:
        self._loaded = loaded
        for name, lines in loaded.lines.items():
            lines.keeper = _KeeperInNode(sock, name)
            lines.lease_clock = lease_clock

    def take(self, argument: Any) -> None:
        """Follow the order in a message."""
        method, order = argument
        self._loaded.lines[method].take(msgspec.convert(order, Order, builtin_types=(bytes,)))

    def stop(self, then: Callable[[], None]) -> None:
        """Refuse further blocks, and call a function when the saves and commits under way have ended."""

        async def wait() -> None:
            await self._loaded.wait_for_writes()
            then()

        for lines in self._loaded.lines.values():
            lines.stop()
        self._loaded.start_task(wait, "rpcnet last writes")


class _KeeperInNode:
    """Passes the claims of one method of a worker process on to its node."""

    def __init__(self, sock: ProcessSocket, method: str) -> None:
        self._socket = sock
        self._method = method

    def claim(self, key: Key, claim: int) -> None:
        """Ask for a key."""
        self._socket.tell(Message.HANDOVER, (self._method, key, claim))

    def release(self, key: Key) -> None:
        """Give a key back, or withdraw a claim."""
        self._socket.tell(Message.HANDOVER, (self._method, key, None))

    def note_alarm(self) -> None:
        """Tell the node that an alarm is due soon."""
        self._socket.tell(Message.HANDOVER, (self._method, None, None))
