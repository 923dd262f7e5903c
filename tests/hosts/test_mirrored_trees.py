"""The beginning and the end of a round, and what lasts from one run to the next."""

from __future__ import annotations

import contextlib
import errno
import functools
import io
import itertools
import mmap
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import _mirror_lab
import pytest
from _mirror_lab import Host, files_of, kept_aside, write

import rpcnet
from rpcnet._hosts import selection
from rpcnet._hosts.keeper import sharing
from rpcnet._hosts.mirror import drafts, ledger, progress, sending, stamps, tree

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs the file names and links of Linux")
slow = pytest.mark.slow


here = _mirror_lab.here
start = _mirror_lab.start


@pytest.mark.medium
def test_files_with_any_name_go_out_come_back_and_reach_the_other_hosts(here, start, caplog):
    odd = dict.fromkeys(["a b", "-rf", "new\nline", "\udcff", "ü*?[", '"\\', "$(x)", ".hidden", "n" * 255, "d/e/f"], "")
    write(here / "data", odd | {"x.tmp": "excluded"})
    (here / "data" / "empty").mkdir()
    (here / "data" / "in").chmod(0o750)
    a, b = (run := start("ab", mirror=["data", "out/new"], exclude=["*.tmp"])).begin()
    assert files_of(a.root) == {f"data/{name}": "" for name in odd} | {"data/in": "input"}
    assert ((a.data / "empty").is_dir(), (a.data / "in").stat().st_mode & 0o777) == (True, 0o750)
    write(a.root / "out" / "new", odd)
    write(b.data, {"in": "INPUT"})
    assert run.end() == ""
    assert (here / "data" / "in").stat().st_mode & 0o777 == 0o750
    run.begin()
    assert [files_of(each / "out" / "new") for each in (here, b.root)] == [odd, odd]
    assert ((a.data / "in").read_text(), run.mirror.close(), caplog.text) == ("INPUT", [], "")


@slow
def test_only_changes_travel_and_memory_does_not_grow_with_a_file(here, start):
    os.truncate(here / "data" / "in", 64 << 20)
    tracemalloc.start()
    try:
        [a] = (run := start()).begin()
        shutil.copy(a.data / "in", a.data / "out")
        assert run.mirror.close() == []
        assert tracemalloc.get_traced_memory()[1] < 12 << 20 < 128 << 20 < a.traffic
    finally:
        tracemalloc.stop()
    run.kill()
    (here / "data" / "in").touch()
    [a] = (run := start()).begin()
    assert (run.end(), a.traffic < 5000) == ("", True)


def test_deletions_between_runs_only_go_out(here, start):
    write(here, {"data/old/a": "1", "data/retyped/b": "2", "data/meanwhile": "3"})
    [a] = (run := start()).begin()
    (here / "data" / "meanwhile").unlink()
    assert run.end() == ""
    run.kill()
    (a.data / "in").unlink()
    for name in ("old", "retyped"):
        shutil.rmtree(here / "data" / name)
    write(here, {"data/retyped": "file"})
    [a] = start().begin()
    assert files_of(a.data) == files_of(here / "data") == {"in": "input", "retyped": "file"}
    assert not (a.data / "old").exists()


@pytest.mark.medium
def test_a_conflict_keeps_all_versions_and_ends_with_its_round(here, start):
    a, b = (run := start("ab")).begin()
    write(a.data, {"in": "of a", "equal": "1", "kind": "file"})
    write(b.data, {"in": "of b", "equal": "1", "kind/deep/er": "directory"})
    write(here, {"data/in": "of the script"})
    problem = run.end()
    assert all(each in problem for each in ("'data/in'", "/from-a/data/in~'", "/from-b/data/in~'", "journal"))
    assert not any(each in problem for each in ("equal", "not come back"))
    assert kept_aside(here) == ["directory", "of a", "of b"]
    run.begin()
    assert files_of(a.data) == files_of(b.data) == {"in": "of the script", "equal": "1", "kind": "file"}
    assert run.end() == ""


@pytest.mark.medium
@pytest.mark.parametrize("time", [0, 2**32], ids=["past", "future"])
def test_changes_are_seen_with_a_wrong_and_unchanged_time(here, start, time):
    def change(path, text):
        path.write_text(text)
        os.utime(path, (time, time))

    run = start()
    for text in "12":
        change(here / "data" / "in", text)
        [a] = run.begin()
        assert (a.data / "in").read_text() == text
        change(a.data / "in", "x")
        assert (run.end(), (here / "data" / "in").read_text()) == ("", "x")


@pytest.mark.medium
@pytest.mark.parametrize("make", [os.mkfifo, lambda path: path.symlink_to("..")], ids=["fifo", "link"])
def test_links_and_special_files_are_named_and_stay(here, start, make):
    make(here / "data" / "odd")
    [problem] = start().mirror.begin_round()
    assert problem.endswith("exclude=\n    'data/odd'")
    [a] = (run := start(exclude=["odd"])).begin()
    make(a.data / "made")
    write(a.data, {"out": "1"})
    assert os.path.lexists(run.end().partition("special file, and was moved to ")[2].strip("'"))
    assert sorted(path.name for path in (here / "data").iterdir()) == ["in", "odd", "out"]


