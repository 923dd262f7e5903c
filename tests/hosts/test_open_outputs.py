"""Files that a worker process keeps open between its tasks. A real process plays the worker, because of its locks."""

from __future__ import annotations

import contextlib
import itertools
import sqlite3
import subprocess
import sys

import _mirror_lab
import pytest
import test_mirror_during_tasks
from _mirror_lab import files_of

from rpcnet._hosts.mirror import rounds

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="needs inotify and /proc"), pytest.mark.slow]
here = _mirror_lab.here
start = _mirror_lab.start
has_events = test_mirror_during_tasks.has_events
WORKER = """
import mmap, sqlite3, sys
from rpcnet._hosts.mirror.marks import Marker
marker = Marker(*sys.argv[1:])
for line in sys.stdin:
    exec(line)
    print(flush=True)
"""
SPILL = "db.executescript('pragma cache_size = 1'); db.executemany('insert into t values (?)', [[bytes(9999)]] * 99)"


class Worker:
    def __init__(self, process):
        self._process = process

    def run(self, code):
        print(code, file=self._process.stdin, flush=True)
        assert self._process.stdout.readline() == "\n"

    def begin(self, code):
        self.run(f"marker.begin(); {code}")

    def end(self, code="pass"):
        self.run(f"{code}; marker.note_open_files(); marker.end()")

    def task(self, code):
        self.begin(code)
        self.end()

    def connect(self, mode):
        self.task(f"db = sqlite3.connect('db'); db.executescript('pragma journal_mode = {mode}; create table t(x)')")


@pytest.fixture
def run(start):
    (run := start()).begin()
    return run


