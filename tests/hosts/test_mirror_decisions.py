"""The decisions of the mirror, without any I/O: a case for each branch, and random histories of one file."""

from __future__ import annotations

import itertools
from random import Random
from typing import NamedTuple

import pytest

from rpcnet._hosts.mirror.decisions import Action, Base, Change, Origin, Ours, incoming, must_wait, remover
from rpcnet._hosts.mirror.feed import Sight
from rpcnet._hosts.mirror.sending import _differences
from rpcnet._hosts.mirror.stamps import DIRECTORY, NEVER, OTHER, Stamp

HOSTS = ("a", "b", "c")


def stamp(time, size=1):
    return Stamp(f"{size} {time} {time} 1")


class File(NamedTuple):
    content: str
    stamp: str
    origin: Origin = Origin.FINISHED


class World:
    def __init__(self, rng):
        self.rng, self.stamps = rng, map(stamp, itertools.count())
        self.files = dict.fromkeys(("script", *HOSTS))
        self.bases, self.agreed = dict.fromkeys(HOSTS), dict.fromkeys(HOSTS)
        self.aside, self.wanted = set(), set()

    def edit(self, machine, content, origin=Origin.FINISHED):
        """Write or delete as a program does. Only that may end a version."""
        if (old := self.files[machine]) is not None:
            self.wanted.discard(old.content)
        self.files[machine] = content and File(content, next(self.stamps), origin)
        base = self.bases.get(machine)
        if content and not (base and base.digest == content):
            self.wanted.add(content)

    def fetch(self, reliability):
        def works():
            return self.rng.random() < reliability

        changes = {
            host: Change(self.bases[host], file and file.content, self.rng.randrange(3), origin, True)
            for host in HOSTS
            if (file := self.files[host]) != self.agreed[host] and works()
            for origin in [file.origin if file else Origin.FINISHED]
        }
        old = self.files["script"]
        ours = Ours(old.content, old.stamp, self.rng.choice(list(Origin))) if old else Ours()
        if (host := remover(ours, changes)) is not None and works():
            assert self.agreed[host].content == old.content, "a task has deleted what it has never seen"
            self.wanted.discard(old.content)
            old = self.files["script"] = None
            ours = Ours(is_fetched=True)
        actions = incoming(ours, changes)
        if reliability < 1 and works():
            actions = {host: action for host, action in actions.items() if not must_wait(changes[host], action)}
        assert sum(each in (Action.FETCH, Action.DISPLACE) for each in actions.values()) <= 1
        for host, action in actions.items():
            if action is Action.KEEP and works():
                self.aside.add(changes[host].digest)
            elif action in (Action.FETCH, Action.DISPLACE) and works():
                assert old or not self.bases[host] or not self.bases[host].stamp, "a deleted file has returned"
                if action is Action.DISPLACE:
                    self.aside.add(old.content)
                elif old and self.agreed[host] and self.agreed[host].content == old.content:
                    self.wanted.discard(old.content)  # that host has seen and replaced it
                self.files["script"] = File(changes[host].digest, next(self.stamps))
        for host, action in actions.items():
            if works():
                self.settle(host, action, changes[host].digest)

    def settle(self, host, action, content):
        ours = self.files["script"]
        if action is Action.FORGET:
            self.bases[host] = None
        elif ours and ours.content == content:
            self.bases[host] = Base(content, ours.stamp)
        elif action is Action.KEEP and content in self.aside:
            self.bases[host] = Base(content, NEVER)
        elif action is not Action.IGNORE:
            return
        self.agreed[host] = self.files[host]

    def send(self, host):
        ours, base = self.files["script"], self.bases[host]
        differences = _differences(Sight({"f": ours.stamp} if ours else {}), {"f": base} if base else {})
        if differences and self.files[host] in (None, self.agreed[host]):
            self.files[host] = self.agreed[host] = ours and File(ours.content, next(self.stamps))
            self.bases[host] = ours and Base(*ours[:2])

    def contents(self, *machines):
        return {self.files[machine] and self.files[machine].content for machine in machines}


