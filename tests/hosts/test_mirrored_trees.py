"""The mirror between real directories, with the agents of its hosts in threads. The test plays the tasks."""

from __future__ import annotations

import contextlib
import io
import mmap
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import tracemalloc
from pathlib import Path
from random import Random

import pytest

import rpcnet
from rpcnet._hosts import selection
from rpcnet._hosts.keeper import sharing
from rpcnet._hosts.keeper.copies import pack
from rpcnet._hosts.mirror import agent, progress, rounds, tree
from rpcnet._hosts.mirror.agent import Agent
from rpcnet._hosts.mirror.link import Link

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs the file names and links of Linux")
slow = pytest.mark.slow


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def files_of(root):
    return {str(path.relative_to(root)): path.read_text() for path in root.rglob("*") if path.is_file()}


def kept_aside(here):
    return sorted(text for each in here.glob(".rpcnet-kept-*") for text in files_of(each).values())


class Host:
    def __init__(self, mirror, name, running):
        self.running, self.traffic, self.on_frame = running, 0, lambda frame: frame
        self.link = Link(lambda frame: self.agent.link.deliver(self._passing(frame)))
        self.agent = Agent(mirror.project, running, lambda frame: self.link.deliver(self._passing(frame)))
        self.notices = self.agent.open_tree(name, mirror.slot_of(name), pack({}), below=None)
        self.root = Path(self.agent.prefix + mirror.project.directory)
        self.data = self.root / "data"
        self.thread = threading.Thread(target=self.agent.serve)
        self.thread.start()

    def _passing(self, frame):
        self.traffic += len(frame)
        return self.on_frame(frame)

    def cut(self):
        self.link.close()
        self.agent.link.close()

    def end(self):
        self.cut()
        if self.thread is not None:
            self.thread = self.thread.join()
            self.notices += self.agent.close()


class Run:
    def __init__(self, directory, hosts, mirror=("data",), exclude=()):
        self.mirror = rounds.Mirror(selection.find_project(mirror, exclude), retries=True)
        self.directory, self.hosts = directory, {}
        for name in hosts:
            self.join(name)
        self.problems = self.mirror.open()

    def join(self, name):
        if name in self.hosts:
            self.hosts[name].end()
        host = self.hosts[name] = Host(self.mirror, name, self.directory / os.urandom(8).hex())
        assert self.mirror.join(name, host.link) == []
        return host

    def begin(self):
        assert self.mirror.begin_round() == []
        return self.hosts.values()

    def end(self):
        return "\n".join(self.mirror.end_round())

    def kill(self):
        for host in self.hosts.values():
            host.end()
        self.mirror._reminders.close()


@pytest.fixture
def here(tmp_path, monkeypatch):
    write(here := tmp_path.resolve() / "project", {"data/in": "input", "pyproject.toml": ""})
    monkeypatch.chdir(here)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(selection, "running_script", lambda: None)
    monkeypatch.setattr(rounds, "RETURN_TIMEOUT", 0.01)
    return here


@pytest.fixture
def start(here, tmp_path):
    def start(hosts="a", **options):
        stack.callback((run := Run(tmp_path, hosts, **options)).kill)
        return run

    with contextlib.ExitStack() as stack:
        yield start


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


def test_deletions_only_go_out(here, start, caplog):
    write(here, {"data/old/a": "1", "data/retyped/b": "2", "data/meanwhile": "3"})
    [a] = (run := start()).begin()
    (a.data / "in").unlink()
    (here / "data" / "meanwhile").unlink()
    assert run.end() == ""
    assert "tasks have deleted files" in caplog.text
    assert "'data/in' on a" in caplog.text
    run.kill()
    for name in ("old", "retyped"):
        shutil.rmtree(here / "data" / name)
    write(here, {"data/retyped": "file"})
    [a] = start().begin()
    assert files_of(a.data) == files_of(here / "data") == {"in": "input", "retyped": "file"}
    assert not (a.data / "old").exists()


def test_a_conflict_keeps_all_versions_and_ends_with_its_round(here, start):
    a, b = (run := start("ab")).begin()
    write(a.data, {"in": "of a", "equal": "1", "kind": "file"})
    write(b.data, {"in": "of b", "equal": "1", "kind/deep/er": "directory"})
    write(here, {"data/in": "of the script"})
    problem = run.end()
    assert all(each in problem for each in ("'data/in'", "/from-a/data/in'", "/from-b/data/in'", "journal"))
    assert not any(each in problem for each in ("equal", "not come back"))
    assert kept_aside(here) == ["directory", "of a", "of b"]
    run.begin()
    assert files_of(a.data) == files_of(b.data) == {"in": "of the script", "equal": "1", "kind": "file"}
    assert run.end() == ""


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


def test_the_project_reaches_above_a_notebook_and_may_be_named_through_a_link(here, monkeypatch):
    (here / "notebooks").mkdir()
    (link := here.with_name("link")).symlink_to(here)
    monkeypatch.chdir("notebooks")
    project = selection.find_project(["../data/raw", link / "data"], [".*", "../data/big/", "!keep"])
    assert project.mirrored == [str(here / "data")]
    assert [project.mirrors(f"{here}/data/{name}") for name in ("in", ".env", "big/keep")] == [True, False, False]


