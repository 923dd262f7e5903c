"""``.ci/release`` runs what ``.ci/run`` leaves out, and its page lists each step."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from test_released_api import RELEASES

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs" / "releasing.md"
PROGRAMS = (
    "bash",
    "git",
    "make",
    "cat",
    "dirname",
    "env",
    "grep",
    "id",
    "mkdir",
    "mktemp",
    "nice",
    "rm",
    "tee",
    "touch",
    "test",
)
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason="needs bash and git"),
    pytest.mark.skipif(not (ROOT / ".git").exists(), reason="needs a clone of the repository"),
]


@pytest.fixture
def run(tmp_path):
    """Run commands in a directory with the real scripts and short targets, where nothing can be installed."""
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    (tmp_path / "Makefile").write_text("test-aioquic test-torch:\n\ttest -z '$(FAIL)' # $@\n")
    (tmp_path / "bin").mkdir()
    for name in PROGRAMS:
        (tmp_path / "bin" / name).symlink_to(shutil.which(name))

    def run(*command, **variables):
        variables["PATH"] = os.fspath(tmp_path / "bin")
        return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)

    return run


def listed_steps(run):
    """Return the steps of every release, those with a subject, and those on request."""
    return [line.partition(":")[2].split() for line in run(".ci/release", "--list").stdout.splitlines()]


def test_without_arguments_it_times_each_step_of_every_release_even_after_a_failure(run):
    done = run(".ci/release")
    timed = re.findall(r"=== +\d+:\d\d  FAILED  run (\w+)", done.stdout)
    assert set(timed) == set(listed_steps(run)[0])
    assert done.returncode == 1


def test_a_named_step_runs_alone_and_decides_the_exit_code(run):
    assert run(".ci/release", "aioquic").returncode == 0
    assert run(".ci/release", "aioquic", FAIL="yes").returncode == 1


def test_variables_of_the_shell_do_not_choose_the_tests_of_a_step(run, tmp_path):
    (tmp_path / "Makefile").write_text("test-log-export:\n\t@env\n")
    chosen = dict.fromkeys(("ARGS", "NEWEST_PYTHON", "PYTEST_ADDOPTS", "RPCNET_ENGINE", "OTHER"), "chosen")
    assert re.findall(r"(\w+)=chosen", run(".ci/release", "log_export", **chosen).stdout) == ["OTHER"]


def test_a_step_without_its_program_fails(run):
    done = run(".ci/release", "torch")
    assert done.returncode == 1
    assert "micromamba is missing" in done.stdout


def test_a_misspelt_step_stops_it_before_any_other(run):
    done = run(".ci/release", "aioquic", "troch")
    assert (done.returncode, done.stdout) == (2, "")
    assert "troch is not a step" in done.stderr


def test_a_comparison_fails_if_its_random_histories_do(run, tmp_path):
    (tmp_path / "Makefile").write_text("test-all:\n")
    (python := tmp_path / ".venv/bin/python").parent.mkdir(parents=True)
    python.write_text("#!/usr/bin/env bash\nexit $STATUS\n")
    python.chmod(0o755)
    assert [run(".ci/release", "compare", STATUS=status).returncode for status in "01"] == [0, 1]


def tracked(*patterns):
    return subprocess.check_output(["git", "ls-files", *patterns], cwd=ROOT, text=True).splitlines()


def test_the_marked_tests_of_each_file_belong_to_one_step(run, tmp_path):
    script = (ROOT / ".ci/release").read_text("utf-8")
    needed = {"cargo", "micromamba", "ls", "unshare", "true", *re.findall(r"[ /]([\w.-]+):[a-z]", script)}
    for program in needed - set(PROGRAMS):
        (tmp_path / "bin" / program).symlink_to(shutil.which("true"))
    (tmp_path / "Makefile").write_text("test-all:\n\t$(info pytest $(ARGS))\n.DEFAULT:\n\t@true\n")
    output = run(".ci/release", *set(re.findall(r"marked_tests ([a-z]+)", script)), "dashboard").stdout
    commands = [shlex.split(line) for line in output.splitlines() if line.startswith("pytest ")]

    def selects(command, file):
        paths = [file, *map(Path.as_posix, Path(file).parents)]
        return any(path in command for path in paths) and not any(f"--ignore={path}" in command for path in paths)

    runs = {file: sum(selects(each, file) for each in commands) for file in tracked(":(glob)tests/**/test_*.py")}
    by_make_test_torch = {"tests/e2e/test_chat_model.py": 0, "tests/ext/test_torch_tensors.py": 0}
    assert {file: count for file, count in runs.items() if count != 1} == by_make_test_torch


def test_the_page_lists_each_step_in_its_group(run):
    groups = PAGE.read_text("utf-8").split("\n### ")[1:]
    first_cells = [" ".join(re.findall(r"(?m)^\| (.*?) \|", group)) for group in groups]
    assert [re.findall(r"`(\w+)`", cells) for cells in first_cells] == listed_steps(run)
    defined = re.findall(r"(?m)^step_(\w+)\(\)", (ROOT / ".ci/release").read_text("utf-8"))
    assert set(defined) == set().union(*listed_steps(run))


def test_the_subjects_of_the_steps_exist():
    paths = re.findall(r"`(\w+/[\w/.]*)`", PAGE.read_text("utf-8"))
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []


@pytest.mark.parametrize(
    ("options", "seeds", "releases"),
    [
        ([], range(1), RELEASES[-1:]),
        (["--release", "-m", "release and not exhaustive"], range(1, 3), RELEASES[:1]),
        (["--release", "-m", "exhaustive"], range(3, 10), RELEASES[1:-1]),
    ],
    ids=["CI", "marked", "on request"],
)
def test_each_seed_and_each_release_belongs_to_one_run(options, seeds, releases):
    files = ["tests/examples/test_cache_histories.py", "tests/e2e/test_released_keys.py"]
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", *options, *files]
    output = subprocess.check_output(command, cwd=ROOT, env=os.environ | {"PYTEST_ADDOPTS": ""}, text=True)
    assert re.findall(r"random_history\[(\d+)\]", output) == [str(seed) for seed in seeds]
    assert tuple(release for release in RELEASES if release in output) == releases
