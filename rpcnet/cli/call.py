"""``rpcnet call``: call any method, without its Python class.

The command asks a node for the description of the method (``_versions.py``), converts the arguments by that
description, and makes the call (``_method.py``). ``_transfers.py`` and ``_resuming.py`` handle files as streams.
Standard input provides a stream of requests unless ``--input`` names a file, so it cannot then provide ``--data`` too.

``@asking`` adds the options that say how to reach the cluster, and passes them to the command as a ``Question``. Its
``ask_members`` connects, and runs an async function with the ``Members``: the nodes that the command may ask.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import Annotated, Any, TypeAlias

import click

import rpcnet
from rpcnet._json.invalid import InvalidInput

from ._asking import Question, asking
from ._method import DescribedMethod, read_data
from ._options import pairs
from ._parameters import argument, option, path_type
from ._resuming import Resumption, can_resume, position_of
from ._transfers import PIPE, Transfer
from ._versions import Members, StubMaker

__all__ = ["call"]

_Data: TypeAlias = Annotated[
    str | None,
    option(
        "--data",
        metavar="JSON|@FILE|-",
        help="Arguments as an object by name, or as an array by position: JSON, a file with it, or standard input.",
    ),
]
_Input: TypeAlias = Annotated[
    Path | None,
    option(
        "--input",
        metavar="FILE",
        help="Send this file as the method's stream of bytes; - for standard input.",
        type=path_type(exists=True, dir_okay=False, allow_dash=True),
    ),
]
_Output: TypeAlias = Annotated[
    Path | None,
    option(
        "--output",
        metavar="FILE",
        help="Save a stream of bytes in this file; - for standard output.",
        type=path_type(dir_okay=False),
    ),
]

_Continue: TypeAlias = Annotated[
    bool,
    option(
        "--continue", "-c", help="Resume the interrupted transfer of the file of --input or --output.", is_flag=True
    ),
]


@asking
def call(
    question: Question,
    method: Annotated[str, argument(metavar="SERVICE.METHOD", help="What to call, as in 'Printing.submit'.")],
    words: Annotated[
        list[str] | None,
        argument(metavar="[KEY=VALUE]...", help="The arguments: JSON, or text.", nargs=-1),
    ] = None,
    *,
    data: _Data = None,
    source: _Input = None,
    target: _Output = None,
    resumes: _Continue = False,
    where: Annotated[
        str | None,
        option("--where", metavar="SELECTOR", help="Call one of the nodes whose tags match, as in 'zone=eu'."),
    ] = None,
    metadata: Annotated[
        list[str] | None,
        option("--metadata", metavar="KEY=VALUE", help="Metadata to send with the call; repeatable.", multiple=True),
    ] = None,
) -> None:
    """Call a method, and print its result as JSON.

    Without --node, the call is balanced and retried like that of a stub. Built-in methods and resumable transfers stay
    on one node. If nodes serve different versions of a method, a version that accepts the arguments is called.

    The node describes the parameters of the method, and each VALUE is converted accordingly: 'n=7' is a number or a
    string, whichever the method expects. Values are JSON; bytes are base64, dates, times, durations (PT1H30M) and
    decimals are strings. See 'rpcnet schema'.

    A stream of results is printed one per line, as they arrive. A stream of requests is read from standard input, one
    JSON value per line, until it ends. Streams of bytes can be files: see --input and --output. If a transfer is
    interrupted, repeat the command with --continue. The method needs an int parameter called start, offset or position.

    To resume --input, the service also needs a method partial_size, whose int result tells how much it has saved. A
    parameter sha256 receives the hash of the whole file, for the service to verify. With --output, if the service has a
    method sha256 that returns a str, the whole file is verified, and deleted if it is wrong. The two methods get those
    arguments of the call that have the names of their parameters. Without a hash, the command says what it cannot
    check.

    Ctrl-C cancels the call. The exit code is 0, or 64 + the number of the call's status: 69 for NOT_FOUND, 76 for
    UNIMPLEMENTED, 78 for UNAVAILABLE. It is 2 if the arguments are invalid.

    The secret is read from RPCNET_SECRET, or from the user's file.
    """

    async def ask(members: Members) -> None:
        call_metadata = pairs("--metadata", metadata)
        text = None if data is None else await read_data(data)
        files = Transfer(source, target, resumes=resumes)
        described, args, stub_of = await _find_version(members, method, call_metadata, words or (), text, files=files)
        if data == "-" and described.method.requests is not None and source in (None, PIPE):  # `PIPE` is "-" too.
            raise InvalidInput(f"{method}: standard input has its stream of requests; write --data @FILE")
        files.check(described.method)
        await _run(described, args, files, lambda name: DescribedMethod.of(stub_of, name, call_metadata))

    question.ask_members(ask, where=where)


async def _run(
    described: DescribedMethod, args: list[Any], files: Transfer, find: Callable[[str], Awaitable[DescribedMethod]]
) -> None:
    """Make the call, after finding the position for ``--continue``. ``find`` returns other methods of the same node."""
    if files.resumes:
        prepared = await Resumption(described, args, find).prepare(files)
        if prepared is None:
            click.echo(f"{files.target} is already complete", err=True)
            return
        args, files = prepared
    try:
        await described.run(args, files)
    except rpcnet.RpcNetError as error:
        # If a download was interrupted and can be resumed, tell the user how. `OutOfRange` means that the position
        # does not match the file, so --continue would fail in the same way.
        saved = 0 if files.target in (None, PIPE) else rpcnet.partial_size(files.target)
        if saved and can_resume(described.method) and not isinstance(error, rpcnet.OutOfRange):
            error.add_note(f"{saved} bytes were saved: repeat the command with --continue to get the rest")
        raise


async def _find_version(
    members: Members,
    method: str,
    metadata: Mapping[str, str],
    words: Sequence[str],
    data: str | None,
    *,
    files: Transfer,
) -> tuple[DescribedMethod, list[Any], StubMaker]:
    """Find the first version of the method that accepts the arguments. Nodes may serve different versions.

    This also decides whether the call is balanced, or stays on the node that has described the method. It stays:

    * If it is a resumable transfer without a *key*, which is a parameter whose value selects the node. A later
      ``--continue`` must reach the node that has the file, and only with a key would a balancing stub find that node.
    * If ``members.balanced`` returns None. It does so for a built-in method, and if the only eligible node is already
      connected, as with ``--node``.

    Returns:
        The method, its converted arguments, and a maker of stubs for the node that has described the method.

    Raises:
        InvalidInput: no version accepts the arguments; the message is about the first version.
    """
    problem: InvalidInput | None = None
    async with aclosing(members.each_version(method)) as versions:
        async for version in versions:
            try:
                # All members of a version describe the method in the same way, so the first member stands for them.
                stub_of = version.members[0].stub_of
                # A `DescribedMethod` is tied to a maker of stubs. Begin with the maker for that member alone.
                described = DescribedMethod.read(version.description, stub_of, method, metadata)
                is_resumable_transfer = (files.source or files.target) and can_resume(described.method)
                must_stay = described.method.key is None and is_resumable_transfer
                if not must_stay:
                    balanced = await members.balanced(method) or stub_of
                    described = DescribedMethod.read(version.description, balanced, method, metadata)
                # With --continue, the position to start from may be a required parameter, but is not known yet. So
                # pass 0, which `Resumption` replaces.
                position = [f"{position_of(described.method)}=0"] if files.resumes else []
                return described, described.arguments([*words, *position], data), stub_of
            except InvalidInput as invalid:
                problem = problem or invalid
    raise problem or InvalidInput(f"{method}: no node has described it")
