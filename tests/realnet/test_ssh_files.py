"""Programs that use files give those of a local run on three hosts with OpenSSH's server, which lack the project."""

from __future__ import annotations

import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import _lab
import _ssh_lab
import pytest

from _scripted_hosts import PATIENCE, eventually

pytestmark = pytest.mark.skipif(bool(_ssh_lab.why_not()), reason=str(_ssh_lab.why_not()))
LOCAL = (
    "import multiprocessing; from concurrent.futures import ProcessPoolExecutor",
    "ProcessPoolExecutor(3, multiprocessing.get_context('fork'))",
)
ON_HOSTS = (
    "from rpcnet.ext.futures import ClusterExecutor",
    "ClusterExecutor(1, hosts=['m1', 'm2', 'm3'], mirror=['data', 'params.json'], idempotent=True)",
)
CONFIG = """
import json, pathlib
ROOT = pathlib.Path(__file__).resolve().parents[1]
RAW, INTERIM = ROOT / "data" / "raw", ROOT / "data" / "interim"
PARAMS = json.loads((ROOT / "params.json").read_text())
"""
PROGRAMS = {
    "shards": """
def tokenize(shard):
    with open(shard) as text, open(shard.replace(".txt", ".bin"), "wb") as tokens:
        tokens.write(text.read().encode("utf-16"))
with POOL as pool:
    pool.map(tokenize, sorted(glob.glob("data/raw/*.txt")))
""",
    "native": """
def cut(name):
    subprocess.run(["split", "-b", "100", f"data/raw/{name}", f"data/tiles/{name}-"], check=True)
os.makedirs("data/tiles")
with POOL as pool:
    for name in os.listdir("data/raw"):
        pool.submit(cut, name)
""",
    "memory": """
import joblib
def draw(number):
    return number, os.urandom(8)
cached = joblib.Memory("data/cache", verbose=0).cache(draw)
with POOL as pool:
    first = list(pool.map(cached, range(9)))
    assert first == list(pool.map(cached, range(8, -1, -1)))[::-1] == list(map(cached, range(9)))
print(len(glob.glob("data/cache/**/output.pkl", recursive=True)))
shutil.rmtree("data/cache")  # it has times and the path of the project
""",
    "package": """
from study import config
def clean(path):
    config.INTERIM.mkdir(exist_ok=True)
    (config.INTERIM / path.name).write_text(path.read_text() * config.PARAMS["factor"])
    return config.INTERIM / path.name
def share(path):
    return path.stat().st_size / sum(each.stat().st_size for each in config.INTERIM.iterdir())
with POOL as pool:
    cleaned = list(pool.map(clean, sorted(config.RAW.glob("*.txt"))))
    print([path.relative_to(config.ROOT) for path in cleaned], list(pool.map(share, cleaned)))
""",
}
JOURNAL = """
def trial(number):
    with open("data/journal.log", "a") as journal:
        print(number, file=journal)
with POOL as pool:
    list(pool.map(trial, range(36)))
"""
KILLED = """
def work(number):
    doomed = os.path.expanduser("~/doomed")
    is_last = os.uname().nodename == "m2" and glob.glob("data/*.out") and not os.path.exists(doomed)
    with open(f"data/{number}.out", "w") as file:
        print("begun", file=file, flush=True)
        if is_last:
            open(doomed, "w").close()
        time.sleep(3600 if is_last else 0.5)
        print("ended", file=file)
with POOL as pool:
    list(pool.map(work, [number for number in range(18) if not os.path.exists(f"data/{number}.out")]))
"""


@pytest.fixture
def lab():
    with _lab.hosts(4) as hosts, _ssh_lab.machines(hosts) as machines:
        yield machines


def make_project(directory, program, imported, pool):
    script = f"import glob, os, shutil, subprocess, time\n{imported}\n{program.replace('POOL', pool)}"
    files = {"run.py": script, "study/config.py": CONFIG, "params.json": '{"factor": 2}'}
    for name, text in (files | {f"data/raw/{n}.txt": f"text {n} " * 50 * n for n in range(8)}).items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    return directory


def run(laptop, project, *arguments):
    command = laptop.command("env", "-C", project.name, sys.executable, *arguments or ["run.py"])
    return subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)


def outcome(laptop, project, *arguments):
    done = run(laptop, project, *arguments)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    files = filter(Path.is_file, project.glob("**/data/**/*"))
    return done.stdout, {path.relative_to(project): path.read_bytes() for path in files}


@pytest.mark.parametrize("kind", PROGRAMS)
def test_a_program_needs_only_another_import_and_constructor(lab, kind):
    laptop = lab[0]
    expected = outcome(laptop, make_project(laptop.files / "local", PROGRAMS[kind], *LOCAL))
    assert outcome(laptop, make_project(laptop.files / "project", PROGRAMS[kind], *ON_HOSTS)) == expected
    eventually(lambda: not any(machine.leftovers() for machine in lab))


def test_the_example_gives_the_local_files(lab):
    laptop, example = lab[0], Path(__file__).parents[2] / "examples" / "keywords"
    for name in ("local", "project"):
        shutil.copytree(example, laptop.files / name / "keywords", ignore=shutil.ignore_patterns("*.json"))
    expected = outcome(laptop, laptop.files / "local", "-m", "keywords")
    assert outcome(laptop, laptop.files / "project", "-m", "keywords", "--hosts", "m1", "m2", "m3") == expected


def test_a_journal_is_a_conflict_that_keeps_every_line(lab):
    done = run(lab[0], project := make_project(lab[0].files / "project", JOURNAL, *ON_HOSTS))
    assert (done.returncode, "a shared database, journal or log cannot work" in done.stderr) == (1, True)
    versions = [*project.rglob("journal.log"), *project.rglob("journal.log~")]
    assert sorted(int(n) for path in versions for n in path.read_text().split()) == [*range(36)]


@pytest.mark.parametrize("returns", [True, False])
def test_with_a_killed_host_the_outputs_are_complete(lab, returns):
    laptop, doomed = lab[0], lab[2]
    project = make_project(laptop.files / "project", KILLED, *ON_HOSTS)
    with ThreadPoolExecutor() as threads:
        running = threads.submit(run, laptop, project)
        eventually(lambda: (doomed.files / "doomed").exists() or running.done())
        eventually(lambda: sum(len(list(each.files.rglob("*.out"))) for each in lab) > 12)
        doomed.kill()
        if returns:
            doomed.boot()
        done = running.result()
    assert done.returncode == 0, done.stderr
    assert [path.read_text() for path in project.glob("data/*.out")] == ["begun\nended\n"] * 18
