"""The part of rpcnet's pytest plugin that pytest loads at its start.

The rules of this file:

* pytest loads it in every session wherever rpcnet is installed. It therefore lives outside the package and imports only
  pytest: importing rpcnet takes a second, and would happen before coverage starts. ``rpcnet.testing.pytest_plugin``
  runs the tests, and is imported when the first one needs it.
* It affects only tests that use one of its fixtures.
* An async test that uses ``simulated_cluster`` becomes a plain function before other plugins see it, so that those for
  Trio, asyncio and anyio ignore it. ``@given`` stays outermost, so each example is a separate run.
* The fixtures have session scope, because their values live that long. Each test still gets its own cluster.
* The hooks also work with old versions of pytest. The fixtures report which version they need.
"""

from __future__ import annotations

import functools
import inspect
import os
import shlex
from collections.abc import Callable, Generator, Iterator
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from rpcnet.testing import SimulatedCluster

_CLUSTER, _SEED = "simulated_cluster", "rpcnet_seed"
_MARKER = "rpcnet(seed=0, seeds=1, limit=3600.0, nodes=0, strict=False, allow_errors=()): how a simulated test runs"
_KINDS: dict[str, tuple[type, ...]] = {
    "seed": (int,),
    "seeds": (int,),
    "limit": (int, float),
    "nodes": (int,),
    "strict": (bool,),
    "allow_errors": (tuple,),
}

_MAX_SEEDS = 100_000
"""The maximum for one test, because pytest keeps an item per seed for the whole session."""

_running: ContextVar[pytest.Item] = ContextVar("_running")
_search: ContextVar[Any] = ContextVar("_search", default=None)


# --- options and fixtures


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options."""
    group = parser.getgroup("rpcnet", "simulated clusters of rpcnet")
    group.addoption("--rpcnet-seed", type=int, metavar="S", help="(first) seed of each test in a simulated cluster")
    group.addoption(
        "--rpcnet-seeds",
        type=int,
        metavar="N",
        help="make N tests of each such test, with N seeds, which -n of pytest-xdist distributes over cores",
    )
    group.addoption(
        "--rpcnet-check-determinism",
        action="store_true",
        help="run each scenario twice and fail if the traces differ",
    )
    group.addoption("--rpcnet-trace-dir", metavar="DIR", help="where the traces of scenarios that fail are saved")


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker, and pass on the options that apply to every run."""
    config.addinivalue_line("markers", _MARKER)
    first, count = config.getoption("--rpcnet-seed"), config.getoption("--rpcnet-seeds")
    if first is not None and first < 0:
        raise pytest.UsageError(f"--rpcnet-seed {first}: must be 0 or more")
    if count is not None and not 1 <= count <= _MAX_SEEDS:
        raise pytest.UsageError(f"--rpcnet-seeds {count}: must be between 1 and {_MAX_SEEDS}")
    environment = pytest.MonkeyPatch()
    config.add_cleanup(environment.undo)
    if config.getoption("--rpcnet-check-determinism"):
        environment.setenv("RPCNET_CHECK_DETERMINISM", "1")
    folder = config.getoption("--rpcnet-trace-dir")
    if folder:
        environment.setenv("RPCNET_TRACE_DIR", str(config.invocation_params.dir / folder))


@pytest.fixture(scope="session")
def simulated_cluster(tmp_path_factory: pytest.TempPathFactory) -> SimulatedCluster:
    """A simulated cluster in virtual time. The async test that uses it runs inside the simulation."""
    from rpcnet.testing.pytest_plugin import ClusterToCome  # noqa: PLC0415 - see above

    return ClusterToCome(tmp_path_factory)  # type: ignore[return-value] # the test gets the cluster


@pytest.fixture(scope="session")
def rpcnet_seed(request: pytest.FixtureRequest) -> int:
    """The seed of the test, for tests that call rpcnet.testing.run themselves."""
    return int(getattr(request, "param", 0))


# --- seeds


