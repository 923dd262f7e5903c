"""A pytest plugin that gives each test file to one process of pytest-xdist, with ``--dist each --shards``.

Usually each process imports and collects all files, which takes a short run as long as its tests do. The shards are
not balanced, so long runs are better off with ``--dist worksteal``.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from pathlib import Path

import pytest

LONGEST_FOLDERS = {"combinations", "docs", "e2e"}
"""Together they take as long as a shard should, so the first process runs nothing else."""


def register_shards(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        config.pluginmanager.register(Shard(config))
    elif config.getoption("dist") == "each":
        config.option.maxworkerrestart = "0"  # a replacement would have another number, and so other files
        config.pluginmanager.register(AllShards())
    elif config.getoption("dist") != "no":
        raise pytest.UsageError("--shards needs --dist each")


class Shard:
    """In a process that runs tests: leaves out the files of the others."""

    def __init__(self, config: pytest.Config) -> None:
        self._number = int(config.workerinput["workerid"].removeprefix("gw"))
        self._count = config.workerinput["workercount"]

    def _has(self, file: Path) -> bool:
        if self._count == 1 or file.parent.name in LONGEST_FOLDERS:
            return self._number == 0
        return self._number == 1 + zlib.crc32(file.name.encode()) % (self._count - 1)

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        if collection_path.match("test_*.py") and not self._has(collection_path):
            return True
        return None

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        """Also divide the files that the command names, which pytest never ignores."""
        items[:] = [item for item in items if self._has(item.path)]


class AllShards:
    """In the main process: counts the tests, because pytest-xdist takes those of one process for all."""

    def __init__(self) -> None:
        self._count = 0

    def pytest_sessionstart(self, session: pytest.Session) -> None:
        self._session = session

    def pytest_xdist_node_collection_finished(self, ids: Sequence[str]) -> None:
        self._count += len(ids)

    def pytest_runtest_logstart(self) -> None:
        self._session.testscollected = self._count
