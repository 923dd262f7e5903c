"""``.ci/release`` remembers the steps that have passed with the same files, and no others."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

PROGRAMS = ("bash", "git", "make", "cat", "dirname", "grep", "id", "mkdir", "mktemp", "rm", "tee", "touch", "test")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason="needs bash and git")]
COMMIT = ("git", "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "--allow-empty", "-m", "Test")


@pytest.fixture
def run(tmp_path):
    """Run commands in a repository with the real scripts and short targets, where nothing can be installed."""
    shutil.copytree(Path(__file__).parents[1] / ".ci", tmp_path / ".ci")
    (tmp_path / "Makefile").write_text("test-aioquic test-torch test-uncapped:\n\ttest -z '$(FAIL)' # $@\n")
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


@pytest.mark.parametrize(
    ("changed", "kept"),
    [
        ("docs/index.md", ["aioquic", "large"]),
        ("tests/net/test_quic.py", ["large"]),
        ("tests/large/test_streams.py", []),
        ("tests/conftest.py", []),
        ("rpcnet/node.py", []),
    ],
)
@pytest.mark.release
def test_a_commit_opens_the_steps_that_use_its_files(run, tmp_path, changed, kept):
    (tmp_path / "Makefile").write_text("test-aioquic test-all:\n")
    run(*COMMIT, "--all")
    run(".ci/release", "aioquic", "large").check_returncode()
    (tmp_path / changed).parent.mkdir(parents=True)
    (tmp_path / changed).touch()
    run("git", "add", ".")
    run(*COMMIT)
    assert passed(run) == kept


def test_a_failure_beyond_the_upper_bounds_is_only_reported(run):
    done = run(".ci/release", "uncapped", FAIL="yes")
    assert (done.returncode, "do not pass" in done.stdout, passed(run)) == (0, True, [])


def test_a_step_that_fails_later_is_open_again(run):
    assert run(".ci/release", "aioquic").returncode == 0
    assert run(".ci/release", "aioquic", FAIL="yes").returncode == 1
    assert passed(run) == []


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
