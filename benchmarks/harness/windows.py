"""Divides the samples of a long run into windows, to find out whether a process leaks.

The rules of this file:

* The samples of the warm-up, which is one window long, are ignored.
* A window is represented by its median, because single samples vary widely.
* All windows have the same number of samples, so none is empty, even if a busy machine takes few samples.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence

import attrs

__all__ = ["KINDS", "Sample", "TooFewSamplesError", "table", "windows"]

_MEBIBYTE = 1 << 20


class TooFewSamplesError(ValueError):
    """There are fewer samples than windows."""


@attrs.frozen(kw_only=True)
class Sample:
    """The resources of one process at one moment."""

    blocks: int
    """The interpreter's allocated blocks."""
    memory: int
    """Private memory in bytes."""
    tasks: int
    """Excluding those that run handlers, of which up to 64 wait for calls."""
    handlers: int
    descriptors: int


KINDS = tuple(field.name for field in attrs.fields(Sample))
"""The sampled resources, in the order of the table."""


def windows(samples: Sequence[Sample], count: int) -> list[Sequence[Sample]]:
    """Return the samples after the warm-up, divided into windows.

    Raises:
        TooFewSamplesError: there are too few for the windows and the warm-up.
    """
    length = len(samples) // (count + 1)
    if not length:
        raise TooFewSamplesError(f"{len(samples)} samples are too few for {count} windows and a warm-up")
    first = len(samples) - count * length
    return [samples[at : at + length] for at in range(first, len(samples), length)]


def table(samples: Mapping[str, Sequence[Sample]], count: int, allowed: Mapping[str, float]) -> tuple[str, bool]:
    """Return a table of the windows' medians, and whether all processes stayed within the allowed growth.

    Args:
        samples: those of each process.
        count: how many windows.
        allowed: by how much the last window may be above the first, by kind (memory in MiB). Other kinds are unlimited.

    Raises:
        TooFewSamplesError: a process has fewer samples than windows.
    """
    lines, is_well = [f"{'process':12s} {'what':12s} " + " ".join(f"{n + 1:>9d}" for n in range(count))], True
    for name, taken in samples.items():
        parts = windows(taken, count)
        for kind in KINDS:
            scale = _MEBIBYTE if kind == "memory" else 1
            medians = [statistics.median(getattr(each, kind) for each in part) / scale for part in parts]
            is_right = medians[-1] - medians[0] <= allowed.get(kind, float("inf"))
            is_well = is_well and is_right
            shown = " ".join(f"{each:9.1f}" for each in medians)
            lines.append(f"{name:12s} {kind:12s} {shown}" + ("" if is_right else "   GREW"))
    return "\n".join(lines), is_well