def test_nothing_is_written_through_a_link(here, start, tmp_path):
    write(outside := tmp_path / "outside", {"file": "precious"})
    [a] = (run := start()).begin()
    (here / "data" / "directory").symlink_to(outside)
    (here / "data" / "file").symlink_to(outside / "file")
    write(a.data, {"directory/file": "1", "directory/new": "2", "file": "3"})
    assert "conflict" in run.end()
    assert (files_of(outside), kept_aside(here)) == ({"file": "precious"}, ["1", "2", "3"])


def test_a_name_outside_the_mirror_and_damaged_content_are_refused(here, start):
    [a] = (run := start()).begin()
    write(a.data, {"xx_escaped": "1", "out": "content"})
    a.on_frame = lambda frame: frame.replace(b"xx_", b"../").replace(b"content", b"damaged")
    problem = run.end()
    assert "'escaped': it is not below a path of mirror=" in problem
    assert "'data/out': it was damaged" in problem
    assert files_of(here).keys() == {"data/in", "pyproject.toml"}


@pytest.mark.parametrize(
    ("entry", "problem"),
    [
        ("../other", "outside the project"),
        ("link/in", "symbolic link"),
        ("data/*.csv", "is a pattern"),
        ("a.tmp", "is excluded"),
        ("", "not a path"),
        (3, "must be a list of paths"),
    ],
)
def test_a_wrong_entry_is_refused(here, entry, problem):
    (here / "link").symlink_to("data")
    with pytest.raises(rpcnet.ConfigError, match=problem):
        selection.find_project([entry], ["*.tmp"])


@pytest.mark.parametrize(("entry", "home"), [(".", "."), (".", "data"), ("link", "../home")])
def test_the_home_directory_is_not_mirrored(here, monkeypatch, entry, home):
    (here / home).mkdir(exist_ok=True)
    (here / "link").symlink_to(home)
    monkeypatch.setenv("HOME", str(here / home))
    with pytest.raises(rpcnet.ConfigError, match="contains your home directory"):
        selection.find_project([entry], [])
    assert selection.find_project(["data/in"], []).mirrored == [str(here / "data/in")]


def test_the_project_reaches_above_a_notebook_and_may_be_named_through_a_link(here, monkeypatch):
    (here / "notebooks").mkdir()
    (link := here.with_name("link")).symlink_to(here)
    monkeypatch.chdir("notebooks")
    project = selection.find_project(["../data/raw", link / "data"], [".*", "../data/big/", "!keep"])
    assert project.mirrored == [str(here / "data")]
    assert [project.mirrors(f"{here}/data/{name}") for name in ("in", ".env", "big/keep")] == [True, False, False]


@slow
@pytest.mark.parametrize("is_output", [False, True])
@pytest.mark.parametrize("is_log", [False, True])
def test_a_file_that_keeps_changing_only_arrives_if_it_just_grows(here, start, is_output, is_log):
    [a] = (run := start()).begin()
    source, target = (a.data, here / "data") if is_output else (here / "data", a.data)
    (source / "in").write_text(text := "0" * (1 << 20))

    def change(frame):
        if len(frame) > 100_000:
            with (source / "in").open("r+") as file:
                file.write("" if is_log else os.urandom(8).hex())
                file.seek(0, os.SEEK_END)
                file.write("x")
        return frame

    move, a.on_frame = run.mirror.end_round if is_output else run.mirror.begin_round, change
    if is_log:
        assert move() == []
    else:
        assert "'data/in': it has changed while it was copied" in move()[0]
    assert files_of(target) == {"in": text if is_log else "input"}
    a.on_frame = bytes
    assert (move(), files_of(target)) == ([], files_of(source))


@pytest.mark.medium
@pytest.mark.parametrize(("disturbed", "succeeds"), [(3, True), (29, True), (30, False)])
def test_a_round_begins_once_an_attempt_has_met_no_changing_file(here, start, monkeypatch, disturbed, succeeds):
    """Each disturbed attempt meets another file, which is replaced under a new name before it is read."""

    def rotate(_stamps):
        if (number := next(attempts)) < disturbed:
            (here / "data" / f"checkpoint{number}").rename(here / "data" / f"checkpoint{number + 1}")

    attempts, run = itertools.count(), start()
    write(here / "data", {"checkpoint0": "state"})
    monkeypatch.setattr(sending, "let_a_tick_pass", rotate)  # This comes between the look and the reading.
    problems = run.mirror.begin_round()
    if succeeds:
        assert (problems, files_of(run.hosts["a"].data)) == ([], {"in": "input", f"checkpoint{disturbed}": "state"})
    else:
        assert "'data/checkpoint29': it has changed while it was copied" in problems[0]


