"""``rpcnet agent``: run a cluster member without services of its own."""

from __future__ import annotations

import click

from ._node_options import NodeOptions, running_node
from ._serving import run_until_signal, serve
from ._unused import warn_of_other_variables, warn_of_unused_secret

__all__ = ["agent"]


@running_node
def agent(options: NodeOptions, context: click.Context) -> None:
    """Run a member of a cluster, and print the cluster's events.

    The first line reports that the node is ready, with its name and address. Then follows one line per event, beginning
    with the members already known.

    The secret of the cluster is read from RPCNET_SECRET, or from the user's file. With --ca, --cert, --key and
    --gossip-keys, no secret is used.

    On SIGTERM and SIGINT, the node leaves the cluster gracefully; the exit code is 0 after SIGTERM and 130 after
    SIGINT. A second signal, at least a second later, ends the process immediately. The process also ends, with code 0,
    when the node is removed with 'rpcnet leave'.
    """

    async def run() -> int:
        node = options.node()
        warn_of_unused_secret(context)
        warn_of_other_variables(context, reads=["RPCNET_NODE"])
        return await serve(
            node,
            drain_timeout=node.config.drain_timeout,
            output=options.output,
            metrics=options.metrics,
            shows_events=True,
            exits_on_new_address=options.exit_on_new_address,
        )

    run_until_signal(run, log_level=options.log_level)