@pytest.mark.parametrize("seed", range(20))
def test_no_version_is_lost_whatever_is_written_deleted_or_interrupted(seed):
    rng = Random(seed)
    for _ in range(200):
        world = World(rng)
        for step in range(25):
            if (choice := rng.random()) < 0.4:
                content = rng.choice([None, "usual", f"v{step}", f"v{step}"])
                world.edit(rng.choice(list(world.files)), content, rng.choice([Origin.FINISHED, *Origin]))
            elif choice < 0.65:
                world.fetch(0.8)
            else:
                world.send(rng.choice(HOSTS))
            assert world.wanted <= world.aside | world.contents(*world.files)
        world.fetch(1)
        for host in HOSTS:
            world.send(host)
        assert len(world.contents(*world.files)) == 1
        assert world.wanted <= world.aside | world.contents("script")


@pytest.mark.parametrize("origin", [Origin.INTERRUPTED, Origin.INHERITED])
@pytest.mark.parametrize("base", [None, Base("old", stamp(1)), Base("whole", stamp(1))])
def test_half_a_file_never_replaces_that_of_the_retry(origin, base):
    half, whole = Change(base, "half", 9, origin, True), Change(base, "whole", 5, Origin.FINISHED, True)
    assert incoming(Ours(*base or ()), {"lost": half, "retry": whole})["lost"] is Action.KEEP
    assert incoming(Ours("whole", stamp(2)), {"lost": half}) == {"lost": Action.KEEP}
    assert incoming(Ours("half", stamp(2, 9), origin), {"retry": whole}) == {"retry": Action.DISPLACE}


FINISHED, SUSPECT, INTERRUPTED, REPEATED, INHERITED = Origin
BASE = Base("old", stamp(1))
FOLDER = Base(DIRECTORY, Stamp("directory:755"))
OLD = Ours(*BASE)
OLD_AGAIN = Ours("old", stamp(2))
EDITED = Ours("edited", stamp(2))
HALF = Ours("half", stamp(2, size=4), INTERRUPTED)


def change(digest, origin=FINISHED, base=BASE, **fields):
    return Change(base, digest, origin=origin, **fields)


def cases(names, table):
    return pytest.mark.parametrize(names, list(table.values()), ids=list(table))


