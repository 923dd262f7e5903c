"""Start several nodes of the cache, each in its own process, until Ctrl-C. Kill any of them and see what happens."""

from __future__ import annotations

import argparse
import signal
import subprocess
import sys

import trio


async def live(
    name: str, memcached: int, arguments: list[str], *, task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED
) -> None:
    """Run the process of one node, and print its start and its end. ``nursery.start`` returns the node's address."""
    command = [sys.executable, "-m", "examples.p2p_cache.node", "--name", name, "--memcached", str(memcached)]
    process = await trio.lowlevel.open_process([*command, *arguments], stdout=subprocess.PIPE)
    assert process.stdout is not None
    try:
        output = b""
        async for chunk in process.stdout:
            output += chunk
            if output.endswith(b"\n"):  # it prints a single line, when it serves
                print(f"{output.decode().strip()}; to end it: kill -9 {process.pid}", flush=True)
                task_status.started(output.decode().split()[-1])
        print(f"{name} has ended with {await process.wait()}", flush=True)
    finally:
        # The node first moves its entries to the other nodes, within a time limit of its own.
        with trio.CancelScope(shield=True):
            process.terminate()
            await process.wait()


async def main() -> None:
    """Start the nodes; return when the last one has ended."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=3, help="how many (%(default)s)")
    parser.add_argument("--port", type=int, default=7947, help="UDP port of the first node (%(default)s)")
    parser.add_argument("--memcached", type=int, default=11211, help="its TCP port (%(default)s); others have the next")
    options = parser.parse_args()
    # Port 0 means that each node picks a free port.
    ports = [options.memcached + number if options.memcached else 0 for number in range(options.nodes)]
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(live_all, options.port, ports, nursery.cancel_scope)
            await anext(signals)
            nursery.cancel_scope.cancel()


async def live_all(port: int, memcached: list[int], scope: trio.CancelScope) -> None:
    """Run all nodes; end the program when the last one has ended."""
    async with trio.open_nursery() as nursery:
        seed = await nursery.start(live, "n1", memcached[0], ["--bind", f"127.0.0.1:{port}"])
        for number in range(1, len(memcached)):
            nursery.start_soon(live, f"n{number + 1}", memcached[number], ["--seed", seed])
    scope.cancel()


if __name__ == "__main__":
    trio.run(main)
