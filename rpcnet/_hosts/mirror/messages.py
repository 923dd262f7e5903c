"""The protocol of ``mirror=`` between the script and the agent on a host. Both have the same version of rpcnet.

The *script* is the user's program. A *host* is a machine that runs the script's tasks on copies of the script's files.
The *agent* is the host's end of this protocol: it sends a :class:`Greeting`, and then answers one request at a time.
For example, a task reads ``in.csv`` and writes ``out.csv``::

    the script's request                                    the agent's response
    Store    here is in.csv                                 Answer
             (the task runs)
    Look     what has changed?                              Report: out.csv is new
    Fetch    send out.csv                                   the content, and an Answer
    Settle   the script has out.csv                         Answer
    Commit   the script has flushed out.csv to its disk     Answer

A message identifies a file by its *name*, which is its path on the script's machine. It describes the file with a
*stamp*, a summary of ``stat``, and with a *digest*, a hash of the content. Both sides remember the last version of each
file that they have exchanged. That version is the file's *base*, and a *change* is a difference from the base.

A worker process of a host runs tasks in groups called *chunks*. A task that fails may leave a file half written, so
each change has an *origin*: a rank of how much the change is in doubt. The lowest origin, ``FINISHED``, means that
nothing has failed. ``Origin`` in ``decisions.py`` lists the higher origins, each with its cause.

A host that shares the script's disk needs no copies, and works *in place*. Of the requests, only :class:`Look` and
:class:`ListBirths` concern such a host.

A message travels as JSON. The receiver converts each field to its annotated type, as in ``int(value)``, and validates
nothing beyond that. rpcnet's own codec is not used, because importing it would delay the start of each host.
"""

from __future__ import annotations

import functools
import operator
import typing
from collections.abc import Callable, Mapping, Sequence
from types import UnionType
from typing import Any, NamedTuple, TypeAlias

from .decisions import Base, Origin
from .failures import Failure
from .link import Link
from .stamps import Stamp


class Greeting(NamedTuple):
    """Describes the host's *tree*, the directory with its copies. All fields are empty if the host works in place."""

    identity: str = ""
    """A random text that tells this tree from all others."""
    prefix: str = ""
    """The path of the tree. The host's copy of the script's ``/a/b`` is at ``prefix + "/a/b"``."""
    bases: Mapping[str, Base] = {}
    """The bases that the host still has from earlier runs, by name."""


class Look(NamedTuple):
    """Asks for a :class:`Report`."""

    is_early: bool
    """Whether tasks may be running. The report then holds back the files that those tasks may still be working on:

    * the files that are open for writing, unless a finished chunk has closed them before, or has left them open;
    * the files that were created after the latest chunk ended. Each worker process announces the end of its chunks.
    """
    follows_crash: bool = False
    """Whether a worker process has died in the middle of a chunk, and so could not announce the end of that chunk.

    The agent then announces the end itself, so that the report includes the files that the chunk has created. The
    script needs those files for the results of the tasks that had finished before the crash.
    """


class Version(NamedTuple):
    """A file, a directory or a link of a host that differs from its base."""

    digest: str
    stamp: Stamp
    origin: Origin
    """How much this version is in doubt. Of two competing versions, the script prefers the lower origin."""
    is_written: bool
    """Whether the modification time differs from that of the base. A new file counts as written."""
    mode: int
    has_new_mode: bool
    """Whether a task has chosen the mode."""


class Activity(NamedTuple):
    """What the tasks of a host have done since its last report."""

    running: Sequence[str] = ()
    """Labels for the chunks that were still running when the host looked at its files, and so may yet fail."""
    doubt: Origin = Origin.FINISHED
    """The worst failure of a task, as an origin; ``FINISHED`` if no task has failed.

    Nobody knows which task has made which change, so each change in the report has this origin or a higher one.
    """
    repeated: Sequence[str] = ()
    """The files that a failed task has begun or removed, if that task runs again. They get the origin ``REPEATED``."""


class Report(NamedTuple):
    """The changes of a host. The host reports each change again until the script sends :class:`Settle`."""

    activity: Activity
    versions: Mapping[str, Version] = {}
    """What is new or changed, by name."""
    deleted: Mapping[str, Origin] = {}
    """The names that have a base and no longer exist, each with the origin of that deletion."""
    failed: Mapping[str, Failure] = {}
    """The names that could not be examined or can never be sent, each with the reason."""
    open_files: Sequence[str] = ()
    """The changed files that are held back, because a process has them open for writing."""
    scratch: Sequence[str] = ()
    """The temporary files among ``deleted``: the names that one task has both created and deleted.

    The script has such a file if it came back with the result of another task. The script normally keeps a backup of a
    file that a host has deleted, but usually needs no backup of these files.
    """
    is_partial: bool = False
    """Whether some changes wait for a later report, because running tasks have just made them or still write them."""
    awaited: Sequence[str] = ()
    """The changed files without which no result is delivered, even if later tasks keep changing them.

    These are the files that finished chunks have left open, and the databases that such chunks have written.
    """
    renamed: Sequence[str] = ()
    """The new directories among ``versions`` that have got their names through a rename; see ``renamed.py``."""


