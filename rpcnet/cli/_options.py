"""Options that several commands share, and the functions that parse their values: seeds, tags and security.

The rules of this file:

* An invalid option raises a :class:`rpcnet.ConfigError` that names the option, the value and the rule. Checks that the
  node makes itself, of addresses, sizes and key material, are not repeated here.
* There is no option for the secret, because any user of the machine can read the arguments of a process. The secret is
  passed in the environment. For certificates and keys, options name files.
* A group of options that several commands have is a class with a field for each option; see :func:`sharing`.
"""

from __future__ import annotations

import inspect
import os
import re
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Concatenate

import attrs
import click

import rpcnet
from rpcnet._net.variables import ALIASES, SECRET_VARIABLE, VARIABLES, ignored_variables, read_variable
from rpcnet._util.late_regex import compile_later
from rpcnet._util.text import split_words

from ._parameters import option, path_type

LOCAL = "127.0.0.1:7946"
"""The default address of the first node on a machine, where commands look for one."""


ClusterOption = Annotated[
    str | None,
    option(
        "--cluster",
        envvar="RPCNET_CLUSTER",
        metavar="NAME",
        show_default="rpcnet, or that of the certificate",
        help="The name of the cluster; clusters with different names never merge.",
    ),
]
AuthorityOption = Annotated[
    Path | None,
    option(
        "--ca",
        envvar="RPCNET_CA",
        metavar="FILE",
        help="Certificates of the trusted authorities; with --cert and --key instead of a secret.",
        type=path_type(),
    ),
]
CertificateOption = Annotated[
    Path | None,
    option(
        "--cert",
        envvar="RPCNET_CERT",
        metavar="FILE",
        help="The certificate of this node or program.",
        type=path_type(),
    ),
]
KeyOption = Annotated[
    Path | None,
    option("--key", envvar="RPCNET_KEY", metavar="FILE", help="Its private key.", type=path_type()),
]


SEED_VARIABLES = ["RPCNET_SEEDS", "RPCNET_SEED"]
TAG_VARIABLES = ["RPCNET_TAGS", "RPCNET_TAG"]
"""The environment variables for ``--seed`` and for ``--tag``. Of each list, the first variable that is set is used."""

_TAG = r"""
    (?P<key>[^\s=,"']+) \s*=\s*
    (?: "(?P<double>[^"]*)" (?=[\s,]|$) | '(?P<single>[^']*)' (?=[\s,]|$) | (?P<plain>.*?) )
    (?: (?:\s*,\s* %s) (?=[^\s=,"']+\s*=) | [\s,]*$ )
"""
"""The regular expression for one tag, such as ``zone=eu``. Each of its three lines matches one part:

1. The key, and ``=``.
2. The value: in double quotes, in single quotes, or plain. A plain value is as short as part 3 allows.
3. What follows the tag: a comma before the next ``KEY=``, or the end of the text.

``%s`` is replaced below, to allow spaces in place of the comma.
"""
_BARE_TAG = compile_later(r"(\w[\w./-]*)\s*(?:,\s*|$)", re.ASCII)
"""A key without a value, such as ``gpu`` in ``gpu,zone=eu``."""
_TAG_AT_COMMAS = compile_later(_TAG % "", re.VERBOSE | re.DOTALL)
_TAG_AT_SPACES = compile_later(_TAG % r"|\s+", re.VERBOSE | re.DOTALL)


def tidy_environment() -> None:
    """Strip stray quotes and spaces from the ``RPCNET_*`` variables, and report variables that no option reads."""
    for name in {*VARIABLES, *ALIASES} - {SECRET_VARIABLE}:
        value = read_variable(name)
        if value is not None:
            os.environ[name] = value
    for problem in ignored_variables():
        click.echo(f"rpcnet: {problem}", err=True)


def is_taken(address: str) -> bool:
    """Return whether a UDP address of this machine is in use, most likely by another node."""
    host, _, port = address.partition(":")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((host, int(port)))
        except OSError:
            return True
    return False


def split_seeds(texts: Iterable[str] | None) -> tuple[str, ...]:
    """Return the addresses in the values of a repeated option."""
    return tuple(seed for text in texts or () for seed in split_words(text))


def split_tags(text: str, *, at_spaces: bool = False) -> list[str]:
    """Split a string that may hold several tags into ``KEY=VALUE`` items.

    A comma separates two tags only if ``KEY=`` follows it. Any other comma belongs to the value, as does everything
    between quotes. Keys without ``=`` at the start get an empty value. So ``gpu,zones=a,b,role=worker`` has the tags
    ``gpu=``, ``zones=a,b`` and ``role=worker``.

    Args:
        text: the string.
        at_spaces: whether spaces separate tags, too.
    """
    text = text.strip(" \t\r\n,")
    pattern = _TAG_AT_SPACES if at_spaces else _TAG_AT_COMMAS
    tags: list[str] = []
    position = 0
    while bare := _BARE_TAG.match(text, position):
        tags.append(f"{bare[1]}=")
        position = bare.end()
    while position < len(text):
        tag = pattern.match(text, position)
        if tag is None:
            # The text is malformed. Return it whole, so that `pairs` judges it and can quote it in its error.
            return [text]
        value = next(tag[form] for form in ("double", "single", "plain") if tag[form] is not None)
        tags.append(f"{tag['key']}={value}")
        position = tag.end()
    return tags