@pytest.mark.medium
def test_a_full_disk_only_gets_three_attempts_while_other_files_change(here, start, monkeypatch):
    def rename(_stamps):
        number = next(attempts)
        (here / "data" / f"{number}.tmp").rename(here / "data" / f"{number + 1}.tmp")

    def write_without_room(self, name, *args, original=tree.Tree.write, **options):
        if name.endswith("/in"):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return original(self, name, *args, **options)

    attempts, run = itertools.count(), start()
    write(here / "data", {"0.tmp": "later input"})
    monkeypatch.setattr(sending, "let_a_tick_pass", rename)
    monkeypatch.setattr(tree.Tree, "write", write_without_room)
    assert "'data/in': No space left" in run.mirror.begin_round()[0]
    assert next(attempts) == 3


@pytest.mark.medium
def test_the_same_changing_file_only_gets_three_attempts(here, start, monkeypatch):
    attempts, run = itertools.count(), start()
    monkeypatch.setattr(sending, "let_a_tick_pass", lambda _: write(here / "data", {"in": "x" * (4 - next(attempts))}))
    assert "'data/in': it has changed while it was copied" in run.mirror.begin_round()[0]
    assert next(attempts) == 3


@slow
@pytest.mark.parametrize("moment", [b"Fetch", b"Hash"])
def test_a_new_file_that_becomes_longer_before_it_is_read_does_not_arrive_in_part(here, start, moment):
    def rewrite(frame):
        if moment in frame:
            a.on_frame = bytes
            write(a.data, {"out": "another text"})
        return frame

    [a] = (run := start()).begin()
    write(a.data, {"out": "short"})
    if moment == b"Hash":
        write(here, {"data/out": "another text"})
    a.on_frame = rewrite
    assert (run.end(), (here / "data/out").read_text(), kept_aside(here)) == ("", "another text", [])


@slow
def test_a_new_log_that_keeps_growing_comes_back(here, start):
    def append(frame):
        if b"Fetch" in frame:
            with (a.data / "log").open("a") as file:
                file.write(".")
        return frame

    [a] = (run := start()).begin()
    write(a.data, {"log": "begun"})
    a.on_frame = append
    assert (run.end(), (here / "data/log").read_text().rstrip(".")) == ("", "begun")


def test_too_many_files_are_refused_on_either_side(here, start, monkeypatch):
    [a] = (run := start()).begin()
    write(a.data, dict.fromkeys("123", ""))
    monkeypatch.setattr(tree, "MAX_FILES", 4)
    assert "more than 4 files" in run.end()
    monkeypatch.setattr(tree, "MAX_FILES", 5)
    assert (run.end(), len(files_of(here / "data"))) == ("", 4)
    write(here, {"data/4": ""})
    assert "more than 5 files" in run.mirror.begin_round()[0]


@slow
def test_the_files_of_a_lost_host_are_named_until_a_run_fetches_them(here, start, caplog):
    a, _ = (run := start("ab")).begin()
    write(a.data, {"new/out": "1", "in": "2"})
    a.end()
    assert run.mirror.close() == []
    start("b")
    assert f"an earlier run may have left outputs in '{a.root}' on a" in caplog.text
    run = start("a")
    assert run.problems == []
    assert (kept_aside(here), "from-a/data/new/out~" in caplog.text) == (["1", "2"], True)
    run.begin()
    assert files_of(a.data) == files_of(here / "data") == {"in": "input"}
    assert run.end() == ""
    caplog.clear()
    start("b")
    assert caplog.text == ""


@slow
@pytest.mark.parametrize(
    ("since", "named", "kept"), [("nothing", ["80"], ["90"]), ("edited", ["edited"], ["90"]), ("deleted", [], ["90"])]
)
def test_the_next_run_resumes_from_the_delivered_checkpoint_and_keeps_a_later_one_aside(
    here, start, since, named, kept
):
    [a] = (run := start()).begin()
    a.begin_task()
    write(a.data, {"out/checkpoint": "80"})
    run.result_from(a)
    write(a.data, {"out/checkpoint": "90"})
    run.kill()
    if since == "edited":
        write(here, {"data/out/checkpoint": "edited"})
    elif since == "deleted":
        shutil.rmtree(here / "data/out")
    assert start().problems == []
    assert (list(files_of(here / "data/out").values()), kept_aside(here)) == (named, kept)


@slow
@pytest.mark.parametrize("joins_late", [False, True])
def test_two_versions_that_a_killed_run_has_left_do_not_fail_the_next_one(here, start, caplog, joins_late):
    a, b = (run := start("ab")).begin()
    write(a.data, {"scratch": "longer of a"})
    write(b.data, {"scratch": "of b"})
    run.kill()
    run = start("a" if joins_late else "ab", retries=False)
    if joins_late:
        run.join("b")
    run.begin()
    assert (run.problems, run.end()) == ([], "")
    assert ((here / "data/scratch").exists(), kept_aside(here)) == (False, ["longer of a", "of b"])
    assert "from-b/data/scratch~" in caplog.text


