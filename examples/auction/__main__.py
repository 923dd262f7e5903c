"""Start three nodes with one SQLite store, and the web page, on this machine, until Ctrl-C."""

from __future__ import annotations

import argparse
import functools

from examples.launcher import Launcher, launch


async def example(launcher: Launcher, arguments: argparse.Namespace) -> None:
    """Start everything; return when the web page has ended."""
    service = ("examples.auction.auctions:Auctions", f"seconds={arguments.seconds}")
    addresses: list[str] = []
    for name in ("first", "second", "third"):
        options = ["--name", name, "--bind", "127.0.0.1:0", "--store", arguments.store]
        options += [f"--seed={address}" for address in addresses]
        node = await launcher.serve("rpcnet", "run", *service, *options)
        addresses.append(node.address)
    web = await launcher.serve("examples.auction.web", *addresses, "--port", str(arguments.port))
    await web.ended.wait()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=8000, help="port for HTTP (%(default)s)")
    parser.add_argument("--store", default="auction.db", help="the SQLite file (%(default)s)")
    parser.add_argument("--seconds", type=float, default=60, help="the least duration of an auction (%(default)s)")
    launch(functools.partial(example, arguments=parser.parse_args()))
