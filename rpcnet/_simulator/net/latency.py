"""Distributions of the latency of datagrams, for both simulators and for the methods of ``SimulatedCluster``.

The rules of this file:

* A distribution is a frozen value without randomness of its own. It draws from the generator that the caller passes, so
  the same seed gives the same times.
* All times are one-way latencies in seconds. No latency exceeds an hour, however long the tail of a distribution is.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from random import Random
from typing import Any, Literal

import attrs

from rpcnet._util.checks import check_number, is_between
from rpcnet.errors import ConfigError

_MAX_WEIGHT = 1e300
MAX_LATENCY = 3600.0


@attrs.frozen
class Latency:
    """The one-way latency of datagrams: uniform around the median, or log-normal, which has a long tail."""

    median: float = 0.001
    """The median in seconds."""
    spread: float = 0.2
    """Uniform: the maximum deviation as a fraction of the median. Log-normal: the standard deviation of the logarithm.
    """
    shape: Literal["uniform", "lognormal"] = "uniform"
    """The kind of distribution."""

    @classmethod
    def between(cls, low: float, high: float) -> Latency:
        """Return the uniform distribution between two numbers of seconds.

        Raises:
            ConfigError: the numbers are negative, too large, or in the wrong order.
        """
        if not (is_between(low, 0.0, MAX_LATENCY) and is_between(high, low, MAX_LATENCY)):
            raise ConfigError(
                f"latency between {low!r} and {high!r}: must be numbers, 0 <= low <= high <= {MAX_LATENCY:g}"
            )
        # The median is the middle of the range, and the spread is half of the range divided by the median.
        return cls((low + high) / 2, (high - low) / (high + low) if low < high else 0.0)

    def draw(self, rng: Random) -> float:
        """Return the latency of one datagram."""
        if self.shape == "uniform":
            return self.median * (1.0 + self.spread * (2.0 * rng.random() - 1.0))
        return min(MAX_LATENCY, self.median * math.exp(rng.gauss(0.0, self.spread)))

    @property
    def fixed(self) -> float | None:
        """The latency if it is the same for all datagrams, and otherwise None."""
        return self.median if self.spread == 0.0 else None

    def check(self) -> None:
        """Check the fields. The constructor does not, because a ``Scenario`` has its own limits and messages.

        Raises:
            ConfigError: a field is out of range.
        """
        if self.shape not in ("uniform", "lognormal"):
            raise ConfigError(f"Latency.shape = {self.shape!r}: must be 'uniform' or 'lognormal'")
        max_spread = 1.0 if self.shape == "uniform" else 10.0
        for field, value, limit in (("median", self.median, MAX_LATENCY), ("spread", self.spread, max_spread)):
            check_number(f"Latency.{field}", value, 0.0, limit)


def _as_parts(parts: Sequence[Latency | float]) -> tuple[Latency | float, ...]:
    return _as_tuple("parts", parts)


def _as_weights(weights: Sequence[float]) -> tuple[float, ...]:
    return _as_tuple("weights", weights)


def _as_tuple[T](field: str, values: Sequence[T]) -> tuple[T, ...]:
    if not isinstance(values, Iterable):
        raise ConfigError(f"LatencyMixture.{field} = {values!r}: must be a sequence")
    return tuple(values)


@attrs.frozen
class LatencyMixture:
    """Draws one of several latencies for each datagram: a list of measured values, or a path that is rarely slow."""

    parts: tuple[Latency | float, ...] = attrs.field(converter=_as_parts)
    """The distributions, or constant seconds, to choose from."""
    weights: tuple[float, ...] = attrs.field(default=(), converter=_as_weights)
    """The relative frequency of each part; empty for equal frequencies."""

    def draw(self, rng: Random) -> float:
        """Return the latency of one datagram."""
        part = rng.choices(self.parts, self.weights or None)[0]
        return part.draw(rng) if isinstance(part, Latency) else part

    @property
    def fixed(self) -> float | None:
        """The latency if it is the same for all datagrams, and otherwise None."""
        part = self.parts[0]
        if len(self.parts) > 1:
            return None
        return part.fixed if isinstance(part, Latency) else part

    def check(self) -> None:
        """Check the fields.

        Raises:
            ConfigError: there are no parts, or a part or a weight is out of range.
        """
        if not self.parts:
            raise ConfigError("LatencyMixture.parts = (): must have one at least")
        for part in self.parts:
            as_latency(part, "LatencyMixture.parts", Latency)
        if self.weights and not _are_weights(self.weights, len(self.parts)):
            raise ConfigError(
                f"LatencyMixture.weights = {self.weights!r}: must be one number per part, none negative, one positive"
            )


AnyLatency = Latency | LatencyMixture


def as_latency(value: object, what: str, kinds: Any = AnyLatency) -> AnyLatency:
    """Validate an argument that is a distribution or a constant number of seconds, and return it as a distribution.

    Args:
        value: the argument.
        what: the name of the argument in error messages.
        kinds: the accepted classes of distributions.

    Raises:
        ConfigError: the value is neither a distribution nor a number, or is out of range.
    """
    if isinstance(value, kinds):
        value.check()
        return value  # type: ignore[no-any-return]
    if not is_between(value, 0.0, MAX_LATENCY):
        raise ConfigError(f"{what}: {value!r} must be a latency, or a number of seconds up to {MAX_LATENCY:g}")
    return Latency(float(value), 0.0)


def _are_weights(weights: Sequence[float], count: int) -> bool:
    return len(weights) == count and all(is_between(weight, 0.0, _MAX_WEIGHT) for weight in weights) and any(weights)
