"""``rpcnet relay``: let clients reach a cluster through one TCP address.

Nodes speak UDP, which a forwarded port, a proxy or an ingress often does not carry. A relay accepts a WebSocket from
each client, a *tunnel*, and forwards the client's datagrams to the nodes. This file only has the options and runs the
relay until a signal arrives; the relay itself is in ``_net/relay/``.
"""

from __future__ import annotations

import logging
from contextlib import AsyncExitStack, closing
from functools import partial
from typing import Annotated

import attrs
import click
import trio

import rpcnet
from rpcnet._net.addresses import check_setting
from rpcnet._net.relay.urls import require_wsproto

from ._metrics import needing_prometheus
from ._options import (
    LOCAL,
    SEED_VARIABLES,
    AuthorityOption,
    CertificateOption,
    ClusterOption,
    KeyOption,
    security_of,
    sharing,
    split_seeds,
)
from ._outcomes import report_error
from ._parameters import WholeNumber, option
from ._running import ending_signals, in_background
from ._unused import warn_of_other_variables, warn_of_unused_secret

__all__ = ["relay"]


@attrs.frozen(kw_only=True)
class _Options:
    """The options of the command. The limits have the names of the fields of ``RelayLimits``."""

    bind: Annotated[
        str, option("--bind", metavar="HOST:PORT", help="The TCP address for clients; port 0 picks a free one.")
    ] = "127.0.0.1:7947"
    seeds: Annotated[
        list[str] | None,
        option(
            "--seed",
            envvar=SEED_VARIABLES,
            metavar="HOST:PORT",
            show_default=LOCAL,
            help="A seed node; repeatable.",
            multiple=True,
        ),
    ] = None
    max_clients: Annotated[int, option(metavar="N", help="The maximum number of tunnels.", type=WholeNumber(min=1))] = (
        256
    )
    max_clients_per_name: Annotated[
        int | None,
        option(
            metavar="N",
            show_default="half of --max-clients",
            help="How many tunnels one client name may have.",
            type=WholeNumber(min=1),
        ),
    ] = None
    max_unauthenticated: Annotated[
        int, option(metavar="N", help="The maximum number of unauthenticated connections.", type=WholeNumber(min=1))
    ] = 256
    max_bytes_per_second: Annotated[
        int,
        option(
            metavar="N",
            help="The bandwidth limit of a client, in both directions together.",
            type=WholeNumber(min=1 << 16),
        ),
    ] = 256 << 20
    handshake_timeout: Annotated[
        int,
        option(metavar="SECONDS", help="The time within which a client must authenticate.", type=WholeNumber(min=1)),
    ] = 5
    metrics: Annotated[
        str | None,
        option(
            metavar="HOST:PORT",
            help="Serve metrics for Prometheus at this address, under /metrics; needs the extra [prometheus].",
        ),
    ] = None
    cluster: ClusterOption = None
    ca: AuthorityOption = None
    cert: CertificateOption = None
    key: KeyOption = None


@sharing(_Options)
def relay(options: _Options, context: click.Context) -> None:
    """Let clients reach a cluster through one TCP address, until Ctrl-C.

    Run it beside the cluster. Commands and clients then take ws://HOST:PORT instead of a node, also through a forwarded
    port, a proxy or an ingress. They need the credentials of the cluster, and their calls stay encrypted end to end.

    It waits for the cluster. Meanwhile GET /livez answers 200, and GET /readyz answers 503.

    The secret is read from RPCNET_SECRET, or from the user's file.
    """
    require_wsproto()
    check_setting("--bind", options.bind, is_dialled=False)
    warn_of_unused_secret(context)
    warn_of_other_variables(context)
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    logging.getLogger("rpcnet.relay").setLevel(logging.INFO)
    try:
        trio.run(_serve, options)
    except rpcnet.RpcNetError as error:
        raise click.exceptions.Exit(report_error(error, as_json=False)) from None


async def _serve(options: _Options) -> None:
    """Run the relay, and its endpoint for metrics, until a signal arrives."""
    from rpcnet._assembly.relay import open_relay  # noqa: PLC0415 - an extra
    from rpcnet._net.http import HttpListener  # noqa: PLC0415
    from rpcnet._net.relay.server import RelayLimits  # noqa: PLC0415

    limits = RelayLimits(**{field.name: getattr(options, field.name) for field in attrs.fields(RelayLimits)})
    security = security_of(options.cluster, options.ca, options.cert, options.key)
    with ending_signals() as signals:
        async with AsyncExitStack() as stack:
            opened = open_relay(options.bind, split_seeds(options.seeds) or (LOCAL,), security, limits)
            running, url = await stack.enter_async_context(opened)
            if options.metrics is not None:
                with needing_prometheus("--metrics"):
                    from rpcnet.ext.prometheus._relay import metrics_application  # noqa: PLC0415 - an extra
                listener = stack.enter_context(closing(await HttpListener.open("--metrics", options.metrics)))
                await stack.enter_async_context(in_background(partial(listener.serve, metrics_application(running))))
                click.echo(f"metrics at {listener.url}metrics", err=True)
            click.echo(f"{url} relays to the cluster")
            await anext(signals)
