"""The incidents of ``incidents.py``, and the most that each may cost."""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

import rpcnet
from harness.incident_world import SLOTS, WORK, Incident, Shape, World

ONE, TEN, LONG = Shape(1, "member", 3, 1), Shape(10, "outside", 5, 1), Shape(10, "member", 10, 30)
LONE, ZONES = Shape(1, "outside", 5, 30), Shape(10, "outside", 6, 1)
HUNDRED = Shape(100, "outside", 5, 1)
INCIDENTS: list[Incident] = []


def incident(*shapes: Shape, name: str = "", **options: object) -> Callable[[Callable], Callable]:
    def add(play: Callable) -> Callable:
        INCIDENTS.insert(0, Incident(name or play.__name__.replace("_", "-"), play, shapes or (TEN,), **options))
        INCIDENTS.sort(key=lambda each: each.play.__code__.co_firstlineno)
        return play

    return add


# --- a node that answers, but badly


@incident(ONE, TEN, LONG, HUNDRED)
@incident(name="broken-keys", methods=("keyed",), seconds=8)
@incident(name="broken-streams", methods=("tokens",), seconds=6)
@incident(name="broken-one-method", methods=("read", "cheap", "cheap"), seconds=8)
async def broken(world: World) -> None:
    world.sick.error = OSError


@incident()
async def broken_unavailable(world: World) -> None:
    """The handler follows the manual's advice."""
    world.sick.error = rpcnet.Unavailable


@incident()
async def broken_a_third(world: World) -> None:
    world.sick.error, world.sick.share = OSError, 1 / 3