class ListUsed(NamedTuple):
    """Asks a host which of some new names its own tasks have :class:`Used`, before the script sends it those files.

    This request and :class:`ListBirths` keep the temporary files of two hosts from colliding. Suppose that host A works
    in place, and a task there creates ``tmp.dat``. To the script, that file looks like a new input, which host B needs.
    But a task on B may have a ``tmp.dat`` of its own. So the script asks two questions:

    1. It asks B, with this request, whether the tasks of B use the name ``tmp.dat``.
    2. It passes the response to A in :class:`ListBirths`, and A names the files that must not go to B yet.
    """

    names: Sequence[str]


class Used(NamedTuple):
    """Names that the tasks of a host have created, and that the script has not fetched, such as temporary files."""

    present: Sequence[str] = ()
    """The names that exist on the host now."""
    deleted: Sequence[str] = ()
    """The names that tasks have deleted again, including the names below a directory that tasks have deleted."""


class ListBirths(NamedTuple):
    """Asks a host that works in place for its :class:`Births`. :class:`ListUsed` has an example."""

    contested: Used
    """The response to :class:`ListUsed` from the host that would receive the files."""
    is_for_new_batch: bool
    """Whether the files are sent for a new ``map`` or ``submit``.

    The new tasks may need a file that a running task has created, such as a checkpoint. So the host then only names the
    files that are ``contested``, and lets the other files go.

    A host with a single worker names the other files too. Its tasks run one at a time, so they often share a fixed
    temporary name, and that name is not ``contested`` until a task on the receiving host has used it.
    """


class Births(NamedTuple):
    """The files that running tasks have just created. They may be temporary, so they do not go to other hosts yet."""

    names: Sequence[str]


class Hash(NamedTuple):
    """Asks for the :class:`Hashes` of reported files. For a new file, a report only has the placeholder ``UNREAD``."""

    names: Sequence[str]


class Hashes(NamedTuple):
    """The digests of the files that are still as they were reported."""

    digests: Mapping[str, str]


class Fetch(NamedTuple):
    """Asks for reported files. The host sends their contents first, and then the :class:`Answer`."""

    names: Sequence[str]


class Settle(NamedTuple):
    """Says that the script has taken reported changes, which makes those versions the new bases.

    Until then, the host may have the only copy of a changed file. So it keeps reporting the change, and refuses a
    :class:`Store` or a :class:`Remove` for that name.
    """

    stamps: Mapping[str, Stamp | None]
    """The script's stamp of each name; None for a file that the host has deleted."""


class Commit(NamedTuple):
    """Says that the script has flushed the settled files to its disk, so they would survive a power cut there."""


class Remove(NamedTuple):
    """Names what the script no longer has, children first."""

    names: Sequence[str]
    is_early: bool
    """Whether tasks may be running."""


class Entry(NamedTuple):
    """A file, a directory or a link of the script."""

    name: str
    stamp: Stamp
    mode: int | None
    """None if the content of a file follows this request; the file's mode then comes with the content.

    Otherwise no content follows. The entry is a directory or a link, or a file whose content equals its base.
    """


class Store(NamedTuple):
    """Names what the host must get, parents first. The files follow."""

    entries: Sequence[Entry]
    is_early: bool
    """Whether tasks may be running."""


class Append(NamedTuple):
    """Says that a file has grown beyond its base. The appended bytes follow in blocks, and then an empty block."""

    name: str
    stamp: Stamp
    mode: int
    digest: str
    """The digest of the whole file."""
    end_digest: str
    """The digest of the appended bytes alone."""


class Outdated(NamedTuple):
    """Names all files whose latest version could not be sent. A task that opens one of them gets an error."""

    errors: Mapping[str, str]
    """The text of the error, by name."""


class Answer(NamedTuple):
    """The response to any request that has no response type of its own."""

    failed: Mapping[str, Failure] = {}


Request: TypeAlias = Look | ListUsed | ListBirths | Hash | Fetch | Settle | Commit | Remove | Store | Append | Outdated
_REQUESTS = {kind.__name__: kind for kind in typing.get_args(Request)}


def write_request(link: Link, request: Request) -> None:
    """Send a request to an agent."""
    link.write_value((type(request).__name__, request))


def read_request(link: Link) -> Request:
    """Wait for the next request of the script."""
    name, fields = link.read_value()
    request: Request = _decoder(_REQUESTS[name])(fields)
    return request


def read_message[M](link: Link, kind: type[M]) -> M:
    """Wait for a message of an agent. Raise ``ValueError`` if it cannot be converted to the given kind."""
    try:
        message: M = _decoder(typing.cast("Any", kind))(link.read_value())
    except (TypeError, ValueError, AttributeError) as error:
        raise ValueError(f"a host has sent an invalid {kind.__name__}: {error}") from None
    return message


@functools.cache
def _decoder(annotation: Any) -> Callable[[Any], Any]:
    """Return the function that makes a value of a type from its JSON."""
    container = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if container is Mapping:
        decode = _decoder(arguments[1])
        return lambda items: dict(zip(items, map(decode, items.values()), strict=True))
    if container is Sequence:
        decode = _decoder(arguments[0])
        return lambda items: list(map(decode, items))
    if container is UnionType:  # The only unions in these messages have the form `X | None`.
        decode = _decoder(arguments[0])
        return lambda value: None if value is None else decode(value)
    if issubclass(annotation, tuple):  # A named tuple arrives as a list, with one value for each field.
        fields = list(map(_decoder, typing.get_type_hints(annotation).values()))
        return lambda values: annotation._make(map(operator.call, fields, values))
    return typing.cast("Callable[[Any], Any]", annotation)  # a number, a text or an enum converts its own values
