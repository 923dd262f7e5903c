"""The transfers before a task and before a result, while other tasks run. Each test runs with events and with scans."""

from __future__ import annotations

import errno
import itertools
import mmap
import os
import shutil
import subprocess
import sys
from pathlib import Path

import _mirror_lab
import pytest
from _mirror_lab import files_of, kept_aside, write

from rpcnet._hosts.mirror import feed, rounds, system

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs inotify and /proc")
slow = pytest.mark.slow
here = _mirror_lab.here
start = _mirror_lab.start


@pytest.fixture(autouse=True, params=["events", pytest.param("scans", marks=slow)])
def has_events(request, monkeypatch, tmp_path):
    if request.param == "scans":
        monkeypatch.setattr(system, "is_local", lambda _: False)  # as on NFS
    elif not system.is_local(tmp_path.stat().st_dev):
        pytest.skip("the temporary directory is not on a local disk")
    return request.param == "events"


def test_an_output_comes_with_its_result_and_goes_on_only_to_tasks_that_may_need_it(here, start, has_events):
    a, b = (run := start("ab")).begin()
    write(a.data, {"new/out": "1"})
    assert (run.result_from(a), (here / "data/new/out").read_text()) == ("", "1")
    write(here, {"data/new/item": "2"})
    assert (run.submit(needs_outputs=False), files_of(b.data / "new")) == ("", {"item": "2"})
    assert (run.submit(), files_of(b.data / "new")) == ("", {"item": "2", "out": "1"})
    assert run.mirror._sender._feed.has_events == a.agent._mirrored.changes.feed.has_events == has_events


def test_an_open_file_and_a_pipe_wait_and_the_loss_of_their_host_names_the_file(here, start, caplog):
    [a] = (run := start()).begin()
    os.mkfifo(a.data / "pipe")
    with (a.data / "log").open("w"):
        with (a.data / "in").open("w"):
            assert (run.result_from(a), files_of(here / "data")) == ("", {"in": "input"})
        assert (run.result_from(a), files_of(here / "data")) == ("", {"in": ""})
    a.end()
    assert (run.end(), "still open" in caplog.text, "'data/log'" in caplog.text) == ("", True, True)


def test_only_deleted_files_are_kept_and_one_message_says_where(here, start, caplog):
    write(here / "data", {"moved/a": "renamed", "replaced": "old"})
    [a] = (run := start()).begin()
    write(a.data, {"out": "output", "replaced": "new"})
    (a.data / "in").chmod(0o700)
    run.result_from(a)
    (a.data / "moved").rename(a.data / "there")
    for name in ("in", "out"):
        (a.data / name).unlink()
    assert (run.result_from(a), files_of(here / "data")) == ("", {"there/a": "renamed", "replaced": "new"})
    assert (run.mirror.close(), kept_aside(here)) == ([], ["input", "output"])
    [message] = caplog.messages
    assert (here / message.split("stay in '")[1].split("'")[0] / "deleted/data/in~").exists()


def test_a_directory_with_excluded_files_outlasts_its_deletion(here, start):
    write(here, {"data/secret": "1"})
    [a] = (run := start(exclude=["secret"])).begin()
    shutil.rmtree(a.data)
    assert (run.result_from(a), run.end(), files_of(here / "data")) == ("", "", {"secret": "1"})


@slow
@pytest.mark.parametrize("end", ["well", "raises", "crashes", "host is lost"])
def test_old_versions_stay_unless_the_tasks_that_were_running_end_well(here, start, caplog, end):
    [a] = (run := start()).begin()
    write(a.data, {"out": "delivered"})
    run.result_from(a)
    task = a.begin_task()
    (a.data / "out").unlink()
    for text in ("first", "second", "third", "half"):
        write(a.data, {"in": text})
        run.result_from(a)
        run.mirror.ledger.flush()
    assert (files_of(here / "data"), list(here.rglob("out"))) == ({"in": "half"}, [])
    if end == "crashes":
        a.crash(task)
    elif end == "host is lost":
        a.end()
    else:
        task.end(has_raised=end == "raises")
    assert run.end() == ""
    if end == "well":
        assert (kept_aside(here), caplog.text) == (["delivered"], "")
    else:
        assert (kept_aside(here), "replaced/data/in" in caplog.text) == (["delivered", "input", "third"], True)