@incident()
async def broken_majority(world: World) -> None:
    """A bad release has reached most workers."""
    for node in world.workers[1 : 2 + len(world.workers) // 2]:
        world.work[node.name].error = OSError


@incident()
@incident(name="hung-keys", methods=("keyed",))
async def hung(world: World) -> None:
    world.sick.factor = 1e5


@incident()
async def slow(world: World) -> None:
    world.sick.factor = 10


@incident()
async def cold(world: World) -> None:
    (world.victim,) = await world.add(factor=20)
    for second in range(20):
        world.sick.factor = 20 - second
        await trio.sleep(1)


# --- a node that does not answer


@incident(ONE, TEN, LONG, seconds=12)
@incident(name="power-keys", methods=("keyed",), seconds=12)
async def power(world: World) -> None:
    await world.cluster.crash(world.victim)


@incident(ONE, TEN, seconds=6)
async def killed(world: World) -> None:
    await world.cluster.kill(world.victim)


@incident(TEN, LONE, seconds=10)
async def paused(world: World) -> None:
    world.cluster.pause(world.victim)
    await trio.sleep(5)
    world.cluster.resume(world.victim)


@incident(name="loss-5", seconds=6)
@incident(name="loss-30")
async def loss(world: World) -> None:
    world.cluster.set_loss(world.victim, None, int(world.incident.name[5:]) / 100, both_ways=True)


@incident()
async def unreachable(world: World) -> None:
    """Only the clients lose a worker, so membership has nothing to report."""
    world.cluster.partition(world.victim, world.hosts)


# --- the node that outside clients follow


@incident()
async def followed_power(world: World) -> None:
    await world.cluster.crash(world.workers[0])


@incident(seconds=12)
async def followed_alone(world: World) -> None:
    """The clients still reach every worker."""
    world.cluster.partition(world.workers[:1], world.workers[1:])


@incident(Shape(10, "outside", 10, 1), seconds=30)
async def followed_minority(world: World) -> None:
    """The clients still reach every worker, and all together are 40 % busy."""
    for work in world.work.values():
        work.slots.total_tokens = 1
    world.cluster.partition(world.workers[:2], world.workers[2:])


@incident(ONE, TEN, seconds=12)
async def rolling(world: World) -> None:
    """Every worker, and so every seed, is replaced by one at a new address."""
    for node in world.workers:
        await world.cluster.stop(node)
        await world.add()
        await trio.sleep(8 / len(world.workers))


@incident(seconds=8)
async def seeds_replaced(world: World) -> None:
    await world.add(len(world.workers))
    await trio.sleep(1)
    async with trio.open_nursery() as nursery:
        for node in world.workers:
            nursery.start_soon(world.cluster.stop, node)


# --- zones and regions


@incident(ZONES, Shape(1, "member", 6, 1), regions=0.004, prefers_zone=True)
async def zone_lost(world: World) -> None:
    for node in world.near:
        await world.cluster.crash(node)


@incident(ZONES, regions=0.004, prefers_zone=True)
async def zone_small(world: World) -> None:
    """One worker is left in the zone, with three quarters of the capacity that is needed."""
    world.work[world.near[0].name].slots.total_tokens = 3
    for node in world.near[1:]:
        await world.cluster.stop(node)


@incident(Shape(3, "member", 6, 1), regions=0.1, seconds=6)
async def regions(world: World) -> None:
    """Nothing happens: half of the workers are 100 ms away."""


# --- three tiers


@incident(Shape(10, "outside", 3, 1), is_chain=True, methods=("read",), seconds=8, pace=0.25)
async def chain(world: World) -> None:
    """The last tier has lost its database. ``runs`` is the amplification, and every ejection is of a healthy node."""
    world.is_excused = True
    for work in world.work.values():
        work.error = rpcnet.Unavailable


# --- nothing is wrong with any one node


@incident(seconds=4)
async def guard_calm(world: World) -> None:
    pass


@incident(seconds=10)
@incident(name="guard-poison-keys", methods=("keyed",), seconds=10)
async def guard_poison(world: World) -> None:
    for work in world.work.values():
        work.slots.total_tokens = 4 if "keys" in world.incident.name else 1
    world.cost = lambda: -1 if world.rng.random() < 0.2 else WORK


@incident(methods=("keyed",), seconds=10)
async def guard_poison_one_key(world: World) -> None:
    """One key fails wherever it goes, and its user keeps trying. The other keys should stay where they are."""
    world.poison_key = -1
    world.cost = lambda: -1 if world.rng.random() < 0.3 else WORK


@incident(seconds=15)
async def guard_shared_outage(world: World) -> None:
    """All workers fail for 8 s, and are 80 % busy afterwards."""
    world.is_excused = True
    for work in world.work.values():
        work.error, work.slots.total_tokens = OSError, 1
    await trio.sleep(8)
    for work in world.work.values():
        work.error = None
    world.is_excused = False


@incident(seconds=10)
async def guard_uneven_calls(world: World) -> None:
    world.cost = lambda: world.rng.lognormvariate(math.log(WORK), 1.5)


@incident(seconds=10)
async def guard_overload(world: World) -> None:
    """Twice the capacity: half of the calls must fail."""
    world.cost = lambda: 2 * SLOTS * len(world.workers) / world.rate


@incident(
    Shape(2, "outside", 5, 600),
    methods=("read",),
    pace=0.02,
    seconds=60,
    slow=math.inf,
    cost=lambda rng: 0.1 * 300 ** rng.random(),
)
async def guard_uneven_jobs(world: World) -> None:
    """Jobs take from a tenth of a second to half a minute, and do not declare ``concurrency``."""


@incident(Shape(10, "outside", 5, 30), pace=0.1, seconds=60)
async def guard_blocked_loops(world: World) -> None:
    """Every worker blocks its event loop for 0.3 s of about each second."""

    async def block(node: object) -> None:
        while True:
            await trio.sleep(world.rng.uniform(0.2, 1.2))
            world.cluster.pause(node)
            await trio.sleep(0.3)
            world.cluster.resume(node)

    world.cost = lambda: 0.5
    async with trio.open_nursery() as nursery:
        for node in world.workers:
            nursery.start_soon(block, node)


def targets(name: str, shape: Shape, *, is_hedged: bool) -> dict[str, float]:
    """Return the most that each figure may be. Unless a node announces its fault, each client loses a few calls."""
    n = shape.clients
    learns, silent = 5 * n + 3, {"other": n + 5, "slow": 3}
    special = {
        "broken": {"other": learns, "idem": math.ceil(n / 10), "failed": 30 if shape == HUNDRED else 15},
        "broken-keys": {"idem": 15},  # the state of its key could explain a first failure
        "broken-unavailable": {"other": learns},
        "broken-streams": {"idem": learns},  # a stream that was accepted is not retried
        "broken-a-third": {"other": learns},
        "broken-majority": {"idem": 2 * learns, "other": 3 * learns},
        "hung": {"other": learns},
        "hung-keys": {"idem": 2 * learns},
        "slow": {"slow": learns},
        "cold": {"other": n + 5, "slow": 3 * n + 3},
        "loss-30": {"other": n, "slow": 25},
        "zone-lost": {"idem": n + 2, "other": 3 * n + 15, "slow": 10},
        "zone-small": {"slow": 20},
        "chain": {"runs": 4},
        "guard-calm": {"runs": 1.01, "ejections": 0},
        "guard-poison": {"runs": 1.1, "mean": 90, "slow": 5},
        "guard-poison-keys": {"runs": 1.1, "moved": 30},
        "guard-poison-one-key": {"runs": 1.35, "moved": 0},
        "guard-shared-outage": {"runs": 1.1, "mean": 150, "slow": 30},
        "guard-uneven-calls": {"runs": 1.03, "other": 2, "idem": 2, "slow": 5},
        "guard-uneven-jobs": {"hedges": 0, "ejections": 0},
        "guard-overload": {"idem": math.inf, "other": math.inf, "slow": math.inf, "percent failed": 62},
        "guard-blocked-loops": {"runs": 1.15},
    }
    for each in ("power", "power-keys", "killed", "paused", "unreachable", "followed-power", "followed-minority"):
        special[each] = silent
    if not is_hedged:  # an idempotent call that hangs then fails like any other
        special = {key: most | {"idem": n + 5} if most is silent else most for key, most in special.items()}
        for each in ("hung", "cold", "loss-30", "zone-lost"):
            special[each]["idem"] = special[each]["other"]
        for each in ("slow", "loss-30"):
            special[each]["slow"] *= 1.5
        special["power-keys"]["idem"] = 300 / shape.workers  # the keys stay for two seconds, and a third to notice
        if shape.timeout > 1:
            special |= {each: special[each] | {"slow": n + 5} for each in ("power", "paused")}
    idem = 0 if name.startswith(("guard", "rolling", "seeds")) else 1
    return {"twice": 0, "idem": idem, "other": 0, "slow": 0, **special.get(name, {})}


def missed(name: str, shape: Shape, figures: dict[str, float], settings: str = "default") -> list[str]:
    """Return the targets that the figures of an incident miss."""
    limits = targets(name, shape, is_hedged=settings in ("hedge", "all"))
    return [f"{key} > {most:g}" for key, most in limits.items() if figures[key] > most]
