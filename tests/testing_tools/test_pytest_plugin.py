"""The pytest plugin: tests in simulated clusters, their seeds, and the reports of failures.

Each test here runs pytest inside of itself, on a few lines that a user could have written.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
import textwrap
from collections.abc import Callable

import pytest

import rpcnet.testing.pytest_plugin  # noqa: F401 - here, so that pytest inside of a test need not import it again
from rpcnet.testing import Trace

pytest_plugins = ["pytester"]

Run = Callable[..., pytest.RunResult]

HEAD = """
import pytest
import trio
from hypothesis import given, settings, strategies as st
import rpcnet.testing
"""


@pytest.fixture(name="run_pytest")
def _run_pytest(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Write a test file, and run pytest on it in the same process."""
    monkeypatch.delenv("RPCNET_CHECK_DETERMINISM", raising=False)
    monkeypatch.delenv("RPCNET_TRACE_DIR", raising=False)
    monkeypatch.delenv("CI", raising=False)  # there pytest's summary repeats whole messages
    monkeypatch.delenv("BUILD_NUMBER", raising=False)
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    monkeypatch.delenv("RPCNET_ENGINE", raising=False)

    def run(source: str, *args: str, mode: bool = True) -> pytest.RunResult:
        if source:
            pytester.makepyfile(test_it=HEAD + textwrap.dedent(source))
            pytester.makeini(f"[pytest]\ntrio_mode = {mode}\nfilterwarnings = error\n")
        return pytester.runpytest_inprocess("-p", "no:cacheprovider", "-p", "no:xdist", *args)

    return run


def said(result: pytest.RunResult) -> str:
    """Return the output of pytest."""
    return result.stdout.str()


@pytest.mark.slow
def test_an_async_test_runs_in_a_cluster_beside_other_fixtures_and_parameters(run_pytest: Run) -> None:
    result = run_pytest(
        """
        @pytest.fixture
        def hour():
            return 3600.0

        @pytest.fixture
        def cluster(simulated_cluster):
            return simulated_cluster

        @pytest.fixture
        async def of_trio():
            await trio.sleep(0)
            return 7

        @pytest.mark.parametrize("count", [1, 2])
        async def test_cluster(cluster, hour, count, tmp_path):
            await trio.sleep(hour - 1)
            assert len(await cluster.start(count)) == count
            await cluster.converged()

        class TestClass:
            @pytest.mark.rpcnet(nodes=2, seed=3)
            async def test_method(self, simulated_cluster, rpcnet_seed):
                assert [node.name for node in simulated_cluster.running] == ["n0", "n1"]
                assert rpcnet_seed == 3

        async def test_of_trio(of_trio):
            assert of_trio == 7

        def test_plain(rpcnet_seed):
            assert rpcnet_seed == 0
        """
    )
    result.assert_outcomes(passed=5)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["function", "module", "conftest", "mode and function"])
def test_a_cluster_works_with_every_way_to_enable_pytest_trio(run_pytest: Run, pytester, way: str) -> None:
    if way == "conftest":
        pytester.makeconftest("from pytest_trio.enable_trio_mode import *")
    mark = "@pytest.mark.trio" if "function" in way else ""
    result = run_pytest(
        f"""
        {"pytestmark = pytest.mark.trio" if way == "module" else ""}

        {mark}
        async def test_body_runs(simulated_cluster):
            await trio.sleep(1000)
            pytest.skip()

        {mark}
        class TestClass:
            @settings(max_examples=2, deadline=None, database=None)
            @given(count=st.integers(1, 2))
            async def test_examples(self, simulated_cluster, count):
                await simulated_cluster.start(count)

            async def test_of_trio(self, nursery):
                await trio.sleep(0)
        """,
        mode="mode" in way,
    )
    result.assert_outcomes(passed=2, skipped=1)