@pytest.fixture
def worker(run):
    host = run.hosts["a"]
    command = [sys.executable, "-c", WORKER, host.running, host.agent.prefix]
    with subprocess.Popen(command, cwd=host.data, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield Worker(process)


def fetch(run, *, at_third_look=bool, is_last=False):
    """Fetch the files of a result, and return its problem."""

    def count_looks(frame):
        if b"Look" in frame and next(looks) == 3:
            at_third_look()
        return frame

    looks = itertools.count(1)
    run.hosts["a"].on_frame = count_looks
    if is_last:
        return run.end()
    run.mirror.fetch_for_results(remote := run.mirror.remotes["a"])
    run.hosts["a"].on_frame = bytes
    return remote.receipt.problem


def insert(number):
    return f"db.execute('insert into t values ({number})'); db.commit()"


def rows(here):
    assert {path.name for path in (here / "data").iterdir()} == {"db", "in"}
    with contextlib.closing(sqlite3.connect(here / "data/db")) as database:
        assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
        return [row for (row,) in database.execute("select x from t")]


def test_a_log_and_a_map_come_with_each_result_but_not_the_file_of_a_running_task(here, run, worker):
    worker.task("log = open('log', 'w', 1); file = open('in', 'r+b'); mapped = mmap.mmap(file.fileno(), 0)")
    for number in range(3):
        worker.task(f"print({number}, file=log); mapped[0] = ord('{number}')")
        worker.begin("half = open('half', 'w')")
        assert fetch(run) == ""
        assert files_of(here / "data") == {"in": f"{number}nput", "log": "0\n1\n2\n"[: 2 * number + 2]}
        worker.end("half.close(); __import__('os').remove('half')")


@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_a_database_comes_with_each_commit_and_the_script_may_read_it_meanwhile(here, run, worker, mode):
    worker.connect(mode)
    for number in range(3):
        worker.task(insert(number))
        worker.begin("db.execute('insert into t values (-1)')")
        assert (fetch(run), rows(here), run.submit()) == ("", list(range(number + 1)), "")
        worker.end("db.rollback()")
    worker.task(insert(3))
    assert (run.end(), rows(here), run.mirror.begin_round()) == ("", [0, 1, 2, 3], [])
    worker.task("db.close()")
    assert (run.end(), rows(here)) == ("", [0, 1, 2, 3])


@pytest.mark.parametrize("between", ["pass", "db.close()"], ids=["left open", "opened again"])
def test_a_result_waits_while_the_next_task_is_in_the_middle_of_a_write(here, run, worker, monkeypatch, between):
    monkeypatch.setattr(rounds, "_AWAITED_TIMEOUT", 600)
    monkeypatch.setattr(rounds, "_ATTEMPTS", 1)
    worker.connect("delete")
    worker.task(f"{insert(1)}; {between}")
    worker.begin(f"db = sqlite3.connect('db'); {SPILL}")
    assert (fetch(run, at_third_look=lambda: worker.run("db.rollback()")), rows(here)) == ("", [1])


@pytest.mark.parametrize("is_last", [False, True])
def test_a_result_waits_while_the_script_reads_the_previous_version(here, run, worker, monkeypatch, is_last):
    monkeypatch.setattr(rounds, "_AWAITED_TIMEOUT", 600)
    worker.connect("delete")
    fetch(run)
    worker.task(insert(1))
    with contextlib.closing(sqlite3.connect(here / "data/db", check_same_thread=False)) as reader:
        assert (fetch(run, at_third_look=reader.close, is_last=is_last), rows(here)) == ("", [1])


def test_a_reader_that_stays_open_makes_the_last_version_a_conflict(here, run, worker, monkeypatch):
    monkeypatch.setattr(rounds, "_AWAITED_TIMEOUT", 0.2)
    worker.connect("delete")
    fetch(run)
    worker.task(insert(1))
    with contextlib.closing(sqlite3.connect(here / "data/db")):
        assert "from-a/data/db~' (a process has the file open for writing)" in run.end()


def test_a_database_that_stays_locked_fails_the_result_and_comes_with_its_journal_in_the_end(
    here, run, worker, monkeypatch
):
    monkeypatch.setattr(rounds, "_AWAITED_TIMEOUT", 0)
    worker.connect("delete")
    worker.task(f"{insert(1)}; {SPILL}")
    assert "'data/db': a worker keeps changing or locking it" in fetch(run)
    assert (run.end(), (here / "data/db-journal").exists()) == ("", True)
    with contextlib.closing(sqlite3.connect(here / "data/db")) as database:
        assert database.execute("select x from t").fetchall() == [(1,)]


def test_the_files_that_a_reader_leaves_beside_a_database_do_not_stop_the_next_round(here, run, worker):
    worker.connect("wal")
    for number in range(2):
        worker.task(insert(number))
        assert run.end() == ""
        with contextlib.closing(sqlite3.connect("file:data/db?mode=ro", uri=True)) as reader:
            assert reader.execute("select max(x) from t").fetchall() == [(number,)]
        assert ((here / "data/db-wal").exists(), run.mirror.begin_round()) == (True, [])


@pytest.mark.parametrize("kind", ["file", "delete", "wal"])
def test_a_result_gets_a_file_that_a_later_task_never_stops_changing(here, run, worker, monkeypatch, kind):
    """The later task may only end when the script has seen that result."""
    if kind == "file":
        worker.task("file = open('db', 'wb', 0); file.write(b'first 0')")
        change = "file.seek(6); file.write(b'%d' % ({} % 10))"
    else:
        worker.connect(kind)
        worker.task(insert(-1))
        change = insert("{}")
    worker.begin("pass")
    numbers = itertools.count(1)

    def change_before_each_request(frame):
        number = next(numbers)
        assert number < 100, "the result waits for good"
        worker.run(change.format(number))
        return frame

    run.hosts["a"].on_frame = change_before_each_request
    run.mirror.fetch_for_results(remote := run.mirror.remotes["a"])
    run.hosts["a"].on_frame = bytes
    assert (remote.receipt.moment > 0, remote.receipt.problem) == (True, "")
    assert (here / "data/db").read_text().startswith("first") if kind == "file" else rows(here)[0] == -1
    worker.end(change.format(107))
    assert run.end() == ""
    assert (here / "data/db").read_text() == "first 7" if kind == "file" else rows(here)[-1] == 107
