"""A short campaign with small plans of every workload, and checks of the campaign itself."""

from __future__ import annotations

import ast
import math
import sys
from pathlib import Path

import attrs
import pytest
import trio.testing

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

from campaign import quorum
from campaign import run as campaign_run
from campaign.disturbances import Disturbances
from campaign.faults import KINDS
from campaign.mutations.table import MUTATIONS, SUITES, Mutation, NotFound, apply
from campaign.plans import WORKLOADS, draw
from campaign.player import LOADS, play
from rpcnet._core.membership.own_record import OwnRecord

ROOT = Path(__file__).resolve().parents[3]
COUNTS = {
    "membership": 3,
    "calls": 3,
    "streams": 2,
    "messages": 3,
    "cache": 3,
    "outsiders": 2,
    "supervision": 3,
    "mixed": 1,
}
SEEDS = [(workload, seed) for workload, count in COUNTS.items() for seed in range(count)]


@pytest.mark.slow
@pytest.mark.parametrize(("workload", "seed"), SEEDS)
def test_a_short_campaign_finds_no_violation(workload: str, seed: int) -> None:
    report = play(draw(seed, workload, "short"))
    assert not report.violations, "\n".join([campaign_run.command_of(report.plan), *map(str, report.violations)])
    assert report.counts["events"]


def test_a_plan_is_determined_by_its_seed() -> None:
    plans = [draw(seed) for seed in range(200)]
    assert plans == [draw(seed) for seed in range(200)]
    assert {plan.workload for plan in plans} == set(WORKLOADS)
    assert {fault.kind for plan in plans for fault in plan.faults} == set(KINDS)
    assert {plan.nodes for plan in plans} == set(range(2, 10))
    assert {name for workload in WORKLOADS.values() for name in workload.loads} == set(LOADS)


def test_gentle_plans_have_no_fault_that_justifies_declaring_a_node_failed() -> None:
    plans = [draw(seed, "membership") for seed in range(200)]
    gentle = [plan for plan in plans if plan.faults and not any(KINDS[fault.kind].is_grave for fault in plan.faults)]
    pauses = [
        (fault.seconds, plan.pause_tolerance) for plan in gentle for fault in plan.faults if fault.kind == "pause"
    ]
    assert 20 < len(gentle) < 120
    assert sum(seconds <= 0.8 * tolerance for seconds, tolerance in pauses) > 20


async def test_a_fault_justifies_only_the_failure_of_its_own_node(autojump_clock: trio.testing.MockClock) -> None:
    found = Disturbances(3)
    with found.during([(0, 1), (0, 2)], is_grave=True, victim=0):
        assert [found.stable_since(node) for node in range(3)] == [math.inf, -math.inf, -math.inf]
        assert [found.quiet_since(0, 1), found.quiet_since(2, 0), found.quiet_since(1, 2)] == [
            math.inf,
            math.inf,
            -math.inf,
        ]
    with found.during([(0, 1)], is_grave=True):
        assert [found.stable_since(node) for node in range(3)] == [math.inf, math.inf, -math.inf]


def test_a_run_that_does_not_end_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(campaign_run, "_SLOWEST", 0.0)
    [report] = campaign_run._reports(iter([campaign_run.Job(1, "membership", "short")]), 2)
    assert [violation.checker for violation in report.violations] == ["everything ends"]


@pytest.mark.slow
def test_a_plan_can_be_replayed_exactly() -> None:
    plan = draw(1, "supervision", "short")
    first, second = play(plan), play(plan)
    assert first.digest == second.digest
    assert first.counts == second.counts


@pytest.mark.slow
def test_a_missing_refutation_is_detected_and_the_command_to_repeat_the_run_is_printed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(OwnRecord, "refute", lambda *_: None)
    assert campaign_run.main(["--seeds", "1", "--short", "--workload", "membership", "--processes", "1"]) == 1
    printed = capsys.readouterr().out
    assert "convergence: after the last fault: not converged" in printed
    assert 'repeat it with: make campaign ARGS="--seed 0 --workload membership --short"' in printed


@pytest.mark.slow
def test_a_run_without_violations_exits_with_zero(capsys: pytest.CaptureFixture[str]) -> None:
    assert campaign_run.main(["--seed", "1", "--short", "--workload", "membership"]) == 0
    assert "no violations" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 8, 10, 29])