@pytest.mark.medium
@pytest.mark.parametrize("header", ["", "loss\n"])
def test_a_script_may_reset_a_file_to_which_the_tasks_of_a_killed_run_have_appended(here, start, caplog, header):
    write(here / "data", {"log": header})
    [a] = (run := start()).begin()
    write(a.data, {"log": f"{header}0.5\n"})
    run.kill()
    write(here / "data", {"log": header})
    run = start()
    assert (run.problems, kept_aside(here)) == ([], [f"{header}0.5\n"])
    assert "from-a/data/log~" in caplog.text
    run.begin()
    assert (a.data / "log").read_text() == header


@pytest.mark.medium
def test_the_files_of_a_lost_task_and_its_retry_only_warn_the_next_run(here, start, caplog):
    a, b = (run := start("ab")).begin()
    write(a.data, {"out": "half"})
    a.end()
    write(b.data, {"out": "whole"})
    run.result_from(b)
    run.kill()
    assert (start("ab").problems, (here / "data/out").read_text()) == ([], "whole")
    assert "from-a/data/out~" in caplog.text


@pytest.mark.medium
def test_new_files_of_a_killed_run_do_not_appear_in_a_directory_that_the_user_has_emptied(here, start):
    [a] = (run := start()).begin()
    write(a.data, {"out": "1", "new/out": "2"})
    run.kill()
    shutil.rmtree(here / "data")
    (here / "data").mkdir()
    [a] = start().begin()
    assert (list((here / "data").iterdir()), list(a.data.iterdir()), kept_aside(here)) == ([], [], ["1", "2"])


@pytest.mark.medium
def test_the_drafts_of_a_killed_run_are_gone_when_its_files_have_come_back(here, start):
    [a] = (run := start()).begin()
    write(a.data, {"out": "1"})
    run.kill()
    with subprocess.Popen(["/bin/sh", "-c", ":"]) as dead:
        write(here / "data", {f".rpcnet-{drafts.machine()}-{dead.pid}-{'0' * 12}.part": "1"})
    start()
    assert files_of(here / "data").keys() == {"in"}


@pytest.mark.medium
def test_a_recursive_pattern_finds_no_kept_file(here, start):
    longest = "n" * 251 + ".csv"
    write(here / "data", {"deleted.csv": "deleted", "replaced.csv": "replaced"})
    [a] = (run := start()).begin()
    (a.data / "deleted.csv").unlink()
    run.result_from(a)
    write(a.data, {"replaced.csv": "half", longest: "lost"})
    write(here / "data", {longest: "won"})
    a.crash(a.begin_task())
    assert (run.end(), kept_aside(here)) == ("", ["deleted", "lost", "replaced"])
    assert sorted(path.read_text() for path in here.rglob("*.csv")) == ["half", "won"]


def test_a_host_that_returns_without_its_tree_gets_the_delivered_outputs_too(start, tmp_path):
    [a] = (run := start()).begin()
    write(a.data, {"out": "1"})
    run.result_from(a)
    a.end()
    shutil.rmtree(tmp_path / "cache" / "rpcnet" / "mirrors")
    assert (files_of(run.join("a").data), run.end()) == ({"in": "input", "out": "1"}, "")


@slow
@pytest.mark.parametrize("whole", ["whole", "input"])
@pytest.mark.parametrize("returns_in_time", [False, True])
def test_half_a_file_of_a_lost_host_loses_to_the_retry(here, start, whole, returns_in_time):
    a, b = (run := start("ab")).begin()
    write(a.data, {"finished": "1"})
    run.result_from(a)
    write(a.data, {"in": "half, but longer"})
    a.end()
    write(b.data, {"in": whole})
    assert returns_in_time or run.end() == ""
    run.join("a")
    assert (run.end(), files_of(here / "data")) == ("", {"in": whole, "finished": "1"})
    assert kept_aside(here) == ["half, but longer"]


@slow
@pytest.mark.parametrize("is_consumed", [False, True])
def test_the_next_stage_never_sees_half_a_file_of_a_host_that_returns(here, start, is_consumed):
    a, b = (run := start("ab")).begin()
    write(a.data, {"new/out": "wh"})
    a.end()
    write(b.data, {"new/out": "whole"})
    assert run.end() == ""
    if is_consumed:
        (here / "data" / "new" / "out").unlink()
    expected = files_of(here / "data")
    run.begin()
    assert files_of(run.join("a").data) == expected
    assert (run.end(), files_of(here / "data"), kept_aside(here)) == ("", expected, ["wh"])