@pytest.hookimpl(tryfirst=True)
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Generate a test for each seed."""
    names = metafunc.fixturenames
    if _CLUSTER in names and "anyio_backend" in names:
        names.remove("anyio_backend")  # in its automatic mode, anyio requests this fixture for every async test
    if (_CLUSTER in names or _SEED in names) and not _has_own_seeds(metafunc.definition):
        if not hasattr(pytest, "HIDDEN_PARAM"):
            raise pytest.UsageError(f"the fixtures of rpcnet need pytest 8.4 or newer; this is {pytest.__version__}")
        seeds = _seeds(metafunc.definition)
        if _SEED not in names:
            names.append(_SEED)
        ids: list[Any] = [_seed_id(seed) for seed in seeds] if len(seeds) > 1 else [pytest.HIDDEN_PARAM]
        metafunc.parametrize(_SEED, seeds, ids=ids, indirect=True, scope="function")


def _seed_id(seed: int) -> str:
    return f"seed-{seed}"


def _has_own_seeds(node: pytest.Item) -> bool:
    """Return whether a test sets its seeds with ``parametrize``."""
    for mark in node.iter_markers("parametrize"):
        names = mark.args[0] if mark.args else mark.kwargs.get("argnames", "")
        if _SEED in ([name.strip() for name in names.split(",")] if isinstance(names, str) else names):
            return True
    return False


def _seeds(node: pytest.Item) -> range:
    """Return the seeds of a test; the command line overrides the marker."""
    asked = _asked(node)
    first, count = node.config.getoption("--rpcnet-seed"), node.config.getoption("--rpcnet-seeds")
    if count is None:
        count = asked.get("seeds", 1) if first is None else 1
    first = asked.get("seed", 0) if first is None else first
    return range(first, first + count)


def _asked(node: pytest.Item) -> dict[str, Any]:
    """Return the options from the markers of a test; the closest marker wins."""
    asked: dict[str, Any] = {}
    for mark in node.iter_markers("rpcnet"):
        said = ", ".join([*map(repr, mark.args), *(f"{name}={value!r}" for name, value in mark.kwargs.items())])
        for name, value in mark.kwargs.items():
            asked.setdefault(name, value)
            if isinstance(value, bool) != (name == "strict") or not isinstance(value, _KINDS.get(name, ())):
                raise pytest.UsageError(f"{node.nodeid}: @pytest.mark.rpcnet({said}); there is {_MARKER}")
        if mark.args:
            raise pytest.UsageError(f"{node.nodeid}: @pytest.mark.rpcnet({said}); there is {_MARKER}")
    is_senseless = asked.get("seed", 0) < 0 or not 1 <= asked.get("seeds", 1) <= _MAX_SEEDS
    if is_senseless or not asked.get("limit", 1) > 0 or asked.get("nodes", 0) < 0:
        rule = f"seed must be 0 at least, seeds between 1 and {_MAX_SEEDS}, limit above 0, nodes 0 at least"
        raise pytest.UsageError(f"{node.nodeid}: @pytest.mark.rpcnet: {rule}")
    return asked


def _seed_of(item: pytest.Item) -> int:
    callspec = getattr(item, "callspec", None)
    return 0 if callspec is None else int(callspec.params.get(_SEED, 0))


# --- running


@pytest.hookimpl(hookwrapper=True, trylast=True)
def pytest_pycollect_makeitem() -> Generator[None, Any]:
    """Convert the async tests that use a simulated cluster to plain functions."""
    made = yield
    found = None if made.excinfo else made.get_result()
    for item in found if isinstance(found, list) else ():
        if isinstance(item, pytest.Function) and _CLUSTER in item.fixturenames:
            _take_over(item)


def _take_over(item: pytest.Function) -> None:
    given = getattr(item.obj, "hypothesis", None)
    test = item.obj if given is None else given.inner_test
    if inspect.iscoroutinefunction(test):
        if given is None:
            item.obj = _simulated(test)
        else:
            given.inner_test = _simulated(test)


def _simulated(test: Callable[..., Any]) -> Callable[..., None]:
    @functools.wraps(test)
    def simulated(*args: Any, **kwargs: Any) -> None:
        __tracebackhide__ = True
        from rpcnet.testing.pytest_plugin import run_test  # noqa: PLC0415 - see above

        item = _running.get()
        bound = functools.update_wrapper(functools.partial(test, *args), test)
        once = functools.partial(run_test, bound, kwargs, seed=_seed_of(item), asked=_asked(item))
        if (search := _search.get()) is not None:
            fixtures = getattr(item, "fixturenames", ())
            search.run(once, [value for name, value in kwargs.items() if name not in fixtures])
        else:
            once()

    simulated.runs_simulated = True  # type: ignore[attr-defined]
    # A marker of pytest-trio may belong to a class or module, so it cannot be removed. This disables its runner.
    simulated._trio_test_runner_wrapped = True  # type: ignore[attr-defined] # noqa: SLF001
    return simulated


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Reject a test that cannot run in a simulated cluster."""
    if not isinstance(item, pytest.Function) or _CLUSTER not in item.fixturenames:
        return
    given = getattr(item.obj, "hypothesis", None)
    if not hasattr(item.obj if given is None else given.inner_test, "runs_simulated"):
        pytest.fail(f"{item.originalname} takes {_CLUSTER}: it must be an async function", pytrace=False)
    for name in _async_fixtures(item):
        if name == "nursery":
            pytest.fail(
                f"{item.originalname} takes {_CLUSTER} and nursery, which only exists in a run of pytest-trio; "
                "the simulation has a run of its own: write `async with trio.open_nursery()` in the test",
                pytrace=False,
            )
        pytest.fail(
            f"{item.originalname} takes {_CLUSTER} and {name}, an async fixture; but there is a cluster only while the "
            f"test itself runs: make {name} a plain function, which may return an async one for the test to call",
            pytrace=False,
        )


