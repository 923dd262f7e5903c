"""The example with files, on this machine. ``tests/realnet/test_ssh_files.py`` runs it on hosts."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes")
def test_a_second_run_computes_only_the_missing_output(tmp_path):
    def run():
        return subprocess.check_output([sys.executable, "-m", "keywords"], cwd=tmp_path, text=True).splitlines()

    example = Path(__file__).parents[2] / "examples" / "keywords"
    shutil.copytree(example, tmp_path / "keywords", ignore=shutil.ignore_patterns("*.json"))
    first = run()
    assert first[1:3] == ["keywords: 4 computed, 0 skipped", "baking: dough, bread, flour"]
    (tmp_path / "keywords" / "data" / "keywords" / "tea.json").unlink()
    assert run() == ["counts: 0 computed, 4 skipped", "keywords: 1 computed, 3 skipped", *first[2:]]
