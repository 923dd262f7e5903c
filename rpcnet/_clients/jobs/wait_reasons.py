"""Explains why jobs wait at their caller, for ``statistics()`` and the log. docs/troubleshooting.md has the remedies.

A *job* is a call of a method that declares ``concurrency``. It waits in a *backlog* at its caller until a worker
*offers* it a free slot. When a batch of jobs *stalls*, so that none of them starts, its user needs to know why.

The rules of this file:

* A reason is only worked out when somebody asks. So it costs a job nothing, and no decision depends on it.
* If a worker seems to have a free slot, the reason says why the jobs do not get that slot.
* A batch that stalls although a slot is free is logged. The message is a warning, unless the program's own settings or
  other callers are the cause.
* A reason has to last before it is logged. For example, a worker that has just joined has no connection for a moment.

``waiting.py`` and ``_clients/scatter/farm.py`` detect the stalls, with the times that are defined here.
"""

from __future__ import annotations

import enum
import logging
import math
from collections.abc import Callable, Iterable
from typing import NamedTuple

from rpcnet._core.scheduling.backlog import Backlog, Reach, RemoteSlots
from rpcnet.events import NodeInfo

log = logging.getLogger("rpcnet.client")
STALL = 10.0
"""A batch has stalled if none of its jobs has started for so many seconds."""
LASTING = 5.0
"""The seconds for which a reason must stay the same before it is logged."""
_LOG_INTERVAL = 60.0


class WaitReason(enum.StrEnum):
    """What keeps a job from starting. If several reasons apply, the first in this list is the most informative."""

    NO_WORKER = "no_worker"  # No worker is ready.
    PAUSED = "paused"  # The client avoids a node for a while.
    NO_CONNECTION = "no_connection"  # A node is unreachable, or is still being dialled.
    NO_PROCESS = "no_process"  # A node has no worker process that is ready.
    LOAD_LIMIT = "load_limit"  # The client has reached its own `LoadLimit`.
    LINK = "link"  # Large arguments wait for their upload.
    BACKOFF = "backoff"  # Failed jobs wait before their next attempt.
    RETRY = "retry"  # Failed jobs wait for another node.
    NO_OFFER = "no_offer"  # The slots of a node go to other callers.
    BUSY = "busy"  # All slots are in use. This is normal, and is never logged.
    # With the remaining reasons, `scatter` has not taken the items yet. `_TEXTS` explains each of them.
    MEMORY = "memory"
    TIMEOUT = "timeout"
    WINDOW = "window"


_TEXTS = {
    WaitReason.NO_WORKER: (logging.WARNING, "for a worker, because none is ready"),
    WaitReason.PAUSED: (logging.WARNING, "for {node}, which pauses{pause}"),
    WaitReason.NO_CONNECTION: (logging.WARNING, "for a connection to {node}"),
    WaitReason.NO_PROCESS: (logging.WARNING, "for {node}, which has no worker process that is ready"),
    WaitReason.LOAD_LIMIT: (logging.INFO, "for {node}, because of the client's LoadLimit"),
    WaitReason.LINK: (logging.INFO, "for the link to {node}, or for other callers there"),
    WaitReason.BACKOFF: (logging.INFO, "for their next attempt, because all nodes fail"),
    WaitReason.RETRY: (logging.INFO, "for another node than {node}, because they have failed before"),
    WaitReason.NO_OFFER: (logging.INFO, "for {node}, whose slots other calls have"),
    WaitReason.MEMORY: (logging.WARNING, "in scatter, because its items and results have reached its limit in bytes"),
    WaitReason.TIMEOUT: (logging.INFO, "in scatter, because more calls might not end within their timeout"),
    WaitReason.WINDOW: (logging.INFO, "in scatter, because of its concurrency or of results that are not read"),
}
"""The log level for each reason, and the text that follows "3 jobs of Service.method wait"."""


class Explanation(NamedTuple):
    """A reason, the name of the node concerned, and for ``PAUSED`` the seconds until that node is tried again."""

    reason: WaitReason
    node: str = ""
    seconds: float = 0.0


def explain(
    backlog: Backlog,
    workers: Iterable[tuple[NodeInfo, RemoteSlots | Reach]],
    pause_of: Callable[[NodeInfo], float | None],
    *,
    has_failed: bool,
) -> Explanation:
    """Return why the calls of a backlog wait.

    Args:
        backlog: the waiting calls.
        workers: all workers of the method, each with its slots, or with the reason why it cannot be asked for slots.
        pause_of: returns the seconds for which the client still avoids a node; None if it does not avoid the node.
        has_failed: whether the calls are retries.
    """
    usable = {node.id for node in backlog.workers.usable()}  # the workers that these calls may ask for a slot

    def explain_worker(node: NodeInfo, slots: RemoteSlots | Reach) -> Explanation:
        """Return why the calls do not go to one worker."""
        if isinstance(slots, RemoteSlots) and slots.in_flight >= slots.slots:
            return Explanation(WaitReason.BUSY if slots.slots else WaitReason.NO_PROCESS, node.name)

        # The worker is not known to be full. Does the client lack a connection, or avoid the worker?
        is_usable = node.id in usable
        pause = None if is_usable else pause_of(node)
        is_paused_until_it_answers = pause == math.inf
        # A dial only explains the wait if the calls could use the worker once it is connected.
        is_usable_once_connected = is_usable or is_paused_until_it_answers
        if slots is Reach.UNREACHABLE or (slots is Reach.DIALLING and is_usable_once_connected):
            return Explanation(WaitReason.NO_CONNECTION, node.name)
        if pause is not None:
            return Explanation(WaitReason.PAUSED, node.name, pause)
        if not is_usable:
            # The worker is excluded only for these calls. That is logged for retries; `BUSY` is never logged.
            return Explanation(WaitReason.RETRY if has_failed else WaitReason.BUSY, node.name)

        # The calls may use this worker, so a limit holds them back.
        if backlog.workers.is_at_limit(node):
            return Explanation(WaitReason.LOAD_LIMIT, node.name)
        if isinstance(slots, Reach):  # UNLIMITED or UNANNOUNCED: it offers no slots, and has its share of the calls
            return Explanation(WaitReason.BUSY, node.name)
        # The worker has offered no slot. If the waiting arguments are large, their upload is the likely cause.
        return Explanation(WaitReason.LINK if backlog.large_bodies() else WaitReason.NO_OFFER, node.name)

    ranks = list(WaitReason)
    explanations = [explain_worker(node, slots) for node, slots in workers]
    return min(explanations, key=lambda why: ranks.index(why.reason), default=Explanation(WaitReason.NO_WORKER))


def report_stall(count: int, method: str, why: Explanation) -> float:
    """Log why ``count`` jobs wait although a slot is free. Return the seconds until that may be logged again."""
    level, text = _TEXTS[why.reason]
    jobs = f"1 job of {method} waits" if count == 1 else f"{count} jobs of {method} wait"
    fields = {"method": method, "reason": why.reason.value} | ({"peer": why.node} if why.node else {})
    pause = "" if why.seconds == math.inf else f" for {why.seconds:.0f} s"
    log.log(level, "%s %s (%s)", jobs, text.format(node=why.node, pause=pause), why.reason.value, extra=fields)
    return _LOG_INTERVAL