@slow
@pytest.mark.parametrize("has_travelled", [False, True])
@pytest.mark.parametrize("end", ["raises", "is repeated", "crashes"])
def test_a_retry_has_its_file_with_its_result_and_the_first_host_gets_that_too(here, start, has_travelled, end):
    a, b = (run := start("ab")).begin()
    task = a.begin_task()
    write(a.data, {"out": "wh" if end == "raises" else "another half"})
    if has_travelled:
        run.result_from(a)
    if end == "crashes":
        a.crash(task)
    else:
        task.note_repetition([str(a.data / "out")] if end == "is repeated" else [])
        task.end(has_raised=True)
    write(b.data, {"out": "whole"})
    assert (run.result_from(b), (here / "data/out").read_text()) == ("", "whole")
    assert (run.submit(), (a.data / "out").read_text(), run.end()) == ("", "whole", "")


@slow
@pytest.mark.parametrize("end", ["deleted", "stays", "host is lost"])
def test_a_dispute_waits_for_the_end_of_the_round(here, start, end):
    a, b = (run := start("ab")).begin()
    for host in (a, b):
        write(host.data, {"same": host.name})
        assert run.result_from(host) == ""
    assert (run.submit(), (b.data / "same").read_text(), kept_aside(here)) == ("", "b", [])
    if end == "deleted":
        (b.data / "same").unlink()
    elif end == "host is lost":
        b.end()
    assert ("conflicting versions" in run.end()) == (end != "deleted")


@slow
def test_no_other_host_replaces_the_scratch_file_of_a_running_task(here, start, has_events):
    a, b = (run := start("ab")).begin()
    a.begin_task().end()
    task = a.begin_task()
    write(a.data, {"scratch": "a"})
    run.mirror.fetch_for_results(run.mirror.remotes["a"])
    assert (run.submit(), (b.data / "scratch").exists()) == ("", not has_events)
    write(b.data, {"scratch": "b"})
    assert (run.result_from(b), run.submit(), (a.data / "scratch").read_text()) == ("", "", "a")
    for host in (a, b):
        host.discard("scratch")
    task.end()
    assert (run.end(), files_of(here).keys()) == ("", {"data/in", "pyproject.toml"})


@slow
def test_a_file_that_is_deleted_before_its_directory_is_watched_is_missed_on_neither_side(here, start):
    [a] = (run := start()).begin()
    write(here, {"data/inputs/1": ""})
    run.submit()
    (a.data / "inputs/1").unlink()
    write(a.data, {"outputs/1": ""})
    run.result_from(a)
    (here / "data/outputs/1").unlink()
    run.submit(needs_outputs=False)
    assert files_of(a.data) == files_of(here / "data") == {"in": "input"}


@slow
@pytest.mark.parametrize("trouble", ["overflow", "no watches", "replaced top"])
def test_no_change_is_missed_without_its_event(here, start, monkeypatch, tmp_path, trouble):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    def change(data, text):
        if trouble == "overflow":
            for number in range(int(Path("/proc/sys/fs/inotify/max_queued_events").read_text()) + 1):
                os.utime(data / "in" if number % 2 else data)
        elif trouble == "replaced top":
            data.rename(tmp_path / text)
        write(data, {f"{text}/file": text})

    [a] = (run := start()).begin()
    if trouble == "no watches":
        monkeypatch.setattr(feed.INotify, "add_watch", refuse)
    change(here / "data", "ours")
    assert (run.submit(), files_of(a.data)) == ("", files_of(here / "data"))
    change(a.data, "theirs")
    assert (run.result_from(a), files_of(here / "data")) == ("", files_of(a.data))


