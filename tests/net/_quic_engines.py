"""Run the tests of a file on every installed QUIC engine, if the file imports both names."""

from __future__ import annotations

from collections.abc import Callable
from importlib.util import find_spec
from typing import TypeVar

import pytest

ENGINES = ["aioquic", *(["native"] if find_spec("rpcnet._net.quic._native") else [])]
F = TypeVar("F", bound=Callable[..., None])


def only_aioquic(test: F) -> F:
    """Mark a test that uses internals of aioquic."""
    test.only_aioquic = True  # type: ignore[attr-defined]
    return test


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    engines = ["aioquic"] if hasattr(metafunc.function, "only_aioquic") else ENGINES
    metafunc.parametrize("quic_engine", engines, indirect=True)


@pytest.fixture(autouse=True)
def quic_engine(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """The engine of all endpoints that the test opens."""
    monkeypatch.setenv("RPCNET_ENGINE", request.param)
    return request.param
