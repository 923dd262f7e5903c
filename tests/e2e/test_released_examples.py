"""The examples of the last release run unchanged on this checkout.

The usual tests show that for each example whose code is still the same. The others must pass the tests of the release.
"""

import io
import os
import re
import subprocess
import sys
import tarfile

import pytest

from test_released_api import RELEASES, ROOT, unpack_release


def changed_examples(release):
    """Return the names of the examples in an unpacked release whose code differs from that of this checkout."""
    names = set()
    for file in release.glob("examples/**/*.py"):
        path = file.relative_to(release)
        if not (ROOT / path).exists() or (ROOT / path).read_bytes() != file.read_bytes():
            names.add(path.parts[1].removesuffix(".py"))
    return names


@pytest.mark.release
@pytest.mark.slow
def test_the_examples_that_have_changed_since_the_last_release_pass_its_tests_in_their_old_form(tmp_path):
    unpack_release(RELEASES[-1], tmp_path / "package", will_run=False)  # skips the test in a copy without history
    paths = ["examples", "tests", "pyproject.toml", "README.md"]
    files = subprocess.check_output(["git", "archive", RELEASES[-1], *paths], cwd=ROOT)
    with tarfile.open(fileobj=io.BytesIO(files)) as archive:
        archive.extractall(release := tmp_path / "release", filter="data")
    if not (names := changed_examples(release)):
        pytest.skip("no example has changed since the last release")
    (release / "rpcnet").symlink_to(ROOT / "rpcnet")

    candidates = [*release.glob("tests/examples/test_*.py"), *release.glob("tests/e2e/test_*.py")]
    variables = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    for name in sorted(names):
        tests = [file for file in candidates if re.search(rf"examples[./]{name}\b", file.read_text("utf-8"))]
        assert tests, f"the release has no test that names examples/{name}"
        command = [sys.executable, "-m", "pytest", "--quiet", "--release", f"--basetemp={tmp_path / 'runs'}", *tests]
        done = subprocess.run(command, cwd=release, env=variables, capture_output=True, text=True, check=False)
        print(done.stdout, done.stderr)
        assert done.returncode == 0, name
        assert re.search(r"\d+ passed", done.stdout), f"all tests of examples/{name} were skipped"