REMOVALS = {
    "a task deletes what the script still has": (OLD, [change(None)], "a"),
    "two hosts delete it": (OLD, [change(None), change(None)], "a"),
    "a file becomes a directory": (OLD, [change(DIRECTORY)], "a"),
    "a directory becomes a file": (Ours(*FOLDER), [change("new", base=FOLDER)], "a"),
    "another hard link has gone": (Ours("old", Stamp("1 1 2 1")), [change(None)], "a"),
    "an old copy does not object": (OLD, [change("old", is_written=False), change(None)], "b"),
    "writing wins against deleting": (OLD, [change(None), change("new")], None),
    "creating wins against deleting": (OLD, [change(None), change(DIRECTORY, base=None)], None),
    "an open file stays": (OLD._replace(is_open=True), [change(None)], None),
    "a cleaned cache deletes nothing": (OLD, [change(None, INHERITED)], None),
    "a second run needs its input": (OLD, [change(None, REPEATED)], None),
    "a host never had it": (OLD, [change(None, base=None)], None),
    "the script has edited it and kept its time": (Ours("edited", stamp(1)), [change(None)], None),
    "the script has written it again": (OLD_AGAIN, [change(None)], None),
}
ARRIVALS = {
    "a new file": (Ours(), [change("new", base=None)], "FETCH"),
    "a new version": (OLD, [change("new")], "FETCH"),
    "a new content with the old time": (OLD, [change("new", is_written=False)], "FETCH"),
    "a new time": (OLD, [change("old")], "TOUCH"),
    "a new mode": (OLD, [change("old", is_written=False, has_new_mode=True)], "TOUCH"),
    "a new hard link": (OLD, [change("old", is_written=False)], "AGREE"),
    "a deletion that was refused": (OLD, [change(None)], "FORGET"),
    "the script has deleted it": (Ours(), [change("new")], "KEEP"),
    "another host has deleted it": (Ours(is_fetched=True), [change("new")], "FETCH"),
    "its base was only put aside": (Ours(), [change("new", base=Base("old", NEVER))], "FETCH"),
    "the script has written the same": (EDITED, [change("edited")], "AGREE"),
    "the script has written something else": (EDITED, [change("new", size=9)], "KEEP"),
    "the script has only touched it": (OLD_AGAIN, [change("new")], "FETCH"),
    "the script has created it too": (EDITED, [change("new", base=None)], "KEEP"),
    "the script has it open": (OLD._replace(is_open=True), [change("new")], "KEEP"),
    "a directory is in the way": (Ours(*FOLDER), [change("new", base=FOLDER)], "KEEP"),
    "a special file is in the way": (Ours(OTHER, OTHER, INTERRUPTED), [change("new")], "KEEP"),
    "a file is in the way of a directory": (OLD, [change(DIRECTORY)], "KEEP"),
    "two hosts write the same": (OLD, [change("new"), change("new")], "FETCH AGREE"),
    "the larger of two versions wins": (OLD, [change("new"), change("newer", size=9)], "KEEP FETCH"),
    "news beats the old content": (OLD, [change("old", size=9), change("new")], "KEEP FETCH"),
    "a finished task beats a failed one": (OLD, [change("half", SUSPECT, size=9), change("old")], "KEEP TOUCH"),
    "after failures only the size counts": (OLD, [change("o", SUSPECT), change("old", SUSPECT, size=3)], "KEEP TOUCH"),
    "a failed task changes an untouched file": (OLD, [change("half", INTERRUPTED)], "FETCH"),
    "a retry has written the old content": (OLD_AGAIN, [change("half", INTERRUPTED)], "KEEP"),
    "a retry follows half a file": (HALF, [change("new")], "DISPLACE"),
    "a longer half follows": (HALF, [change("longer", INTERRUPTED, size=6)], "DISPLACE"),
    "a shorter half follows": (HALF, [change("h", INTERRUPTED, size=1)], "KEEP"),
    "a longer half deserves less trust": (HALF, [change("longer", REPEATED, size=6)], "KEEP"),
    "an output of an earlier run": (OLD, [change("new", INHERITED)], "KEEP"),
    "a power cut has emptied an input": (OLD, [change("empty", INHERITED, is_written=False)], "KEEP"),
    "a power cut has emptied an output": (EDITED, [change("old", INHERITED)], "KEEP"),
    "a lost host returns with it": (Ours(), [change("new", INHERITED, base=None)], "KEEP"),
    "an old copy of an edited file": (EDITED, [change("old", is_written=False)], "IGNORE"),
    "a failed task has written nothing new": (EDITED, [change("old", INTERRUPTED)], "IGNORE"),
    "it has made a deleted file again": (Ours(), [change("old", INTERRUPTED)], "KEEP"),
}
WAITS = {
    "an undisputed file comes": (FINISHED, Action.FETCH, False),
    "a dispute of healthy machines waits": (FINISHED, Action.KEEP, True),
    "the file of a failed task makes way": (INTERRUPTED, Action.KEEP, False),
    "the file of a first run waits for the second": (REPEATED, Action.FETCH, True),
    "the second run has written the same": (REPEATED, Action.AGREE, False),
}


@cases("ours, changes, expected", REMOVALS)
def test_removal(ours, changes, expected):
    assert remover(ours, dict(zip(HOSTS, changes, strict=False))) == expected


@cases("ours, changes, expected", ARRIVALS)
def test_arrival(ours, changes, expected):
    actions = incoming(ours, dict(zip(HOSTS, changes, strict=False)))
    assert [action.name for action in actions.values()] == expected.split()


@cases("origin, action, expected", WAITS)
def test_while_tasks_run(origin, action, expected):
    assert must_wait(change("new", origin), action) == expected
