"""The performance budgets of rpcnet, as ratios to its peers within one session.

A budget is what repeated rounds measure on two cores, with some room for noise. So a missed budget points to a
regression. ``make bench`` reports whether each budget is met, but never fails because of one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import attrs

from harness.measure import Load
from harness.workloads import ETHERNET, NATIVE, RUST

__all__ = ["BUDGETS", "Budget", "Loads", "verdicts"]

Loads = Mapping[tuple[str, str], Load]
"""The medians, by workload and peer."""


@attrs.frozen
class Budget:
    """The required value of one figure."""

    what: str
    """The description of the figure."""
    figure: Callable[[Loads], float | None]
    """Returns the figure. None or a KeyError means that it was not measured."""
    required: float
    """The lowest value that meets the budget, or the highest if ``is_ceiling``."""
    unit: str = "x"
    is_ceiling: bool = False
    """Whether lower values are better."""

    def judge(self, loads: Loads) -> str | None:
        """Return one line, or None if it was not measured."""
        try:
            found = self.figure(loads)
        except KeyError:
            return None
        if found is None:
            return None
        if self.is_ceiling:
            sign = "<="
            is_met = found <= self.required
        else:
            sign = ">="
            is_met = found >= self.required
        verdict = "reached" if is_met else "MISSED"
        return f"{self.what:<62}{self._number(found):>12}   required {sign} {self._number(self.required)} {verdict}"

    def _number(self, value: float) -> str:
        return f"{value:,.0f} {self.unit}" if abs(value) >= 1000 else f"{value:.3g} {self.unit}"


def _rate_ratio(workload: str, peer: str, of: str = "rpcnet") -> Callable[[Loads], float | None]:
    return lambda loads: loads[workload, of].rate / loads[workload, peer].rate


def _p50_ratio(workload: str, peer: str, of: str = "rpcnet") -> Callable[[Loads], float | None]:
    def figure(loads: Loads) -> float | None:
        ours, theirs = loads[workload, of].p50, loads[workload, peer].p50
        return ours / theirs if ours and theirs else None

    return figure


def _p50_added(workload: str) -> Callable[[Loads], float | None]:
    def figure(loads: Loads) -> float | None:
        through, direct = loads[workload, "rpcnet"].p50, loads[workload, "rpcnet pinned"].p50
        return (through - direct) * 1e6 if through and direct else None

    return figure


def _kilobytes_each(workload: str, side: str) -> Callable[[Loads], float | None]:
    def figure(loads: Loads) -> float | None:
        load = loads[workload, NATIVE]
        growth: int = getattr(load, side).rss_growth
        return growth / load.count / 1000

    return figure


def _idle_share(loads: Loads) -> float | None:
    load = loads["one idle node of 50", "rpcnet node"]
    return load.client.cpu_seconds / load.seconds * 100


def _choice(loads: Loads) -> float | None:
    p50 = loads["choice among 1000 workers", "rpcnet node"].p50
    return p50 * 1e6 if p50 else None


_ONE, _SIXTY_FOUR, _MANY = (f"unary 64 B, {number} in flight" for number in (1, 64, 512))
_ETHERNET_ONE = f"{ETHERNET}, {_ONE}"


def _on_ethernet(workload: str, required: float) -> Budget:
    name = f"{ETHERNET}, {workload}"
    return Budget(f"{name}, native against grpc.aio", _rate_ratio(name, "grpc.aio", NATIVE), required)


BUDGETS = (
    _on_ethernet("unary 1 MiB, 4 in flight", 0.8),
    _on_ethernet("unary 4 KiB, 64 in flight", 7.1),
    _on_ethernet("server streaming of 64 KiB", 1.1),
    _on_ethernet("connection, full", 1.5),
    Budget(
        f"{_ETHERNET_ONE}, p50, native against grpc.aio",
        _p50_ratio(_ETHERNET_ONE, "grpc.aio", NATIVE),
        0.55,
        is_ceiling=True,
    ),
    *(
        Budget(f"{name}, native against the {RUST}", _rate_ratio(name, RUST, NATIVE), required)
        for name, required in ((_ONE, 0.55), (_SIXTY_FOUR, 0.45), (_MANY, 0.45))
    ),
    Budget("1 in flight, p50 against grpc.aio", _p50_ratio(_ONE, "grpc.aio"), 1.2, is_ceiling=True),
    Budget("64 in flight against grpc.aio", _rate_ratio(_SIXTY_FOUR, "grpc.aio"), 4.5),
    Budget("512 in flight against grpc.aio", _rate_ratio(_MANY, "grpc.aio"), 5),
    Budget("through ClusterClient against pinned, 64 in flight", _rate_ratio(_SIXTY_FOUR, "rpcnet pinned"), 0.85),
    Budget("through ClusterClient against pinned, 512 in flight", _rate_ratio(_MANY, "rpcnet pinned"), 0.75),
    Budget("through ClusterClient, added to p50 of 1 in flight", _p50_added(_ONE), 100, "us", is_ceiling=True),
    Budget("1 MiB echo against grpc.aio", _rate_ratio("unary 1 MiB, 4 in flight", "grpc.aio"), 0.4),
    Budget("server streaming of 64 B against grpc.aio", _rate_ratio("server streaming of 64 B", "grpc.aio"), 8),
    *(
        Budget(
            f"memory of an idle connection, native, {side}",
            _kilobytes_each("idle connections", side),
            60,
            "KB",
            is_ceiling=True,
        )
        for side in ("client", "server")
    ),
    Budget("one idle node of 50, share of a core", _idle_share, 1, "%", is_ceiling=True),
    Budget("choice among 1000 workers", _choice, 10, "us", is_ceiling=True),
)


def verdicts(loads: Loads) -> list[str]:
    """Return a line for every budget that was measured."""
    return [line for budget in BUDGETS if (line := budget.judge(loads)) is not None]