def read_tags(context: click.Context, _: click.Parameter, texts: tuple[str, ...]) -> tuple[str, ...]:
    """Return the tags as single ``KEY=VALUE`` items, whatever their source; the callback of ``--tag``.

    Raises:
        ConfigError: the environment variable contains something other than tags.
    """
    # `source` says where click has found the value: on the command line, in the environment, or in the settings file.
    source = context.get_parameter_source("tags")
    if not texts or source is None or source.name == "DEFAULT_MAP":
        return texts  # "DEFAULT_MAP" means the settings file, whose tags are already separate.
    if source.name != "ENVIRONMENT":
        return tuple(tag for text in texts for tag in split_tags(text))
    # click has split the variable at every space, even between quotes, so read the variable again.
    variable = next(name for name in TAG_VARIABLES if os.environ.get(name))
    tags = split_tags(os.environ[variable], at_spaces=True)
    pairs(variable, tags)  # Check the tags now, so that an error names the variable.
    return tuple(tags)


def pairs(option: str, texts: Iterable[str] | None) -> dict[str, str]:
    """Return the ``KEY=VALUE`` texts of a repeated option as a dictionary. ``option`` is its name in error messages.

    Raises:
        ConfigError: a text is malformed, or a key is given twice.
    """
    values: dict[str, str] = {}
    for text in texts or ():
        key, equals, value = text.partition("=")
        if not equals or not key:
            raise rpcnet.ConfigError(f"{option} {text!r}: write KEY=VALUE")
        if key in values:
            raise rpcnet.ConfigError(f"{option} {key!r} is given twice")  # The value may be a password.
        values[key] = value
    return values


def through_link(file: Path) -> Path:
    """Return the path of a file through the name by which the shell has entered the working directory.

    Deployments often run in a symbolic link such as ``/srv/current``, and point that link at each new release. The real
    working directory stays in the old release, which may be deleted, but ``$PWD`` still names the link. So through
    ``$PWD``, a file that is read again comes from the new release, like the code of new worker processes.
    """
    with suppress(KeyError, OSError):
        if file.is_file():
            linked = Path(os.environ["PWD"], file)
            if linked.samefile(file):
                return linked
    return file


def _shared_through_link(file: Path) -> Path:
    """Return the path through the link only for a file that all releases share, by a link out of each release.

    A change of the gossip keys spreads to the whole cluster. If each release has its own copy, a rollback of one node
    would bring a retired key back.
    """
    with suppress(OSError):  # The working directory has been deleted.
        if not Path(os.path.realpath(file)).is_relative_to(Path.cwd()):
            return through_link(file)
    return file


def security_of(
    cluster: str | None, ca: Path | None, cert: Path | None, key: Path | None, gossip_keys: Path | None = None
) -> rpcnet.Security | None:
    """Return the security settings of the options; None for the default, which is a secret.

    Raises:
        ConfigError: only some of the required files are given, or the files belong to another cluster.
        SecurityError: a file is unusable; the message names it.
    """
    if ca is not None and cert is not None and key is not None:
        security = rpcnet.Security.files(
            ca=through_link(ca),
            cert=through_link(cert),
            key=through_link(key),
            gossip_keys=None if gossip_keys is None else _shared_through_link(gossip_keys),
        )
        if cluster not in (None, security.cluster):
            raise rpcnet.ConfigError(f"--cluster {cluster!r}: {cert} belongs to cluster {security.cluster!r}")
        return security
    if (ca, cert, key, gossip_keys) != (None, None, None, None):
        raise rpcnet.ConfigError("--ca, --cert and --key belong together: name all of them, or none")
    return None if cluster is None else rpcnet.Security.default(cluster=cluster)


def sharing[S: attrs.AttrsInstance, **P](
    options: type[S],
) -> Callable[[Callable[Concatenate[S, P], None]], Callable[..., None]]:
    """Return a decorator that adds the fields of an attrs class to a command, as options.

    click derives the options of a command from the signature of its function. So the decorator returns a function with
    a made-up signature: the command's own parameters, followed by one parameter for each field, with the annotation of
    that field. This function collects the fields in an instance of the class, and passes it as the command's first
    argument.
    """
    attrs.resolve_types(options, include_extras=True)
    shared = [
        inspect.Parameter(
            field.name,
            inspect.Parameter.KEYWORD_ONLY,
            default=inspect.Parameter.empty if field.default is attrs.NOTHING else field.default,
            annotation=field.type,
        )
        for field in attrs.fields(options)
    ]

    def decorate(command: Callable[Concatenate[S, P], None]) -> Callable[..., None]:
        # The command's first parameter gets the instance of the class, so it is not an option.
        _, *own_parameters = inspect.signature(command, eval_str=True).parameters.values()

        def run(**given: Any) -> None:  # click calls this, with the value of every option by name.
            built = options(**{parameter.name: given.pop(parameter.name) for parameter in shared})
            command(built, **given)  # type: ignore[call-arg]

        parameters = [*own_parameters, *shared]
        run.__name__ = command.__name__
        run.__doc__ = command.__doc__
        run.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
        run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        return run

    return decorate
