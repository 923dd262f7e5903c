"""``rpcnet gateway``: offer services of a cluster over HTTP.

This file turns the options into the objects of ``rpcnet.ext.gateway``, and runs them: the ``Gateway``, which is the
ASGI application, and the ``GatewayServer`` around it. That package needs optional dependencies, so it is imported late.

With ``--processes N``, the command's own process is only the *parent*. It binds the address and supervises N *children*
(``_serve_as_parent``). Each child gets the options from the parent, and builds its own gateway (``serve_as_child``).
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager, chdir, closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import attrs
import click
import trio

import rpcnet
from rpcnet._core.addresses import check_setting, is_loopback, parse_address
from rpcnet._json.styles import Style
from rpcnet._net.security.secrets_file import refuse_key_as_path
from rpcnet._net.variables import ReadVariables, read_variable
from rpcnet._processes.open_files import make_room
from rpcnet._services.application import (
    ApplicationConfigError,
    ApplicationFailure,
    import_middleware,
    search_current_directory,
)
from rpcnet._util.default_log import set_default_log, standard_error_handler, start_default_log
from rpcnet._util.hidden import Hidden
from rpcnet._util.logs import configure_logs

from ._first_process import leave_process_one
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
from ._outcomes import debugging, printable, report_error
from ._parameters import WholeNumber, option, path_type
from ._request_options import (
    AccessLogOption,
    ClientMiddlewareOption,
    LogMetadataOption,
    PreferZoneOption,
    check_middleware_sources,
    items_of,
)
from ._unused import variables_read, warn_of_other_variables, warn_of_unused_secret, warn_unused

if TYPE_CHECKING:
    from rpcnet._handlers.processes.app_metrics import Family
    from rpcnet.ext.gateway import Gateway
    from rpcnet.ext.gateway._parent import GatewayParent
    from rpcnet.ext.gateway._server import Connect, GatewayServer

__all__ = ["gateway"]

TOKEN_VARIABLE = "RPCNET_GATEWAY_TOKEN"  # noqa: S105 - the name of the variable


def _repeatable(name: str, metavar: str, text: str) -> object:
    """Return the declaration of an option that may be given several times."""
    return option(name, metavar=metavar, multiple=True, help=f"{text}; repeatable.", show_default=False)


def _limit(name: str, text: str) -> object:
    """Return the declaration of an option that limits a count or a size."""
    return option(name, metavar="N", type=int, help=text)


def _time_limit(name: str, text: str) -> object:
    """Return the declaration of an option that limits a duration."""
    return option(name, metavar="SECONDS", type=float, help=text)


@attrs.frozen(kw_only=True)
class _Options:
    """The options of the command, except ``--expose``."""

    bind: Annotated[
        str, option("--bind", metavar="HOST:PORT", help="The address for HTTP; port 0 picks a free one.")
    ] = "127.0.0.1:8080"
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
    processes: Annotated[
        int,
        option(
            metavar="N",
            help="How many processes serve the address; each has its own limits.",
            type=WholeNumber(min=1),
        ),
    ] = 1
    no_token: Annotated[
        bool, option("--no-token", help="Serve other machines without a token, as behind a proxy.", is_flag=True)
    ] = False
    origins: Annotated[list[str] | None, _repeatable("--allow-origin", "URL", "An origin that CORS allows")] = None
    hosts: Annotated[
        list[str] | None, _repeatable("--allow-host", "NAME", "A host name of a gateway without a token")
    ] = None
    headers: Annotated[
        list[str] | None, _repeatable("--forward-header", "NAME", "A header that handlers get as metadata")
    ] = None
    token_header: Annotated[
        str | None, option(metavar="NAME", help="A header for the token, so that Authorization can be forwarded.")
    ] = None
    no_trace_context: Annotated[
        bool, option("--no-trace-context", help="Do not forward the headers traceparent and tracestate.", is_flag=True)
    ] = False
    client_middleware: ClientMiddlewareOption = None
    log_metadata: LogMetadataOption = None
    access_log: AccessLogOption = None
    prefer_zone: PreferZoneOption = None
    hedge: Annotated[
        bool,
        option("--hedge", help="Send a slow idempotent call to a second worker too; meant for reads.", is_flag=True),
    ] = False
    max_metadata_bytes: Annotated[
        int, _limit("--max-metadata-bytes", "The size of the forwarded headers; nodes have this limit too.")
    ] = rpcnet.RpcConfig().max_metadata_bytes
    json_style: Annotated[
        Style,
        option(
            help="The names and unions in JSON: rpcnet's own, or those of FastAPI.",
            type=click.Choice(Style, case_sensitive=False),
        ),
    ] = Style.RPCNET
    tls_cert: Annotated[Path | None, option(metavar="FILE", help="The certificate for HTTPS.", type=path_type())] = None
    tls_key: Annotated[Path | None, option(metavar="FILE", help="Its private key.", type=path_type())] = None
    max_body_bytes: Annotated[int, _limit("--max-body-bytes", "The size of a JSON body.")] = 1 << 20
    max_upload_bytes: Annotated[int, _limit("--max-upload-bytes", "The size of a stream of requests.")] = 1 << 30
    max_depth: Annotated[int, _limit("--max-depth", "How deep JSON may nest.")] = 32
    max_requests: Annotated[int, _limit("--max-requests", "How many requests may be in progress.")] = 1024
    max_connections: Annotated[
        int, option(metavar="N", help="The maximum number of connections.", type=WholeNumber(min=1))
    ] = 2048
    timeout: Annotated[float, _time_limit("--timeout", "The time for a call without streams.")] = 60.0
    stream_timeout: Annotated[float, _time_limit("--stream-timeout", "The time for one with streams.")] = 3600.0
    drain_timeout: Annotated[
        int,
        option(metavar="SECONDS", help="How long a graceful shutdown waits for requests.", type=WholeNumber(min=1)),
    ] = 10
    keep_alive: Annotated[
        int, option(metavar="SECONDS", help="The idle timeout of keep-alive connections.", type=WholeNumber(min=1))
    ] = 75  # This is nginx's default. A load balancer must close first, and most do so after 60 seconds.
    wait_for_worker: Annotated[
        float, option(metavar="SECONDS", help="How long a request waits if its service has no worker.", type=float)
    ] = 0.0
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
def gateway(
    options: _Options,
    context: click.Context,
    *,
    expose: Annotated[list[str], _repeatable("--expose", "SERVICE[.METHOD]", "What can be called")],
) -> None:
    """Expose services of a cluster over HTTP, until Ctrl-C.

    Each method is POST /Service/method, with its arguments as a JSON object. GET /openapi.json describes them all. The
    gateway needs no code of the services, and only exposes what --expose lists.

    It waits for the cluster. Meanwhile GET /livez answers 200, and GET /readyz answers 503.

    If RPCNET_GATEWAY_TOKEN is set, every request needs the header 'Authorization: Bearer TOKEN'. An address that other
    machines can reach requires that variable, or --no-token.

    The secret is read from RPCNET_SECRET, or from the user's file.
    """
    if options.processes > 1:
        _check_system()
        leave_process_one()  # As process 1 of a container, this forks, so that another process reaps the orphans.
    application, server, security = _create_parts(options, expose)
    warn_of_unused_secret(context)
    warn_of_other_variables(context, reads=[TOKEN_VARIABLE])
    if options.hosts and read_variable(TOKEN_VARIABLE):
        warn_unused("--allow-host", "a gateway with a token answers to every host name")
    context.call_on_close(set_default_log(standard_error_handler()))  # `set_default_log` returns its own undo.
    check_middleware_sources(context)

    # Importing the middleware runs the user's code, which may change the environment. So remember it first.
    watched = ReadVariables([*variables_read(context), TOKEN_VARIABLE])  # This notices if one of them changes.
    environment = Hidden(dict(os.environ))  # For the children. `Hidden` keeps the secrets in it out of any `repr`.
    if options.processes > 1 and options.client_middleware:
        # The parent imports the middleware too, to report a mistake only once, and to log in the application's format.
        # The imported module may change the working directory, but the children must start in the present directory.
        # `chdir(".")` changes nothing on entry, and restores the directory on exit.
        with chdir(os.curdir):
            middleware = _middleware(options)
    else:
        middleware = _middleware(options)
    # The gateway has read these variables already, so a change has come too late.
    watched.report_changes(client_middleware=items_of(options.client_middleware))

    _start_logs(options)
    _make_room_for_connections(options.max_connections)
    connect = _connector(options, security, middleware)
    try:
        if options.processes > 1:
            code = _serve_as_parent(options, expose, server, security, environment)
        else:
            code = server.run(
                connect,
                beside=_metrics(application, options.metrics, middleware, security),
                started=functools.partial(_print_offer, expose),
                waiting=_print_waiting,
            )
    except rpcnet.RpcNetError as error:
        code = report_error(error, as_json=False)
    raise click.exceptions.Exit(code)


def _check_system() -> None:
    """Raise an error unless this system supports ``--processes``."""
    if sys.platform != "linux":
        raise rpcnet.ConfigError("--processes needs Linux to share a port: run several gateways behind a load balancer")


def _make_room_for_connections(max_connections: int) -> None:
    """Raise the limit of open files, which the children of ``--processes`` inherit, or warn that it is too low."""
    low_limit = make_room(max_connections)
    if low_limit is not None:
        click.echo(
            f"rpcnet: --max-connections is {max_connections}, but this process may only open {low_limit} files; "
            "raise the hard limit (`ulimit -Hn`, or LimitNOFILE with systemd), or lower the option",
            err=True,
        )


def _serve_as_parent(
    options: _Options,
    expose: list[str],
    server: GatewayServer,
    security: rpcnet.Security | None,
    environment: Hidden[dict[str, str]],
) -> int:
    """Bind the address, and supervise the child processes until they have ended. Return the exit code.

    The parent serves no requests, and uses ``server`` only to bind the address. ``environment`` has the variables from
    before the import of the middleware.
    """
    from rpcnet.ext.gateway._parent import GatewayParent  # noqa: PLC0415 - an extra

    if security is None:
        rpcnet.Security.default()  # This creates the user's secret, or reports a weak one, once for all processes.
    # The middleware's module may have changed variables, even the token. The children must read what the command got.
    os.environ.clear()
    os.environ.update(environment.reveal())
    with server.listen() as listener:
        parent = GatewayParent(
            listener,
            options.processes,
            main="rpcnet.cli._run_gateway_child",  # Each child runs this module, which calls `serve_as_child`.
            # Options go by name, because a restarted child may come from a newer release, which has further options.
            settings=(attrs.asdict(options), expose, debugging.get()),
            drain_timeout=options.drain_timeout,
            started=functools.partial(_print_offer, expose, server.url_of(listener)),
            waiting=_print_waiting,
        )
        return trio.run(parent.run, _metrics_of_children(parent, options.metrics))


def serve_as_child(messages: int, connections: int) -> int:
    """Serve as one of several processes, and return the exit code. The arguments are descriptors from the parent."""
    from rpcnet.ext.gateway._child import GatewayChild  # noqa: PLC0415 - an extra

    def collect() -> list[Family]:
        """Return the metrics of this child. The parent asks for them, and serves those of all children.

        This function uses variables that the block below assigns before its first call.
        """
        if options.metrics is None:
            return []
        from rpcnet.ext.prometheus._gateway import plain_metrics  # noqa: PLC0415 - an extra

        return plain_metrics(application, middleware, security)

    with closing(GatewayChild(messages, connections)) as child:
        option_values, expose, is_debugging = child.settings
        options = _Options(**option_values)
        debugging.set(is_debugging)
        set_default_log(standard_error_handler())
        try:
            application, server, security = _create_parts(options, expose)
            middleware = _middleware(options)
            _start_logs(options)
            collect()  # Do its imports now. Otherwise they would delay requests during the first scrape.
            return child.run(server, _connector(options, security, middleware), collect)
        except rpcnet.RpcNetError as error:
            return report_error(error, as_json=False)
        except click.exceptions.Exit as reported:  # `_middleware` has already printed the error.
            return reported.exit_code


def _print_offer(expose: list[str], url: str) -> None:
    """Print that the gateway is ready, and what it exposes."""
    click.echo(f"{url} offers {', '.join(expose)}")


def _print_waiting(line: str) -> None:
    """Print why the gateway is still waiting for its cluster."""
    click.echo(printable(line), err=True)


def _create_parts(options: _Options, expose: list[str]) -> tuple[Gateway, GatewayServer, rpcnet.Security | None]:
    """Create the ASGI application, its HTTP server, and the security settings for the cluster. Nothing starts yet."""
    try:
        from rpcnet.ext.gateway._server import GatewayServer  # noqa: PLC0415
    except ModuleNotFoundError as error:
        raise rpcnet.ConfigError(f"the gateway needs {error.name}: pip install starlette httptools") from None
    application = _application(options, expose)
    security = security_of(options.cluster, options.ca, options.cert, options.key)
    server = GatewayServer(
        application,
        options.bind,
        _tls(options),
        drain_timeout=options.drain_timeout,
        max_connections=options.max_connections,
        keep_alive=options.keep_alive,
        # `/readyz` normally fails without a worker. It must not if requests are meant to wait here for a worker.
        needs_worker=not options.wait_for_worker,
        security=security,
    )
    return application, server, security


def _start_logs(options: _Options) -> None:
    start_default_log()
    # This must come after the import of the middleware, which may have configured logging itself.
    configure_logs((), has_access_log=bool(options.access_log))


def _connector(
    options: _Options, security: rpcnet.Security | None, middleware: list[rpcnet.Middleware[rpcnet.ClientCall]]
) -> Connect:
    """Return the function with which the server connects to the cluster."""
    from rpcnet.ext.asyncio import connect_cluster  # noqa: PLC0415 - the help does not need asyncio

    return functools.partial(
        connect_cluster,
        split_seeds(options.seeds) or (LOCAL,),
        security=security,
        config=rpcnet.RpcConfig(max_metadata_bytes=options.max_metadata_bytes, prefer_zone=options.prefer_zone),
        middleware=middleware,
        hedge=rpcnet.HedgePolicy() if options.hedge else None,
    )


def _application(options: _Options, expose: list[str]) -> Gateway:
    from rpcnet.ext.gateway import Gateway, GatewayLimits  # noqa: PLC0415 - an extra

    return Gateway(
        expose,
        token=_token(options),
        no_token=options.no_token,
        origins=options.origins or (),
        hosts=options.hosts or (),
        headers=options.headers or (),
        token_header=options.token_header,
        trace_context=not options.no_trace_context,
        log_metadata=items_of(options.log_metadata),
        access_log=bool(options.access_log),
        json_style=options.json_style.value,
        # Each field of `GatewayLimits` has an option of the same name.
        limits=GatewayLimits(**{field.name: getattr(options, field.name) for field in attrs.fields(GatewayLimits)}),
        wait_for_worker=options.wait_for_worker,
    )


def _middleware(options: _Options) -> list[rpcnet.Middleware[rpcnet.ClientCall]]:
    """Import the middleware of ``--client-middleware``."""
    if options.client_middleware:
        search_current_directory()
    try:
        return import_middleware(items_of(options.client_middleware))
    except ApplicationConfigError as error:
        raise rpcnet.ConfigError(f"--client-middleware {error}") from None
    except ApplicationFailure as failure:
        click.echo(str(failure), err=True)
        raise click.exceptions.Exit(1) from None


@asynccontextmanager
async def _metrics(
    application: Gateway, bind: str | None, middleware: Sequence[object], security: rpcnet.Security | None
) -> AsyncGenerator[None]:
    """Serve the metrics of a single gateway process during a block, if ``--metrics`` has given an address."""
    if bind is None:
        yield
        return
    with needing_prometheus("--metrics"):
        from rpcnet.ext.prometheus._gateway import serving_metrics  # noqa: PLC0415 - an extra
    async with serving_metrics(application, "--metrics", bind, middleware, security) as url:
        click.echo(f"metrics at {url}", err=True)
        yield


@asynccontextmanager
async def _metrics_of_children(parent: GatewayParent, bind: str | None) -> AsyncGenerator[None]:
    """Serve the combined metrics of the child processes during a block, if ``--metrics`` has given an address."""
    if bind is None:
        yield
        return
    with needing_prometheus("--metrics"):
        from rpcnet.ext.prometheus._gateway import serving_gathered_metrics  # noqa: PLC0415 - an extra
    async with serving_gathered_metrics("--metrics", bind, parent.metrics) as url:
        click.echo(f"metrics at {url}", err=True)
        yield


def _token(options: _Options) -> str | None:
    """Return the token that HTTP clients need. Without one, refuse a public address unless ``--no-token`` is given."""
    check_setting("--bind", options.bind, is_dialled=False)
    token = read_variable(TOKEN_VARIABLE)
    if token is None and not options.no_token and not is_loopback(parse_address(options.bind)[0]):
        raise rpcnet.ConfigError(
            f"--bind {options.bind}: other machines can reach this address: set {TOKEN_VARIABLE}, or pass --no-token"
        )
    return token


def _tls(options: _Options) -> tuple[Path, Path] | None:
    """Return the paths of the certificate and the key for HTTPS; None for plain HTTP."""
    if options.tls_cert is not None and options.tls_key is not None:
        refuse_key_as_path(options.tls_key, "--tls-key")
        return options.tls_cert, options.tls_key
    if (options.tls_cert, options.tls_key) != (None, None):
        raise rpcnet.ConfigError("--tls-cert and --tls-key belong together: name both, or neither")
    return None
