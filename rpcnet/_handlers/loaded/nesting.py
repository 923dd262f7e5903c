"""Refuses a block inside another block, if each of them writes its value by itself.

Otherwise one half of a transfer could be written without the other half. This concerns the blocks of stored values,
and of exclusive values with ``save=``.

Only the task or the thread that has entered a block counts as inside it. Its child tasks do not, because they may
outlive the block.
"""

from __future__ import annotations

from typing import Any, Protocol

from rpcnet._services.loaded import error_of_nesting
from rpcnet._util.context import served_call

from .lines import Owner

Position = tuple[object, object]
"""A task or a thread, and the call that it serves. One task or thread may serve several calls in turn."""


class WritingBlock(Protocol):
    """A block that writes its values at its end."""

    is_alarm: bool

    def label(self) -> str:
        """Return how messages name the values."""


def enclosing_block(owner: Owner, runner: object) -> Any:
    """Return the writing block that a task or a thread is inside; None if there is none."""
    return owner.writing_blocks.get((runner, served_call.get()))


def note_entered(owner: Owner, runner: object, block: WritingBlock) -> Position:
    """Record that a task or a thread enters a block. Remove the result from ``owner.writing_blocks`` at its end.

    Raises:
        RuntimeError: the task or the thread is inside a writing block already.
    """
    position = (runner, served_call.get())
    outer = owner.writing_blocks.setdefault(position, block)
    if outer is not block and outer.is_alarm:
        raise RuntimeError(
            f"the block of {block.label()} is inside the alarm of {outer.label()}, which is a block too. Change "
            "another key with a call, as in rpcnet.current_node().stub(Service).method(key, id), whose receiver "
            "remembers the id"
        )
    if outer is not block:
        raise error_of_nesting(block.label(), outer.label())
    return position
