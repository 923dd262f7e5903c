"""A file that is written on a host after the last fetch is an error, and not a silently shorter output."""

from __future__ import annotations

import sys

import _mirror_lab
import pytest
from _mirror_lab import write

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs inotify and /proc")
here = _mirror_lab.here
start = _mirror_lab.start


def test_a_write_after_the_last_fetch_names_the_file_and_the_host_that_has_it(here, start):
    hosts = a, _ = (run := start("ab")).begin()
    write(a.data, {"log": "early"})
    assert (run.end(), run.mirror.close()) == ("", [])
    write(a.data, {"log": "early and late"})  # as a subprocess does that a task has left running
    for host in hosts:
        host.end()
    [problem] = run.mirror.late_writes()
    place = run.mirror.remotes["a"].place
    assert problem.startswith(f"'data/log' was still written when the workers ended, and is complete only in {place}.")
    assert (here / "data/log").read_text() == "early"
