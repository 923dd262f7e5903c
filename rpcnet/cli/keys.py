"""``rpcnet keys``: rotate the keys that encrypt gossip, on all running nodes.

A node has a *ring* of keys. It encrypts with one of them, and accepts all of them. So a rotation without lost messages
has three steps, each a subcommand: ``install`` a new key everywhere, ``use`` it, and ``remove`` the old key. The node
that the command asks carries out each step on the whole cluster.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Annotated

import rpcnet

from ._asking import Question, StubMaker, asking
from ._lines import data_of, print_json
from ._outcomes import one_line
from ._parameters import CommandGroup, argument, option, subcommand
from ._tables import print_table, table, text_of

__all__ = ["keys"]

keys: CommandGroup = CommandGroup(
    "keys",
    no_args_is_help=True,
    help="Rotate the gossip key on all nodes: 'install' a new one, 'use' it, 'remove' the old one.",
)

KeyArgument = Annotated[int, argument(metavar="KEY", help="Its number in 'rpcnet keys list'.", type=int)]
ForceOption = Annotated[
    bool,
    option("--force", help="Continue even if live nodes are not ready; they miss gossip for a while.", is_flag=True),
]


@subcommand(keys, "list")
@asking
def list_keys(question: Question) -> None:
    """Show the keys, and how many nodes have and use each."""
    _report(question, lambda admin: admin.keys())


@subcommand(keys, "install")
@asking
def install_key(question: Question) -> None:
    """Create a new key and distribute it to all nodes. A node creates it, and it never leaves the nodes."""
    _report(question, lambda admin: admin.install_key())


@subcommand(keys, "use")
@asking
def use_key(question: Question, key_id: KeyArgument, *, force: ForceOption = False) -> None:
    """Make all nodes encrypt with a key that all of them have."""
    _report(question, lambda admin: admin.use_key(key_id, force))


@subcommand(keys, "remove")
@asking
def remove_key(question: Question, key_id: KeyArgument, *, force: ForceOption = False) -> None:
    """Make all nodes reject messages that are encrypted with a key."""
    _report(question, lambda admin: admin.remove_key(key_id, force))


def _report(question: Question, step: Callable[[rpcnet.Admin], Awaitable[rpcnet.KeyRings]]) -> None:
    """Run a step, print the keys of the nodes, and fail unless all live nodes have the same keys."""

    async def ask(stub_of: StubMaker) -> None:
        rings = await step(stub_of(rpcnet.Admin))
        # A `KeyReport` adds up the rings: for each key, how many nodes have it and how many use it.
        report = rpcnet.KeyReport(
            {name: rpcnet.NodeKeys(tuple(ring.keys), ring.changes) for name, ring in rings.nodes.items()}
        )
        if question.as_json:
            await print_json(data_of(rings))
        else:
            shown = table("key", "fingerprint", "nodes", "in use", right=("key", "nodes", "in use"))
            for key in report.keys:
                shown.add_row(*map(text_of, (key.key_id, key.fingerprint, key.have, key.use)))
            await print_table(shown)
        if rings.errors or not report.is_complete:
            problems = [f"{one_line(name)}: {error}" for name, error in rings.errors.items()]
            raise rpcnet.RpcNetError("; ".join(["not all nodes have the same keys", *problems]))

    question.ask(ask)