def _async_fixtures(item: pytest.Function) -> Iterator[str]:
    """Yield the async fixtures that a test uses, directly or indirectly."""
    info: Any = item._fixtureinfo  # noqa: SLF001 - every plugin of this kind reads it; pytest offers no other way
    wanted = [*info.argnames, *(name for mark in item.iter_markers("usefixtures") for name in mark.args)]
    for name in wanted:
        for fixture in info.name2fixturedefs.get(name, ())[-1:]:
            needs_trio = name == "nursery" and fixture.func.__module__.startswith("pytest_trio")
            needs_trio |= getattr(fixture.func, "_force_trio_fixture", False)
            if needs_trio or inspect.iscoroutinefunction(fixture.func) or inspect.isasyncgenfunction(fixture.func):
                yield name
            wanted += [below for below in fixture.argnames if below not in wanted]


@pytest.hookimpl(hookwrapper=True, tryfirst=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, Any]:
    """Record which test is running."""
    test, search = getattr(item, "obj", None), None
    if hasattr(test, "hypothesis") and _CLUSTER in getattr(item, "fixturenames", ()):
        from rpcnet.testing._searching import Search  # noqa: PLC0415 - see above

        search = Search(test)
    token, of_search = _running.set(item), _search.set(search)
    yield
    _search.reset(of_search)
    _running.reset(token)


# --- reports of failed tests


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Generator[None, Any]:
    """Add what happened, and the command that repeats it, to the report of a failed test."""
    is_ours = not {_CLUSTER, _SEED}.isdisjoint(getattr(item, "fixturenames", ()))
    notes: list[str] = getattr(call.excinfo.value, "__notes__", []) if is_ours and call.excinfo else []
    said = [note for note in notes if note.startswith("What happened:")]
    for note in said:
        notes.remove(note)  # or the traceback would show it too
    if call.when == "call" and _CLUSTER in getattr(item, "fixturenames", ()):
        # `run` suggests a call of itself, but it is the plugin that calls `run` for this test.
        notes[:] = [_how_to_repeat(item) if ". The same again: " in note else note for note in notes]
    made = yield
    report = None if made.excinfo else made.get_result()
    if report is None or not report.failed or not is_ours:
        return
    if report.when == "call" or any(note.startswith("Seed ") for note in notes):  # fixtures may run scenarios, too
        said.append(_how_to_repeat(item))
        said += [note for note in notes if note.startswith("The trace is ")]
        if os.environ.get("PYTHONHASHSEED", "") in ("", "random"):
            said.append("PYTHONHASHSEED is not set. If your code iterates over sets, set it to make runs repeatable.")
        report.sections.append(("rpcnet", "\n".join(said)))


def _how_to_repeat(item: pytest.Item) -> str:
    return f"Seed {_seed_of(item)}. The same again: {_command(item)}"


def _command(item: pytest.Item) -> str:
    """Return the command that repeats only this test, with its seed and the other settings that affect it."""
    file, _, name = item.nodeid.partition("::")
    seed, more = _seed_of(item), list[str]()
    if not _has_own_seeds(item):
        if len(_seeds(item)) > 1:
            name = name.replace(f"[{_seed_id(seed)}]", "").replace(f"[{_seed_id(seed)}-", "[")
        more = ["--rpcnet-seed", str(seed)]
    if os.environ.get("RPCNET_CHECK_DETERMINISM", "") not in ("", "0"):
        more.append("--rpcnet-check-determinism")
    given = getattr(item.obj, "_hypothesis_internal_use_generated_seed", None) if hasattr(item, "obj") else None
    given = item.config.getoption("--hypothesis-seed", None) if given is None else given
    if given is not None:
        more.append(f"--hypothesis-seed={given}")
    path = os.path.relpath(item.config.rootpath / file, item.config.invocation_params.dir)
    hashes = os.environ.get("PYTHONHASHSEED", "random")
    before = "" if hashes in ("", "random") else f"PYTHONHASHSEED={hashes} "
    if os.environ.get("RPCNET_ENGINE") == "native":  # The same seed gives another run with aioquic.
        before += "RPCNET_ENGINE=native "
    return before + shlex.join(["pytest", f"{path}::{name}", *more])