@slow
@pytest.mark.parametrize("is_same_run", [False, True])
def test_half_a_file_that_comes_back_first_does_not_win_silently(here, start, is_same_run):
    a, b = (run := start("ab")).begin()
    write(a.data, {"out": "wh"})
    (a.running / "crashed").touch()
    write(b.data, {"out": "whole"})
    if is_same_run:
        run.result_from(a)
        run.result_from(b)
    b.end()
    run.end()
    if is_same_run:
        run.join("b")
        assert (run.end(), (here / "data" / "out").read_text()) == ("", "whole")
    else:
        run.kill()
        assert "from-b/data/out" in start("ab").problems[0]


def test_a_file_that_is_open_for_writing_is_not_replaced(here, start):
    [a] = (run := start()).begin()
    with (here / "data" / "in").open("a") as ours, (a.data / "in").open("a") as theirs:
        print(" of a", end="", file=theirs, flush=True)
        assert "open for writing" in run.end()
        assert "open for writing" in run.mirror.begin_round()[0]
        ours.write(" of the script")
    assert (files_of(here / "data"), kept_aside(here)) == ({"in": "input of the script"}, ["input of a"])


def test_the_old_content_written_again_conflicts_and_a_private_directory_stays_private(here, start):
    a, b = (run := start("ab")).begin()
    write(a.data, {"in": "input"})
    write(b.data, {"in": "other"})
    (a.data / "private").mkdir(0o700)
    assert ("conflict" in run.end(), (here / "data" / "private").stat().st_mode & 0o777) == (True, 0o700)


@pytest.mark.medium
def test_a_file_that_was_not_flushed_before_a_power_cut_stays_whole_somewhere(here, start):
    [a] = (run := start()).begin()
    write(a.data, {"out": "whole"})
    assert run.end() == ""
    run.kill()
    os.truncate(here / "data" / "out", 0)
    start().begin()
    assert kept_aside(here) == ["whole"]


@pytest.mark.medium
@pytest.mark.parametrize("count", [1, 40])
def test_a_host_only_stores_that_files_have_arrived_after_they_are_flushed(start, monkeypatch, count):
    def failing_disk(_):
        raise OSError(errno.EIO, "Input/output error")

    [a] = (run := start()).begin()
    write(a.data, {f"out{number}": "" for number in range(count)})
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", failing_disk)
        patch.setattr(ledger.system, "flush_file_system", failing_disk)
        assert "cannot be written to the disk" in run.mirror.close()[0]
    journal = Path(a.agent.prefix).with_name("arriving")
    assert "out0" not in journal.read_text()
    assert (run.mirror.close(), "out0" in journal.read_text()) == ([], True)


@slow
def test_the_shutdown_stops_the_transfer_to_a_host_that_joins(here, start, tmp_path):
    (run := start()).begin()
    os.truncate(here / "data" / "in", 64 << 20)
    b = run.hosts["b"] = Host(run.mirror, "b", tmp_path / "b")
    ending = threading.Thread(target=run.mirror.close)

    def end_round(frame):
        if len(frame) > 100_000 and ending.ident is None:
            ending.start()
            run.mirror._closing.wait()
        return frame

    b.on_frame = end_round
    assert run.mirror.join("b", b.link) == []
    ending.join()
    assert (b.traffic < 1 << 20, files_of(b.data)) == (True, {})


@slow
def test_the_end_of_a_round_does_not_wait_for_the_transfer_to_a_host_that_joins(here, start, tmp_path):
    (run := start()).begin()
    os.truncate(here / "data" / "in", 1 << 20)
    b = run.hosts["b"] = Host(run.mirror, "b", tmp_path / "b")

    def end_round(frame):
        if len(frame) > 100_000 and run.mirror.is_in_round:
            assert threads.submit(run.end).result(timeout=60) == ""
        return frame

    b.on_frame = end_round
    with ThreadPoolExecutor(1) as threads:
        assert (run.mirror.join("b", b.link), run.mirror.is_in_round) == ([], False)


@pytest.mark.medium
def test_an_input_that_a_power_cut_has_emptied_does_not_come_back(here, start):
    [a] = (run := start()).begin()
    run.kill()
    os.truncate(a.data / "in", 0)
    shutil.copystat(here / "data" / "in", a.data / "in")
    start().begin()
    assert files_of(here / "data") == files_of(a.data) == {"in": "input"}


@pytest.mark.medium
def test_an_input_of_an_interrupted_transfer_does_not_return_after_its_deletion(here, start):
    (here / "data" / "large").write_bytes(bytes(8 << 20))
    a = (run := start()).hosts["a"]
    a.on_frame = lambda frame: ((a.data / "in").exists() and a.cut()) or frame
    run.begin()
    run.kill()
    assert files_of(a.data) == {"in": "input"}
    shutil.rmtree(here / "data")
    start().begin()
    assert (a.data.exists(), (here / "data").exists(), kept_aside(here)) == (False, False, [])


