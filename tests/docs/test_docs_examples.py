"""The examples of every page and of the README run, and print the documented output.

Pages are found by themselves; what their authors have to know stands in `_examples.py`.
"""

from __future__ import annotations

import os
import re
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest
from _examples import ROOT, Player, Section, read_sections

from _forked import plain_commands
from _machine import has_curl
from rpcnet._simulator.net.memory import STARTS_AT
from rpcnet.testing import SimulatedCluster, run

ALONE = ROOT / "examples" / "without_a_cluster.py"
AN_HOUR = 3600.0
"""How much later a run is whose certificates are made while it runs: its clock stands still meanwhile."""
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
SLOW = re.compile(r"^python |\bpytest\b|rpcnet (run|sim)\b", re.MULTILINE)
"""In a block that starts processes, which takes seconds."""


def sections() -> Iterator[object]:
    """Yield the sections of all pages; ``make test`` plays only those of the README."""
    for page in PAGES:
        for section in read_sections(page):
            has_processes = any(example.is_process or SLOW.search(example.text) for example in section.examples)
            tier = pytest.mark.slow if has_processes else pytest.mark.medium
            yield pytest.param(section, marks=[] if page.name == "README.md" else [tier], id=str(section))


@pytest.mark.parametrize("section", list(sections()))
def test_the_examples_of_a_page_run(section: Section, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    is_of_now = any("openssl" in example.text for example in section.examples)
    if is_of_now and shutil.which("openssl") is None:
        pytest.skip("openssl is not installed")
    if any(re.search(r"(?m)^curl ", example.text) for example in section.examples) and not has_curl():
        pytest.skip("curl 7.82 or newer is not installed")
    if any("import pandas" in example.text for example in section.examples) and find_spec("pandas") is None:
        pytest.skip("pandas is not installed")
    if any("grpc_tools" in example.text for example in section.examples) and find_spec("grpc_tools") is None:
        pytest.skip("grpcio-tools is not installed")
    in_shell = any(example.language == "sh" and not plain_commands(example.text) for example in section.examples)
    if in_shell and shutil.which("bash") is None:
        pytest.skip("bash is not installed")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RPCNET_TRACE_DIR", raising=False)
    player = Player(section, tmp_path)
    monkeypatch.setenv("RPCNET_SECRET", player.secret)
    if section.is_simulation:
        player.play_simulation()
        return

    async def play(_: SimulatedCluster) -> None:
        await player.play()

    # Trio stands still while a process runs, which has its own limit.
    run(play, starts_at=time.time() + AN_HOUR if is_of_now else STARTS_AT, stuck_after=None)


@pytest.mark.quick
def test_no_example_awaits_at_top_level() -> None:
    for section in (section for page in PAGES for section in read_sections(page)):
        for example in section.examples:
            if example.language == "python":
                compile("\n" * (example.line - 1) + example.text, section.document, "exec", dont_inherit=True)


@pytest.mark.slow
def test_the_example_without_a_cluster_counts_words(tmp_path: Path) -> None:
    text = tmp_path / "text"
    text.write_text("one two\ntwo three three\n\nthree", encoding="utf-8")
    environment = {**os.environ, "RPCNET_SECRET": secrets.token_urlsafe(32)}
    command = [sys.executable, str(ALONE)]
    with subprocess.Popen([*command, "serve"], env=environment, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout is not None
            address = server.stdout.readline().split()[-1]
            counted = subprocess.check_output([*command, "count", address, str(text)], env=environment, text=True)
        finally:
            server.kill()
    assert [line.split() for line in counted.splitlines()] == [["3", "three"], ["2", "two"], ["1", "one"]]