def test_an_open_map_of_the_script_goes_out(here, start):
    [a] = (run := start()).begin()
    with (here / "data/in").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        for letter in b"AB":
            mapped[0] = letter
            assert (run.submit(), (a.data / "in").read_bytes()[0]) == ("", letter)


@pytest.mark.parametrize("released", ["during the sending", "during the round", "between rounds"])
def test_a_copy_is_outdated_for_as_long_as_the_script_locks_its_file(here, start, monkeypatch, released):
    def release(frame):
        if b"the script has locked it" in frame and next(attempts) == 2:
            file.close()
        return frame

    monkeypatch.setattr(rounds, "_LOCK_TIMEOUT", 600 if released == "during the sending" else 0)
    a, b = (run := start("ab")).begin()
    attempts = itertools.count()
    with (here / "data/db").open("w") as file:
        os.lockf(file.fileno(), os.F_LOCK, 0)
        if released == "during the sending":
            a.on_frame = release
        assert run.submit() == ""
    if released != "during the sending":
        assert "b lacks the latest version of 'data/db': the script has locked it" in b.outdated()["db"]
    if released == "during the round":
        run.submit()
    elif released == "between rounds":
        run.end()
        run.begin()
    assert (a.outdated(), b.outdated(), (b.data / "db").exists()) == ({}, {}, True)


def test_a_file_that_does_not_arrive_is_the_problem_of_each_result_until_it_does(here, start):
    [a] = (run := start()).begin()
    write(a.data, {"out": "content"})
    a.on_frame = lambda frame: frame.replace(b"content", b"damaged")
    assert all("'data/out': it was damaged" in run.result_from(a) for _ in range(2))
    a.on_frame = bytes
    assert (run.result_from(a), (here / "data/out").read_text()) == ("", "content")


def test_a_listing_shows_no_file_that_is_on_its_way(here, start):
    def list_both(frame):
        seen.update(path.name for data in (a.data, here / "data") for path in data.iterdir())
        return frame

    [a] = (run := start()).begin()
    seen = set()
    a.on_frame = list_both
    write(a.data, {"out": "x" * (1 << 20)})
    write(here, {"data/item": "x" * (1 << 20)})
    assert (run.submit(), run.result_from(a), seen) == ("", "", {"in", "item", "out"})


def test_a_failed_write_counts_under_any_exception(start, monkeypatch):
    task = start().hosts["a"].begin_task()
    wrapped = ValueError()
    wrapped.__cause__ = OSError()
    errors = [wrapped, subprocess.CalledProcessError(1, "convert"), RuntimeError()]
    assert list(map(task.may_have_cut_files, errors)) == [True, True, False]
    monkeypatch.setattr("rpcnet._hosts.mirror.marks._NEARLY_FULL_BYTES", 1 << 70)
    assert task.may_have_cut_files(RuntimeError())


@slow
@pytest.mark.parametrize("victim", ["host", "script"])
def test_the_halves_that_have_come_back_before_a_kill_are_named(start, caplog, victim):
    [a] = (run := start()).begin()
    a.begin_task()
    write(a.data, {"in": "half", "new": "half"})
    run.result_from(a)
    if victim == "host":
        a.end()
        run.end()
    else:
        run.kill()
        start()
    assert "'data/new'" in caplog.text
    assert ("/replaced/data/in~'" if victim == "host" else "/pending'") in caplog.text


@slow
def test_a_host_reaches_no_environment_and_no_skipped_file_through_links(here, start):
    write(here, {".venv/pyvenv.cfg": "", ".git/config": ""})
    before = set(here.rglob("*"))
    [a] = (run := start(mirror=["."])).begin()
    write(a.root, {".venv/lib/x.pth": ""})
    (a.root / "inside").symlink_to(".venv/pyvenv.cfg")
    (a.root / "root").symlink_to(".")
    assert ("it is not below" in run.result_from(a), set(here.rglob("*"))) == (True, before)


@slow
def test_an_input_that_a_worker_keeps_open_for_writing_is_outdated(here, start):
    [a] = (run := start()).begin()
    with (a.data / "in").open("r+"):
        write(here, {"data/in": "new"})
        assert (run.submit(), "a process there still has" in a.outdated()["in"]) == ("", True)