@slow
@pytest.mark.parametrize("is_output", [False, True])
def test_a_file_that_keeps_changing_never_arrives_in_part(here, start, is_output):
    [a] = (run := start()).begin()
    source, target = (a.data, here / "data") if is_output else (here / "data", a.data)
    (source / "in").write_bytes(bytes(1 << 20))

    def append(frame):
        with (source / "in").open("ab") as file:
            file.write(b"x" * (len(frame) > 100_000))
        return frame

    move, a.on_frame = run.mirror.end_round if is_output else run.mirror.begin_round, append
    assert "'data/in': it has changed while it was copied" in move()[0]
    assert files_of(target) == {"in": "input"}
    a.on_frame = bytes
    assert (move(), files_of(target)) == ([], files_of(source))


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
def test_outputs_of_a_lost_host_are_named_until_a_run_fetches_them(here, start, caplog):
    a, _ = (run := start("ab")).begin()
    write(a.data, {"out": "1"})
    run.mirror.note_result("a")
    a.end()
    assert f"They are in '{a.root}' on a" in run.end()
    assert str(a.root) in run.mirror.close()[0]
    start("b")
    assert f"an earlier run may have left outputs in '{a.root}' on a" in caplog.text
    assert (start("a").problems, (here / "data" / "out").read_text()) == ([], "1")
    caplog.clear()
    start("b")
    assert caplog.text == ""


def test_a_host_that_returns_without_its_tree_still_owes_its_outputs(start, tmp_path):
    [a] = (run := start()).begin()
    run.mirror.note_result("a")
    a.end()
    shutil.rmtree(tmp_path / "cache" / "rpcnet" / "mirrors")
    assert files_of(run.join("a").data) == {"in": "input"}
    assert "a was cut off before the files" in run.end()


@slow
@pytest.mark.parametrize("whole", ["whole", "input"])
@pytest.mark.parametrize("returns_in_time", [False, True])
def test_half_a_file_of_a_lost_host_loses_to_the_retry(here, start, whole, returns_in_time):
    a, b = (run := start("ab")).begin()
    write(a.data, {"in": "half, but longer", "finished": "1"})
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


def test_a_reboot_is_an_error_if_outputs_had_not_come_back(start, monkeypatch):
    (run := start()).begin()
    run.mirror.note_result("a")
    monkeypatch.setattr(agent, "_boot", lambda: (os.uname().nodename, "another"))
    run.join("a")
    assert "a has rebooted" in run.end()


@slow
def test_the_end_of_a_round_stops_the_transfer_to_a_host_that_joins(here, start, tmp_path):
    (run := start()).begin()
    os.truncate(here / "data" / "in", 64 << 20)
    b, ending = run.hosts.setdefault("b", Host(run.mirror, "b", tmp_path / "b")), threading.Thread(target=run.end)

    def end_round(frame):
        if len(frame) > 100_000 and ending.ident is None:
            ending.start()
            run.mirror._ending.wait()
        return frame

    b.on_frame = end_round
    assert run.mirror.join("b", b.link) == []
    ending.join()
    assert (b.traffic < 1 << 20, files_of(b.data)) == (True, {})


def test_an_input_that_a_power_cut_has_emptied_does_not_come_back(here, start):
    [a] = (run := start()).begin()
    run.kill()
    os.truncate(a.data / "in", 0)
    shutil.copystat(here / "data" / "in", a.data / "in")
    start().begin()
    assert files_of(here / "data") == files_of(a.data) == {"in": "input"}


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
        names = [f".rpcnet-{tree._machine()}-{pid}-{'0' * 12}.part" for pid in (dead.pid, os.getpid())]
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


@pytest.mark.parametrize("is_expired", [False, True])
def test_a_tree_that_is_no_longer_needed_loses_its_inputs_but_no_output(start, is_expired):
    [a] = (run := start()).begin()
    write(a.root, {"data/out": "1", "unlisted": "2"})
    run.kill()
    assert "the next run fetches what has not come back" in a.notices.pop()
    os.utime(Path(a.agent.prefix).with_name("used"), (0, 0))
    [later] = (start("b") if is_expired else start(mirror=["other"])).begin()
    assert [Path(each.split("such as '")[1].split("'")[0]).read_text() for each in a.notices + later.notices] == [
        "2",
        "1",
    ]
    assert files_of(a.root) == {}
    if is_expired:
        assert start().hosts["a"].notices == later.notices


def test_a_later_run_fetches_the_outputs_of_the_second_of_two_scripts(here, start):
    one, two = start(), start()
    [b] = two.begin()
    write(b.data, {"out": "1"})
    one.kill()
    two.kill()
    start().kill()
    assert (here / "data" / "out").read_text() == "1"
    assert start().hosts["a"].root == one.hosts["a"].root


def test_a_host_that_ends_during_a_fetch_does_not_disturb_the_others(here, start):
    a, b = (run := start("ab")).begin()
    write(a.data, {"a": "x" * (2 << 20)})
    write(b.data, {"b": "2"})
    run.mirror.note_result("a")
    ending = threading.Thread(target=a.agent.close)

    def end_at_the_first_block(frame):
        if len(frame) > 100_000:
            a.agent.link.close()
            ending.start()
        return frame

    a.on_frame = end_at_the_first_block
    assert "a was cut off" in run.end()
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
    tree.let_a_tick_pass([tree.stamp_of((here / "pyproject.toml").stat())])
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
        (run.mirror.end_round if run.mirror.is_in_round else run.mirror.begin_round)()
        host.on_frame = bytes
        if host.link.is_closed and rng.random() < 0.7:
            run.join(name)
    run.kill()
    a, b = start("ab").begin()
    assert wanted <= set(files_of(here).values())
    assert files_of(a.data) == files_of(b.data) == files_of(here / "data")