@pytest.mark.slow
def test_outcomes_raised_inside_a_cluster_reach_pytest(run_pytest: Run) -> None:
    result = run_pytest(
        """
        async def test_skipped(simulated_cluster):
            pytest.skip("not today")

        async def test_skipped_in_a_nursery(simulated_cluster):
            async with trio.open_nursery():
                pytest.skip("not today")

        async def test_expected_to_fail(simulated_cluster):
            pytest.xfail("some day")

        async def test_failed(simulated_cluster):
            pytest.fail("now")
        """
    )
    result.assert_outcomes(skipped=2, xfailed=1, failed=1)


@pytest.mark.slow
def test_every_seed_is_a_test_with_a_stable_name(run_pytest: Run) -> None:
    source = """
        @pytest.mark.rpcnet(seeds=2)
        @pytest.mark.parametrize("letter", ["a", "b"])
        async def test_cluster(simulated_cluster, letter): pass

        def test_plain(rpcnet_seed): pass

        def test_other(): pass

        @pytest.mark.parametrize("rpcnet_seed", [8, 9])
        async def test_own(simulated_cluster, rpcnet_seed): pass
    """
    names = ("test_cluster", "test_plain", "test_other", "test_own")

    def collected(*args: str) -> list[str]:
        lines = said(run_pytest(source, "--collect-only", "-q", *args)).splitlines()
        return [line.partition("::")[2] for line in lines if any(name in line for name in names)]

    own = ["test_own[8]", "test_own[9]"]
    of_marker = [f"test_cluster[seed-{seed}-{letter}]" for seed in (0, 1) for letter in "ab"]
    assert collected() == [*of_marker, "test_plain", "test_other", *own]
    assert collected("--rpcnet-seed", "5") == ["test_cluster[a]", "test_cluster[b]", "test_plain", "test_other", *own]
    assert collected("--rpcnet-seed", "5", "--rpcnet-seeds", "2", "-k", "plain or other") == [
        *("test_plain[seed-5]", "test_plain[seed-6]", "test_other")
    ]


FAILING = """
    @pytest.mark.parametrize("letter", ["a b", "c"])
    async def test_cluster(simulated_cluster, letter, rpcnet_seed):
        await simulated_cluster.start(1)
        assert (letter, rpcnet_seed) != ("a b", 6)

    def test_run(rpcnet_seed):
        async def scenario(cluster):
            assert rpcnet_seed != 5

        rpcnet.testing.run(scenario, seed=rpcnet_seed)
"""


@pytest.mark.slow
def test_a_test_that_fails_says_what_repeats_it_alone_and_where_its_trace_is(run_pytest: Run) -> None:
    text = said(run_pytest(FAILING, "--rpcnet-seed", "5", "--rpcnet-seeds", "2", "--rpcnet-trace-dir", "traces"))
    commands = re.findall(r"^Seed \d\. The same again: (pytest .*)$", text, re.MULTILINE)
    assert commands == [
        "pytest 'test_it.py::test_cluster[a b]' --rpcnet-seed 6",
        "pytest test_it.py::test_run --rpcnet-seed 5",
    ]
    files = re.findall(r"^The trace is saved; see it with: rpcnet sim replay (.*)$", text, re.MULTILINE)
    assert [(Trace.load(file).seed, Trace.load(file).nodes) for file in files] == [(6, ("n0",)), (5, ())]
    for command in commands:
        run_pytest("", *shlex.split(command)[1:]).assert_outcomes(failed=1)


@pytest.mark.slow
def test_runs_in_fixtures_and_unexpected_passes_are_reported_too(run_pytest: Run) -> None:
    text = said(
        run_pytest(
            """
            @pytest.fixture
            def trace(rpcnet_seed):
                async def scenario(cluster):
                    assert rpcnet_seed != 6
                return rpcnet.testing.run(scenario, seed=rpcnet_seed)

            def test_run(trace): pass

            @pytest.mark.xfail(strict=True)
            async def test_better(simulated_cluster): pass
            """,
            "--rpcnet-seed",
            "6",
        )
    )
    assert re.findall(r"^Seed 6\. The same again: (pytest .*)$", text, re.MULTILINE) == [
        "pytest test_it.py::test_run --rpcnet-seed 6",
        "pytest test_it.py::test_better --rpcnet-seed 6",
    ]


