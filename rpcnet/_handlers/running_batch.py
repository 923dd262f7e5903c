"""What loaded values need from a running batch. Only a service with ``@batched`` imports ``batcher.py`` itself."""

from __future__ import annotations

from collections.abc import Hashable
from contextlib import AbstractAsyncContextManager, nullcontext


class RunningBatch:
    """The base class of the object that stands in for a call while the handler of a batch runs."""

    __slots__ = ()

    def stepping_aside(self) -> AbstractAsyncContextManager[None]:
        """Return a context manager inside which other batches may run."""
        raise NotImplementedError

    def note_load_error(self, arguments: Hashable, error: BaseException) -> None:
        """Note whether the error of a ``@loaded`` method concerns all calls of the batch."""
        raise NotImplementedError


def while_batch_is_blocked(call: object) -> AbstractAsyncContextManager[None]:
    """Return a context manager inside which ``call`` steps aside if it is a batch. Otherwise it does nothing."""
    return call.stepping_aside() if isinstance(call, RunningBatch) else nullcontext()


def noted_for_batch(call: object, arguments: Hashable, error: BaseException) -> BaseException:
    """Return the error of a ``@loaded`` method. If ``call`` is a batch, first tell the batch about it."""
    if isinstance(call, RunningBatch):
        call.note_load_error(arguments, error)
    return error
