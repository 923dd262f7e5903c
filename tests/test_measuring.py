"""Which tests count when coverage is measured."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from coverage import CoverageData

MEASURED = """\
def once():
    return 1

def often():
    return 2

def afterwards():
    return 3

def whole():
    return 4

def chosen():
    return 5
"""
TESTS = """\
import measured, pytest

def test_once():
    assert measured.once() == 1

@pytest.mark.untraced
def test_often():
    assert measured.often() == 2

def test_afterwards():
    assert measured.afterwards() == 3
"""
WHOLE_RUNS = """\
import measured, os, pytest

def test_whole():
    assert measured.whole() == 4
    assert "COVERAGE_FOR_CHILDREN" not in os.environ

@pytest.mark.traced
def test_chosen():
    assert measured.chosen() == 5
    assert "COVERAGE_FOR_CHILDREN" in os.environ
"""


@pytest.mark.slow
def test_untraced_tests_and_unselected_complete_runs_are_not_counted(tmp_path: Path) -> None:
    shutil.copy(Path(__file__).with_name("conftest.py"), tmp_path)
    (tmp_path / "pytest.ini").write_text("[pytest]")  # not the settings of a folder above
    (tmp_path / "measured.py").write_text(MEASURED)
    (tmp_path / "test_measured.py").write_text(TESTS)
    (tmp_path / "sim" / "calls").mkdir(parents=True)
    (tmp_path / "sim" / "calls" / "test_whole_runs.py").write_text(WHOLE_RUNS)
    measure = ["-m", "coverage", "run", "--branch", "--data-file=data", "--include=measured.py"]
    run_tests = ["-m", "pytest", "-q", "-p", "no:cacheprovider", "-W", "ignore::pytest.PytestUnknownMarkWarning"]
    alone = {name: value for name, value in os.environ.items() if not name.startswith("COVERAGE")}
    done = subprocess.run(
        [sys.executable, *measure, *run_tests],
        cwd=tmp_path,
        env={**alone, "COVERAGE_FOR_CHILDREN": "1", "PYTHONPATH": f"{tmp_path}{os.pathsep}{Path(__file__).parent}"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "5 passed" in done.stdout, done.stdout + done.stderr
    data = CoverageData(basename=str(tmp_path / "data"))
    data.read()
    assert data.lines(str(tmp_path / "measured.py")) == [1, 2, 4, 7, 8, 10, 13, 14]
