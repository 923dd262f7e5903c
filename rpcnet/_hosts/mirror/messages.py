"""The protocol of ``mirror=`` between the script and the agent on a host. Both have the same version of rpcnet.

The *script* is the user's program, and a *host* runs its tasks on copies of its files. The host's *agent* begins with a
:class:`Greeting`, and then answers one request at a time. The response is an :class:`Answer`, unless it is named here:

* To send files: :class:`Remove`, :class:`Store` and :class:`Append`.
* To bring files back: :class:`Look` (for a :class:`Report`), :class:`Hash` (for :class:`Hashes`), :class:`Fetch`,
  :class:`Settle`, and later :class:`Commit`.
* To hold back temporary files: :class:`ListUsed` (for :class:`Used`) and :class:`ListBirths` (for :class:`Births`).
  If a task writes ``tmp.dat`` directly on the script's disk, the file looks like a new input. But it must not be sent
  to another host, whose tasks may have a ``tmp.dat`` of their own. So the script asks the receiving host which of the
  new names its tasks use, and then asks the hosts that share its disk which names their running tasks have created.

A message travels as JSON, and is checked against its annotations. rpcnet's own codec is not used, because importing it
would delay the start of each host.

A *name* is the path of a file on the script's machine. A host keeps its copies in a *tree*, below a *prefix*, unless it
shares the script's disk and works *in place*. A *stamp* summarizes a file's ``stat``, a *digest* is a hash of its
content, and its *base* is the last version that both sides have exchanged. Hosts run tasks in groups called *chunks*.
An ``Origin`` says how likely a version is to be incomplete, for example because a task has failed.
"""

from __future__ import annotations

import functools
import operator
import typing
from collections.abc import Callable, Mapping, Sequence
from types import UnionType
from typing import Any, NamedTuple, TypeAlias, TypeVar

from .decisions import Base, Origin
from .failures import Failure
from .link import Link
from .stamps import Stamp

_M = TypeVar("_M")


class Greeting(NamedTuple):
    """The tree of a host. All fields are empty if the host works in place."""

    identity: str = ""
    """A random text that tells this tree from all others."""
    prefix: str = ""
    """The directory of the tree. A name with this prefix is the path of the host's copy."""
    bases: Mapping[str, Base] = {}
    """The bases that the host still has from earlier runs, by name."""


class Look(NamedTuple):
    """Asks for a :class:`Report`."""

    is_early: bool
    """Whether tasks may be running, so that the files which they are still writing are left out."""
    follows_crash: bool = False
    """Whether a worker process has died before it could mark the end of its chunk.

    The agent then sets that mark itself, because the finished tasks of the chunk need their files.
    """


class Version(NamedTuple):
    """A file, a directory or a link of a host that differs from its base."""

    digest: str
    stamp: Stamp
    origin: Origin
    is_written: bool
    """Whether the modification time has changed."""
    mode: int
    has_new_mode: bool
    """Whether a task has chosen the mode."""


class Activity(NamedTuple):
    """What the tasks of a host have done since its last report."""

    running: Sequence[str] = ()
    """The chunks that have not ended before the host looked at its files."""
    doubt: Origin = Origin.FINISHED
    """The worst failure of a task; ``FINISHED`` if none has failed. No change in the report gets a better origin."""
    repeated: Sequence[str] = ()
    """The files that failed tasks have begun to write, if those tasks run again. They get the origin ``REPEATED``."""


class Report(NamedTuple):
    """The changes of a host. The host reports each change again until the script settles it."""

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
    """The names in ``deleted`` that one task has both created and deleted. The script usually keeps no copy of them."""
    is_partial: bool = False
    """Whether some changes wait for a later report, because running tasks have just made them or still write them."""


class ListUsed(NamedTuple):
    """Asks a host with a tree which of some names are :class:`Used`."""

    names: Sequence[str]


class Used(NamedTuple):
    """Names that the tasks of a host have created, and that have not come back, as with temporary files."""

    present: Sequence[str] = ()
    """The names that exist on the host now."""
    deleted: Sequence[str] = ()
    """The names that tasks have deleted again, including the names below a directory that tasks have deleted."""


class ListBirths(NamedTuple):
    """Asks a host that works in place for its :class:`Births`."""

    contested: Used
    """New names that the tasks of the receiving host use too. They are held back even for a new batch."""
    is_for_new_batch: bool
    """Whether the files are sent for a new ``map`` or ``submit``, whose tasks may need the files of earlier tasks."""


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
    """Says that the script has taken reported changes, so that the host may replace them."""

    stamps: Mapping[str, Stamp | None]
    """The script's stamp of each name; None for a file that the host has deleted."""


class Commit(NamedTuple):
    """Says that the script has flushed the settled files to its disk, so they would survive a power cut there."""

    is_last: bool
    """Whether no further commit follows in this run. What the host writes later is then not blamed on failed tasks."""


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
    """Says that a file has grown beyond its base. The blocks of its end follow, and then an empty one."""

    name: str
    stamp: Stamp
    mode: int
    digest: str
    """The digest of the whole file."""
    end_digest: str
    """The digest of the new end alone."""


class Answer(NamedTuple):
    """The response to any request that has no response type of its own."""

    failed: Mapping[str, Failure] = {}


Request: TypeAlias = Look | ListUsed | ListBirths | Hash | Fetch | Settle | Commit | Remove | Store | Append
_REQUESTS = {kind.__name__: kind for kind in typing.get_args(Request)}


def write_request(link: Link, request: Request) -> None:
    """Send a request to an agent."""
    link.write_value((type(request).__name__, request))


def read_request(link: Link) -> Request:
    """Wait for the next request of the script."""
    name, fields = link.read_value()
    request: Request = _decoder(_REQUESTS[name])(fields)
    return request


def read_message(link: Link, kind: type[_M]) -> _M:
    """Wait for a message of an agent. Raise ``ValueError`` if it has another form."""
    try:
        message: _M = _decoder(typing.cast("Any", kind))(link.read_value())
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
