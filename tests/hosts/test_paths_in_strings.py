"""Absolute paths in the strings of tasks and results, on hosts with a mirror."""

from __future__ import annotations

import pickle
import sys
import types
from random import Random

import pytest
import test_project_files

import rpcnet
from rpcnet._hosts.project import Project
from rpcnet.ext.futures import ClusterExecutor
from rpcnet.ext.futures._project import paths, texts

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"), pytest.mark.untraced]
slow = pytest.mark.slow
project = test_project_files.project
run = test_project_files.run


@slow
def test_translate_text_covers_arguments_globals_initializers_results_and_errors(run):
    program = """
        DATA = os.path.abspath("data") + "/"
        LABELS = [str(OUTSIDE), os.getcwd() + "2", "see " + DATA, DATA.encode(), "/" + "x" * 100_000]

        def work(job):
            assert DATA == os.environ["DATA"] == os.path.abspath("data") + "/" and repr(LABELS) == job["labels"]
            subprocess.run(["cp", DATA + "in", job["to"]], check=True)
            return {job["to"]: [os.getcwd(), Path(job["to"]), *LABELS]}

        def initialize(path):
            os.environ["DATA"] = path

        options = {"translate_text": True, "initializer": initialize, "initargs": [DATA]}
        with ClusterExecutor(1, hosts=[far("m1")], mirror=["data"], **options) as pool:
            jobs = [{"to": DATA + name, "labels": repr(LABELS)} for name in ("ü", "n" * 255, "\\udcff")]
            results = [*pool.map(work, jobs[:2]), pool.submit(work, jobs[2]).result()]
            assert results == [{job["to"]: [os.getcwd(), Path(job["to"]), *LABELS]} for job in jobs]
            assert [Path(job["to"]).read_text() for job in jobs] == ["input"] * 3
            assert pool.submit(open, DATA + "missing").exception().filename == DATA + "missing"
    """
    assert run(program) == ""


@slow
def test_a_path_in_a_string_needs_a_choice_and_returns_as_on_the_scripts_machine(run):
    program = """
        import glob
        DATA = os.path.abspath("data")

        with ClusterExecutor(1, hosts=[far("m1")], mirror=["data"]) as pool:
            late = [*range(100_000), DATA]
            for task in [lambda: DATA], [len, late]:
                assert "translate_text=True" in error_of(pool.submit(*task).result)
            results = pool.map(len, ["a", "bb", DATA], chunksize=3)
            assert (next(results), next(results), "translate_text=False" in error_of(next, results)) == (1, 2, True)
            assert pool.submit(os.path.abspath, "data").result() == DATA
        with ClusterExecutor(1, hosts=[far("m1")], mirror=["data"], translate_text=False) as pool:
            assert pool.submit(repr, DATA).result() == repr(DATA)
            for _ in "ab":
                assert f"has not found {DATA!r} on m1" in error_of(pool.submit(glob.glob, DATA + "/*").result)
            assert pool.submit(glob.glob, "data/*").result() == ["data/in"]
    """
    [warning] = run(program).splitlines()
    assert "a task on m1 has listed 'data'" in warning


@pytest.mark.parametrize("seed", range(3))
def test_only_whole_strings_of_a_pickle_are_translated(monkeypatch, seed):
    def values(prefix):
        rng = Random(seed)
        kinds = [
            lambda: f"{prefix}/project/data/{rng.random()}" + "\u00fc" * rng.choice([0, 200]),
            lambda: pickle.dumps("/project/data/nested"),
            lambda: "see /project/data",
            lambda: "/project2/data",
            lambda: rng.randbytes(rng.choice([300, 40_000, 70_000])),
            lambda: "/project/data/" + "x" * 70_000,
        ]
        return [rng.choice(kinds)() for _ in range(100)]

    def pieces_of(value):
        pickle.dump(value, types.SimpleNamespace(write=(pieces := []).append), 5)
        return list(map(memoryview, pieces))

    project = Project("/project", ["/project"], mirrored=["/project/data"], translates_text=True)
    monkeypatch.setattr(paths, "tree", "/tree")
    monkeypatch.setattr(paths, "project", project)
    monkeypatch.setattr(paths, "on_host", paths.on_host.__wrapped__)
    assert pickle.loads(b"".join(texts.arriving(pieces_of(values(""))))) == values("/tree")
    assert pickle.loads(b"".join(texts.leaving(pieces_of(values("/tree"))))) == values("")
    monkeypatch.setattr(paths, "project", project._replace(translates_text=None))
    harmless = pieces_of(values("/elsewhere"))
    assert texts.arriving(harmless) is harmless


@pytest.mark.quick
@pytest.mark.parametrize("options", [{"translate_text": True}, {"translate_text": "yes", "mirror": ["data"]}])
def test_translate_text_is_a_flag_of_a_mirror(options):
    with pytest.raises(rpcnet.ConfigError, match="translate_text"):
        ClusterExecutor(hosts=["localhost"], **options)


@slow
@pytest.mark.parametrize("option", ["include", "mirror"])
def test_a_path_that_a_module_derives_from_its_file_holds_until_the_script_really_changes_it(run, project, option):
    (project / "config.py").write_text("from settings import DATA as PATH\nTEXT = str(PATH)\n")
    program = f"""
        import config

        def override(path):
            config.PATH = path
            config.TEXT = str(path)

        def read():
            return os.listdir(config.PATH), os.listdir(config.TEXT)

        with ClusterExecutor(1, hosts=[far("m1")], {option}=["data"]) as pool:
            original = config.PATH
            assert pool.submit(read).result() == (["in"], ["in"])
            (OUTSIDE / "empty").mkdir()
            override(OUTSIDE / "empty")
            assert pool.submit(read).result() == ([], [])
            override(original)
            assert pool.submit(read).result() == (["in"], ["in"])
    """
    assert run(program) == ""
