"""The tests that CPython has for executors and joblib for its backends, run from where they are installed.

``_cpython_suite.py`` and ``_joblib_suite.py`` list the tests that are left out, with the reasons.
"""

import importlib.util
import os
import re
import shlex
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.skipif(sys.platform == "win32", reason="Windows has no worker processes"),
    pytest.mark.slow,
    pytest.mark.untraced,
]
HERE = Path(__file__).parent


def run(directory, *arguments, path):
    variables = {"PYTHONPATH": str(path), "PYTHONDONTWRITEBYTECODE": "1", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, *arguments]
    done = subprocess.run(
        command, cwd=directory, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, (done.stdout + done.stderr)[-20_000:]
    return done.stdout + done.stderr


@pytest.mark.parametrize(
    ("classes", "least"),
    [
        ("ExecutorTest WaitTests AsCompletedTests", 30),
        pytest.param("ExecutorShutdownTest InitializerMixin FailingInitializerMixin", 9, marks=pytest.mark.release),
        pytest.param("ProcessPoolExecutorTest ExecutorDeadlockTest", 15, marks=pytest.mark.release),
    ],
)
def test_cpythons_tests_of_executors_pass(classes, least, tmp_path):
    # Many builds of Python have only the helpers of the package `test`, and Debian's package has only the rest.
    unpacked = HERE.parents[2] / ".venv" / f"cpython-suite-{sysconfig.get_python_version()}"
    installed = Path(sysconfig.get_path("stdlib"), "test")
    parts = {part.name: part for part in (*unpacked.glob("*"), *installed.glob("*"))}
    if "test_concurrent_futures" not in parts:
        pytest.skip("needs CPython's test/test_concurrent_futures, which .ci/run unpacks")
    (tmp_path / "test").mkdir()
    for name, part in parts.items():
        (tmp_path / "test" / name).symlink_to(part)
    output = run(tmp_path, HERE / "_cpython_suite.py", *classes.split(), path=tmp_path)
    assert int(re.search(r"Ran (\d+) tests", output)[1]) >= least


@pytest.mark.parametrize(
    ("options", "least"),
    [
        ("-k 'not test_nested_loop'", 55),
        pytest.param("-k test_nested_loop", 5, marks=pytest.mark.release),  # it starts many processes of joblib
        pytest.param("--timed", 40, marks=pytest.mark.release),
    ],
)
def test_joblibs_tests_of_process_backends_pass(options, least, tmp_path):
    if not Path(importlib.util.find_spec("joblib").origin).with_name("test").exists():  # importing it sets a variable
        pytest.skip("this installation of joblib has no tests")
    arguments = f"-m pytest -q -p _joblib_suite -p no:cacheprovider {options} --pyargs joblib.test.test_parallel"
    (tmp_path / "pytest.ini").touch()
    output = run(tmp_path, *shlex.split(arguments), "-c", "pytest.ini", path=HERE)
    assert int(re.search(r"(\d+) passed", output)[1]) >= least