@slow
def test_an_original_that_is_renamed_edited_and_deleted_is_kept(here, start):
    [a] = (run := start()).begin()
    path = a.data / "working"
    for step in (lambda: (a.data / "in").rename(path), lambda: path.write_text("edited"), path.unlink):
        step()
        run.result_from(a)
        run.mirror.ledger.flush()
    assert (run.end(), kept_aside(here)) == ("", ["edited"])


@slow
def test_no_other_host_removes_the_scratch_directory_of_a_running_task(start):
    a, b = (run := start("ab")).begin()
    for host in (a, b):
        host.begin_task().end()
        host.begin_task()
        (host.data / "tmp").mkdir()
        run.mirror.fetch_for_results(run.mirror.remotes[host.name])
    (b.data / "tmp").rmdir()
    assert (run.result_from(b), run.submit(), (a.data / "tmp").is_dir()) == ("", "", True)


@slow
def test_what_an_earlier_run_has_left_in_git_is_kept_on_its_host(here, start):
    write(here, {".git/HEAD": "ours"})
    [a] = (run := start(mirror=["."])).begin()
    write(a.root, {".git/HEAD": "theirs", ".git/index.lock": ""})
    run.kill()
    start(mirror=["."]).begin()
    assert files_of(a.root / ".git") == {"HEAD": "ours"}
    assert sorted(files_of(Path(a.agent.prefix).with_name("kept")).values()) == ["", "theirs"]


def test_a_scratch_name_that_the_next_task_takes_during_a_look_waits(here, start, monkeypatch, has_events):
    [a] = (run := start()).begin()
    (a.data / "tmp").mkdir()
    (a.data / "tmp").rmdir()
    host_feed = a.agent._mirrored.changes.feed
    follow = host_feed._follow

    def follow_late(*args):
        (a.data / "tmp").mkdir(exist_ok=True)
        return follow(*args)

    monkeypatch.setattr(host_feed, "_follow", follow_late)
    assert (run.result_from(a), (here / "data/tmp").exists()) == ("", False)
    assert (run.result_from(a), (here / "data/tmp").exists()) == ("", has_events)


@pytest.mark.medium
@pytest.mark.parametrize("end", ["of a neighbour", "crash"])
def test_a_birth_in_a_new_directory_waits_until_any_chunk_ends(here, start, end):
    [a] = (run := start()).begin()
    (a.data / "new").mkdir()
    a.begin_task().end()
    task = a.begin_task()
    task.note_birth(str(a.data / "new/scratch"))
    write(a.data, {"new/scratch/file": "1"})
    run.mirror.fetch_for_results(run.mirror.remotes["a"])
    assert list((here / "data/new").iterdir()) == []
    if end == "crash":
        a.crash(task)
    else:
        a.begin_task().end()
    run.mirror.fetch_for_results(run.mirror.remotes["a"])
    assert files_of(here / "data/new") == {"scratch/file": "1"}


@slow
def test_an_input_stays_if_its_host_is_lost_before_the_output_is_back(here, start):
    [a] = (run := start()).begin()
    write(a.data, {"out": "x" * (1 << 20)})
    (a.data / "in").unlink()
    a.on_frame = lambda frame: (len(frame) > 100_000 and a.cut()) or frame
    run.result_from(a)
    assert files_of(here / "data") == files_of(run.join("a").data) == {"in": "input"}


@slow
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_renamed_output_that_stays_open_keeps_a_copy_until_it_is_back(here, start, is_lost):
    [a] = (run := start()).begin()
    write(a.data, {"out": "delivered"})
    run.result_from(a)
    with (a.data / "out").rename(a.data / "open").open("a"):
        for _ in range(2):
            run.result_from(a)
            run.mirror.ledger.flush()
        if is_lost:
            a.end()
        assert (run.end(), kept_aside(here)) == ("", ["delivered"] if is_lost else [])