def test_only_the_partial_files_of_dead_processes_are_removed(here, start):
    with subprocess.Popen(["/bin/sh", "-c", ":"]) as dead:
        names = [f".rpcnet-{drafts.machine()}-{pid}-{'0' * 12}.part" for pid in (dead.pid, os.getpid())]
    write(here / "data", dict.fromkeys(names, "") | {f"../{names[0]}": ""})
    [a] = start().begin()
    assert not (here / names[0]).exists()
    assert (files_of(a.data).keys(), files_of(here / "data").keys()) == ({"in"}, {"in", names[1]})


@slow
def test_two_scripts_and_two_machines_with_one_home_have_their_own_trees(here, start):
    [a], [b] = (one := start()).begin(), (two := start()).begin()
    write(a.data, {"one": "1"})
    write(b.data, {"two": "2"})
    assert (one.end(), files_of(here / "data").keys()) == ("", {"in", "one"})
    one.kill()
    Path(a.agent.prefix).with_name("owner").symlink_to("a machine whose locks are not seen here")
    assert start().hosts["a"].root not in (a.root, b.root)
    assert (two.end(), files_of(here / "data").keys()) == ("", {"in", "one", "two"})


@pytest.mark.medium
@pytest.mark.parametrize("is_expired", [False, True])
def test_a_tree_that_is_no_longer_needed_loses_its_inputs_but_no_output(start, is_expired):
    [a] = (run := start()).begin()
    write(a.root, {"data/out": "1", "unlisted": "2"})
    run.kill()
    assert "the next run puts aside what has not come back" in a.notices.pop()
    os.utime(Path(a.agent.prefix).with_name("used"), (0, 0))
    [later] = (start("b") if is_expired else start(mirror=["other"])).begin()
    assert [Path(each.split("such as '")[1].split("'")[0]).read_text() for each in a.notices + later.notices] == [
        "2",
        "1",
    ]
    assert files_of(a.root) == {}
    if is_expired:
        assert start().hosts["a"].notices == later.notices


@pytest.mark.medium
def test_a_later_run_fetches_the_outputs_of_the_second_of_two_scripts(here, start):
    one, two = start(), start()
    [b] = two.begin()
    write(b.data, {"out": "1"})
    one.kill()
    two.kill()
    start().kill()
    assert kept_aside(here) == ["1"]
    assert start().hosts["a"].root == one.hosts["a"].root


@pytest.mark.medium
def test_a_host_that_ends_during_a_fetch_does_not_disturb_the_others(here, start):
    a, b = (run := start("ab")).begin()
    write(a.data, {"a": "x" * (2 << 20)})
    write(b.data, {"b": "2"})
    ending = threading.Thread(target=a.agent.close)

    def end_at_the_first_block(frame):
        if len(frame) > 100_000:
            a.agent.link.close()
            ending.start()
        return frame

    a.on_frame = end_at_the_first_block
    assert run.end() == ""
    ending.join()
    assert files_of(here / "data") == {"in": "input", "b": "2"}


def test_a_lock_that_the_script_takes_during_a_copy_is_kept(here, start):
    def count_descriptors():
        return [each.resolve() for each in list(Path("/proc/self/fd").iterdir())].count(path)

    def lock(frame):
        if len(frame) > 100_000:
            os.lockf(file.fileno(), os.F_LOCK, 0)
        return frame

    (path := here / "data" / "in").write_bytes(bytes(1 << 20))
    (run := start()).hosts["a"].on_frame = lock
    with path.open("r+b") as file:
        run.begin()
        assert " POSIX " in Path(f"/proc/self/fdinfo/{file.fileno()}").read_text()
    write(here, {"data/next": ""})
    assert (run.end(), run.mirror.begin_round(), count_descriptors()) == ("", [], 0)


class TestOnTmpfs:
    @pytest.fixture
    def tmp_path(self):
        with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
            yield Path(directory)

    def increment(self, directory, index):
        with (directory / "in").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
            mapped[index] += 1  # after a read, even the first write leaves the times as they are

    @pytest.mark.medium
    def test_writes_through_a_memory_map_travel_both_ways(self, here, start):
        a, b = (run := start("ab")).begin()
        self.increment(a.data, 0)
        assert (run.end(), files_of(here / "data")) == ("", {"in": "jnput"})
        self.increment(here / "data", 1)
        run.begin()
        assert files_of(a.data) == files_of(b.data) == {"in": "joput"}

    def test_such_a_write_reaches_all_hard_links_and_is_not_hidden_by_a_lock(self, here, start):
        os.link(here / "data" / "in", here / "data" / "link")
        [a] = (run := start()).begin()
        assert run.end() == ""
        self.increment(here / "data", 0)
        with (here / "data" / "in").open("r+b") as file:
            os.lockf(file.fileno(), os.F_LOCK, 0)
            assert "'data/in' cannot be compared: the script has locked it" in run.mirror.begin_round()[0]
        run.begin()
        assert files_of(a.data) == {"in": "jnput", "link": "jnput"}

    def test_such_writes_on_two_machines_are_a_conflict(self, here, start):
        [a] = (run := start()).begin()
        self.increment(a.data, 0)
        self.increment(here / "data", 1)
        assert "conflict" in run.end()
        assert (files_of(here / "data"), kept_aside(here)) == ({"in": "ioput"}, ["jnput"])


