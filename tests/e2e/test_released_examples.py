"""The examples of the last release run on this checkout, with no other change than the changelog's upgrade steps.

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

OTHER_TESTS = {
    "keywords": "tests/examples/test_keywords.py",
    "without_a_cluster": "tests/docs/test_docs_examples.py::test_the_example_without_a_cluster_counts_words",
}
"""The tests that compute the path of their example, so that a search for its name does not find them."""
CACHE_SEARCH = "tests/examples/test_spawned_examples.py::test_the_search_passes_the_cache"
"""It takes minutes, and shares its file with the tests of other examples."""
UPGRADE_STEPS: list[tuple[str, str, str]] = []
"""A file of the last release, a text in it, and the replacement that the changelog asks for."""
REPAIRS: list[tuple[str, str, str]] = []
"""The same for faults in the tests of that release."""


def examples_in(checkout):
    """Return the Python files of each example by its name. The paths are relative to the checkout."""
    examples = {}
    for file in checkout.glob("examples/**/*.py"):
        path = file.relative_to(checkout)
        examples.setdefault(path.parts[1].removesuffix(".py"), []).append(path)
    del examples["__init__"]
    return examples


def has_changed(path, release):
    return not (ROOT / path).exists() or (ROOT / path).read_bytes() != (release / path).read_bytes()


def find_tests(name, release):
    if name in OTHER_TESTS:
        return [OTHER_TESTS[name]]
    candidates = [*release.glob("tests/examples/test_*.py"), *release.glob("tests/e2e/test_*.py")]
    return [file for file in candidates if re.search(rf"examples[./]{name}\b", file.read_text("utf-8"))]


@pytest.fixture
def release(tmp_path):
    """The examples and the tests of the last release, beside the package of this checkout."""
    unpack_release(RELEASES[-1], tmp_path / "package", will_run=False)  # skips the test in a copy without history
    paths = ["docs", "examples", "tests", "pyproject.toml", "README.md"]
    files = subprocess.check_output(["git", "archive", RELEASES[-1], *paths], cwd=ROOT)
    folder = tmp_path / "release"
    with tarfile.open(fileobj=io.BytesIO(files)) as archive:
        archive.extractall(folder, filter="data")
    for path, old, new in UPGRADE_STEPS + REPAIRS:
        text = (folder / path).read_text("utf-8")
        assert text.count(old) == 1, f"the change of {path} does not fit the last release"
        (folder / path).write_text(text.replace(old, new), "utf-8")
    (folder / "rpcnet").symlink_to(ROOT / "rpcnet")
    return folder


@pytest.mark.release
@pytest.mark.slow
def test_no_example_of_the_last_release_is_missing(release):
    # The next test takes its names from this checkout, so it would overlook a removed example.
    assert set(examples_in(release)) <= set(examples_in(ROOT))


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.timeout(1800)  # The cache has many slow tests.
@pytest.mark.parametrize("name", sorted(examples_in(ROOT)))
def test_a_changed_example_passes_in_its_old_form(name, release, tmp_path):
    old_files = examples_in(release).get(name, [])
    if not any(has_changed(path, release) for path in old_files):
        pytest.skip("the example is new, or has not changed since the last release")
    tests = find_tests(name, release)
    assert tests, f"the release has no test that names examples/{name}"

    variables = {key: value for key, value in os.environ.items() if not key.startswith("PYTEST_")}
    options = ["--quiet", "--release", "-m", "not exhaustive", f"--basetemp={tmp_path / 'runs'}"]
    if name != "p2p_cache":
        options.append(f"--deselect={CACHE_SEARCH}")
    command = [sys.executable, "-m", "pytest", *options, *tests]
    done = subprocess.run(command, cwd=release, env=variables, capture_output=True, text=True, check=False)
    print(done.stdout, done.stderr)
    assert done.returncode == 0
    has_run = re.search(r"\d+ passed", done.stdout)
    if name == "chat_model" and not has_run:
        pytest.skip("needs torch and the models; `make test-torch` runs this test")
    assert has_run, "all tests of the example were skipped"