@pytest.mark.slow
def test_the_command_repeats_what_hypothesis_found_and_the_order_of_sets(
    run_pytest: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = """
        @settings(deadline=None, database=None, derandomize=False, max_examples=20)
        @given(numbers=st.lists(st.integers(0, 10**9), min_size=3))
        async def test_given(simulated_cluster, numbers):
            print("tried", numbers)
            assert sum(numbers) < 1000  # most lists fail, but not the first that is tried, which is always the same
    """
    text = said(run_pytest(source, "-p", "no:randomly"))
    [command] = re.findall(r"^Seed 0\. The same again: (.*)$", text, re.MULTILINE)
    assert re.fullmatch(r"pytest test_it.py::test_given --rpcnet-seed 0 --hypothesis-seed=\d+", command)
    monkeypatch.setenv("PYTHONHASHSEED", "7")
    monkeypatch.setattr("hypothesis.core.global_force_seed", None)  # the option sets it for the whole process
    again = said(run_pytest("", *shlex.split(command)[1:]))
    tried = [re.findall("^tried .*$", each, re.MULTILINE) for each in (text, again)]
    assert tried[0] == tried[1]
    assert tried[0]
    assert f"The same again: PYTHONHASHSEED=7 {command}\n" in again


@pytest.mark.slow
def test_the_trace_is_kept_in_the_directory_of_pytest_by_default(run_pytest: Run) -> None:
    text = said(run_pytest(FAILING, "--rpcnet-seed", "6", "-k", "cluster"))
    (file,) = re.findall(r"^The trace is saved; see it with: rpcnet sim replay (.*)$", text, re.MULTILINE)
    assert "rpcnet-traces" in file
    assert Trace.load(file).seed == 6


@pytest.mark.slow
def test_every_example_of_hypothesis_is_a_run_of_its_own(run_pytest: Run) -> None:
    result = run_pytest(
        """
        seen = []

        @settings(deadline=None, database=None, derandomize=True, max_examples=5)
        @given(number=st.integers(0, 1000))
        async def test_given(simulated_cluster, number):
            assert trio.current_time() == 0.0 and not simulated_cluster.nodes
            await simulated_cluster.start(1)
            await trio.sleep(1)
            seen.append(number)

        def test_seen():
            assert len(seen) == 5
        """
    )
    result.assert_outcomes(passed=2)


@pytest.mark.slow
def test_a_test_that_does_not_repeat_fails_when_that_is_checked(
    run_pytest: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = """
        numbers = iter(range(9))

        async def test_cluster(simulated_cluster):
            await trio.sleep(next(numbers))
            await simulated_cluster.start(1)
    """
    run_pytest(source).assert_outcomes(passed=1)
    result = run_pytest(source, "--rpcnet-check-determinism")
    result.assert_outcomes(failed=1)
    assert "NotDeterministic" in said(result)
    command = "pytest test_it.py::test_cluster --rpcnet-seed 0 --rpcnet-check-determinism"
    assert f"The same again: {command}" in said(result)
    monkeypatch.setenv("RPCNET_CHECK_DETERMINISM", "1")
    assert f"The same again: {command}" in said(run_pytest(source))


@pytest.mark.slow
def test_what_cannot_run_in_a_cluster_is_refused_with_its_reason(run_pytest: Run) -> None:
    result = run_pytest(
        """
        @pytest.fixture
        async def base():
            return 1

        @pytest.fixture
        def above(base):
            return base

        @pytest.fixture
        def early(simulated_cluster):
            return simulated_cluster.nodes

        def test_plain(simulated_cluster): pass

        async def test_async_fixture(simulated_cluster, above): pass

        async def test_early(early): pass
        """
    )
    result.assert_outcomes(errors=3)
    text = said(result)
    assert "test_plain takes simulated_cluster: it must be an async function" in text
    assert "test_async_fixture takes simulated_cluster and base, an async fixture" in text
    assert "simulated_cluster.nodes: there is a cluster only while the test itself runs" in text


@pytest.mark.release
def test_a_marker_that_says_what_there_is_not_is_refused(run_pytest: Run) -> None:
    for said_there in ("5", "seeds=0", "seeds=100001", "seed=-1", "seed='x'", "node=3", "limit=0", "nodes=True"):
        result = run_pytest(f"@pytest.mark.rpcnet({said_there})\nasync def test_it(simulated_cluster): pass")
        result.assert_outcomes(errors=1)
        assert "@pytest.mark.rpcnet" in said(result), said_there


@pytest.mark.slow
@pytest.mark.parametrize("options", [("--rpcnet-seeds", "0"), ("--rpcnet-seeds", "100001"), ("--rpcnet-seed", "-1")])
def test_an_option_that_makes_no_sense_is_refused_at_once(run_pytest: Run, options: tuple[str, str]) -> None:
    result = run_pytest("async def test_it(simulated_cluster): pass", *options)
    assert result.ret == pytest.ExitCode.USAGE_ERROR
    assert f"ERROR: {options[0]} {options[1]}: must be " in result.stderr.str()


@pytest.mark.slow
def test_the_bound_of_the_marker_holds(run_pytest: Run) -> None:
    result = run_pytest(
        """
        @pytest.mark.rpcnet(limit=5)
        async def test_it(simulated_cluster):
            await trio.sleep(6)
        """
    )
    assert "not done after 5 virtual seconds" in said(result)


@pytest.mark.slow
def test_nothing_of_rpcnet_is_imported_for_tests_that_do_not_ask_for_it() -> None:
    code = """if True:
        import sys
        import _pytest.config
        config = _pytest.config._prepareconfig(["-p", "no:trio", "-p", "no:anyio", "-p", "no:schemathesis"])
        assert config.pluginmanager.get_plugin("rpcnet") is not None
        print([name for name in sys.modules if name.partition(".")[0] in ("rpcnet", "trio", "hypothesis")])
    """
    found = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, cwd="/")
    assert found.stdout.strip() == "[]"


@pytest.mark.slow
def test_the_options_hold_for_one_session_only(run_pytest: Run) -> None:
    source = """
        import os

        def test_it():
            assert os.environ["RPCNET_CHECK_DETERMINISM"] == "1"
            assert os.path.isabs(os.environ["RPCNET_TRACE_DIR"])
    """
    run_pytest(source, "--rpcnet-check-determinism", "--rpcnet-trace-dir", "here").assert_outcomes(passed=1)
    assert not {"RPCNET_CHECK_DETERMINISM", "RPCNET_TRACE_DIR"} & os.environ.keys()


@pytest.mark.slow
def test_both_ways_to_repeat_a_failure_name_the_native_engine(run_pytest: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RPCNET_ENGINE", "native")  # The test opens no node, so the engine need not be installed.
    text = said(run_pytest(FAILING, "--rpcnet-seed", "5", "-k", "test_run"))
    assert "The same again: RPCNET_ENGINE=native pytest test_it.py::test_run --rpcnet-seed 5" in text
    assert "run(scenario, seed=5) with RPCNET_ENGINE=native, in test_it.py::test_run" in text


@pytest.mark.slow
def test_a_test_with_the_fixture_is_only_told_to_repeat_itself_with_pytest(run_pytest: Run) -> None:
    text = said(run_pytest("async def test_it(simulated_cluster, rpcnet_seed):\n    assert False"))
    [command] = set(re.findall(r"The same again: (.*)", text))
    assert command.endswith("pytest test_it.py::test_it --rpcnet-seed 0")
