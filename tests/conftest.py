"""Settings for all tests: Hypothesis draws the same examples in every run, so that failures are reproducible.

``make test`` has a budget, which CONTRIBUTING.md states, so it leaves the tests marked ``medium`` to
``make test-medium``. Both pass ``--short``, which leaves out

* tests marked ``slow``. Mark a test that ``--tiers`` lists, or one set of its parameters with
  ``pytest.param(..., marks=pytest.mark.slow)``, unless nothing faster covers the same feature;
* all but the first ``SHORT_SEEDS`` values of a parameter named ``seed``;
* all but the first ``SHORT_EXAMPLES`` examples of each Hypothesis test.

Tests marked ``release`` take too long for every commit, or download much. They run only with ``--release``, which
``.ci/release`` passes. Outside ``tests/core``, so do all but the first ``USUAL_SEEDS`` seeds, and all but the first
of a slow test. The mark ``exhaustive`` implies ``release``, but ``.ci/release`` runs such tests only on request.
Of the seeds that CI leaves out, all after the first ``RELEASE_SEEDS`` of their test get it.

``make test-all`` and CI run all the others. They pass ``--native-simulations``, so that ``tests/sim`` runs on the
engine that most users have; otherwise simulations use aioquic. ``RPCNET_ENGINE`` overrides both.

A shell that starts the tests in the background makes them ignore Ctrl-C, and ``nohup`` a lost terminal; programs that
tests start inherit that. Tests about these signals need the defaults of a terminal.

Where coverage is measured, tests marked ``untraced`` run at full speed and are not counted, nor are the processes
that they start: they repeat what other tests cover. In ``tests/sim`` and the folders of ``WHOLE_RUNS``, that applies
to all tests except those marked ``traced``.
"""

from __future__ import annotations

import gc
import os
import re
import signal
import sys
import tempfile
from collections.abc import Callable, Generator
from contextlib import nullcontext
from pathlib import Path

import pytest
from coverage import Coverage
from hypothesis import HealthCheck, settings

from _internal_errors import internal_errors  # noqa: F401 - a fixture for every test
from _left_behind import (  # noqa: F401 - hooks
    pytest_fixture_setup,
    pytest_runtest_setup,
    pytest_runtest_teardown,
)
from _machine import clean_environment
from _progress import Progress, cpu_seconds
from _shards import register_shards
from campaign.job_counts import counted_jobs
from rpcnet._net.quic.engines import engine_name

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, signal.SIG_DFL)

