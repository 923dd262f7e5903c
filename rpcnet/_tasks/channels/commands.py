"""Commands: requests of the application to the membership task, such as "publish this event" or "leave the cluster".

Unlike an ordinary event, a command must never be merged or dropped, and its sender needs exactly one reply. The sender
calls :meth:`CommandChannel.request`. The task calls ``get``, processes the command, calls ``done``, and replies.

The rules of this file:

* A command travels over a memory channel without a buffer. So callers wait while the task is busy, and their commands
  are processed in the order in which they arrived.
* The task works on one command at a time: the *current* command. If the task fails before it has called ``done``, the
  restarted task gets the same command again. If the caller gives up before that, the command has no effect.
* When the task has ended for good, every caller gets an error.
"""

from __future__ import annotations

import math
from typing import Any, TypeVar

import attrs
import trio

from rpcnet._core.common_signals import Command, Result

T = TypeVar("T")


class CommandChannel:
    """Carries commands to one task, and the results back."""

    def __init__(self) -> None:
        self._put, self._get = trio.open_memory_channel[Command[Any]](0)
        self._current: Command[Any] | None = None
        self._results: dict[trio.MemorySendChannel[Result[Any]], None] = {}

    async def request(self, command: Command[T]) -> T | None:
        """Send a command and return its result. A checkpoint; a cancelled command may or may not have been processed.

        Raises:
            RuntimeError: the task has ended.
            Exception: the error with which the task replied.
        """
        put, get = trio.open_memory_channel[Result[T]](math.inf)
        command = attrs.evolve(command, reply=put.send_nowait)
        self._results[put] = None
        try:
            await self._put.send(command)
            result = await get.receive()
        except (trio.BrokenResourceError, trio.ClosedResourceError, trio.EndOfChannel):
            raise RuntimeError("the node has stopped") from None
        finally:
            del self._results[put]
            if self._current is command:
                self._current = None  # The caller has given up, so the task must not get this command again.
        if result.error is not None:
            raise result.error
        return result.value

    async def get(self) -> Command[Any]:
        """Return the current command if there is one, and otherwise wait for the next command."""
        if self._current is None:
            self._current = await self._get.receive()
        return self._current

    def done(self) -> None:
        """Forget the current command. Its effect is recorded, so a restarted task must not process it again."""
        self._current = None

    def close(self) -> None:
        """Accept no more commands, and let all waiting callers fail."""
        self._put.close()
        self._get.close()
        for put in self._results:
            put.close()
