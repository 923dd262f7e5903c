"""Lets a caller report that a call has failed although it has returned a result.

A client avoids nodes that keep failing calls (``job_places.py``), and normally counts every result as a success. But
rpcnet's executor, which runs the application's functions on workers, returns their exceptions inside ordinary results.
So it postpones the *verdict*, which says whether the call counts for or against its node:

1. The executor sets ``Target.hold_verdict`` of the call to :meth:`Verdict.hold`.
2. When the result arrives, the client calls that function, instead of judging the node.
3. The executor reads the result, and calls :meth:`Verdict.give`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from rpcnet._clients.attempt import Attempt
from rpcnet._clients.targets import Place, Request
from rpcnet._core.balancing.places import Failure
from rpcnet.errors import Internal, StatusError
from rpcnet.events import NodeInfo
from rpcnet.selectors import Selector


class Verdict:
    """The verdict on one call. The call's result counts neither for nor against its node until :meth:`give` is called.

    Args:
        earlier: the verdict on an earlier call that ran the same work. If that call has failed and this call succeeds,
            the earlier node is proved to be broken.
    """

    def __init__(self, earlier: Verdict | None = None) -> None:
        self._earlier = earlier
        self._failures: Sequence[Failure[Place]] = ()
        """The nodes on which this work has failed so far."""
        self._judge: Callable[[StatusError | None], None] | None = None
        """Takes the error, or None for a success, and counts it for the node. It is only set while a verdict is due."""

    def hold(
        self,
        attempt: Attempt[NodeInfo],
        request: Request,
        judge: Callable[[Attempt[NodeInfo], StatusError | None], None],
    ) -> None:
        """Keep an attempt that has returned a result, and the function that judges it. This is ``hold_verdict``."""
        if self._earlier is not None:
            # Put the failures of the earlier call in front, as if they were earlier attempts of this call.
            request.failures[:0] = self._earlier._failures  # noqa: SLF001 - of this class
        # Drop the selector, so that the node is compared with all workers, including those that the call has avoided.
        attempt.target = attempt.target.changed(where=Selector(), hold_verdict=None)
        self._failures = request.failures
        self._judge = partial(judge, attempt)

    def give(self, *, has_failed: bool | None) -> None:
        """Judge the attempt. This must run in the thread of the client's Trio run.

        ``has_failed`` is None if the result says nothing about the health of its node.
        """
        judge = self._judge
        self._judge = None
        if judge is not None and has_failed is not None:
            judge(Internal("its result is a failure") if has_failed else None)