def test_a_terminal_shows_the_progress(start, monkeypatch):
    monkeypatch.setattr(progress, "_SHOWN_AFTER", 0)
    monkeypatch.setattr(sys, "stderr", screen := io.StringIO())
    start().begin()
    assert screen.getvalue() == ""
    screen.isatty = lambda: True
    start().begin()
    assert screen.getvalue().startswith("\rsending files: 0.0 of 0.0 MB")


def test_a_clone_of_a_directory_is_not_shared(here):
    places, modified = [str(here)], here.stat().st_mtime_ns
    clone = sharing.look(places)
    stamps.let_a_tick_pass([stamps.Stamp.of((here / "pyproject.toml").stat())])
    touched = sharing.touch(places)
    assert (sharing.proved(touched, clone), here.stat().st_mtime_ns) == ([], modified)
    write(here, {"meanwhile": ""})
    assert sharing.proved(touched, sharing.look(places)) == places


@slow
@pytest.mark.parametrize("seed", range(30))
def test_random_histories_with_cut_links_lose_no_version(here, start, tmp_path, seed):
    rng, wanted, run = Random(seed), {"input"}, start("ab")

    def edit(data):
        path = data / rng.choice(["in", "x", "d", "d/x", "d/e/x"])
        with contextlib.suppress(NotADirectoryError, FileExistsError):
            if path.is_dir():
                wanted.difference_update(files_of(path).values())
                shutil.rmtree(path)
            elif path.exists():
                wanted.discard(path.read_text())
                path.unlink()
            if rng.random() < 0.75:
                write(path.parent, {path.name: (text := str(rng.random()))})
                wanted.add(text)

    for _ in range(30):
        for _ in range(rng.randrange(4)):
            edit(rng.choice([here / "data", *(host.data for host in run.hosts.values())]))
        host, frames = run.hosts[name := rng.choice("ab")], iter(range(rng.randrange(30), 0, -1))
        host.on_frame = lambda frame, host=host, frames=frames: (next(frames, 0) or host.cut(), frame)[1]
        early = [run.submit, functools.partial(run.result_from, host)]
        rng.choice([run.end, *early] if run.mirror.is_in_round else [run.mirror.begin_round])()
        host.on_frame = bytes
        if host.link.is_closed and rng.random() < 0.7:
            run.join(name)
    run.kill()
    a, b = start("ab").begin()
    assert wanted <= set(files_of(here).values())
    assert files_of(a.data) == files_of(b.data) == files_of(here / "data")


def test_a_whole_project_travels_without_environments_and_its_git_never_comes_back(here, start, caplog):
    write(here, {".git/index": "ours", ".git/HEAD": "main", ".venv/pyvenv.cfg": "", "env/conda-meta/history": ""})
    (here / ".venv" / "python").symlink_to("/missing/python")
    before = files_of(here)
    [a] = (run := start(mirror=["."])).begin()
    assert files_of(a.root).keys() == {".git/index", ".git/HEAD", "data/in", "pyproject.toml"}
    write(a.root, {".git/index": "theirs", ".git/hooks/pre-commit": "", "tox/pyvenv.cfg": ""})
    (a.root / ".git" / "HEAD").unlink()
    assert (run.result_from(a), run.end(), files_of(here)) == ("", "", before)
    run.begin()
    assert [(a.root / ".git" / name).read_text() for name in ("index", "HEAD")] == ["ours", "main"]
    write(a.root, {".GIT_/config": ""})
    a.on_frame = lambda frame: frame.replace(b".GIT_/config", b".git/config_")
    assert "'.git/config_': it is not below" in run.end()


@pytest.mark.medium
@pytest.mark.parametrize("mirror", [["big", "one"], [".", "big", "one"]])
def test_listed_links_are_followed_and_stay_links(here, start, tmp_path, mirror):
    write(disk := tmp_path / "disk", {"big/a": "1", "big/b": "2", "one": "3"})
    for name in ("big", "one"):
        (here / name).symlink_to(disk / name)
    [a] = (run := start(mirror=mirror)).begin()
    write(disk, {"big/c": "4"})
    assert (run.submit(), files_of(a.root / "big")) == ("", {"a": "1", "b": "2", "c": "4"})
    write(a.root, {"big/a": "new", "one": "newer"})
    (a.root / "big" / "b").rename(a.root / "big" / "d")
    assert (run.end(), files_of(disk)) == ("", {"big/a": "new", "big/c": "4", "big/d": "2", "one": "newer"})
    assert [(here / name).readlink() for name in ("big", "one")] == [disk / "big", disk / "one"]


