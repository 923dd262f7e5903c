"""Start three nodes in each of two regions on this machine, until Ctrl-C.

A node that ends, killed or not, is restarted after a second.
"""

from __future__ import annotations

import argparse
import functools

from examples.launcher import Launcher, launch

from . import NODES, PORT, REGIONS, address_abroad, address_at_home

HERE = "examples.hierarchy"


async def example(launcher: Launcher, options: argparse.Namespace) -> None:
    """Start everything; return when all have ended."""
    port = options.port
    everywhere = [address_abroad(port, region, number) for region in REGIONS for number in NODES]
    programs = [
        await launcher.serve(
            f"{HERE}.member",
            *("--region", region, "--name", f"{region}{number}"),
            *("--bind", address_at_home(port, region, number)),
            *("--seeds", *(address_at_home(port, region, other_number) for other_number in NODES)),
            *("--bind-abroad", address_abroad(port, region, number), "--seeds-abroad", *everywhere),
            is_restarted=True,
        )
        for region in REGIONS
        for number in NODES
    ]
    for program in programs:
        await program.ended.wait()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--port", type=int, default=PORT, help="the first of twelve UDP ports (%(default)s)")
    launch(functools.partial(example, options=parser.parse_args()))
