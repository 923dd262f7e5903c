"""Random programs get the files of a forked pool from a mirror, and keep them when processes are killed at random."""

from __future__ import annotations

import shutil
import signal
import sys
from pathlib import Path

import pytest
import test_project_files
from _mirror_lab import files_of, write

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"), pytest.mark.untraced, pytest.mark.slow]
project = test_project_files.project
run = test_project_files.run


def for_release(*values):
    return pytest.param(*values, marks=pytest.mark.release)


def without_inotify(tmp_path):
    write(tmp_path / "shadow", {"inotify_simple.py": "raise ImportError"})
    return {"PYTHONPATH": str(tmp_path / "shadow")}


@pytest.mark.parametrize(("seed", "runs"), [(0, 1), *(for_release(seed, 2) for seed in range(1, 5))])
@pytest.mark.parametrize("setup", ["two hosts", for_release("localhost"), "scans"])
def test_every_family_of_programs_sees_the_same_files(run, project, tmp_path, setup, seed, runs):
    shutil.copy(Path(__file__).with_name("_file_programs.py"), project)
    program = f"""
        import contextlib, multiprocessing, shutil
        from concurrent.futures import ProcessPoolExecutor
        from _file_programs import play

        shutil.copytree("data", OUTSIDE / "forked/data")
        with contextlib.chdir(OUTSIDE / "forked"):
            expected = dict(play(lambda: ProcessPoolExecutor(6, multiprocessing.get_context("fork")), [{seed}], {runs}))
        hosts = [apart("a"), "localhost" if {setup == "localhost"} else apart("b")]

        def clean():
            subprocess.run(["find", OUTSIDE / "a", "-path", "*/data/*", "-type", "f", "-delete"], check=True)

        def make_pool():
            return ClusterExecutor(2, hosts=hosts, mirror=["data"], translate_text=True)

        for key, seen in play(make_pool, [{seed}], {runs}, clean):
            for name in seen:
                assert seen[name] == expected[key][name], ascii((key, name, seen[name], expected[key][name]))
    """
    said = run(program, **(without_inotify(tmp_path) if setup == "scans" else {}))
    assert [line for line in said.splitlines() if "tasks have deleted" not in line] == []


WORK = """
    import contextlib
    from concurrent.futures import as_completed
    from random import Random
    from rpcnet.ext.futures import WorkerLost

    def parent_of(pid):
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])

    def step(number, position):
        time.sleep(0.03)
        if (victim := DOOMED.get((number, position))) and not (mark := OUTSIDE / f"killed-{number}").exists():
            mark.touch()
            node = os.getppid()
            while parent_of(parent_of(node)) != SCRIPT:  # Only descendants of the script are killed.
                node = parent_of(node)
            for pid in {"worker": [], "host": [parent_of(node), node], "script": [SCRIPT]}[victim]:
                os.kill(pid, signal.SIGKILL)
            os.kill(os.getpid(), signal.SIGKILL)

    def work(number):
        path = Path(f"data/{number}.in")
        if path.with_suffix(".done").exists():
            return
        step(number, 0)
        path.write_text("") if number % 2 else path.unlink(missing_ok=True)  # The content is only in memory now.
        step(number, 1)
        path.with_suffix(".out").write_text("half")
        step(number, 2)
        path.with_suffix(".out").write_text(f"content {number} done")
        step(number, 3)
        path.with_suffix(".part").write_text("x" * 300_000)
        path.with_suffix(".done").touch()
"""
KILLS = """
    rng = Random(SEED)
    numbers = [*rng.sample(range(30), 3), rng.randrange(40, 60)]
    victims = ["worker", "worker", "host", "script"]
    DOOMED = {(number, rng.randrange(4)): victim for number, victim in zip(numbers, victims)}
    with ClusterExecutor(2, hosts=[apart("a"), apart("b")], mirror=["data"], idempotent=SEED % 2 == 0) as pool:
        futures = {pool.submit(work, number): number for number in range(60)}
        for future in as_completed(futures):
            with contextlib.suppress(WorkerLost):
                future.result()
                number = futures[future]
                text = path.read_text() if (path := Path(f"data/{number}.out")).exists() else "missing"
                sys.stderr.write(f"delivered {number} {text}\\n")
"""
RESUMPTION = """
    import fcntl

    def clean(pattern):
        subprocess.run(["find", OUTSIDE / "a", OUTSIDE / "b", "-name", pattern, "-delete"], check=True)

    for lock in OUTSIDE.glob("[ab]/*/*/lock"):  # Wait until the hosts of the killed run have ended.
        with lock.open("ab") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
    DOOMED = {}
    with ClusterExecutor(2, hosts=[apart("a"), apart("b")], mirror=["data"]) as pool:
        list(pool.map(work, range(60)))
        clean("*.part")
        pool.submit(clean, "*.out").result()
"""


@pytest.mark.parametrize("seed", [0, *map(for_release, range(1, 8))])
def test_after_random_kills_each_result_has_its_files_and_no_last_copy_is_lost(run, project, tmp_path, seed):
    write(project / "data", {f"{number}.in": f"content {number} " for number in range(60)})
    variables = without_inotify(tmp_path) if seed % 4 > 1 else {}
    said = run(WORK + KILLS.replace("SEED", str(seed)), code=-signal.SIGKILL, **variables)
    delivered = [line.split(maxsplit=2)[1:] for line in said.splitlines() if line.startswith("delivered")]
    files = files_of(project)  # The hosts may never return, so their disks do not count.
    assert delivered
    assert len(list(tmp_path.glob("killed-*"))) > 1
    for number, text in delivered:
        assert text == files[f"data/{number}.out"] == f"content {number} done"
    assert [number for number in range(60) if not any(f"content {number} " in text for text in files.values())] == []
    assert [name for name in files if name.endswith(".done") and name.replace(".done", ".part") not in files] == []

    run(WORK + RESUMPTION, **variables)
    files = files_of(project)
    assert [len(files[f"data/{number}.part"]) for number in range(60)] == [300_000] * 60
    assert [number for number in range(60) if f"content {number} done" not in files.values()] == []
