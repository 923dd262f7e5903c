"""The options that affect every call: middleware, metadata, the access log, the preferred zone and tracebacks.

``rpcnet run`` has all of them, and ``rpcnet gateway`` has some.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Annotated, Any

import attrs
import click

from rpcnet._util.by_fields import ByFields
from rpcnet._util.text import split_words
from rpcnet.errors import ConfigError

from ._parameters import option
from ._unused import source_of


def items_of(texts: Iterable[str] | None) -> tuple[str, ...]:
    """Return the items of an option that can be repeated, or separated by commas."""
    return tuple(item for text in texts or () for item in split_words(text))


def check_middleware_sources(context: click.Context) -> None:
    """Check that no middleware is dropped unnoticed, because middleware may be what authenticates callers.

    An option replaces the whole list from the environment variable or the settings file, and the variable replaces the
    list from the file.

    Raises:
        ConfigError: middleware would be lost in this way; or a name is empty, as with an unset shell variable.
    """
    for name in ("middleware", "client_middleware"):
        in_effect = context.params.get(name) or ()
        source = source_of(context, name)
        if not all(map(split_words, in_effect)):
            raise ConfigError(f"{source}: a name is empty; write MODULE:NAME")
        if not source:
            continue
        from_variable = os.environ.get(f"RPCNET_{name.upper()}", "")
        from_file = (context.default_map or {}).get(name, ())  # `default_map` has the values of the settings file.
        for middleware in items_of([from_variable, *from_file]):
            if middleware not in items_of(in_effect):
                raise ConfigError(
                    f"the middleware {middleware} would not run, because {source} replaces the whole list; "
                    "add it to that list, or remove it where it is set"
                )


@attrs.frozen(eq=False, repr=False)
class RequestOptions(ByFields):
    """The values of these options for ``rpcnet run``. None or an empty tuple means that an option was not given."""

    middleware: tuple[str, ...] = attrs.field(converter=items_of)
    client_middleware: tuple[str, ...] = attrs.field(converter=items_of)
    propagate_metadata: tuple[str, ...] = attrs.field(converter=items_of)
    log_metadata: tuple[str, ...] = attrs.field(converter=items_of)
    access_log: bool | None
    prefer_zone: str | None
    tracebacks: bool | None

    def rpc(self) -> dict[str, Any]:
        """Return the given options that are fields of ``RpcConfig``, by name."""
        names = ("propagate_metadata", "log_metadata", "access_log", "prefer_zone", "tracebacks")
        return {name: getattr(self, name) for name in names if getattr(self, name) not in (None, ())}


MiddlewareOption = Annotated[
    list[str] | None,
    option(
        "--middleware",
        envvar="RPCNET_MIDDLEWARE",
        metavar="MODULE:NAME",
        help="Middleware around the handlers, or a list of it; repeatable, the outermost first.",
        multiple=True,
    ),
]
ClientMiddlewareOption = Annotated[
    list[str] | None,
    option(
        "--client-middleware",
        envvar="RPCNET_CLIENT_MIDDLEWARE",
        metavar="MODULE:NAME",
        help="Middleware around outgoing calls, or a list of it; repeatable, the outermost first.",
        multiple=True,
    ),
]
PropagateMetadataOption = Annotated[
    list[str] | None,
    option(
        "--propagate-metadata",
        envvar="RPCNET_PROPAGATE_METADATA",
        metavar="KEY",
        help="A metadata key that handlers pass on to the calls that they make; repeatable.",
        multiple=True,
    ),
]
LogMetadataOption = Annotated[
    list[str] | None,
    option(
        "--log-metadata",
        envvar="RPCNET_LOG_METADATA",
        metavar="KEY",
        help="A metadata key, such as x-request-id, to add to every log record of a call; repeatable.",
        multiple=True,
    ),
]
PreferZoneOption = Annotated[
    str | None,
    option(
        "--prefer-zone",
        envvar="RPCNET_PREFER_ZONE",
        metavar="ZONE",
        help="Send calls to the workers with the tag zone=ZONE, unless they are full or lost.",
    ),
]
TracebacksOption = Annotated[
    bool | None,
    option(
        "--tracebacks/--no-tracebacks",
        envvar="RPCNET_TRACEBACKS",
        show_default=False,
        help="Send the tracebacks and stacks of handlers to callers that request them; they may reveal secrets.",
        is_flag=True,
    ),
]
AccessLogOption = Annotated[
    bool | None,
    option(
        "--access-log/--no-access-log",
        envvar="RPCNET_ACCESS_LOG",
        show_default=False,
        help="Log each request to the logger rpcnet.access.",
        is_flag=True,
    ),
]
