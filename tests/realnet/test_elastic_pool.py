"""Workers with one certificate and default settings come and go during a ``scatter``, each on a host of its own."""

from __future__ import annotations

import contextlib
import itertools
import json
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
from _lab import hosts, why_not

pytestmark = pytest.mark.release
if (reason := why_not()) is not None:
    pytest.skip(f"no hosts in network namespaces: {reason}", allow_module_level=True)

RPCNET = (sys.executable, "-m", "rpcnet")
CERTIFICATE = ("--ca=pki/ca.pem", "--cert=pki/worker-.pem", "--key=pki/worker-.key")
PATIENCE = 120
VOTERS_FOLLOW_WITHIN = 75
"""No event reports that."""


def lines(file):
    return [line.split() for line in Path(file).read_text().split("\n")[:-1]] if Path(file).exists() else []


def until(condition):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, f"see the logs in {Path.cwd()}"
        time.sleep(1)


class Workers:
    def __init__(self, stack, machines):
        self.stack, self.running = stack, {}
        self.hosts = {f"worker-{number}": host for number, host in enumerate(machines)}
        self.seeds = [host.address for host in machines[:2]]

    def spawn(self, name, host, *command):
        with Path(f"{name}.log").open("w") as log:
            process = self.stack.enter_context(subprocess.Popen([*host.prefix, *command], stdout=log, stderr=log))
        self.stack.callback(process.kill)
        return process

    def grow_to(self, count):
        for name, host in list(self.hosts.items())[len(self.running) : count]:
            options = [f"--name={name}", f"--bind={host.address}", f"--seed={self.seeds[0]}", *CERTIFICATE]
            command = [*RPCNET, "run", "_elastic:Jobs", "--gossip-keys=pki/gossip.keys", *options]
            self.running[name] = self.spawn(name, host, *command)
            until(lambda name=name: "ready: " in Path(f"{name}.log").read_text())

    def terminate(self, count):
        leaving = [self.running.popitem()[1] for _ in range(count)]
        for process in leaving:
            process.terminate()
        assert [process.wait(PATIENCE) for process in leaving] == [0] * count

    def vanish(self, count):
        """Unplug hosts, first the one that runs the periodic method."""
        ticking = lines("ticks")[-1][0]
        for name in sorted(self.running, key=lambda name: name != ticking)[:count]:
            self.hosts[name].set_link(is_up=False)
            self.running.pop(name).kill()

    def is_writable(self, name):
        host = self.hosts[name]
        command = [*host.prefix, *RPCNET, "info", "--json", f"--node={host.address}", *CERTIFICATE]
        seen = json.loads(subprocess.check_output(command, timeout=PATIENCE))["cluster"]
        return (seen["alive"], seen["suspect"], seen["writable"]) == (len(self.running), 0, True)

    def settle(self):
        """Wait until every worker sees just the others, is writable and gets jobs, and the periodic method runs."""
        for name in self.running:
            until(lambda name=name: self.is_writable(name))
        n_started, n_ticks = len(lines("started")), len(lines("ticks"))
        until(lambda: {name for name, _ in lines("started")[n_started:]} == set(self.running))
        until(lambda: len(lines("ticks")) > n_ticks)


def test_a_pool_with_one_certificate_grows_and_shrinks_during_a_batch(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copy(Path(__file__).with_name("_elastic.py"), tmp_path)
    for words in ("init", "issue client", "issue --prefix worker-"):
        subprocess.run([*RPCNET, "cert", *words.split()], check=True)
    with hosts(11) as (outside, *machines), contextlib.ExitStack() as stack:
        workers = Workers(stack, machines)
        workers.grow_to(2)
        client = workers.spawn("client", outside, sys.executable, "_elastic.py", *workers.seeds)
        workers.settle()
        workers.grow_to(10)
        workers.settle()
        for terminated, vanished in ((3, 2), (2, 1)):  # in the end, more hosts have vanished than remain
            time.sleep(VOTERS_FOLLOW_WITHIN)
            workers.terminate(terminated)
            workers.vanish(vanished)
            workers.settle()
        Path("enough").touch()
        assert client.wait(PATIENCE) == 0, Path("client.log").read_text()
    started = [int(number) for _, number in lines("started")]
    done = sorted((int(number), int(square)) for number, square in lines("done"))
    assert done == [(number, number * number) for number in range(max(started) + 1)]
    assert len(started) > len(done), "no job was running on a host that vanished"
    longest = max(later - earlier for earlier, later in itertools.pairwise(float(at) for _, at in lines("ticks")))
    print(f"{len(done)} jobs, {len(started) - len(done)} repeated; the longest pause between ticks: {longest:.0f} s")
    assert longest < 60