settings.register_profile(  # the time for a draw depends on the machine, and on whether coverage is measured
    "suite", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile("explore", deadline=None)  # make test ARGS=--hypothesis-profile=explore draws new ones
settings.load_profile("suite")
# Hypothesis also draws the constants of all imported project files, so its examples would depend on the earlier tests.
if providers := sys.modules.get("hypothesis.internal.conjecture.providers"):  # old versions do not
    providers._get_local_constants = lambda: providers._local_constants

YOUNG_OBJECTS = 20_000
"""Between two garbage collections. With Python's default, they take a tenth of the time."""
SHORT_SEEDS = 1
USUAL_SEEDS = 2
RELEASE_SEEDS = 3
SHORT_EXAMPLES = 10
WHOLE_RUNS = {"docs", "e2e", "examples"}
LONG_RUNS = {"large", "packages", "realnet"}
LONG_TIMEOUT = 3600
"""Seconds for a test in ``LONG_RUNS``, or one marked ``release``. pyproject.toml has the limit for all others."""
CORE = Path(__file__).with_name("core")
SIMULATIONS = Path(__file__).with_name("sim")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--short", action="store_true", help="leave out slow tests, and most seeds and examples")
    parser.addoption("--release", action="store_true", help="also run the tests that are marked `release`")
    parser.addoption("--shards", action="store_true", help="with --dist each, give each file to one process")
    parser.addoption("--tiers", action="store_true", help="list the tests whose time does not fit their mark")
    parser.addoption("--native-simulations", action="store_true", help="run tests/sim on the native engine, if built")


@pytest.hookimpl(trylast=True)  # after pytest has chosen its own colours
def pytest_configure(config: pytest.Config) -> None:
    """Ignore the user's settings, and keep the default secret in a folder of this run, which needs no home."""
    clean_environment()
    folder = tempfile.TemporaryDirectory(prefix="rpcnet-tests-")
    config.add_cleanup(folder.cleanup)
    os.environ["XDG_DATA_HOME"] = folder.name
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Progress(config))
    if config.getoption("--shards"):
        register_shards(config)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare a short run the import of files that it leaves out as a whole."""
    if not (config.getoption("--short") and collection_path.match("test_*.py")):
        return None
    marks = b"slow|medium" if config.getoption("markexpr") == "not medium" else b"slow"
    marked_file = rb"(?m)^pytestmark = (.|\n    )*pytest\.mark\.(%s)\b" % marks
    return bool(re.search(marked_file, collection_path.read_bytes())) or None


def mark_further_seeds(items: list[pytest.Item]) -> None:
    """Leave all but the first seeds of each test to longer runs. Other parameters keep all their values."""
    seen: dict[str, list[int]] = {}
    for item in items:
        seed = item.callspec.params.get("seed") if hasattr(item, "callspec") else None
        if isinstance(seed, int):
            seeds = seen.setdefault(item.nodeid.partition("[")[0], [])
            if seed not in seeds:
                seeds.append(seed)
            usual = SHORT_SEEDS if item.get_closest_marker("slow") else USUAL_SEEDS
            if seed not in seeds[:SHORT_SEEDS]:
                item.add_marker("slow")
            if seed not in seeds[:usual] and not item.path.is_relative_to(CORE):
                item.add_marker("release")
            if seed not in seeds[:RELEASE_SEEDS] and item.get_closest_marker("release"):
                item.add_marker("exhaustive")


def draw_fewer_examples(test: object) -> None:
    drawn = getattr(test, "_hypothesis_internal_use_settings", None)
    if drawn is not None and drawn.max_examples > SHORT_EXAMPLES:
        test._hypothesis_internal_use_settings = settings(drawn, max_examples=SHORT_EXAMPLES)  # type: ignore[attr-defined]


@pytest.hookimpl(tryfirst=True)  # so that -m sees the added marks
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if item.get_closest_marker("exhaustive") is not None:
            item.add_marker("release")
        is_whole_run = item.path.parent.name in WHOLE_RUNS or item.path.is_relative_to(SIMULATIONS)
        if is_whole_run and item.get_closest_marker("traced") is None:
            item.add_marker("untraced")
        if item.path.parent.name in LONG_RUNS or item.get_closest_marker("release") is not None:
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT))
    mark_further_seeds(items)
    if not config.getoption("--release"):
        leave_out(config, items, lambda item: item.get_closest_marker("release") is not None)
    if config.getoption("--short"):
        leave_out(config, items, lambda item: item.get_closest_marker("slow") is not None)
        for item in items:
            draw_fewer_examples(getattr(item, "obj", None))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Hide the collected tests from the garbage collector: each full collection would go through all of them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(YOUNG_OBJECTS)
        gc.enable()


def leave_out(config: pytest.Config, items: list[pytest.Item], is_left_out: Callable[[pytest.Item], bool]) -> None:
    config.hook.pytest_deselected(items=[item for item in items if is_left_out(item)])
    items[:] = [item for item in items if not is_left_out(item)]


@pytest.fixture(scope="module", autouse=True)
def frozen_afterwards() -> Generator[None]:
    """Hide what a file has imported from the garbage collector too, because many tests call that."""
    yield
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def simulated_engine(request: pytest.FixtureRequest) -> Generator[None]:
    """Choose the engine for a whole file, because its fixtures may run simulations too."""
    with pytest.MonkeyPatch.context() as patch:
        if request.config.getoption("--native-simulations") and request.path.is_relative_to(SIMULATIONS):
            patch.setenv("RPCNET_ENGINE", engine_name())
        yield


@pytest.fixture(autouse=True)
def job_counts(request: pytest.FixtureRequest) -> Generator[None]:
    """Check the states and the counts of the jobs of every simulation."""
    with counted_jobs() if request.path.is_relative_to(SIMULATIONS) else nullcontext():
        yield


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    tier = next(filter(item.get_closest_marker, ("release", "slow", "medium")), "no mark")
    before = cpu_seconds()
    try:
        return (yield)
    finally:
        item.user_properties.append(("cost", (tier, cpu_seconds() - before)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Escape surrogates in what a test has printed or logged: pytest-xdist cannot send them, and would end the run."""
    report = yield
    report.sections = [(title, text.encode(errors="backslashreplace").decode()) for title, text in report.sections]
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    measured = Coverage.current()
    if measured is None or item.get_closest_marker("untraced") is None:
        return (yield)
    inherited = {name: value for name, value in os.environ.items() if name.startswith("COVERAGE_")}
    measured.stop()
    for name in inherited:
        del os.environ[name]
    try:
        return (yield)
    finally:
        os.environ.update(inherited)
        measured.start()
