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
from typing import Any

import attrs
import trio

from rpcnet._core.common_signals import Command, Result


class CommandChannel:
    """Carries commands to one task, and the results back."""

    def __init__(self) -> None:
        self._send_channel, self._receive_channel = trio.open_memory_channel[Command[Any]](0)
        self._current: Command[Any] | None = None
        """The command that the task has received, and has not finished yet."""
        self._reply_channels: dict[trio.MemorySendChannel[Result[Any]], None] = {}
        """The channel through which each waiting caller gets its reply. The dict serves as an ordered set."""

    async def request[T](self, command: Command[T]) -> T | None:
        """Send a command and return its result. A checkpoint; a cancelled command may or may not have been processed.

        Raises:
            RuntimeError: the task has ended.
            Exception: the error with which the task replied.
        """
        send_reply, receive_reply = trio.open_memory_channel[Result[T]](math.inf)
        command = attrs.evolve(command, reply=send_reply.send_nowait)
        self._reply_channels[send_reply] = None
        try:
            await self._send_channel.send(command)
            result = await receive_reply.receive()
        except trio.BrokenResourceError, trio.ClosedResourceError, trio.EndOfChannel:
            raise RuntimeError("the node has stopped") from None
        finally:
            del self._reply_channels[send_reply]
            if self._current is command:
                self._current = None  # The caller has given up, so the task must not get this command again.
        if result.error is not None:
            raise result.error
        return result.value

    async def get(self) -> Command[Any]:
        """Return the current command if there is one, and otherwise wait for the next command."""
        if self._current is None:
            self._current = await self._receive_channel.receive()
        return self._current

    def done(self) -> None:
        """Forget the current command. Its effect is recorded, so a restarted task must not process it again."""
        self._current = None

    def close(self) -> None:
        """Accept no more commands, and let all waiting callers fail."""
        self._send_channel.close()
        self._receive_channel.close()
        for send_reply in self._reply_channels:
            send_reply.close()
