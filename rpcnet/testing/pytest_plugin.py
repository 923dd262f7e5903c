"""The pytest plugin: run tests in simulated clusters, and report how to reproduce failures.

pytest finds the plugin automatically; there is nothing to import from here. It provides

* the fixture ``simulated_cluster`` for async tests, which run inside :func:`rpcnet.testing.run`;
* the fixture ``rpcnet_seed`` for tests that call ``run`` themselves;
* the marker ``@pytest.mark.rpcnet(seed=, seeds=, limit=, nodes=, strict=, allow_errors=)``;
* the options ``--rpcnet-seed``, ``--rpcnet-seeds``, ``--rpcnet-check-determinism`` and ``--rpcnet-trace-dir``.

The hooks are in ``_rpcnet_pytest.py``, which explains why they are not here.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, NoReturn

import pytest

from ._cluster import SimulatedCluster
from ._processes import leaves_of
from ._run import TRACE_DIR_VARIABLE, run

__all__ = ["ClusterToCome", "run_test"]

_NO_FAILURES = (pytest.skip.Exception, pytest.xfail.Exception, pytest.exit.Exception)
_OUTCOMES = (*_NO_FAILURES, pytest.fail.Exception)
"""The exceptions with which a test tells pytest its outcome."""


class ClusterToCome:
    """A placeholder for the cluster, seen by other fixtures; the test itself gets the real cluster.

    Args:
        folders: creates the default directory for traces of failed tests.
    """

    def __init__(self, folders: pytest.TempPathFactory) -> None:
        self._folders = folders

    def trace_folder(self) -> Path | None:
        """Return the directory for traces of failed tests; None if an environment variable sets the directory."""
        return None if os.environ.get(TRACE_DIR_VARIABLE) else self._folders.getbasetemp() / "rpcnet-traces"

    def __repr__(self) -> str:
        """Return the text that Hypothesis shows among the arguments of a test."""
        return "simulated_cluster"

    def __getattr__(self, name: str) -> NoReturn:
        """Raise an error: there is no cluster yet."""
        raise AttributeError(f"simulated_cluster.{name}: there is a cluster only while the test itself runs")


def run_test(
    test: Callable[..., Awaitable[object]], arguments: Mapping[str, Any], *, seed: int, asked: Mapping[str, Any]
) -> None:
    """Run a test in a simulated cluster, or twice to check that it is deterministic.

    Args:
        test: the test function.
        arguments: the values of its fixtures; placeholders are replaced by the cluster.
        seed: the seed of the run.
        asked: the options from the test's marker ``rpcnet``.
    """
    __tracebackhide__ = True
    placeholders = {name: value for name, value in arguments.items() if isinstance(value, ClusterToCome)}
    folder = next((value.trace_folder() for value in placeholders.values()), None)
    # A skip or an expected failure must not pass through `run`, which would explain it like a failure.
    outcomes: list[BaseException] = []

    async def scenario(cluster: SimulatedCluster) -> None:
        __tracebackhide__ = True
        outcomes.clear()
        try:
            if asked.get("nodes"):
                await cluster.start(asked["nodes"])
                await cluster.converged()
            await test(**{**arguments, **dict.fromkeys(placeholders, cluster)})
        except _NO_FAILURES as outcome:
            outcomes.append(outcome)

    scenario.__qualname__ = getattr(test, "__qualname__", scenario.__qualname__)
    try:
        options = {name: asked[name] for name in ("limit", "strict", "allow_errors") if name in asked}
        run(scenario, seed=seed, trace_dir=folder, **options)
    except BaseExceptionGroup as group:
        outcome = _outcome_in(group)
        if outcome is None:
            raise
        raise outcome from None
    if outcomes:
        raise outcomes[0]


def _outcome_in(group: BaseExceptionGroup) -> BaseException | None:
    """Return the exception that pytest must see without a group: Ctrl-C, or a single outcome such as a skip."""
    leaves = list(leaves_of(group))
    interrupts = [leaf for leaf in leaves if isinstance(leaf, KeyboardInterrupt)]
    outcomes = [leaf for leaf in leaves if isinstance(leaf, _OUTCOMES)]
    if interrupts:
        return interrupts[0]
    return outcomes[0] if len(outcomes) == len(leaves) == 1 else None
