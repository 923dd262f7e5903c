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
    "sed",
    "tail",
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
    shutil.copy(ROOT / ".python-version", tmp_path)
    (tmp_path / "Makefile").write_text("test-aioquic test-torch:\n\ttest -z '$(FAIL)' # $@\n")
    (tmp_path / "bin").mkdir()
    for name in PROGRAMS:
        (tmp_path / "bin" / name).symlink_to(shutil.which(name))

    def run(*command, **variables):
        variables["PATH"] = os.fspath(tmp_path / "bin")
        return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)

    (tmp_path / ".gitignore").write_text("/bin\n/.release\n/.venv\n")
    run("git", "init")
    commit(run)
    (tmp_path / "tests").mkdir()
    release = run("git", "rev-parse", "--short", "HEAD").stdout.strip()
    (tmp_path / "tests/test_released_api.py").write_text(f'RELEASES = (\n    "0123abcd",\n    "{release}",\n)\n')
    commit(run)
    return run


COMMIT = "git add --all && git -c user.name=test -c user.email=test@example.invalid commit --quiet --message change"


def commit(run):
    run("bash", "-c", COMMIT).check_returncode()


@pytest.fixture
def change(run, tmp_path):
    """Return a function that commits a change to a file. The steps only do what the variable with their name says."""
    script = tmp_path / ".ci/release"
    short_steps = 'for name in "${steps[@]}"; do eval "step_$name() { eval \\"\\${$name:-}\\"; }"; done\n'
    script.write_text(script.read_text().replace("# --- The command\n", short_steps))
    (tmp_path / "Makefile").write_text(".DEFAULT:\n\t@:\n")
    commit(run)

    def change(name):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        with (tmp_path / name).open("a") as file:
            file.write("more\n")
        commit(run)

    return change


def listed_steps(run):
    """Return the steps of every release, those with a subject, and those on request."""
    return [line.partition(":")[2].split() for line in run(".ci/release", "--list").stdout.splitlines()[:3]]


def release(run, **variables):
    """Run the script without arguments; return the steps that it has run, and whether the commit is ready."""
    done = run(".ci/release", **variables)
    is_ready = done.stdout.endswith(" is ready to tag\n")
    assert (done.returncode == 0) == is_ready == ("ready to tag" in done.stdout), done
    return set(re.findall(r"(?m)^=== run (\w+)", done.stdout)), is_ready


def test_it_chooses_the_steps_whose_subject_has_changed_since_the_last_release(run, change):
    change("rpcnet/_dashboard/page.py")
    change("rpcnet/_util/logs.py")
    assert release(run) == ({*listed_steps(run)[0], "dashboard", "log_export", "windows"}, True)


@pytest.mark.usefixtures("change")
def test_the_marked_tests_end_before_any_other_step_begins(run):
    others = dict.fromkeys(listed_steps(run)[0], "test -e .release/marked")
    assert release(run, **others | {"marked": "true"}) == (set(others), True)


@pytest.mark.usefixtures("change")
def test_a_further_run_repeats_only_the_steps_that_have_failed(run):
    assert release(run, slurm="false", extras="false") == (set(listed_steps(run)[0]), False)
    assert run(".ci/release", "--list").stdout.endswith("due now: extras slurm\n")
    assert run(".ci/release", "extras").returncode == 0
    assert release(run) == ({"slurm"}, True)
    assert release(run) == (set(), True)


@pytest.mark.usefixtures("change")
def test_a_step_that_fails_after_it_has_passed_is_due_again(run):
    release(run)
    run(".ci/release", "slurm", slurm="false")
    assert release(run) == ({"slurm"}, True)


def test_a_change_to_the_code_voids_all_steps_and_a_change_to_the_manual_only_its_readers(run, change):
    release(run)
    change("CHANGELOG.md")
    change("docs/reference/types.md")
    assert release(run) == ({"manual"}, True)
    change("docs/hosts.md")
    assert release(run) == ({"manual", "slurm"}, True)
    change("rpcnet/node.py")
    assert release(run) == (set(listed_steps(run)[0]), True)


@pytest.mark.usefixtures("change")
def test_a_commit_during_the_run_voids_the_steps_up_to_it(run):
    assert not release(run, lowest=f"touch new.py && {COMMIT}")[1]
    repeated, is_ready = release(run)
    assert repeated - {"pythons", "extras"} == {"marked", "ssh", "slurm", "lowest"}  # Those two run at any time.
    assert is_ready


@pytest.mark.usefixtures("change")
def test_uncommitted_changes_are_not_released_and_get_no_record(run, tmp_path):
    (tmp_path / "fix.py").touch()
    assert "Commit your changes first" in run(".ci/release").stderr
    assert "is not recorded" in run(".ci/release", "slurm").stdout
    (tmp_path / "fix.py").unlink()
    assert "slurm" in release(run)[0]


@pytest.mark.usefixtures("change")
def test_a_clone_without_the_last_release_is_refused(run, tmp_path):
    (tmp_path / "tests/test_released_api.py").write_text('RELEASES = (\n    "0123abcd",\n)\n')
    commit(run)
    assert release(run) == (set(), False)
    assert "does not contain the last release, 0123abcd" in run(".ci/release").stderr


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
    chosen = dict.fromkeys(("ARGS", "PYTEST_ADDOPTS", "RPCNET_ENGINE", "OTHER"), "chosen")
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
    needed = {
        "cargo",
        "go",
        "initdb",
        "micromamba",
        "ls",
        "unshare",
        "true",
        *re.findall(r"[ /]([\w.-]+):[a-z]", script),
    }
    for program in needed - set(PROGRAMS):
        (tmp_path / "bin" / program).symlink_to(shutil.which("true"))
    (tmp_path / "Makefile").write_text("test-all:\n\t$(info pytest $(ARGS))\n.DEFAULT:\n\t@true\n")
    output = run(".ci/release", *set(re.findall(r"marked_tests ([a-z]+)", script)), "dashboard", "manual").stdout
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


def test_each_step_with_a_subject_has_one_whose_paths_exist(run):
    script = 'source .ci/release_plan.sh; echo "${!subject_of[*]}"; echo "${subject_of[*]} ${pages_of[*]}"'
    names, _, paths = run("bash", "-c", script).stdout.partition("\n")
    assert set(names.split()) == set(listed_steps(run)[1])
    assert [path for path in paths.split() if not tracked(path)] == []


@pytest.mark.parametrize(
    ("options", "seeds", "releases"),
    [
        ([], range(1), RELEASES[-1:]),
        (["--release", "-m", "release and not exhaustive"], range(1, 3), ()),
        (["--release", "-m", "exhaustive"], range(3, 10), ()),
    ],
    ids=["CI", "marked", "on request"],
)
def test_each_seed_and_each_release_belongs_to_one_run(options, seeds, releases):
    files = ["tests/examples/test_cache_histories.py", "tests/e2e/test_released_keys.py"]
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", *options, *files]
    output = subprocess.check_output(command, cwd=ROOT, env=os.environ | {"PYTEST_ADDOPTS": ""}, text=True)
    assert re.findall(r"random_history\[(\d+)\]", output) == [str(seed) for seed in seeds]
    assert tuple(release for release in RELEASES if release in output) == releases
