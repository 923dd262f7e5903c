"""The files that the tasks of a real executor leave open. ``test_open_outputs.py`` has the awkward timings."""

from __future__ import annotations

import sys

import pytest
import test_project_files

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"), pytest.mark.untraced, pytest.mark.slow]
project = test_project_files.project
run = test_project_files.run


@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_each_result_has_its_row_in_the_open_database_of_its_worker(run, mode):
    program = f"""
        import contextlib, logging, sqlite3

        def initialize():
            sys.database = sqlite3.connect(f"data/{{os.getpid()}}.db")
            sys.database.executescript("pragma journal_mode = {mode}; create table rows(x)")
            logging.getLogger("tasks").addHandler(logging.FileHandler(f"data/{{os.getpid()}}.log"))
            logging.getLogger("tasks").propagate = False

        def work(number):
            with sys.database:
                sys.database.execute("insert into rows values (?)", [number])
            logging.getLogger("tasks").warning(number)
            time.sleep(0.01)
            return f"data/{{os.getpid()}}"

        with ClusterExecutor(2, hosts=[apart("a"), apart("b")], mirror=["data"], initializer=initialize) as pool:
            for _ in "ab":
                for number, name in enumerate(pool.map(work, range(100), chunksize=1)):
                    with contextlib.closing(sqlite3.connect(name + ".db")) as database:
                        assert (number,) in database.execute("select x from rows").fetchall()
                    assert str(number) in Path(name + ".log").read_text().split()
    """
    assert run(program) == ""


def test_a_log_that_a_task_of_localhost_has_left_open_goes_to_a_later_task(run):
    program = """
        def leave_open_on_localhost(_):
            meet("first")
            if here() == "localhost":
                sys.log = open("data/log", "ab", buffering=0)
                sys.log.write(b"line")
            else:
                wait_until((OUTSIDE / "go").exists)  # An idle executor would send everything.

        def read(_):
            meet("second")
            return Path("data/log").read_text()

        with ClusterExecutor(1, hosts=[apart("a"), "localhost"], mirror=["data"]) as pool:
            pool.map(leave_open_on_localhost, "ab")
            wait_until(lambda: pool.statistics().finished == 1)
            lines = pool.map(read, "ab")
            wait_until((OUTSIDE / "second-localhost").exists)
            (OUTSIDE / "go").touch()
            assert list(lines) == ["line"] * 2
    """
    assert run(program) == ""