@slow
def test_beside_a_long_task_the_version_that_a_failed_task_has_found_is_kept(here, start):
    def rewrite(*texts):
        for text in texts:
            write(a.data, {"in": text})
            run.result_from(a)
            run.mirror.ledger.flush()

    [a] = (run := start()).begin()
    long_task = a.begin_task()
    rewrite("first", "second", "last whole one")
    failing = a.begin_task()
    rewrite("h", "ha", "hal", "half")
    failing.end(has_raised=True)
    long_task.end()
    assert (run.end(), "last whole one" in kept_aside(here)) == ("", True)


@slow
def test_a_result_does_not_wait_for_the_progress_file_of_another_task(here, start):
    def change(frame):
        if b"Look" in frame or b"Fetch" in frame:
            write(a.data, {"in": os.urandom(8).hex()})
        return frame

    [a] = (run := start()).begin()
    a.on_frame = change
    assert (run.result_from(a), files_of(here / "data")) == ("", {"in": "input"})


TABLE = "row\n" * 300_000


def append(path, text):
    with path.open("a") as file:
        file.write(text)


@pytest.mark.medium
def test_only_the_end_of_a_large_file_that_grows_goes_out_and_the_next_run_knows_it(here, start):
    write(here, {"data/table": TABLE})
    [a] = (run := start()).begin()
    for text in ("short", "long" * 100_000):
        append(here / "data/table", text)
        a.traffic = 0
        assert (run.submit(), run.result_from(a), files_of(a.data) == files_of(here / "data")) == ("", "", True)
        assert a.traffic < len(text) + 5000
    assert (a.data / "table").stat().st_mtime_ns == (here / "data/table").stat().st_mtime_ns
    run.kill()
    [a] = start().begin()
    assert (a.traffic < 5000, kept_aside(here)) == (True, [])


@slow
@pytest.mark.parametrize("obstacle", ["edited", "mode", "hard link", "damaged", "short write"])
def test_a_file_that_cannot_just_get_its_end_goes_out_whole(here, start, monkeypatch, obstacle):
    write(here, {"data/table": TABLE})
    table = here / "data/table"
    [a] = (run := start()).begin()
    match obstacle:
        case "edited":
            table.write_text(TABLE.replace("row", "top", 1))
        case "mode":
            table.chmod(0o700)
        case "hard link":
            os.link(a.data / "table", a.data / "twin")
            run.result_from(a)
        case "damaged":
            a.on_frame = lambda frame: frame.replace(b"the end", b"damaged") if len(frame) < 100 else frame
        case "short write":
            real_write = os.write
            monkeypatch.setattr(os, "write", lambda to, data: real_write(to, b"the" if data == b"the end" else data))
    append(table, "the end")
    expected = files_of(here / "data")
    a.traffic = 0
    assert (run.submit(), files_of(a.data) == expected, a.traffic > len(TABLE)) == ("", True, True)
    assert (a.data / "table").stat().st_mode == table.stat().st_mode
    assert (run.end(), files_of(here / "data") == expected, kept_aside(here)) == ("", True, [])


@slow
def test_a_file_to_which_both_sides_append_stays_a_conflict(here, start):
    write(here, {"data/table": TABLE})
    [a] = (run := start()).begin()
    append(a.data / "table", "task")
    append(here / "data/table", "script")
    assert (run.submit(), "conflicting versions" in run.end()) == ("", True)
    assert [text.removeprefix(TABLE) for text in kept_aside(here)] == ["task"]


@pytest.mark.medium
def test_an_output_does_not_go_on_between_getting_its_name_and_its_entry(start, monkeypatch):
    def add_late(*args):
        run.submit(needs_outputs=False)
        add(*args)

    a, b = (run := start("ab")).begin()
    add = run.mirror.ledger.add
    monkeypatch.setattr(run.mirror.ledger, "add", add_late)
    write(a.data, {"out": "1"})
    assert (run.result_from(a), (b.data / "out").exists()) == ("", False)
    assert (run.submit(), (b.data / "out").exists()) == ("", True)


