"""What the test tells the callers, the middleware and the handlers to do with a group of calls.

Every value of a call is made from a number that names the call. For the third call of group 17:

| 17020 | 17021, 17022 | 17025, 17026 | 17029 |
| the argument | the requests | the results | the field of the declared error |
"""

import dataclasses

from .ledger import shared
from .values import VALUES

ITEMS = 2
"""The length of every stream."""
METADATA = "x-group"
TOKEN = "x-token"
"""The metadata key that nested calls pass on, if the node has that setting."""


@dataclasses.dataclass(frozen=True)
class Shape:
    streams_requests: bool
    streams_results: bool


SHAPES = {
    "unary": Shape(streams_requests=False, streams_results=False),
    "download": Shape(streams_requests=False, streams_results=True),
    "upload": Shape(streams_requests=True, streams_results=False),
    "chat": Shape(streams_requests=True, streams_results=True),
}


@dataclasses.dataclass(frozen=True)
class Plan:
    group: int
    count: int
    """How many calls start at once."""
    service: str
    method: str
    """The name of a shape, or "probe": a cheap and idempotent unary method, which is never batched."""
    value_name: str
    client_middleware: str = "none"
    server_middleware: str = "none"
    timeout: float | None = None
    raises: str | None = None
    """What the handler raises, after one item if it has a stream: "declared", "other", "exit" or "nested"."""
    returns_junk: bool = False
    """Whether its results cannot be encoded."""
    stops_at: int | None = None
    """After how many items the call stops, until the test releases it. If there are requests, their sender stops."""
    is_stubborn: bool = False
    """Whether it is always the handler that stops, and it disregards a cancellation."""
    interrupted_by: str | None = None
    """Who ends the call when the test says so: the "caller", or the middleware of the "client" or the "server"."""
    has_trap: bool = False
    """Whether an argument cannot be decoded."""
    breaks_requests: bool = False
    """Whether the stream of requests fails after one item."""

    @property
    def value(self):
        return VALUES[self.value_name]

    @property
    def shape(self):
        return SHAPES["unary" if self.method == "probe" else self.method]

    @property
    def full_name(self):
        return f"{self.service}.{self.method}"

    @property
    def calls(self):
        return [self.group * 1000 + 10 * index for index in range(self.count)]

    @property
    def metadata(self):
        return {METADATA: str(self.group), TOKEN: f"of {self.group}"}

    @property
    def sender_stops(self):
        return self.stops_at is not None and self.shape.streams_requests and not self.is_stubborn

    def requests(self, call):
        return [call + 1 + index for index in range(ITEMS)]

    def results(self, call):
        return [call + 5 + index for index in range(ITEMS if self.shape.streams_results else 1)]

    def field(self, call):
        return call + 9

    def is_released(self):
        return bool(shared().find("release", self.group))

    def is_interrupted(self):
        return bool(shared().find("interrupt", self.group))


def plan_of(group):
    """Return the plan of a group; None if there is none."""
    return next((Plan(**entry.plan) for entry in shared().find("plan", group)), None)
