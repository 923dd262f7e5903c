"""The environment variables that rpcnet reads, and warnings about similar ones that have no effect.

The rules of this file:

* Spaces, line ends and quotes around values are removed: ``docker --env-file`` keeps quotes, and a file that was saved
  on Windows leaves a carriage return.
* The cluster's secret is used unchanged, because every node of a running cluster has to derive the same keys from it.
  Stray characters in the secret are reported instead.
* A misspelt variable would silently have no effect. So an unknown variable that begins with ``RPCNET_`` is reported
  once, with the name that was probably meant.
* A variable that decides who may call is never ignored. If it is misspelt or set too late, the command does not start.
* Kubernetes and Docker set variables such as ``RPCNET_SERVICE_HOST`` if a service is called ``rpcnet``. These variables
  are not reported.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Collection, Container, Iterable, Iterator, Mapping

from rpcnet._util.text import split_words, unquoted
from rpcnet.errors import ConfigError

log = logging.getLogger("rpcnet.security")
SECRET_VARIABLE = "RPCNET_SECRET"  # noqa: S105 - the name of the variable

ALIASES: Mapping[str, str] = {"RPCNET_SEED": "RPCNET_SEEDS", "RPCNET_TAG": "RPCNET_TAGS"}
"""Names that are accepted too, because the options are called ``--seed`` and ``--tag``."""

OF_EVERY_PROCESS = (
    *(SECRET_VARIABLE, "RPCNET_CLUSTER", "RPCNET_ENGINE", "RPCNET_WORKER_INDEX"),
    *("RPCNET_CHECK_DETERMINISM", "RPCNET_TRACE_DIR", "RPCNET_BUILD_ENGINE"),
)
"""The variables that belong to no particular command."""

VARIABLES = (
    *("RPCNET_NAME", "RPCNET_BIND", "RPCNET_ADVERTISE", "RPCNET_SEEDS", "RPCNET_TAGS", "RPCNET_PROFILE"),
    *("RPCNET_CONFIG", "RPCNET_DRAIN_TIMEOUT", "RPCNET_METRICS", "RPCNET_NODE", "RPCNET_EXIT_ON_NEW_ADDRESS"),
    *("RPCNET_WORKERS", "RPCNET_KILL_AFTER", "RPCNET_LOG_LEVEL", "RPCNET_TRACEBACKS"),
    *("RPCNET_MAX_CALLS", "RPCNET_MAX_CALLS_JITTER", "RPCNET_MAX_MEMORY", "RPCNET_STORE"),
    *("RPCNET_MIDDLEWARE", "RPCNET_CLIENT_MIDDLEWARE"),
    *("RPCNET_PROPAGATE_METADATA", "RPCNET_LOG_METADATA", "RPCNET_ACCESS_LOG", "RPCNET_PREFER_ZONE"),
    *("RPCNET_CA", "RPCNET_CERT", "RPCNET_KEY", "RPCNET_GOSSIP_KEYS", "RPCNET_DASHBOARD_TOKEN", "RPCNET_GATEWAY_TOKEN"),
    *OF_EVERY_PROCESS,
)
"""Every variable that the library, the command line, the pytest plugin and the build read."""

OF_ACCESS = ("middleware", "client_middleware", "admins", "ca", "cert", "gossip_keys", "gateway_token")
"""The settings without which a node or a gateway would admit more callers. Their variables have the same names."""

MIDDLEWARE_VARIABLES = ("RPCNET_MIDDLEWARE", "RPCNET_CLIENT_MIDDLEWARE")

_TYPO_SIMILARITY = 0.85
"""How similar two names must be for one to count as a misspelling. GATEWAY_URL and GATEWAY_TOKEN are less similar."""
_PREFIX = "RPCNET_"
_OURS = re.compile(r"\W*(?:export\s+)?RPCNET_?(\w+)\W*", re.IGNORECASE)
"""Matches a name that looks like one of rpcnet's, also after a byte-order mark, spaces or ``export``."""
_OF_SERVICES = re.compile(r"RPCNET_(\w+_)?(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT(_\d+_[A-Z]+(_[A-Z]+)?)?|ENV_\w+)")
"""Matches the variables that Kubernetes and Docker set for a service whose name begins with ``rpcnet``."""

_told: set[str] = set()
"""The names of the variables that this process has already warned about."""


def read_variable(name: str) -> str | None:
    """Return the value of a variable, without surrounding spaces and quotes; None if it is not set."""
    value = os.environ.get(name)
    return None if value is None else unquoted(value)


def cluster_from_environment() -> str:
    """Return the name of the cluster for a process that has a secret, and was given no name."""
    return read_variable("RPCNET_CLUSTER") or "rpcnet"


def secret_from_environment() -> str:
    """Return the secret from the environment, or an empty string. A probable mistake is logged once."""
    if not os.environ.get(SECRET_VARIABLE):
        for problem in ignored_variables(meant=SECRET_VARIABLE):
            log.warning("%s", problem)
    elif (mistake := mistake_in_variable()) and SECRET_VARIABLE not in _told:
        _told.add(SECRET_VARIABLE)
        log.warning("%s", mistake)
    return os.environ.get(SECRET_VARIABLE, "")


