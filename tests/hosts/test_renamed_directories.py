"""A directory that a task has renamed comes back whole or not at all, whatever happens while it gets its name."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
import threading

import _mirror_lab
import pytest
from _mirror_lab import files_of, write

from rpcnet._hosts.mirror import collection, drafts, feed, stamps, tree

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs inotify and /proc")
here = _mirror_lab.here
start = _mirror_lab.start
SHARDS = {"0": "a", "1": "b", "deep/2": "c"}


def save_model(host, links=()):
    """Write ``data/out/model`` as a careful task does."""
    write(draft := host.data / "out" / "draft", SHARDS)
    (draft / "empty").mkdir(mode=0o750)
    for name, target in links:
        (draft / name).symlink_to(target)
    stamps.let_rename_show(str(draft))
    draft.rename(host.data / "out" / "model")


def after_each_call(monkeypatch, owner, names, function):
    for name in names:

        def wrapper(*args, original=getattr(owner, name), **options):  # noqa: B008 - one for each name
            result = original(*args, **options)
            function()
            return result

        monkeypatch.setattr(owner, name, wrapper)


@pytest.mark.parametrize("nameless_drafts", [0, 128])
def test_a_kill_at_any_step_would_leave_the_whole_directory_or_none(here, start, monkeypatch, nameless_drafts):
    monkeypatch.setattr(drafts, "_nameless_drafts", threading.Semaphore(nameless_drafts))
    a, b = (run := start("ab")).begin()
    save_model(a, [("latest", "deep/2")])
    model = here / "data/out/model"
    states = []
    steps = ["link", "rename", "mkdir", "symlink"]
    after_each_call(monkeypatch, os, steps, lambda: states.append(files_of(model) if model.exists() else None))
    assert run.result_from(a) == ""
    whole = SHARDS | {"latest": "c"}
    assert (states[0], states[-1], [state for state in states if state not in (None, whole)]) == (None, whole, [])
    assert (os.listdir(model.parent), (model / "empty").stat().st_mode & 0o777) == (["model"], 0o750)  # noqa: PTH208

    # The mirror knows the files as outputs: it forwards them, and takes their later changes without a conflict.
    assert (run.submit(), files_of(b.data / "out/model")) == ("", whole)
    write(b.data, {"out/model/0": "new"})
    assert (run.end(), (model / "0").read_text()) == ("", "new")


def test_a_directory_with_a_missing_file_waits_until_that_file_can_come(here, start, monkeypatch):
    def fill(self, draft, name, *args):
        if name.endswith("/model/1"):
            raise OSError(errno.ENOSPC, "No space left on device")
        original(self, draft, name, *args)

    original = tree.Tree.fill
    [a] = (run := start()).begin()
    save_model(a)
    write(a.data, {"out/other": "x"})
    with monkeypatch.context() as patch:
        patch.setattr(tree.Tree, "fill", fill)
        assert "No space left" in run.result_from(a)
        assert files_of(here / "data/out") == {"other": "x"}
    assert (run.end(), files_of(here / "data/out/model")) == ("", SHARDS)


def test_links_that_only_leave_the_mirror_together_keep_their_directory_away(here, start):
    write(here, {"data/config/secret": "swordfish"})
    [a] = (run := start(exclude=["/data/config/secret"])).begin()
    save_model(a, [("report", "s/secret"), ("s", "../../config")])
    assert "would lead to a name that is not mirrored" in run.end()
    assert not os.listdir(here / "data/out")  # noqa: PTH208


def test_the_files_join_a_directory_that_the_script_creates_at_the_last_moment(here, start, monkeypatch):
    [a] = (run := start()).begin()
    save_model(a)
    after_each_call(monkeypatch, collection, ["assemble"], lambda: write(here, {"data/out/model/own": "d"}))
    assert (run.result_from(a), run.end()) == ("", "")
    assert files_of(here / "data/out") == {f"model/{name}": text for name, text in (SHARDS | {"own": "d"}).items()}


@pytest.mark.parametrize("nameless_drafts", [0, 128])
def test_a_file_never_replaces_another_whose_name_only_differs_in_case(here, start, monkeypatch, nameless_drafts):
    def ignoring_case(self, path, original=drafts.Draft.move_to):
        directory, name = os.path.split(path)
        original(self, os.path.join(directory, name.lower()))  # noqa: PTH118

    monkeypatch.setattr(drafts, "_nameless_drafts", threading.Semaphore(nameless_drafts))
    monkeypatch.setattr(drafts.Draft, "move_to", ignoring_case)
    [a] = (run := start()).begin()
    write(draft := a.data / "draft", files := {"A": "upper", "a": "lower"})
    stamps.let_rename_show(str(draft))
    draft.rename(a.data / "model")
    assert (run.result_from(a), files_of(here / "data/model")) == ("", files)


def test_a_directory_appears_between_the_files_that_were_written_before_and_after_it(here, start):
    write(here, {"data/out/old": ""})
    [a] = (run := start()).begin()
    write(a.data, {"out/before": "the largest"})
    save_model(a)
    write(a.data, {"out/_SUCCESS": ""})
    with feed.INotify() as events:
        events.add_watch(here / "data/out", feed._CREATE | feed._MOVED_TO)
        run.result_from(a)
        assert [event.name for event in events.read(0) if event.name[0] != "."] == ["before", "model", "_SUCCESS"]


def test_the_next_run_removes_the_draft_of_a_script_that_was_killed(here, start):
    with subprocess.Popen(["true"]) as killed:
        pass
    write(here / "data" / f".rpcnet-{drafts.machine()}-{killed.pid}-{0:012x}.part", SHARDS)
    start().begin()
    assert os.listdir(here / "data") == ["in"]  # noqa: PTH208
