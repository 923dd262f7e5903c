"""How the soak test evaluates its samples, and that its own records do not grow.

Covers ``benchmarks/harness/windows.py`` and ``tests/realnet/_work.py``, whose programs run by hand and in ``make
test-net``.
"""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "benchmarks"))

from harness.windows import KINDS, Sample, TooFewSamplesError, table, windows

# isort: split
from _work import Times  # importing ``harness`` has added its folder to the path

pytestmark = pytest.mark.medium

ALLOWED = {"memory": 3.0, "descriptors": 0}


def held(memory: int = 30, descriptors: int = 13) -> Sample:
    """Return a sample; memory in MiB."""
    return Sample(blocks=300_000, memory=memory << 20, tasks=20, handlers=3, descriptors=descriptors)


def test_memory_used_during_warm_up_is_ignored() -> None:
    samples = [held(memory) for memory in (10, 20, 30, 30, 31, 31, 32, 32)]
    assert [[each.memory >> 20 for each in part] for part in windows(samples, 3)] == [[30, 30], [31, 31], [32, 32]]
    assert table({"n1": samples}, 3, ALLOWED)[1]


def test_every_window_has_samples_however_few_there_are() -> None:
    for count in range(7, 40):
        parts = windows([held() for _ in range(count)], 6)
        assert [len(part) for part in parts] == [count // 7] * 6


def test_fewer_samples_than_windows_are_rejected() -> None:
    with pytest.raises(TooFewSamplesError, match="6 samples are too few for 6 windows and a warm-up"):
        table({"n1": [held() for _ in range(6)]}, 6, ALLOWED)


@pytest.mark.parametrize("last", [held(memory=34), held(descriptors=14)], ids=["memory", "descriptors"])
def test_a_process_whose_memory_grows_too_much_is_reported(last: Sample) -> None:
    shown, is_well = table({"n1": [held()] * 4, "n2": [held(), held(), held(), last]}, 3, ALLOWED)
    assert not is_well
    [told] = [line for line in shown.splitlines() if "GREW" in line]
    assert told.startswith("n2")


def test_growth_in_the_number_of_handler_tasks_is_accepted() -> None:
    assert KINDS == ("blocks", "memory", "tasks", "handlers", "descriptors")
    many = Sample(blocks=300_000, memory=30 << 20, tasks=20, handlers=64, descriptors=13)
    assert table({"n1": [held(), held(), many]}, 2, ALLOWED)[1]


def test_the_memory_for_call_times_does_not_grow_with_their_number() -> None:
    times = Times()
    sizes = []
    for _ in range(3):
        for number in range(10_000):
            times.add(0.001 + number % 1000 / 1000)
        sizes.append(len(times._counts))
    assert sizes == [sizes[0]] * 3
    assert sizes[0] < 1000
    found = times.quantiles()
    assert found["p50"] == pytest.approx(0.501, rel=0.01)
    assert found["p99"] == pytest.approx(0.991, rel=0.01)
    assert found["max"] == 1.0
    assert Times().quantiles() == {}
