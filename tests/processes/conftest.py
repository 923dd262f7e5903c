"""The folder through which a test and its workers exchange signs, and the check of every pool's counts."""

from __future__ import annotations

import secrets
import sys

import pytest
from _pool_counts import checked_counts  # noqa: F401 - a fixture for every test


@pytest.fixture(autouse=True)
def cached_bytecode(tmp_path_factory, monkeypatch):
    """Keep each worker from compiling rpcnet again, which takes four times as long as the rest of its start."""
    if sys.dont_write_bytecode:
        monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
        monkeypatch.setenv("PYTHONPYCACHEPREFIX", str(tmp_path_factory.getbasetemp() / "bytecode"))


@pytest.fixture(autouse=True)
def signs(tmp_path, monkeypatch):
    monkeypatch.setenv("WORKER_TEST_FOLDER", str(tmp_path))
    monkeypatch.setenv("RPCNET_SECRET", secrets.token_urlsafe(32))
    return tmp_path
