"""``rpcnet schema``: show which services nodes serve, in which versions.

``_versions.py`` fetches the descriptions of the services. If nodes describe the same service differently, as during a
rolling upgrade, each distinct description is a *version*, and the command also shows how the versions are incompatible.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping
from typing import Annotated, Any

import rpcnet
from rpcnet._core.schemas.cddl import to_cddl
from rpcnet._core.schemas.compatibility import changes
from rpcnet._json.descriptions import Unreadable, read_service, service_text
from rpcnet._net.addresses import is_relay

from ._asking import Question, asking
from ._lines import print_json, print_text
from ._outcomes import one_line
from ._parameters import argument, option
from ._versions import Members, Version, described

__all__ = ["schema"]


@asking
def schema(
    question: Question,
    name: Annotated[
        str | None,
        argument(metavar="[SERVICE[.METHOD]]", help="What to show. Without it: everything but the built-in services."),
    ] = None,
    *,
    where: Annotated[
        str | None,
        option("--where", metavar="SELECTOR", help="Ask only nodes whose tags match, as in 'zone=eu'."),
    ] = None,
    as_cddl: Annotated[
        bool, option("--cddl", help="Print the transmitted data as CDDL (RFC 8610).", is_flag=True)
    ] = False,
) -> None:
    """Show the services of a cluster, with their methods and the classes that they use.

    If nodes serve different versions of a service, each version is shown with its nodes, followed by the changes that
    prevent calls or may change what a value means. With --node, only that node is asked. With --json, each version is
    one line. Built-in services are shown by name: 'rpcnet schema rpcnet.Health'.
    The exit codes are those of 'rpcnet call'.
    """

    async def ask(members: Members) -> None:
        if as_cddl and question.as_json:
            raise rpcnet.ConfigError("--cddl, --json: name one of the two")
        versions = await members.versions(name)
        for number, version in enumerate(versions):
            # If the user has named one node, it is obvious which node has the version.
            nodes = version.nodes if question.node is None or is_relay(question.node) else []
            if question.as_json:
                await print_json({**version.description, "nodes": nodes} if nodes else version.description)
            else:
                text = await _text(version, nodes, as_cddl=as_cddl)
                await print_text(f"\n{text}" if number else text)
        if not question.as_json and not as_cddl:
            # Compatibility depends on the direction, so compare each pair of versions of a service in both roles.
            for client, server in itertools.permutations(versions, 2):
                if client.name == server.name and (lines := list(_changes(client, server))):
                    sides = f"the version on {_names(client.nodes)} calls that on {_names(server.nodes)}"
                    await print_text("\n".join([f"\nif a client with {sides}:", *lines]))

    question.ask_members(ask, where=where)


def _changes(client: Version, server: Version) -> Iterator[str]:
    """Yield a line for each change that matters to a client with one version, if it calls a server with another."""
    server_methods = _methods(server)
    for name, client_method in _methods(client).items():
        if name in server_methods:
            try:
                differences = changes(client_method, server_methods[name])
            except ValueError as error:
                raise Unreadable(str(error)) from None
            yield from (f"  incompatible: {problem}" for problem in differences.problems)
            yield from (f"  warning: {warning}" for warning in differences.warnings)


def _methods(version: Version) -> Mapping[str, Any]:
    """Return the descriptions of the methods by name, whether the version is of a service or of a single method."""
    methods: Mapping[str, Any] = version.description.get("methods", {version.name: version.description})
    return methods


async def _text(version: Version, nodes: list[str], *, as_cddl: bool) -> str:
    """Return the text for a version. A single method is shown as a service that has only this method."""
    name = version.name
    description = version.description
    if "methods" not in description:  # This describes one method. Fetch its service, and drop the other methods.
        name, _, method = name.rpartition(".")
        description = await described(version.members[0].stub_of, name)
        description = {**description, "methods": {method: description["methods"].get(method)}}
    service = read_service(description)
    if not as_cddl:
        return service_text(service, [one_line(node) for node in nodes])
    try:
        text = to_cddl(description).rstrip()
        return f"{text}\n; on {_names(nodes)}" if nodes else text
    except ValueError as error:
        raise Unreadable(str(error)) from None


def _names(nodes: Iterable[str]) -> str:
    return one_line(", ".join(nodes))