@slow
@pytest.mark.parametrize("when", ["between rounds", "before the shutdown", "while other hosts work"])
def test_a_host_that_is_cleaned_while_it_has_no_task_deletes_nothing(here, start, caplog, when):
    [a] = (run := start()).begin()
    write(a.data, {"new/out": "1"})
    run.result_from(a)
    if when != "while other hosts work":
        run.end()
    shutil.rmtree(a.data)
    if when == "while other hosts work":
        assert run.mirror.end_round() == []
    expected = {"in": "input", "new/out": "1"}
    if when != "before the shutdown":
        run.begin()
        assert (files_of(a.data), run.end()) == (expected, "")
    assert (run.mirror.close(), files_of(here / "data"), caplog.text) == ([], expected, "")


@pytest.mark.medium
def test_beside_a_long_task_a_cleaned_output_is_kept_and_a_scratch_file_is_not(here, start):
    [a] = (run := start()).begin()
    long_task = a.begin_task()
    for name, text in {"out": "equal", "later": "equal", "scratch": "temporary"}.items():
        write(a.data, {name: text})
        run.result_from(a)
    a.discard("scratch")
    (a.data / "out").unlink()
    assert (run.result_from(a), kept_aside(here)) == ("", ["equal"])
    long_task.end()
    assert (run.mirror.close(), kept_aside(here)) == ([], ["equal"])


@slow
@pytest.mark.parametrize("parts", [1, 200])
def test_no_file_or_directory_gets_its_name_if_its_transfer_is_cut(here, start, parts):
    [a] = (run := start()).begin()
    outputs = {f"new/part-{number}": "1" for number in range(parts)} | {"new/z": "x" * (1 << 20), "_SUCCESS": ""}
    write(a.data, outputs)
    a.on_frame = lambda frame: (len(frame) > 100_000 and a.cut()) or frame
    run.result_from(a)
    assert [path.name for path in (here / "data").iterdir()] == ["in"]
    run.kill()
    assert (start().problems, kept_aside(here)) == ([], sorted(outputs.values()))


@pytest.mark.medium
def test_a_marker_gets_its_name_after_the_files_that_were_written_before_it(here, start):
    [a] = (run := start()).begin()
    write(a.data, {"part": "1", "_SUCCESS": ""})
    with feed.INotify() as events:
        events.add_watch(here / "data", feed._CREATE)
        run.result_from(a)
        assert [event.name for event in events.read(0) if event.name[0] != "."] == ["part", "_SUCCESS"]


def rotate_checkpoint(run, host, number):
    """Let a running task replace its checkpoint between the end of a neighbour and the transfer of its files."""
    host.begin_task().end()
    write(host.data, {f"checkpoint-{number}": f"epoch {number}"})
    host.discard(f"checkpoint-{number - 1}")
    run.mirror.fetch_for_results(run.mirror.remotes[host.name])
    run.mirror.ledger.flush()


@pytest.mark.medium
@pytest.mark.parametrize("rotations", [1, 3])
def test_a_lost_host_leaves_one_of_the_checkpoints_that_its_task_rotates(here, start, rotations):
    [a] = (run := start()).begin()
    a.begin_task()
    write(a.data, {"checkpoint-0": "epoch 0"})
    run.result_from(a)
    for number in range(rotations):
        rotate_checkpoint(run, a, number + 1)
    a.cut()
    run.mirror.close()
    assert [*files_of(here / "data").values(), *kept_aside(here)] != ["input"]


@pytest.mark.medium
def test_rotated_checkpoints_do_not_pile_up_while_a_log_stays_open(here, start, caplog):
    [a] = (run := start()).begin()
    task = a.begin_task()
    write(a.data, {"checkpoint-0": "epoch 0"})
    with (a.data / "log").open("w"):
        for number in range(3):
            run.result_from(a)
            rotate_checkpoint(run, a, number + 1)
            assert kept_aside(here) == [f"epoch {number}"]
    task.end()
    assert (run.end(), run.mirror.close(), kept_aside(here), caplog.text) == ("", [], [], "")