def mistake_in_variable() -> str:
    """Return a sentence about stray characters in the secret from the environment; empty if it has none."""
    secret = os.environ.get(SECRET_VARIABLE, "")
    if secret.startswith("\ufeff"):
        return f"{SECRET_VARIABLE} begins with a byte-order mark, which counts as part of the secret"
    if secret == unquoted(secret):
        return ""
    what = "quotes" if secret.strip() != unquoted(secret) else "spaces or a line end"
    return f"{SECRET_VARIABLE} has {what} around it, which count as part of the secret"


def ignored_variables(*, meant: str = "") -> Iterator[str]:
    """Yield a sentence for each variable that has no effect, once per process.

    Args:
        meant: the name of a known variable, to report only its misspellings; empty to report everything.
    """
    for name in sorted(os.environ):
        match = _OURS.fullmatch(name)
        if match is None or name in VARIABLES or name in _told:
            continue
        why = _why_ignored(name, _PREFIX + match[1].upper(), meant)
        if why:
            _told.add(name)
            yield why


def _why_ignored(name: str, tidied: str, meant: str) -> str:
    """Return the warning about an unknown variable, or an empty string if it deserves none.

    ``tidied`` is its name in upper case and without stray characters. ``meant`` is as in :func:`ignored_variables`.
    """
    if name in ALIASES and not meant:  # An alias works, unless the variable that it stands for is set too.
        used = ALIASES[name]
        if used in os.environ:
            return f"the environment variable {name} has no effect, because {used} is set too"
        return ""
    if _is_set_by_platform(name):
        return ""
    closest = _closest(ALIASES.get(tidied, tidied))
    if meant and closest != meant:
        return ""
    hint = f"did you mean {closest}?" if closest else f"rpcnet reads: {', '.join(VARIABLES)}"
    return f"the environment variable {name!r} has no effect; {hint}"


def _is_set_by_platform(name: str) -> bool:
    """Return whether a variable in the environment looks as if Kubernetes or Docker has set it for a service."""
    if not _OF_SERVICES.fullmatch(name):
        return False
    if name == "RPCNET_PORT":  # A platform sets it to a URL. Any other value is the user's mistake.
        return "://" in os.environ[name]
    return True


def refuse_misspelt_access(used: Container[str]) -> None:
    """Raise ``ConfigError`` if a command lacks a variable that decides who may call, because its name is misspelt.

    Args:
        used: the variables that the command reads.
    """
    for name in sorted(os.environ):
        match = _OURS.fullmatch(name)
        if match is None or name in VARIABLES or not os.environ[name]:
            continue
        meant = _closest(match[1].upper(), _TYPO_SIMILARITY)
        if meant in used and _decides_access(meant) and not os.environ.get(meant):
            raise ConfigError(f"{name!r} would leave callers unchecked; rename it to {meant}, or unset it")


def _decides_access(variable: str) -> bool:
    return variable.removeprefix(_PREFIX).lower() in OF_ACCESS


def _closest(name: str, similarity: float = 0.6) -> str:
    """Return the known variable that is most similar to a name; an empty string if none is similar enough."""
    from difflib import get_close_matches  # noqa: PLC0415 - takes longer to import than all else here

    known = {variable.removeprefix(_PREFIX): variable for variable in VARIABLES}
    matches = get_close_matches(name.removeprefix(_PREFIX), known, 1, similarity)
    return known[matches[0]] if matches else ""


class ReadVariables:
    """Variables that a command has read before it imports the application, which may call ``load_dotenv()``."""

    def __init__(self, names: Iterable[str]) -> None:
        self._values = {name: read_variable(name) for name in names}

    def report_changes(
        self,
        middleware: Collection[str] = (),
        client_middleware: Collection[str] = (),
        *,
        only: Container[str] | None = None,
        warns: bool = True,
    ) -> None:
        """Warn about each variable that has been given a new value since.

        Args:
            middleware: the names of the middleware that runs. A variable that names no other middleware does no harm.
            client_middleware: the same for outgoing calls.
            only: the variables to look at; None for all.
            warns: False to look only for errors.

        Raises:
            ConfigError: such a variable decides who may call.
        """
        running = {"RPCNET_MIDDLEWARE": middleware, "RPCNET_CLIENT_MIDDLEWARE": client_middleware}
        for name, old_value in self._values.items():
            value = read_variable(name)
            if not value or value == old_value or (only is not None and name not in only):
                continue
            if name in running and set(split_words(value)) <= set(running[name]):
                continue
            problem = (
                f"{name} has no effect, because the application sets it after the command has read its settings; "
                "set it earlier, as with 'dotenv run -- rpcnet ...'"
            )
            if _decides_access(name):
                raise ConfigError(problem)
            if warns:
                log.warning("%s", problem)
