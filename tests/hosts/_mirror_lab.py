"""A mirror between real directories, with the agents of its hosts in threads. The test plays the tasks."""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
import time
from pathlib import Path

import pytest

from rpcnet._hosts import selection
from rpcnet._hosts.keeper.copies import pack
from rpcnet._hosts.mirror import rounds
from rpcnet._hosts.mirror.agent import Agent
from rpcnet._hosts.mirror.link import Link
from rpcnet._hosts.mirror.marks import Marker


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
        self.name = name
        self.serials = itertools.count()
        self.link = Link(lambda frame: self.agent.link.deliver(self._passing(frame)))
        self.agent = Agent(mirror.project, running, lambda frame: self.link.deliver(self._passing(frame)))
        self.notices = self.agent.open_tree(name, mirror.workspace_of(name), pack({}), below=None)
        self.root = Path(self.agent.prefix + mirror.project.directory)
        self.data = self.root / "data"
        self.thread = threading.Thread(target=self.agent.serve)
        self.thread.start()

    def _passing(self, frame):
        self.traffic += len(frame)
        return self.on_frame(frame)

    def begin_task(self):
        marker = Marker(str(self.running), self.agent.prefix)
        marker._serials = self.serials
        marker._rung_at = time.monotonic()
        marker.begin()
        return marker

    def outdated(self):
        """Return the errors for a task that opens an outdated copy, by the file's name in ``data``."""
        copies = Marker(str(self.running), self.agent.prefix).outdated()
        return {path.removeprefix(f"{self.data}/"): copy.error for path, copy in copies.items()}

    def discard(self, name):
        """Delete a file as the task does that has created it."""
        Marker(str(self.running), self.agent.prefix).note_discard(str(self.data / name))
        (self.data / name).unlink()

    def crash(self, marker):
        Path(marker._mark).rename(self.running / "crashed")

    def cut(self):
        self.link.close()
        self.agent.link.close()

    def end(self):
        self.cut()
        if self.thread is not None:
            self.thread = self.thread.join()
            self.notices += self.agent.close()


class Run:
    def __init__(self, directory, hosts, mirror=("data",), exclude=(), *, retries=True):
        self.mirror = rounds.Mirror(selection.find_project(mirror, exclude), retries=retries)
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
        """End a chunk on each host, and then the round."""
        for host in self.hosts.values():
            host.begin_task().end()
        return "\n".join(self.mirror.end_round())

    def result_from(self, host):
        """End a chunk on a host, and return the problem of its result."""
        host.begin_task().end()
        self.mirror.fetch_for_results(remote := self.mirror.remotes[host.name])
        return remote.receipt.problem

    def submit(self, *, needs_outputs=True):
        self.mirror.note_submission(self.mirror.ledger.now() if needs_outputs else 0, begins_batch=needs_outputs)
        self.mirror.send_changes()
        return self.mirror.sent.problem

    def kill(self):
        for host in self.hosts.values():
            host.end()
        self.mirror.abandon()
        self.mirror._reminders.close()
        self.mirror._sender.close()


@pytest.fixture
def here(tmp_path, monkeypatch):
    write(here := tmp_path.resolve() / "project", {"data/in": "input", "pyproject.toml": ""})
    monkeypatch.chdir(here)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(selection, "running_script", lambda: None)
    monkeypatch.setattr(rounds, "_COMMIT_AFTER", 3600)
    return here


@pytest.fixture
def start(here, tmp_path):
    def start(hosts="a", **options):
        stack.callback((run := Run(tmp_path, hosts, **options)).kill)
        return run

    with contextlib.ExitStack() as stack:
        yield start
