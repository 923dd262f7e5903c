"""Random histories of one file on four machines, which follow the decisions of the mirror, without any I/O."""

from __future__ import annotations

import itertools
from random import Random
from typing import NamedTuple

import pytest

from rpcnet._hosts.mirror.decisions import Action, Base, Change, Origin, Ours, incoming, outgoing

HOSTS = ("a", "b", "c")


class File(NamedTuple):
    content: str
    stamp: str
    origin: Origin = Origin.FINISHED


class World:
    def __init__(self, rng):
        self.rng, self.stamps = rng, map(str, itertools.count())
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
        actions = incoming(Ours(*(old or (None, None))[:2], 1, not works()), changes)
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
            self.bases[host] = Base(content, "")
        elif action is not Action.IGNORE:
            return
        self.agreed[host] = self.files[host]

    def send(self, host):
        ours, base = self.files["script"], self.bases[host]
        removed, sent = outgoing({"f": ours.stamp} if ours else {}, {"f": base} if base else {})
        if (removed or sent) and self.files[host] in (None, self.agreed[host]):
            self.files[host] = self.agreed[host] = File(ours.content, next(self.stamps)) if sent else None
            self.bases[host] = Base(*ours[:2]) if sent else None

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
@pytest.mark.parametrize("base", [None, Base("old", "1"), Base("whole", "1")])
def test_half_a_file_never_replaces_that_of_the_retry(origin, base):
    half, whole = Change(base, "half", 9, origin, True), Change(base, "whole", 5, Origin.FINISHED, True)
    assert incoming(Ours(*base or (None, None)), {"lost": half, "retry": whole})["lost"] is Action.KEEP
    assert incoming(Ours("whole", "2"), {"lost": half}) == {"lost": Action.KEEP}
    assert incoming(Ours("half", "2", 9, is_doubted=True), {"retry": whole}) == {"retry": Action.DISPLACE}
