"""With ``--shards``, each file is imported once, each test runs once, and a failure in any shard fails the run."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

CONFTEST = "from _shards import register_shards as pytest_configure"
TEST = """
with open("imports", "a") as file:
    print(__name__, file=file)

def test_{name}():
    pass
"""
NAMES = list("abcdefgh")


@pytest.fixture
def run(tmp_path):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    for name in NAMES:
        (tmp_path / f"test_{name}.py").write_text(TEST.format(name=name))
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "xdist.plugin", "-n", "3", "--dist", "each"]

    def run(*more):
        return subprocess.run([*command, *more], cwd=tmp_path, env=environment, capture_output=True, check=False)

    return run


def test_each_file_is_imported_and_run_once(run, tmp_path):
    result = run()
    assert result.returncode == 0
    assert b"[100%]" in result.stdout
    assert b" 8 passed" in result.stdout
    assert sorted((tmp_path / "imports").read_text().split()) == [f"test_{name}" for name in NAMES]


def test_a_named_file_runs_once_while_the_other_shards_are_empty(run):
    result = run("test_c.py")
    assert result.returncode == 0
    assert b" 1 passed" in result.stdout


@pytest.mark.parametrize("text", ["def test_c(): 1 / 0", "import missing", "import os\ndef test_c(): os._exit(0)"])
def test_a_failure_in_one_shard_fails_the_run(run, tmp_path, text):
    (tmp_path / "test_c.py").write_text(text)
    result = run()
    assert result.returncode == 1
    assert b"test_c.py" in result.stdout
