"""Counts the waiting calls that would appear in no metric, so that an autoscaler sees each waiting call exactly once.

Calls wait at their caller until a worker has a free slot. The caller normally reports their number to one worker,
whose metrics then include them. But if a service has no worker at all, there is nobody to report to, and that is when
an autoscaler most needs to know.

A waiting call is counted in the first of these places that is available:

1. The metrics of a worker, to which the caller reports.
2. The caller's own metrics. They exist for the default client of a node or of a worker process, and for a gateway that
   is being scraped.
3. The :class:`UnseenDemand` of a node. The calls there are called *unseen*. They include the items that a ``scatter``
   has yet to send.

A node counts the unseen calls of its own clients, and those of its *followers*. A follower is a client that is not a
member of the cluster: it gets its view of the cluster from one node, and reports its unseen calls to that node. A
report expires unless it is repeated, so a follower that has died, or has moved to another node, soon stops counting.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Protocol

from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.errors import InvalidArgument, ResourceExhausted

REPORT_INTERVAL = 1.0
"""The seconds between two reports of a follower."""
MAX_SERVICES = 100
"""The largest number of services in one report, and in the sum of all reports."""
_LIFETIME = 5 * REPORT_INTERVAL
"""The seconds after which a report expires."""
_MAX_CALLERS = 4096
_MAX_NAME_LENGTH = 128


class Source(Protocol):
    """The queue of a client, in which calls wait."""

    def unseen_calls(self) -> Mapping[str, int]:
        """Return the number of unseen calls by service.

        A service has an entry, maybe 0, while any of its calls waits.
        """


class UnseenDemand:
    """The unseen calls of all clients that share a port, and of the followers of that port's node."""

    def __init__(self) -> None:
        self.sources: weakref.WeakSet[Source] = weakref.WeakSet()
        self.on_wait: Callable[[], None] = lambda: None
        """A source calls this when a call begins to wait."""
        self._reports: dict[str, tuple[float, Mapping[str, int]]] = {}
        """By follower: when its report expires, and its calls by service. The oldest report comes first."""
        self._known = BoundedDict[str, int](MAX_SERVICES)
        """The services that have appeared in the metrics, each with a count of 0."""

    @property
    def has_waiting_calls(self) -> bool:
        """Whether any call waits at a source, seen or not."""
        return any(source.unseen_calls() for source in self.sources)

    def take_report(self, caller: str, waiting: Mapping[str, int], now: float) -> None:
        """Replace the report of a follower, or raise a status if it exceeds a limit."""
        if len(waiting) > MAX_SERVICES or not all(
            len(name) <= _MAX_NAME_LENGTH and name.isprintable() and 0 < count < 1 << 63
            for name, count in waiting.items()
        ):
            raise InvalidArgument(f"waiting: must have the names of at most {MAX_SERVICES} services, and their calls")
        self._reports.pop(caller, None)  # The new report must go to the end: `_expire` relies on the order.
        self._expire(now)
        if len(self._reports) >= _MAX_CALLERS:
            raise ResourceExhausted(f"{_MAX_CALLERS} callers report their waiting calls here already")
        self._reports[caller] = now + _LIFETIME, waiting

    def total(self, now: float) -> dict[str, int]:
        """Return the number of unseen calls by service, for the ``MAX_SERVICES`` services that have the most."""
        self._expire(now)
        counts = Counter[str]()
        for source in self.sources:
            counts.update(source.unseen_calls())
        for _, reported in self._reports.values():
            counts.update(reported)
        largest_first = sorted((+counts).items(), key=lambda item: (-item[1], item[0]))  # the plus drops counts of 0
        return dict(largest_first[:MAX_SERVICES])

    def for_metrics(self, now: float) -> dict[str, int]:
        """Return :meth:`total`, with a 0 for each service that had unseen calls earlier.

        Without the zeros, an average over time would be too high, because it ignores missing samples.
        """
        total = self.total(now)
        for service in total:
            self._known[service] = 0
        return {**self._known, **total}

    def _expire(self, now: float) -> None:
        """Drop the reports that have expired."""
        while self._reports:
            oldest = next(iter(self._reports))
            expires_at, _ = self._reports[oldest]
            if expires_at > now:
                return
            del self._reports[oldest]
