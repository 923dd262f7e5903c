"""Runs that are repeated to check determinism: the first difference is reported."""

from __future__ import annotations

import os
import random
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import trio
from _world import World, stub

from rpcnet.testing import NotDeterministic, SimulatedCluster, Trace, TraceEntry, first_difference, run

HERE = Path(__file__).parent


async def honest(cluster: SimulatedCluster) -> None:
    nodes = await cluster.start(3)
    await cluster.converged()
    cluster.set_loss(nodes[0], nodes[1], 0.3)
    await trio.sleep(3)
    await cluster.crash(nodes[1])
    await trio.sleep(1)


async def throws_dice(cluster: SimulatedCluster) -> None:
    nodes = await cluster.start(2)
    await trio.sleep(random.SystemRandom().random())
    await cluster.crash(nodes[0])


async def looks_at_the_clock(cluster: SimulatedCluster) -> None:
    await cluster.start(2)
    await trio.sleep(time.time_ns() % 1_000_003 / 1e6)
    await cluster.start(1)


async def iterates_over_a_set(cluster: SimulatedCluster) -> None:
    for name in {f"host{number}" for number in range(30)}:
        cluster.set_name(name, ["10.0.0.1"])


@pytest.mark.slow
def test_a_deterministic_scenario_passes_and_does_not_notice_the_check() -> None:
    checked = run(honest, seed=3, check_determinism=True)
    assert checked == run(honest, seed=3)
    assert not [entry for entry in checked if entry.kind == "message"]


@pytest.mark.slow
@pytest.mark.parametrize("scenario", [throws_dice, looks_at_the_clock])
def test_a_nondeterministic_scenario_is_reported_with_the_first_difference(
    scenario: Callable[[SimulatedCluster], Awaitable[object]], tmp_path: Path
) -> None:
    with pytest.raises(NotDeterministic, match="entries in common, the last of them") as caught:
        run(scenario, seed=4, check_determinism=True, trace_dir=tmp_path)
    found = caught.value.difference
    assert found is not None
    assert found.first != found.second
    assert f"the first continues\n    {found.first[0]}" in str(caught.value)
    first, second = (Trace.load(path) for path in sorted(tmp_path.iterdir()))
    assert first[: found.place] == second[: found.place]
    assert (first[found.place], second[found.place]) == (found.first[0], found.second[0])
    assert first[found.place - 1] == found.common[-1]


@pytest.mark.slow
def test_messages_are_compared_too() -> None:
    """A call is nothing that nodes notice."""
    sleeps = iter([0.5, 0.25])

    async def scenario(cluster: SimulatedCluster) -> None:
        one, other = await World(cluster).start(2)
        await trio.sleep(next(sleeps))
        await stub(one, other).who()
        await trio.sleep_until(1.0)

    with pytest.raises(NotDeterministic) as caught:
        run(scenario, check_determinism=True)
    assert caught.value.difference is not None
    assert caught.value.difference.first[0].kind == "message"


def test_a_run_that_fails_only_sometimes_is_not_deterministic() -> None:
    errors = iter([None, KeyError("mine")])

    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(1)
        error = next(errors)
        if error is not None:
            raise error

    with pytest.raises(NotDeterministic, match="the first run failed with nothing, the second with KeyError") as caught:
        run(scenario, check_determinism=True)
    assert isinstance(caught.value.__cause__, KeyError)


def test_a_run_whose_end_time_varies_is_not_deterministic() -> None:
    """Also if nothing happens between the two."""
    sleeps = iter([1.0, 1.5])

    async def scenario(cluster: SimulatedCluster) -> None:
        await trio.sleep(next(sleeps))

    with pytest.raises(
        NotDeterministic, match=r"the first run ended at 1 virtual seconds, the second at 1\.5"
    ) as caught:
        run(scenario, check_determinism=True)
    assert caught.value.difference is None


def test_an_error_that_does_not_recur_is_raised_with_a_note() -> None:
    errors = iter([KeyError("mine"), None])

    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(1)
        error = next(errors)
        if error is not None:
            raise error

    with pytest.raises(KeyError) as caught:
        run(scenario, check_determinism=True)
    assert caught.value.__notes__[0].startswith("This error may not be reproducible: two runs of the scenario")


def test_a_reproducible_error_is_raised_unchanged() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.start(1)
        raise KeyError("mine")

    with pytest.raises(KeyError) as caught:
        run(scenario, check_determinism=True)
    assert len(caught.value.__notes__) == 1


@pytest.mark.parametrize(("value", "runs"), [("1", 2), ("0", 1), ("", 1)])
def test_the_check_can_be_enabled_for_all_runs_by_an_environment_variable(
    value: str, runs: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RPCNET_CHECK_DETERMINISM", value)
    made = []

    async def scenario(cluster: SimulatedCluster) -> None:
        made.append(cluster)

    run(scenario)
    assert len(made) == runs
    run(scenario, check_determinism=False)
    assert len(made) == runs + 1


@pytest.mark.slow
def test_iterating_over_a_set_is_detected_with_another_hash_seed(tmp_path: Path) -> None:
    script = (
        "import sys; sys.path[:0] = sys.argv[1:3]; import test_trace_determinism as t\n"
        "for name in ('honest', 'iterates_over_a_set'):\n"
        "    t.run(getattr(t, name), seed=6, trace_messages=True).save(f'{sys.argv[3]}/{name}')"
    )
    environment = {**os.environ, "PYTHONHASHSEED": "4242"}
    subprocess.run([sys.executable, "-c", script, HERE, HERE.parent, str(tmp_path)], env=environment, check=True)
    here, there = run(honest, seed=6, trace_messages=True), Trace.load(tmp_path / "honest")
    assert len(here) > 100
    assert first_difference(here, there) is None
    here, there = run(iterates_over_a_set, seed=6), Trace.load(tmp_path / "iterates_over_a_set")
    found = first_difference(here, there)
    assert found is not None
    assert " is ['10.0.0.1']" in str(found)


# --- the comparison


def entries(*what: str) -> Trace:
    return Trace(TraceEntry(float(at), "n0", each) for at, each in enumerate(what))


def test_equal_traces_have_no_difference() -> None:
    assert first_difference(entries("a", "b"), entries("a", "b")) is None
    assert first_difference(list(entries("a", "b")), entries("a", "b")) is None


def test_a_shorter_trace_differs_where_it_ends() -> None:
    found = first_difference(entries("a", "b"), entries("a"))
    assert found is not None
    assert (found.place, [entry.what for entry in found.first], found.second) == (1, ["b"], ())
    assert str(found).splitlines()[0] == "one entry in common, the last of them"
    assert str(found).splitlines()[-1] == "the second ends"


def test_completely_different_traces_are_reported_as_such() -> None:
    assert str(first_difference(entries("a"), entries("b"))).splitlines() == [
        "0 entries in common",
        "the first continues",
        "        0.0000  n0           a",
        "the second continues",
        "        0.0000  n0           b",
    ]
