"""``rpcnet gateway``: offer services of a cluster over HTTP."""

from __future__ import annotations

import functools
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import attrs
import typer

import rpcnet
from rpcnet._core.addresses import check_setting, is_loopback, parse_address
from rpcnet._json.styles import Style
from rpcnet._net.security.secrets_file import refuse_key_as_path
from rpcnet._net.variables import ReadVariables, read_variable
from rpcnet._services.application import (
    ApplicationConfigError,
    ApplicationFailure,
    import_middleware,
    search_current_directory,
)
from rpcnet._util.default_log import set_default_log, standard_error_handler, start_default_log
from rpcnet._util.logs import configure_logs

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
from ._outcomes import printable, report_error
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
    from rpcnet.ext.gateway import Gateway

__all__ = ["gateway"]

TOKEN_VARIABLE = "RPCNET_GATEWAY_TOKEN"  # noqa: S105 - the name of the variable


def _repeatable(name: str, metavar: str, text: str) -> object:
    return typer.Option(name, metavar=metavar, help=f"{text}; repeatable.", show_default=False)


def _limit(name: str, metavar: str, text: str) -> object:
    return typer.Option(name, metavar=metavar, help=text)


@attrs.frozen(kw_only=True)
class _Options:
    bind: Annotated[
        str, typer.Option("--bind", metavar="HOST:PORT", help="The address for HTTP; port 0 picks a free one.")
    ] = "127.0.0.1:8080"
    seeds: Annotated[
        list[str] | None,
        typer.Option(
            "--seed", envvar=SEED_VARIABLES, metavar="HOST:PORT", show_default=LOCAL, help="A seed node; repeatable."
        ),
    ] = None
    no_token: Annotated[
        bool, typer.Option("--no-token", help="Serve other machines without a token, as behind a proxy.")
    ] = False
    origins: Annotated[list[str] | None, _repeatable("--allow-origin", "URL", "An origin that CORS allows")] = None
    hosts: Annotated[
        list[str] | None, _repeatable("--allow-host", "NAME", "A host name of a gateway without a token")
    ] = None
    headers: Annotated[
        list[str] | None, _repeatable("--forward-header", "NAME", "A header that handlers get as metadata")
    ] = None
    token_header: Annotated[
        str | None, typer.Option(metavar="NAME", help="A header for the token, so that Authorization can be forwarded.")
    ] = None
    no_trace_context: Annotated[
        bool, typer.Option("--no-trace-context", help="Do not forward the headers traceparent and tracestate.")
    ] = False
    client_middleware: ClientMiddlewareOption = None
    log_metadata: LogMetadataOption = None
    access_log: AccessLogOption = None
    prefer_zone: PreferZoneOption = None
    hedge: Annotated[
        bool, typer.Option("--hedge", help="Send a slow idempotent call to a second worker too; meant for reads.")
    ] = False
    max_metadata_bytes: Annotated[
        int, _limit("--max-metadata-bytes", "N", "The size of the forwarded headers; nodes have this limit too.")
    ] = rpcnet.RpcConfig().max_metadata_bytes
    json_style: Annotated[
        Style, typer.Option(help="The names and unions in JSON: rpcnet's own, or those of FastAPI.")
    ] = Style.RPCNET
    tls_cert: Annotated[Path | None, typer.Option(metavar="FILE", help="The certificate for HTTPS.")] = None
    tls_key: Annotated[Path | None, typer.Option(metavar="FILE", help="Its private key.")] = None
    max_body_bytes: Annotated[int, _limit("--max-body-bytes", "N", "The size of a JSON body.")] = 1 << 20
    max_upload_bytes: Annotated[int, _limit("--max-upload-bytes", "N", "The size of a stream of requests.")] = 1 << 30
    max_depth: Annotated[int, _limit("--max-depth", "N", "How deep JSON may nest.")] = 32
    max_requests: Annotated[int, _limit("--max-requests", "N", "How many requests may be in progress.")] = 1024
    max_connections: Annotated[int, typer.Option(metavar="N", min=1, help="The maximum number of connections.")] = 2048
    timeout: Annotated[float, _limit("--timeout", "SECONDS", "The time for a call without streams.")] = 60.0
    stream_timeout: Annotated[float, _limit("--stream-timeout", "SECONDS", "The time for one with streams.")] = 3600.0
    drain_timeout: Annotated[
        int, typer.Option(metavar="SECONDS", min=1, help="How long a graceful shutdown waits for requests.")
    ] = 10
    keep_alive: Annotated[
        int, typer.Option(metavar="SECONDS", min=1, help="The idle timeout of keep-alive connections.")
    ] = 75  # as in nginx. A load balancer must close first, and most do after 60 seconds
    wait_for_worker: Annotated[
        float, typer.Option(metavar="SECONDS", help="How long a request waits if its service has no worker.")
    ] = 0.0
    metrics: Annotated[
        str | None,
        typer.Option(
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
    context: typer.Context,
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
    try:
        from rpcnet.ext.asyncio import connect_cluster  # noqa: PLC0415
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
        needs_worker=not options.wait_for_worker,
        security=security,
    )
    warn_of_unused_secret(context)
    warn_of_other_variables(context, reads=[TOKEN_VARIABLE])
    if options.hosts and read_variable(TOKEN_VARIABLE):
        warn_unused("--allow-host", "a gateway with a token answers to every host name")
    context.call_on_close(set_default_log(standard_error_handler()))
    check_middleware_sources(context)
    middleware = _middleware(options, context)
    start_default_log()
    configure_logs((), has_access_log=bool(options.access_log))  # again, after the application's own setup
    seeds, config = (
        split_seeds(options.seeds) or (LOCAL,),
        rpcnet.RpcConfig(max_metadata_bytes=options.max_metadata_bytes, prefer_zone=options.prefer_zone),
    )
    connect = functools.partial(connect_cluster, seeds, security=security, config=config, middleware=middleware)
    try:
        code = server.run(
            functools.partial(connect, hedge=rpcnet.HedgePolicy() if options.hedge else None),
            beside=_metrics(application, options.metrics, middleware, security),
            started=lambda url: typer.echo(f"{url} offers {', '.join(expose)}"),
            waiting=lambda line: typer.echo(printable(line), err=True),
        )
    except rpcnet.RpcNetError as error:
        code = report_error(error, as_json=False)
    raise typer.Exit(code)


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
        limits=GatewayLimits(**{field.name: getattr(options, field.name) for field in attrs.fields(GatewayLimits)}),
        wait_for_worker=options.wait_for_worker,
    )


