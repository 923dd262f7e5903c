"""The fields of those entries of a trace that reports and pictures must understand.

An entry's description is English, for people. Code reads these fields instead, so a description can be reworded freely.
A file stores the fields of an entry under the key ``fields``, with the tag of their class under ``type``.
"""

from __future__ import annotations

from collections.abc import Collection
from itertools import product
from typing import Literal, TypeAlias

import msgspec

Link: TypeAlias = tuple[str, str]
"""The names of a source and a destination."""
ALL = "all"
"""Stands for every host in a :class:`LinkChange`."""

HostAction: TypeAlias = Literal["start", "crash", "exit", "leave", "pause", "resume"]
StepAction: TypeAlias = Literal[
    "finds", "calls", "gets", "fails", "serves", "runs", "raises", "returns", "answers", "cancels"
]


class HostChange(msgspec.Struct, frozen=True, tag="host"):
    """A fault that starts, ends, pauses or resumes the process of a host."""

    action: HostAction
    """A kill is a ``"crash"`` too. With ``"exit"``, the program has returned. With ``"leave"``, the node shuts down."""


class LinkChange(msgspec.Struct, frozen=True, omit_defaults=True, tag="links"):
    """A fault of the links between two groups of hosts."""

    operation: str
    """For example ``"partition"``, ``"repair"`` or ``"loss"``."""
    sources: tuple[str, ...] = (ALL,)
    destinations: tuple[str, ...] = (ALL,)
    is_one_way: bool = False
    value: str = ""
    """The new value of a setting such as the loss; empty for other operations."""

    @property
    def named_hosts(self) -> set[str]:
        return {*self.sources, *self.destinations} - {ALL}

    @property
    def sole_link(self) -> Link | None:
        """The link, if the change names one source and one destination, and only affects that direction."""
        if self.is_one_way and len(self.sources) == len(self.destinations) == 1:
            return self.sources[0], self.destinations[0]
        return None

    def links(self, all_hosts: Collection[str]) -> set[Link]:
        """Return the links that the change affects."""
        sources = all_hosts if ALL in self.sources else self.sources
        destinations = all_hosts if ALL in self.destinations else self.destinations
        links = set(product(sources, destinations))
        if not self.is_one_way:
            links.update(product(destinations, sources))
        return {(source, destination) for source, destination in links if source != destination}


class CallStep(msgspec.Struct, frozen=True, omit_defaults=True, tag="call"):
    """One step of a call, at its caller or at its server.

    The caller "calls", or "finds" no worker, and then "gets" an answer or "fails". The server "serves", and then
    "returns" a result, "answers" with an error, or "cancels" the handler. A periodic method "runs" instead of being
    served, and "raises" reports an undeclared exception.
    """

    action: StepAction
    method: str = ""
    arguments: str = ""
    """The arguments, shortened. Only the steps that can begin a call have these two fields."""
    peer: str = ""
    """The node that the caller has chosen, or has named."""
    outcome: str = ""
    """The result or the error, shortened."""


Fields: TypeAlias = HostChange | LinkChange | CallStep
