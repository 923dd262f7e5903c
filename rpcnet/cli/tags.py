"""``rpcnet tags set`` and ``rpcnet tags remove``: change the tags of a running node."""

from __future__ import annotations

from typing import Annotated

import rpcnet

from ._asking import Question, StubMaker, asking
from ._options import pairs, split_tags
from ._outcomes import one_line
from ._parameters import CommandGroup, argument, subcommand
from ._tables import listed

__all__ = ["tags"]

tags: CommandGroup = CommandGroup("tags", no_args_is_help=True, help="Change the tags of a node while it runs.")


@subcommand(tags, "set")
@asking
def set_tags(
    question: Question,
    words: Annotated[list[str], argument(metavar="KEY=VALUE...", help="The tags.", nargs=-1)],
) -> None:
    """Set tags of a node, the local one or that of --node, and keep the others. Print the resulting tags."""
    _change(question, pairs("tag", [tag for word in words for tag in split_tags(word)]), [])


@subcommand(tags, "remove")
@asking
def remove_tags(
    question: Question,
    names: Annotated[list[str], argument(metavar="KEY...", help="Their names.", nargs=-1)],
) -> None:
    """Remove tags of a node, the local one or that of --node. Print the remaining tags."""
    _change(question, {}, names)


def _change(question: Question, changed: dict[str, str], removed: list[str]) -> None:
    """Set and remove tags of the selected node, and print the tags that it has afterwards."""

    async def ask(stub_of: StubMaker) -> None:
        new_tags = await stub_of(rpcnet.Admin).change_tags(changed, removed)
        await question.show(new_tags, one_line(listed(new_tags)) or "no tags")

    question.ask(ask, changes_it=True)