def _middleware(options: _Options, context: typer.Context) -> list[rpcnet.Middleware[rpcnet.ClientCall]]:
    if options.client_middleware:
        search_current_directory()
    read = ReadVariables([*variables_read(context), TOKEN_VARIABLE])
    try:
        middleware = import_middleware(items_of(options.client_middleware))
    except ApplicationConfigError as error:
        raise rpcnet.ConfigError(f"--client-middleware {error}") from None
    except ApplicationFailure as failure:
        typer.echo(str(failure), err=True)
        raise typer.Exit(1) from None
    read.warn_of_changes()
    return middleware


@asynccontextmanager
async def _metrics(
    application: Gateway, bind: str | None, middleware: Sequence[object], security: rpcnet.Security | None
) -> AsyncGenerator[None, None]:
    if bind is None:
        yield
        return
    with needing_prometheus("--metrics"):
        from rpcnet.ext.prometheus._gateway import serving_metrics  # noqa: PLC0415 - an extra
    async with serving_metrics(application, "--metrics", bind, middleware, security) as url:
        typer.echo(f"metrics at {url}", err=True)
        yield


def _token(options: _Options) -> str | None:
    check_setting("--bind", options.bind, is_dialled=False)
    token = read_variable(TOKEN_VARIABLE)
    if token is None and not options.no_token and not is_loopback(parse_address(options.bind)[0]):
        raise rpcnet.ConfigError(
            f"--bind {options.bind}: other machines can reach this address: set {TOKEN_VARIABLE}, or pass --no-token"
        )
    return token


def _tls(options: _Options) -> tuple[Path, Path] | None:
    if options.tls_cert is not None and options.tls_key is not None:
        refuse_key_as_path(options.tls_key, "--tls-key")
        return options.tls_cert, options.tls_key
    if (options.tls_cert, options.tls_key) != (None, None):
        raise rpcnet.ConfigError("--tls-cert and --tls-key belong together: name both, or neither")
    return None
