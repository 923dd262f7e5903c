"""Tasks fail, or never start, if their host lacks a directory or a variable without which they would be wrong."""

from __future__ import annotations

import sys

import pytest
import test_project_files
from _mirror_lab import write

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"), pytest.mark.untraced, pytest.mark.slow]
project = test_project_files.project
run = test_project_files.run


def test_a_listing_of_a_directory_that_only_the_script_has_fails_the_results_of_its_host(run, project):
    write(project, {"cache/old": ""})
    (project / "empty").mkdir()
    run("""
        import functools, glob

        @functools.cache
        def inputs():
            for number in range(100):  # The warnings stop watching after fewer files.
                os.path.exists(f"other{number}")
            return glob.glob("data/*")

        with ClusterExecutor(1, hosts=[far("m1")], exclude=["cache"]) as pool:
            for harmless in "cache", "empty", "nowhere":
                assert pool.submit(glob.glob, f"{harmless}/*").result() == []
            for _ in "ab":  # The second task only reads the cache.
                error = error_of(pool.submit(lambda: inputs()).result)
                assert "mirror=['data']" in error and "exclude=['data']" in error, error
            assert pool.statistics().failed == 2
    """)


@pytest.mark.release
@pytest.mark.parametrize(
    "listing", ["glob.glob('*.toml')", "os.walk('data')", "settings.DATA.rglob('in')", "Path().glob('data/i?')"]
)
def test_every_way_to_list_a_missing_directory_is_noticed(run, listing):
    run(f"""
        import glob, settings
        with ClusterExecutor(1, hosts=[far("m1")]) as pool:
            assert "only the script's machine has" in error_of(pool.submit(lambda: list({listing})).result)
    """)


def test_a_variable_that_the_script_has_set_must_be_sent_or_declined(run, project):
    write(project, {"tuning.py": "import os\nos.environ['OF_AN_IMPORT'] = '1'\n"})
    program = """
        import tuning
        os.environ["DRY_RUN"] = os.environ["TOKEN"] = os.environ["FORWARDED"] = "swordfish"
        login = Host("m1", command=["env", "-u", "TOKEN", "-u", "OF_AN_IMPORT", "-u", "INHERITED", "DRY_RUN=0"])
        try:
            ClusterExecutor(1, hosts=[login])
        except rpcnet.ConfigError as error:
            print(error, file=sys.stderr)
        with ClusterExecutor(1, hosts=[login], env={"DRY_RUN": "1", "TOKEN": None}) as pool:
            look = lambda: (os.getenv("DRY_RUN"), os.getenv("TOKEN"), os.getenv("INHERITED"))
            assert pool.submit(look).result() == ("1", None, None)
    """
    error, *_ = (said := run(program, INHERITED="1")).splitlines()
    assert error.startswith("m1 would run tasks without the script's value of DRY_RUN, TOKEN, which")
    assert "env={'DRY_RUN': os.environ['DRY_RUN'], 'TOKEN': os.environ['TOKEN']}" in error
    assert "env={'DRY_RUN': None, 'TOKEN': None}" in error
    assert "swordfish" not in said