def test_the_quorum_follows_a_pool_that_never_settles(seed: int) -> None:
    quorum.play(seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("history", quorum.OPERATIONS)
def test_the_quorum_outlasts_a_rollout_and_returns_after_a_power_cut_or_a_restart(history, seed: int) -> None:
    quorum.play(seed, history=history)


@pytest.mark.medium
def test_a_voter_that_has_left_and_returns_gives_no_quorum_to_the_side_that_has_lost_a_tie() -> None:
    pool = quorum.Pool(0, 3)
    lowest, staying, restarting = sorted(pool.running, key=lambda number: pool.world.hosts[number].id)
    pool.end("leave", restarting)
    pool.run(2)
    pool.cut([lowest])
    pool.run(15)
    pool.start(0, restarting)
    pool.run(60)
    assert (pool.members(0), pool.writable()) == ([staying, restarting], [lowest])


@pytest.mark.slow
@pytest.mark.parametrize(("stall", "gap", "seconds"), [(4.0, 0.1, 20), (0.7, 0.1, 17)])
def test_a_voter_that_restarts_on_a_stalling_minority_gives_it_no_quorum(
    stall: float, gap: float, seconds: int
) -> None:
    pool = quorum.Pool(0, 5)
    pool.cut([3, 4])
    visitor = pool.start()  # so that the majority renews its voters early
    pool.world.at(pool.world.now + 2, lambda: pool.end("leave", visitor))
    for _ in range(round(seconds / (stall + gap))):
        pool.world.pause(3, stall)
        pool.world.pause(4, stall)
        pool.world.run(stall + gap)
    pool.end("kill", 2)
    pool.cut([2, 3, 4])
    pool.start(1, 2)
    pool.run(60)
    assert pool.writable() == [0, 1]


@pytest.mark.slow
def test_a_mass_join_gives_a_minority_no_quorum() -> None:
    pool = quorum.Pool(0, 5)
    pool.cut([3, 4])
    for _ in range(34):
        pool.start(1)
        pool.world.run(0.02)
    pool.world.run(90)
    assert pool.writable() == [0, 1, 2]
    pool.cut()
    pool.world.run(120)
    assert pool.writable() == pool.running


@pytest.mark.release
@pytest.mark.parametrize(("lost", "leaving"), [([39], range(13, 39)), ([0, 1, 2], [])])
def test_a_pool_may_shrink_and_lose_hosts_soon_after_a_mass_join(lost, leaving) -> None:
    pool = quorum.Pool(0, 6)
    for _ in range(34):
        pool.start()
        pool.world.run(0.02)
    pool.world.run(25)
    pool.end("crash", *lost)
    pool.end("leave", *leaving)
    pool.world.run(120)
    assert pool.writable() == pool.running


@pytest.mark.release
def test_a_cluster_of_newcomers_recovers_from_a_cut_soon_after_its_mass_join() -> None:
    pool = quorum.Pool(0, 1)
    for _ in range(39):
        pool.start()
        pool.world.run(0.02)
    pool.world.run(18)
    pool.end("crash", 20)
    pool.cut([30, 31, 32])
    pool.world.run(14)
    pool.cut()
    pool.world.run(150)
    assert pool.writable() == pool.running


@pytest.mark.slow
def test_a_voter_whose_last_process_is_known_only_as_failed_is_not_taken_for_a_released_node() -> None:
    pool = quorum.Pool(0, 5)
    pool.cut([4])
    pool.run(60)
    pool.end("kill", 3)
    pool.start(0, 3)
    for number in (3, 2, 1):
        pool.start()
        pool.run(20)
        pool.end("crash", number)
    pool.run(20)
    pool.cut()
    pool.run(90)
    assert pool.writable() == pool.members()


@pytest.mark.medium
@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.name)
def test_every_deliberate_bug_can_be_inserted(mutation: Mutation, tmp_path: Path) -> None:
    before, copy = ROOT / mutation.file, tmp_path / mutation.file
    copy.parent.mkdir(parents=True)
    copy.write_text(before.read_text())
    apply(mutation, tmp_path)
    assert copy.read_text() != before.read_text()
    ast.parse(copy.read_text())
    assert mutation.workload in (*WORKLOADS, *SUITES, "quorum")
    assert all((ROOT / path).exists() for path in SUITES.get(mutation.workload, ()))


def test_a_deliberate_bug_whose_code_has_changed_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "gone.py").write_text("nothing of it")
    with pytest.raises(NotFound, match=r"occurs 0 times in gone\.py"):
        apply(attrs.evolve(MUTATIONS[0], file="gone.py"), tmp_path)
