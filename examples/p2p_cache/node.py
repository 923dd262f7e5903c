"""Run one node of the cache, or one operation on it.

Without an operation, the node serves until Ctrl-C. With an operation (get KEY, set KEY VALUE [TTL] or delete KEY), the
program connects through the first seed that answers, calls any node of the cache, and prints the result. "get" exits
with 1 if the key does not exist.
"""

from __future__ import annotations

import argparse
import signal
import sys

import trio

import rpcnet

from .cache import Cache, MemcachedPort

MISSING = "there is no such key"


async def serve(options: argparse.Namespace) -> int:
    """Hold a part of the cache until a signal arrives."""
    cache = Cache(replicas=options.replicas, max_bytes=options.megabytes << 20)
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with (
            rpcnet.Node(
                options.name,
                bind=options.bind,
                seeds=options.seed,
                tags={"role": "cache"},
                services=[cache],
                config=rpcnet.NodeConfig.local(),
            ) as node,
            cache.running(node),
            trio.open_nursery() as nursery,
        ):
            listener, *_ = await nursery.start(MemcachedPort(cache, nursery).serve, options.memcached)
            port = listener.socket.getsockname()[1]
            print(f"{node.name} serves memcached clients at 127.0.0.1:{port} and nodes at {node.address}", flush=True)
            await anext(signals)
            nursery.cancel_scope.cancel()
    return 0


async def operate(options: argparse.Namespace) -> int:
    """Run one operation as a client of the cluster, and return the exit code."""
    # The client does not join, because the nodes compare all their entries whenever a member comes or goes.
    async with rpcnet.connect_cluster(options.seed, name=options.name) as client:
        with trio.fail_after(options.timeout):
            await client.registry.wait_for(1, where="role=cache")
            value = await apply(client.stub(Cache), options.operation)
    print(value)
    return 1 if value == MISSING else 0


async def apply(cache: Cache, operation: list[str]) -> str:
    """Run one operation; return the text to print."""
    match operation:
        case ["set", key, value, *ttl]:
            await cache.set(key, value.encode(), float(ttl[0]) if ttl else None)
            return "written"
        case ["delete", key]:
            await cache.delete(key)
            return "deleted"
        case [_, key]:
            value_found = await cache.get(key)
            return MISSING if value_found is None else value_found.decode()
    raise AssertionError(operation)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--name", help="a name that no other node of the cluster has (default: a random one)")
    parser.add_argument("--bind", default="127.0.0.1:0", help="address and UDP port of a node (%(default)s)")
    parser.add_argument("--seed", action="append", default=[], help="a node of the cluster; may be repeated")
    parser.add_argument("--replicas", type=int, default=2, help="on how many nodes a key lives (%(default)s)")
    parser.add_argument("--megabytes", type=int, default=64, help="how much memory its entries may take (%(default)s)")
    parser.add_argument("--memcached", type=int, default=0, help="TCP port for memcached clients (default: a free one)")
    parser.add_argument("--timeout", type=float, default=20.0, help="seconds for one operation (%(default)s)")
    parser.add_argument("operation", nargs="*", help="get KEY | set KEY VALUE [TTL] | delete KEY")
    options = parser.parse_args()
    match options.operation:
        case []:
            program = serve
        case ["get", _] | ["set", _, _] | ["set", _, _, _] | ["delete", _]:
            if not options.seed:
                parser.error("an operation needs at least one --seed")
            program = operate
        case _:
            parser.error("an operation is one of: get KEY, set KEY VALUE [TTL], delete KEY")
    return trio.run(program, options)


if __name__ == "__main__":
    sys.exit(main())