@pytest.mark.medium
@pytest.mark.parametrize(
    ("name", "target", "travels"),
    [
        ("data/latest", "run/3", True),
        ("data/latest", "../big/a", True),
        ("data/latest", "{here}/data/in", True),
        ("data/latest", "../..", False),
        ("data/latest", "{here}/../disk2", False),
        ("data/latest", "../.git/config", False),
        ("data/latest", "../secret", False),
        ("data/latest", "another link/../in", False),
        ("big/latest", "../data/in", False),
        ("big", "data", False),
    ],
)
def test_a_link_only_travels_if_it_stays_in_the_mirror(here, tmp_path, name, target, travels):
    (tmp_path / "disk").mkdir()
    (here / "big").symlink_to(tmp_path / "disk")
    project = selection.find_project([".", "big"], ["secret"])
    assert project.carries_link(f"{here}/{name}", target.format(here=here)) == travels


def test_an_absolute_link_is_translated_and_a_forged_one_is_refused(here, start):
    a, b = (run := start("ab")).begin()
    (a.data / "absolute").symlink_to(a.data / "in")
    assert (run.result_from(a), run.submit()) == ("", "")
    assert [(each / "absolute").readlink() for each in (here / "data", b.data)] == [here / "data/in", b.data / "in"]
    (a.data / "forged").symlink_to("xx_xx_x")
    a.on_frame = lambda frame: frame.replace(b"xx_xx_x".hex().encode(), b"../../x".hex().encode())
    assert ("'data/forged': it is not below" in run.end(), (here / "data" / "forged").is_symlink()) == (True, False)


@slow
@pytest.mark.parametrize("order", list(itertools.permutations("xyz")), ids="".join)
@pytest.mark.parametrize("between", ["nothing", "a result", "a new run"])
def test_links_reach_no_excluded_name_in_any_order(here, start, order, between):
    write(here, {"data/config/secret": "1"})
    first, second, third = order
    links = {first: f"{second}/secret", second: third, third: "config"}
    [a] = (run := start(exclude=["/data/config/secret"])).begin()
    for name in sorted(links):
        if between == "a result":
            assert run.result_from(a) == ""
        elif between == "a new run":
            assert run.mirror.close() == []
            run.kill()
            [a] = (run := start(exclude=["/data/config/secret"])).begin()
        (a.data / name).symlink_to(links[name])
    assert "files have not come back" in run.end()
    assert [(here / "data" / name).is_symlink() for name in "xyz"] == [True, True, False]


@slow
def test_a_link_does_not_reach_a_directory_that_is_only_excluded_as_such(here, start):
    write(here, {"data/secrets/key": "1"})
    [a] = (run := start(exclude=["secrets/"])).begin()
    (a.data / "link").symlink_to("secrets")
    assert "'data/link' would lead to a name that is not mirrored" in run.end()
    assert not (here / "data/link").is_symlink()


def test_a_message_of_another_form_is_an_error(start):
    [a] = (run := start()).begin()
    a.on_frame = lambda frame: frame.replace(b"{}", b"17")
    with pytest.raises(ValueError, match="invalid Report"):
        run.end()


@pytest.mark.medium
def test_all_hosts_are_fetched_if_no_thread_can_start_as_at_the_exit_of_python_3_12(here, start, monkeypatch):
    def refuse(_):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    for host in (run := start("ab")).begin():
        write(host.data, {host.name: ""})
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        assert (run.mirror.close(), files_of(here / "data").keys()) == ([], {"a", "b", "in"})


@slow
@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_exclude_leaves_out_what_git_does(here):
    directories = ["", "data/", "data/raw/", "data/raw/data/", "raw/", "a.csv.d/", "new\nline/"]
    write(here, {directory + last: "" for directory in directories for last in ("a.csv", "b.raw", ".env", "#x ")})
    names = set(files_of(here))
    subprocess.run(["git", "init", "-q"], check=True)
    parts = ["data", "raw", "*", "**", "*.csv", "[ab].*", ".*", "?aw", r"\#x\ "]
    rng = Random(0)

    def pattern():
        body = "/".join(rng.choices(parts, k=rng.choice([1, 1, 2, 2, 3])))
        return rng.choice(["", "", "/", "!", "!/"]) + body + rng.choice(["", "", "/", " "])

    for patterns in [["data/**", "!data/*.csv"], *([pattern() for _ in range(4)] for _ in range(150))]:
        (here / ".git" / "patterns").write_text("\n".join(patterns))
        listed = subprocess.check_output(["git", "ls-files", "-zo", "-X", ".git/patterns"], text=True)
        project = selection.find_project(["."], patterns)
        assert {name for name in names if project.mirrors(f"{here}/{name}")} == set(listed.split("\0")[:-1]), patterns
