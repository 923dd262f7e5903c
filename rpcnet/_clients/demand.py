"""Calls that no worker counts, above all those that wait for one to appear. An autoscaler must see each once.

The rules of this file:

* A caller reports its backlog to a worker if it can. The rest is in its own metrics if it has some: as the default
  client of a node or of a worker process, or as a gateway that is being scraped.
* All other calls are :class:`UnseenDemand`, and so is the rest of a ``scatter``. A node counts its own, and a client
  that is not a member reports them to the node that it follows.
* A report expires unless it is repeated, so a caller that has died, or follows another node, soon counts no more.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Protocol

from rpcnet._util.bounded_dict import BoundedDict
from rpcnet.errors import InvalidArgument, ResourceExhausted

REPORT_INTERVAL = 1.0
MAX_SERVICES = 100
"""In one report, and in the sum of all."""
_LIFETIME = 5 * REPORT_INTERVAL
_MAX_CALLERS = 4096
_MAX_NAME_LENGTH = 128


class Source(Protocol):
    """Has waiting calls."""

    def unseen_calls(self) -> Mapping[str, int]:
        """Return by service those that nothing else counts; a service has an entry while any of its calls waits."""


class UnseenDemand:
    """The waiting calls of the clients that share a port, and of those that follow its node."""

    def __init__(self) -> None:
        self.sources: weakref.WeakSet[Source] = weakref.WeakSet()
        self.on_wait: Callable[[], None] = lambda: None
        """A source calls this when a call begins to wait."""
        self._reports: dict[str, tuple[float, Mapping[str, int]]] = {}
        """The expiry and the calls of each caller, the oldest first."""
        self._known = BoundedDict[str, int](MAX_SERVICES)

    @property
    def has_waiting_calls(self) -> bool:
        """Whether any call waits at a source, seen or not."""
        return any(each.unseen_calls() for each in self.sources)

    def take_report(self, caller: str, waiting: Mapping[str, int], now: float) -> None:
        """Replace the report of a follower, or raise a status if it exceeds a limit."""
        if len(waiting) > MAX_SERVICES or not all(
            len(name) <= _MAX_NAME_LENGTH and name.isprintable() and 0 < count < 1 << 63
            for name, count in waiting.items()
        ):
            raise InvalidArgument(f"waiting: must have the names of at most {MAX_SERVICES} services, and their calls")
        self._reports.pop(caller, None)
        self._expire(now)
        if len(self._reports) >= _MAX_CALLERS:
            raise ResourceExhausted(f"{_MAX_CALLERS} callers report their waiting calls here already")
        self._reports[caller] = now + _LIFETIME, waiting

    def total(self, now: float) -> dict[str, int]:
        """Return the calls of the services that have the most."""
        self._expire(now)
        found = Counter[str]()
        for part in (*(each.unseen_calls() for each in self.sources), *(each for _, each in self._reports.values())):
            found.update(part)
        return dict(sorted((+found).items(), key=lambda item: (-item[1], item[0]))[:MAX_SERVICES])

    def for_metrics(self, now: float) -> dict[str, int]:
        """Return the total, with 0 for earlier services: an average over time ignores the samples that are missing."""
        total = self.total(now)
        for service in total:
            self._known[service] = 0
        return {**self._known, **total}

    def _expire(self, now: float) -> None:
        while self._reports and self._reports[oldest := next(iter(self._reports))][0] <= now:
            del self._reports[oldest]
