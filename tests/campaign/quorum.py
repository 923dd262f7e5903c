"""The quorum of pools that never settle: ``PYTHONPATH=tests python -m campaign.quorum --seeds 100``.

The rules of this file:

* It runs the state machines of membership without tasks and QUIC, because a history takes many minutes.
* Nodes join, leave, restart, are killed, and vanish with their hosts. Fewer than half vanish within three minutes,
  except in the history that replaces a host every ten seconds, and in the power cut.
* With ``--stall``, the event loops of most nodes are blocked for that long, again and again. A cut may then stay
  unnoticed for six times as long.
* Safety: from the detection time after a cut, at most one side has a writable node. This is checked every second.
* Liveness: without partitions, all nodes are writable in the end. After partitions, they agree, and are writable unless
  half of the processes that were writable in the last minute of any side have ended.
"""

from __future__ import annotations

import argparse
import random
import sys
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from typing import Any

from rpcnet._core.partition.departure import CHECK_INTERVAL, Departure
from rpcnet._simulator.membership.world import Host, World

SIZES = (5, 5, 6, 7, 8, 10, 15)
_MOST_STARTS = 600


class Violation(AssertionError):
    """Its arguments are the name of the check, and what was seen."""


class Pool:
    """Nodes on the sides of a network, and what happens to them."""

    def __init__(self, seed: int, size: int, stall: float = 0.0, **settings: Any) -> None:
        self.rng, self.size = random.Random(seed), size
        self.world = World(seed, size + _MOST_STARTS, **settings)
        self.detection_time = (20.0 if size <= 15 else 35.0) * (6 if stall else 1)
        self.sides: dict[int, int] = {}
        """The side of every host, even if its node has ended."""
        self.running: list[int] = []
        self.last_writable: deque[list[Host]] = deque(maxlen=60)
        self._cut_at = 0.0
        self._vanished_at: list[float] = []
        for _ in range(size):
            self.start()
            self.world.run(0.1)
        self.run(60)
        if stall:
            self._keep_stalling(stall, random.Random(seed), share=(1.0, 1.0, 0.7)[seed % 3])
            self.run(20)

    def _keep_stalling(self, seconds: float, rng: random.Random, share: float) -> None:
        world = self.world
        for number in self.running:
            if number * 7 % 10 < 10 * share:
                world.at(world.now + rng.uniform(0, seconds / 4), partial(world.pause, number, seconds))
        world.at(world.now + 1.3 * seconds, partial(self._keep_stalling, seconds, rng, share))

    def members(self, side: int | None = None) -> list[int]:
        """Return the nodes that run and have found the cluster."""
        joined = [number for number in self.running if number == 0 or self.world.hosts[number].is_joined]
        return [number for number in joined if side in (None, self.sides[number])]

    def writable(self) -> list[int]:
        return [number for number in self.members() if self.world.hosts[number].machines.partition.snapshot().writable]

    def start(self, side: int = 0, number: int | None = None) -> int:
        number, seeds = len(self.sides) if number is None else number, self.members(side)
        self.sides[number] = side
        self._connect()
        self.world.start(number, seeds=self.rng.sample(seeds, min(3, len(seeds))))
        self.running.append(number)
        return number

    def end(self, how: str, *numbers: int) -> None:
        """End nodes by ``leave``, ``kill`` or ``crash``."""
        for number in numbers:
            self.running.remove(number)
            getattr(self.world, how)(number)
            if how == "crash":
                self._vanished_at.append(self.world.now)

    def stop(self, number: int) -> None:
        """Let a node leave as a whole one does: when its vote is not needed, or after ``drain_timeout``."""
        world, host = self.world, self.world.hosts[number]
        departure = Departure(host.id, world.config.partition.strategy, world.now)
        deadline = world.now + world.config.drain_timeout

        def check() -> None:
            if world.now < deadline and departure.must_wait(host.machines.partition.snapshot(), world.now):
                world.at(world.now + CHECK_INTERVAL, check)
            elif number in self.running:
                self.end("leave", number)

        check()

    def cut(self, *groups: list[int]) -> None:
        """Separate groups from each other and from the remaining hosts, which are side 0."""
        self.sides = dict.fromkeys(self.sides, 0) | {n: side for side, group in enumerate(groups, 1) for n in group}
        self._cut_at = self.world.now
        self._connect()
        addresses = [self.world.address(number) for number in self.running]
        for number in self.running:  # as DNS would
            self.world.hosts[number].machines.swim.seeds_resolved(addresses)

    def _connect(self) -> None:
        self.world.unite()
        if len(sides := sorted(set(self.sides.values()))) > 1:
            self.world.partition(*([n for n, own in self.sides.items() if own == side] for side in sides))

    def run(self, seconds: float) -> None:
        end = self.world.now + seconds
        while self.world.now < end:
            self.world.run_to(min(end, self.world.now + 1))
            sides = {number: self.sides[number] for number in self.writable()}
            if sides:
                self.last_writable.append([self.world.hosts[number] for number in sides])
            if len(set(sides.values())) > 1 and self.world.now > self._cut_at + self.detection_time:
                raise Violation("one writable side", f"cut at {self._cut_at:.0f} s, at {self.world.now:.0f} s: {sides}")

    def may_vanish(self) -> int:
        """Return how many more hosts may vanish now."""
        lately = sum(at > self.world.now - 180 for at in self._vanished_at)
        return max(0, (min(self.size, len(self.running)) - 1) // 2 - lately)

    def churn(self, seconds: float, pause: float) -> None:
        """Start or end a node about every ``pause`` seconds."""
        rng, end = self.rng, self.world.now + seconds
        while self.world.now < end:
            self.run(min(pause * rng.uniform(0.5, 1.5), end - self.world.now))
            number = rng.choice(self.members())
            side = self.sides[number]
            if len(self.running) <= self.size + rng.randrange(3) or len(self.members(side)) == 1:
                self.start(side)
                continue
            how = rng.choice(["leave", "kill", "crash" if self.may_vanish() else "leave"])
            self.end(how, number)
            if how == "kill" and rng.random() < 0.5:
                self.start(side, number)


def losses(pool: Pool) -> None:
    """Many hosts vanish together, again and again."""
    for _ in range(3):
        pool.end("crash", *pool.rng.sample(pool.members(), pool.may_vanish()))
        pool.run(pool.rng.uniform(0, 90))
        while len(pool.running) < pool.size:
            pool.start()
        pool.churn(185, pool.rng.choice([4, 15, 200]))


def replacements(pool: Pool) -> None:
    """A host vanishes every ten seconds, and another one replaces it."""
    delay, is_oldest = pool.rng.uniform(0, 9), pool.rng.random() < 0.5
    for _ in range(max(15, pool.size * 2 // 3)):
        pool.end("crash", pool.running[0] if is_oldest else pool.rng.choice(pool.members()))
        pool.run(delay)
        pool.start()
        pool.run(10 - delay)


def partitions(pool: Pool) -> None:
    """A busy pool is cut near its middle, and the cut moves before it heals."""
    rng = pool.rng
    pause = rng.choice([2, 5, 5, 15, 200])
    pool.churn(rng.uniform(10, 90), pause)
    groups = [rng.sample(pool.members(), round(len(pool.members()) * rng.uniform(0.3, 0.5))), []]
    for _ in range(rng.randint(2, 4)):
        pool.cut(*groups)
        pool.churn(rng.choice([rng.uniform(3, 30), rng.uniform(40, 100), rng.uniform(60, 75)]), pause)
        source = pool.members(pool.sides[rng.choice(pool.writable() or pool.members())])
        moved = rng.sample(source, rng.randint(1, (len(source) + 1) // 2))
        groups = [[n for n, own in pool.sides.items() if own == side and n not in moved] for side in (1, 2)]
        rng.choice([groups[0], groups[0], groups[0], groups[1], []]).extend(moved)
    pool.run(pool.detection_time + 10)
    pool.cut()


def rollout(pool: Pool) -> None:
    """All nodes are replaced quickly. At some moment, the host of the last one vanishes or is cut off."""
    rng = pool.rng
    *old, lost = rng.sample(pool.running, pool.size)
    step, is_cut, awaits_exit = rng.uniform(1, 6), rng.random() < 0.3, rng.random() < 0.5
    lost_at = pool.world.now + rng.uniform(0, 5 + step * pool.size)
    pool.world.at(lost_at, lambda: pool.cut([lost]) if is_cut else pool.end("crash", lost))
    pool.run(5)
    for number in old:
        pool.start()
        pool.run(step)
        pool.stop(number)
        while awaits_exit and number in pool.running:
            pool.run(0.5)
    pool.start()
    pool.run(60)
    pool.cut()


def power_cut(pool: Pool) -> None:
    """Most hosts lose power, and all but one return. Starting the last name ends the halt.

    In half of the runs they were cut off before, and the last one has continued. The others see no difference.
    """
    rng = pool.rng
    last, *returning = rng.sample(pool.running, pool.size // 2 + 1)
    if has_continued := rng.random() < 0.5:
        pool.cut([last, *returning])
        for _ in returning:
            pool.start(1)
        pool.run(rng.uniform(30, 90))
    else:
        pool.end("crash", last)
    for number in returning:
        pool.end("crash", number)
        pool.run(rng.uniform(30, 40) if has_continued else rng.uniform(0, 1))
    pool.run(rng.uniform(0, 90))
    for number in returning:
        pool.start(0, number)
        pool.run(rng.uniform(0, 15))
    pool.run(60)
    if has_continued:
        pool.cut()
    else:
        pool.start(0, last)


def restart(pool: Pool) -> None:
    """While one node is stopped for a restart, the host of another vanishes or is cut off.

    The other nodes see no difference. In a pool of three, a node that is cut off continues alone if it has the lowest
    id, so the restarted node must not restore the quorum. Starting the lost name ends the halt.
    """
    rng = pool.rng
    lost, restarting = rng.sample(pool.running, 2)
    pool.stop(restarting)
    while restarting in pool.running:
        pool.run(0.5)
    pool.run(rng.uniform(0, 4))
    is_cut = rng.random() < 0.5
    if is_cut:
        pool.cut([lost])
    else:
        pool.end("crash", lost)
    pool.run(rng.uniform(0, 30))
    pool.start(0, restarting)
    pool.start()
    pool.run(60)
    if is_cut:
        pool.cut()
    else:
        pool.start(0, lost)


HISTORIES = (partitions, losses, partitions, replacements, partitions)
"""Those that seeds choose from."""
OPERATIONS: dict[Callable[[Pool], None], tuple[int, ...]] = {
    rollout: (3, 3, 4, 3, 5),
    power_cut: (5, 5, 4, 5, 7),
    restart: (3, 3, 3, 4, 5),
}
"""The other histories, with the sizes of their pools."""


def play(seed: int, size: int | None = None, history: Callable[[Pool], None] | None = None, stall: float = 0.0) -> str:
    """Run the history of a seed, and return how it ended.

    Raises:
        Violation: a check failed.
    """
    history = history or HISTORIES[seed % len(HISTORIES)]
    sizes = OPERATIONS.get(history, SIZES)
    pool = Pool(seed, size or sizes[seed % len(sizes)], stall, loss=0.02 * (seed % 2))
    history(pool)
    pool.run(40)
    for _ in range(20):
        if pool.writable() == pool.members():
            return f"{history.__name__}: writable"
        pool.run(10)
    if pool.writable():
        raise Violation("agreement", f"only {pool.writable()} of {pool.members()} are writable")
    have_survived = all(2 * sum(host.is_up for host in hosts) > len(hosts) for hosts in pool.last_writable)
    if history is not partitions or have_survived:
        raise Violation("writable again", f"{pool.members()} are halted after {history.__name__}")
    return "partitions: halted"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, default=100, help="the number of histories")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--nodes", type=int, help="the size of the pool; by default 5 to 15")
    histories = {history.__name__: history for history in (*HISTORIES, *OPERATIONS)}
    parser.add_argument("--history", choices=histories, help="run only this kind of history")
    parser.add_argument("--stall", type=float, default=0.0, help="seconds for which event loops keep stalling")
    options, outcomes = parser.parse_args(), Counter[str]()
    for seed in range(options.first, options.first + options.seeds):
        try:
            outcome = play(seed, options.nodes, histories.get(options.history), options.stall)
        except Violation as violation:
            outcome = "violations"
            print(f"seed {seed}:", ": ".join(violation.args), flush=True)
        if outcome.endswith("halted"):
            print(f"seed {seed}: {outcome}", flush=True)
        outcomes[outcome] += 1
    print(dict(sorted(outcomes.items())))
    return int("violations" in outcomes)


if __name__ == "__main__":
    sys.exit(main())
