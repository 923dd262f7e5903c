"""``.ci/release`` runs what ``.ci/run`` leaves out, and repeats a step only after a change to its files."""

import os
import re
import shlex
import shutil
import subprocess
from collections import defaultdict
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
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
COMMIT = ("git", "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "--allow-empty", "-m", "Test")


@pytest.fixture
def run(tmp_path):
    """Run commands in a repository with the real scripts and short targets, where nothing can be installed."""
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    (tmp_path / "Makefile").write_text("test-aioquic test-torch:\n\ttest -z '$(FAIL)' # $@\n")
    (tmp_path / "bin").mkdir()
    for name in PROGRAMS:
        (tmp_path / "bin" / name).symlink_to(shutil.which(name))

    def run(*command, **variables):
        variables["PATH"] = os.fspath(tmp_path / "bin")
        return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)

    for command in (("git", "init"), ("git", "add", "."), COMMIT):
        run(*command).check_returncode()
    return run


def passed(run):
    return [line.split()[0] for line in run(".ci/release", "--list").stdout.splitlines() if line.endswith("passed")]


def test_a_second_run_leaves_out_what_has_passed(run):
    assert "# test-aioquic" in run(".ci/release").stdout
    assert passed(run) == ["aioquic"]
    again = run(".ci/release")
    assert (again.returncode, "# test-aioquic" in again.stdout) == (1, False)


def test_a_commit_opens_the_steps_that_have_its_files_or_whose_commands_it_changes(run, tmp_path):
    def commit(name, text):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        run("git", "add", ".")
        run(*COMMIT).check_returncode()

    commit("Makefile", "test-aioquic test-all:\n")
    run(".ci/release", "aioquic", "large", "frames").check_returncode()
    commit("rpcnet/_frames/new.py", "")
    commit("tests/large/README.md", "")
    assert passed(run) == ["large", "aioquic"]
    commit(".ci/release", (ROOT / ".ci/release").read_text("utf-8").replace("MESSAGES=1", "MESSAGES=2"))
    assert passed(run) == ["aioquic"]


def test_a_step_that_fails_later_is_open_again(run):
    assert run(".ci/release", "aioquic").returncode == 0
    assert run(".ci/release", "aioquic", FAIL="yes").returncode == 1
    assert passed(run) == []


def test_variables_of_the_shell_do_not_choose_the_tests_of_a_step(run, tmp_path):
    (tmp_path / "Makefile").write_text("test-log-export:\n\t@env\n")
    chosen = dict.fromkeys(("AREA", "ARGS", "NEWEST_PYTHON", "PYTEST_ADDOPTS", "RPCNET_ENGINE", "OTHER"), "chosen")
    assert re.findall(r"(\w+)=chosen", run(".ci/release", "log_export", **chosen).stdout) == ["OTHER"]


def test_a_step_without_its_program_fails(run):
    done = run(".ci/release", "torch")
    assert (done.returncode, passed(run)) == (1, [])
    assert "micromamba is missing" in done.stdout


def test_a_run_with_uncommitted_changes_is_not_remembered(run, tmp_path):
    (tmp_path / "new").touch()
    assert run(".ci/release", "aioquic").returncode == 0
    (tmp_path / "new").unlink()
    assert passed(run) == []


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
    output = run(".ci/release", *set(re.findall(r"marked_tests ([a-z]+)", script)), "dashboard", "combinations").stdout
    commands = [shlex.split(line) for line in output.splitlines() if line.startswith("pytest ")]

    def selects(command, file):
        paths = [file, *map(Path.as_posix, Path(file).parents)]
        return any(path in command for path in paths) and not any(f"--ignore={path}" in command for path in paths)

    runs = {file: sum(selects(each, file) for each in commands) for file in tracked(":(glob)tests/**/test_*.py")}
    by_make_test_torch = {"tests/e2e/test_chat_model.py": 0, "tests/ext/test_torch_tensors.py": 0}
    assert {file: count for file, count in runs.items() if count != 1} == by_make_test_torch


@pytest.fixture(scope="module")
def opened():
    """The steps that each file of this repository opens."""
    steps = defaultdict(set)
    for line in subprocess.check_output([ROOT / ".ci/release", "--files"], text=True).splitlines():
        step, file = line.split(maxsplit=1)
        steps[file].add(step)
    return steps


@pytest.mark.parametrize(
    ("changed", "steps"),
    [
        ("CHANGELOG.md", ""),
        ("CONTRIBUTING.md", ""),
        ("docs/index.md", ""),
        ("tests/deploy/README.md", ""),
        ("README.md", "pythons"),
        ("docs/gateway.md", "gateway"),
        ("deploy/Dockerfile", "deploy integrations"),
        ("rpcnet/_json/__init__.py", "extras unfiltered gateway lowest newest"),
        ("rpcnet/_frames/__init__.py", "extras unfiltered frames lowest_jobs"),
        ("rpcnet/_clients/attempt.py", "extras unfiltered compare jobs"),
        ("rpcnet/_handlers/processes/supervisor.py", "extras unfiltered executor spawned workers newest_jobs"),
        ("rpcnet/_hosts/keeper/main.py", "extras unfiltered executor ssh slurm lowest_jobs newest_jobs"),
        ("rpcnet/_core/membership/swim.py", "extras unfiltered coverage cluster net"),
        ("rpcnet/_dashboard/server.py", "extras unfiltered dashboard"),
        ("tests/large/test_large_streams.py", "large"),
        ("tests/net/quic/test_quic.py", "aioquic cluster"),
    ],
)
def test_a_change_opens_only_the_steps_of_its_area(opened, changed, steps):
    assert (ROOT / changed).exists()
    assert opened[changed] == set(steps.split())


@pytest.mark.parametrize("changed", ["rpcnet/_version.py", "tests/conftest.py"])
def test_a_new_version_or_a_shared_fixture_opens_every_step(opened, changed):
    steps = re.findall(r"^step_(\w+)\(\)", (ROOT / ".ci/release").read_text("utf-8"), re.MULTILINE)
    assert opened[changed] == set(steps)


def test_all_code_and_every_test_that_ci_leaves_out_opens_a_step(opened):
    marked = [file for file in tracked("tests/*.py") if re.search(r"mark\.release\b", (ROOT / file).read_text("utf-8"))]
    files = tracked("rpcnet", "engine/src", "examples", "deploy", "tests/large", "tests/packages", "tests/realnet")
    assert [file for file in files + marked if not file.endswith(".md") and not opened[file]] == []
