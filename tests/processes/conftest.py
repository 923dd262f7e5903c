"""The folder through which a test and its workers exchange signs."""

from __future__ import annotations

import secrets

import pytest


@pytest.fixture(autouse=True)
def signs(tmp_path, monkeypatch):
    monkeypatch.setenv("WORKER_TEST_FOLDER", str(tmp_path))
    monkeypatch.setenv("RPCNET_SECRET", secrets.token_urlsafe(32))
    return tmp_path
