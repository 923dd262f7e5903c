"""Lets a caller whose failures travel inside results, as the executor's do, tell the judge of places about them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from rpcnet._core.balancing.places import Failure
from rpcnet.errors import Internal, StatusError
from rpcnet.events import NodeInfo
from rpcnet.selectors import Selector

from .attempt import Attempt
from .targets import Place, Request


class Verdict:
    """That on one call, whose result counts for nothing until :meth:`give` is called.

    Args:
        earlier: that on an earlier call for the same job. A success then proves that the earlier place is broken.
    """

    def __init__(self, earlier: Verdict | None = None) -> None:
        self._earlier = earlier
        self._failures: Sequence[Failure[Place]] = ()
        self._judge: Callable[[StatusError | None], None] | None = None

    def hold(
        self,
        attempt: Attempt[NodeInfo],
        request: Request,
        judge: Callable[[Attempt[NodeInfo], StatusError | None], None],
    ) -> None:
        """Keep an attempt that has a result, as ``Target.hold_verdict``."""
        if self._earlier is not None:
            request.failures[:0] = self._earlier._failures  # noqa: SLF001 - of this class
        # Its node is compared with all others, including those that the call has avoided.
        attempt.target = attempt.target.changed(where=Selector(), hold_verdict=None)
        self._failures, self._judge = request.failures, partial(judge, attempt)

    def give(self, *, has_failed: bool | None) -> None:
        """Judge the attempt, in the thread of its run; None if it says nothing about its place."""
        judge = self._judge
        self._judge = None
        if judge is not None and has_failed is not None:
            judge(Internal("its result is a failure") if has_failed else None)
