"""What the blocks of stored values cost, with SQLite and PostgreSQL.

* *casty*: counters on three nodes, next to casty with ``durable="write"`` and the same database.
* *kill*: the longest wait of 100 writes a second after SIGKILL of one of these nodes, and the lost writes.
* *keys*: one node whose store has a thousand keys, and one whose store has a million.
* *sizes*: a change of one number in a value with more and more items.
* *forms*: each kind of handler, ``get`` and ``together``.

All cases of a table keep running and take turns. The figures are medians of the rounds.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import random
import socket
import statistics
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # for the code that all benchmarks share

from harness.launcher import Launcher
from harness.stores import DATABASES, Call, Nodes, call_for, copy_row, keys, new_stores, peak_megabytes, rpcnet_nodes
from peers.state_rpcnet import Counters, OtherCounters

KEYS = keys(300)
TIMEOUT = 10
type Add = Callable[..., Awaitable[int]]
type Case = tuple[Nodes, Call, Sequence[str], int]


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return f"127.0.0.1:{probe.getsockname()[1]}"


@contextlib.asynccontextmanager
async def casty_counters(store: str) -> AsyncIterator[tuple[Nodes, Add]]:
    """Start three nodes of casty, which uses no TLS here."""
    import casty  # noqa: PLC0415 - the other parts run without it
    from peers.state_casty import Add, counter  # noqa: PLC0415

    addresses = [free_address() for _ in range(3)]
    with Launcher() as launcher:
        children = []
        for number, address in enumerate(addresses):
            program = "from peers.state_casty import main; main()"
            children.append(launcher.start([sys.executable, "-c", program, store, address, *addresses[:number]]))
            await asyncio.to_thread(children[-1].line, "ready")
        async with casty.Client(seeds=tuple(addresses)) as client:
            actors = {key: client.ref(counter, key) for key in KEYS}
            yield Nodes(children, client), lambda key, amount: actors[key].ask(Add(amount))


@contextlib.asynccontextmanager
async def rpcnet_counters(store: str) -> AsyncIterator[tuple[Nodes, Add]]:
    async with rpcnet_nodes(store) as nodes:
        yield nodes, nodes.client.stub(Counters, timeout=TIMEOUT).add


async def take_turns(cases: Sequence[Case], options: argparse.Namespace) -> list[tuple[float, ...]]:
    """Return the median rate and CPU time of each case, after a round that does not count."""
    rounds = [[await call_for(options.seconds, *case) for case in cases] for _ in range(options.rounds + 1)]
    return [tuple(map(statistics.median, zip(*turns, strict=True))) for turns in zip(*rounds[1:], strict=True)]


async def against_casty(new_store: Callable[[], str], options: argparse.Namespace) -> None:
    print("| calls | rpcnet, writes/s | casty | ratio | rpcnet, µs of CPU | casty |\n" + "| --- " * 6 + "|")
    async with rpcnet_counters(new_store()) as ours, casty_counters(new_store()) as theirs:
        for in_flight, among in ((1, KEYS), (32, KEYS), (32, KEYS[:1])):
            cases = [(nodes, partial(add, amount=1), among, in_flight) for nodes, add in (ours, theirs)]
            (rate, cpu), (their_rate, their_cpu) = await take_turns(cases, options)
            print(f"| {in_flight} on {len(among)} keys | {rate:,.0f} | {their_rate:,.0f} |", end=" ")
            print(f"{rate / their_rate:.2f} | {cpu:.0f} | {their_cpu:.0f} |")


async def after_a_kill(new_store: Callable[[], str], options: argparse.Namespace) -> None:
    for name, counters in (("rpcnet", rpcnet_counters), ("casty", casty_counters)):
        async with counters(new_store()) as (nodes, add):
            await call_for(options.seconds, nodes, partial(add, amount=0), KEYS, 1)
            nodes.children[1].kill()
            writes = []
            for _ in range(round(100 * options.kill_seconds)):
                writes.append(asyncio.create_task(timed_write(add, random.choice(KEYS))))
                await asyncio.sleep(0.01)
            waits, written = zip(*await asyncio.gather(*writes), strict=True)
            acknowledged = Counter(written)
            failed = acknowledged.pop(None, 0)
            lost = sum([max(0, count - await add(key, 0)) for key, count in acknowledged.items()])
            print(
                f"{name}: longest wait {max(waits):.1f} s, {failed} of {len(writes)} calls failed, {lost} writes lost"
            )


async def timed_write(add: Add, key: str) -> tuple[float, str | None]:
    """Return how long a write has taken, and its key unless it has failed."""
    began_at = time.monotonic()
    try:
        await add(key, 1)
    except Exception:  # noqa: BLE001 - each library has its own errors
        return time.monotonic() - began_at, None
    return time.monotonic() - began_at, key


async def many_keys(new_store: Callable[[], str], options: argparse.Namespace) -> None:
    print("| stored keys | keys in use | writes/s | µs of CPU | peak MB of the node |\n" + "| --- " * 5 + "|")
    rows = [(1000, 1000), (options.keys, 1000), (options.keys, options.keys)]
    async with contextlib.AsyncExitStack() as stack:
        cases = []
        for stored, used in rows:
            store = new_store()
            nodes = await stack.enter_async_context(rpcnet_nodes(store, count=1))
            add = partial(nodes.client.stub(Counters, timeout=TIMEOUT).add, amount=1)
            await add("original")
            await asyncio.to_thread(copy_row, store, "counts", stored)
            cases.append((nodes, add, random.sample(keys(stored), used), 32))
        for (stored, used), case, (rate, cpu) in zip(rows, cases, await take_turns(cases, options), strict=True):
            print(f"| {stored:,} | {used:,} | {rate:,.0f} | {cpu:.0f} | {peak_megabytes(case[0].children[0]):.0f} |")


async def sizes(new_store: Callable[[], str], options: argparse.Namespace) -> None:
    print("| items in the value | writes/s | µs of CPU |\n" + "| --- " * 3 + "|")
    counts = (1, 10, 100, 1000, 10_000, 100_000)
    async with rpcnet_nodes(new_store(), count=1) as nodes:
        stub = nodes.client.stub(Counters, timeout=TIMEOUT)
        for count in counts:
            await stub.fill(str(count), count)
        cases = [(nodes, partial(stub.add, amount=1), [str(count)], 1) for count in counts]
        for count, (rate, cpu) in zip(counts, await take_turns(cases, options), strict=True):
            print(f"| {count:,} | {rate:,.0f} | {cpu:,.0f} |")


async def forms(new_store: Callable[[], str], options: argparse.Namespace) -> None:
    print("| form | 1 in flight, calls/s | µs of CPU | 32 in flight, calls/s | µs of CPU |\n" + "| --- " * 5 + "|")
    async with rpcnet_nodes(new_store()) as nodes:
        stub, other = (nodes.client.stub(cls, timeout=TIMEOUT) for cls in (Counters, OtherCounters))
        await asyncio.gather(*(stub.add(key, 1) for key in KEYS))
        calls = {
            "a block in asyncio": partial(stub.add, amount=1),
            "a block in Trio": other.add_in_trio,
            "a block in a thread": other.add_in_thread,
            "a block that only reads": partial(stub.add, amount=0),
            "`get`": stub.get,
            "`together`": lambda key: stub.move(key, random.choice(KEYS)),
        }
        for name, call in calls.items():
            figures = await take_turns([(nodes, call, KEYS, in_flight) for in_flight in (1, 32)], options)
            print(f"| {name} |", *(f"{rate:,.0f} | {cpu:,.0f} |" for rate, cpu in figures))


PARTS = {"casty": against_casty, "kill": after_a_kill, "keys": many_keys, "sizes": sizes, "forms": forms}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--databases", nargs="+", choices=DATABASES, default=DATABASES)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1, help="of each turn")
    parser.add_argument("--kill-seconds", type=float, default=20, help="of the writes after a kill")
    parser.add_argument("--keys", type=int, default=1_000_000, help="of the large store")
    options = parser.parse_args()
    for database in options.databases:
        with new_stores(database) as new_store:
            for part in options.only:
                print(f"\n{database}: {part}\n")
                asyncio.run(PARTS[part](new_store, options))


if __name__ == "__main__":
    main()
