"""Warns if the results of a ``scatter`` come from different versions of the application's code.

If a user edits a service and forgets to update one node, the results of a batch silently differ. To reveal that, every
result carries a *digest*: a hash of the application's modules in the process that has computed it. :class:`CodeCheck`
collects these digests, asks the nodes by reflection which files they stand for, and compares the files. The digest of a
process is an ``int``. Each file has a digest too, which is a ``str``.

The rules of this file:

* A client fetches the files behind a digest only once.
* Different digests prove nothing, because one process may import more modules than another. Two processes only differ
  if both have the same file, with different content.
* The caller's own files take part if the caller has the implementation of the service, and not only its interface.
* Nothing is refused, because a rolling upgrade mixes versions on purpose. A ``scatter`` warns once: a moment after the
  first difference, so that the warning can name all nodes, or at its end.
* Results arrive in the thread of their client, while the ``scatter`` may end in another thread.
"""

from __future__ import annotations

import dis
import inspect
import itertools
import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import trio

from rpcnet._clients.targets import Target
from rpcnet._core.builtin_contracts import Reflection
from rpcnet._core.calls.framing import FrameKind
from rpcnet._core.schemas.contracts import contract_of
from rpcnet._net.pump import PortPump
from rpcnet._net.rpc.client_session import ClientSession
from rpcnet._net.rpc.pending_call import PendingCall
from rpcnet._services.code import MAX_FILES, Code, imported_class, imported_digest
from rpcnet._services.direct import written
from rpcnet._util.bounded_dict import BoundedDict
from rpcnet._util.concurrency.latch import Latch
from rpcnet.errors import StatusError
from rpcnet.services import definition_of

log = logging.getLogger("rpcnet.client")
_ANSWER_TIMEOUT = 1.0
"""Seconds for which the end of a ``scatter`` waits for the files of a digest."""
_WARN_AFTER = 1.0
"""Seconds between learning the files of a digest and the warning, in which further nodes may answer."""
_REPEAT_AFTER = 60.0
"""Seconds for which the same warning is not repeated. A server may run a ``scatter`` for each of its requests."""
_RETRY_INTERVAL = 0.01
_MAX_DIGESTS = 64
_MAX_NAMED = 5
_MAX_DEPTH = 8
"""How deeply the values in a node's description of its code may be nested."""
_MAX_NAME_CHARS = 200
_DESCRIBE = ("rpcnet.Reflection", "describe_code")
_CALLER = "this program"
"""How a warning names the caller among the nodes."""
_warned_at: BoundedDict[str, float] = BoundedDict(64)
"""When each warning was last logged, by its text."""
_warned_lock = threading.Lock()


class CodeCaller(Protocol):
    """What the check needs from a ``Caller``."""

    pump: PortPump

    def workers_of(self, target: Target) -> tuple[Any, ...]: ...
    def call_later(self, seconds: float, function: Callable[[], None]) -> None: ...


class CodeCheck:
    """The code behind the results of one ``scatter``.

    1. The ``scatter`` calls :meth:`watch` for each of its methods. From then on, the client's *pump*, which reads its
       connections, passes the digest of each result to ``_on_result``. That notes the node in ``_nodes``.
    2. If the files behind the digest are unknown, ``_ask`` fetches them. Meanwhile, the digest is in ``_asking``.
    3. ``_learn`` stores the files in ``_codes``, and calls :meth:`warn` a moment later, unless the check has stopped.
    4. At its end, the ``scatter`` calls :meth:`stop`. If it has not failed, it waits briefly until ``_asking`` is empty
       (:meth:`wait_for_answers` or :meth:`block_for_answers`). Then it calls :meth:`warn` itself.
    """

    def __init__(self) -> None:
        self._on_answered: Callable[[], object] | None = None
        """Wakes whoever waits for the nodes to list their files."""
        self._nodes: dict[tuple[str, str], dict[int, dict[str, None]]] = {}
        """By service and method, and then by digest: the names of the nodes that have returned such results."""
        self._codes: dict[int, Code] = {}
        """The services and the files behind each digest."""
        self._asking: set[int] = set()
        """The digests whose files are being fetched."""
        self._watchers: list[tuple[PortPump, Callable[[ClientSession, int], None]]] = []
        """The functions that this check has registered to see results, each with the pump that reads those results."""
        self._is_stopped = False
        self._warnings = itertools.count()
        """Limits the check to one warning, without a lock: ``next`` is atomic, so only one thread ever gets the 0."""

    @property
    def is_asking(self) -> bool:
        """Whether a node has yet to list its files."""
        return bool(self._asking)

    def watch(self, caller: CodeCaller, target: Target) -> None:
        """Begin to look at the results of a method that the ``scatter`` calls."""
        watcher = partial(self._on_result, caller, target)
        self._nodes.setdefault(target.name, {})  # The name of a target is the pair (service, method).
        caller.pump.code_watchers[watcher] = None
        self._watchers.append((caller.pump, watcher))
        if self._is_stopped:  # Another thread has ended the `scatter`, and its `stop` may have missed this watcher.
            self.stop()

    def stop(self) -> None:
        """Look at no further results."""
        self._is_stopped = True
        with suppress(IndexError):  # two threads may get here
            while self._watchers:
                pump, watcher = self._watchers.pop()  # it refers to this object, and to the metadata of a call
                del pump.code_watchers[watcher]

    def _on_result(self, caller: CodeCaller, target: Target, session: ClientSession, digest: int) -> None:
        """Note the digest of a result, and fetch its files if they are unknown.

        The pump calls this for the results of all methods, and not only of ``target``. ``_copies`` later ignores the
        digests of processes that do not have the service.
        """
        by_digest = self._nodes[target.name]
        node = session.peer_name or ""
        is_noted = node in by_digest.get(digest, ())
        if is_noted or not _may_serve(session, caller, target):
            return
        if digest not in by_digest and len(by_digest) >= _MAX_DIGESTS:
            return
        by_digest.setdefault(digest, {})[node] = None
        if digest in self._codes or digest in self._asking:
            return
        if (code := caller.pump.known_code.get(digest)) is not None:  # An earlier `scatter` has fetched the files.
            self._learn(caller, digest, code)
        elif _DESCRIBE in session.methods:  # A node without this method cannot be asked.
            self._asking.add(digest)
            caller.call_later(0, partial(self._ask, caller, session, digest))  # not while the session reads results

    def _ask(self, caller: CodeCaller, session: ClientSession, digest: int) -> None:
        """Ask a node for the files behind a digest, without a task. A failure is ignored."""
        codec = contract_of(definition_of(Reflection)).codecs(_MAX_DEPTH, session.message_limit)[_DESCRIBE[1]]
        body = codec.encode_arguments((f"{digest:08x}",), {})

        def on_end(call: PendingCall | None) -> None:
            """Handle the end of the question. ``call`` is None if the question could not be sent."""
            if call is not None and call.result is not None:
                with suppress(StatusError, KeyError):
                    code = caller.pump.known_code[digest] = _code_in(codec.decode_result(call.result))
                    self._learn(caller, digest, code)
            self._asking.discard(digest)
            if not self._asking and (on_answered := self._on_answered) is not None:
                on_answered()

        if not session.is_open:
            on_end(None)
        elif session.can_send(body):
            call = PendingCall()
            call.on_end = on_end
            # The last argument, 0, means that the call has no timeout.
            session.send_call(call, FrameKind.CALL, session.methods[_DESCRIBE].number, body, 0)
        else:  # the connection has as many calls as it allows
            caller.call_later(_RETRY_INTERVAL, partial(self._ask, caller, session, digest))

    def _learn(self, caller: CodeCaller, digest: int, code: Code) -> None:
        """Store the files behind a digest, and look for differences a moment later."""
        self._codes[digest] = code
        if not self._is_stopped:
            caller.call_later(_WARN_AFTER, self._warn_while_running)

    def _warn_while_running(self) -> None:
        if not self._is_stopped:
            self.warn()

    async def wait_for_answers(self) -> None:
        """Wait for a moment, until the nodes have listed their files."""
        answered = trio.Event()
        self._on_answered = partial(trio.lowlevel.current_trio_token().run_sync_soon, answered.set)
        try:
            with trio.move_on_after(_ANSWER_TIMEOUT):
                if self._asking:  # This is checked after `_on_answered` is set, so that no last answer is missed.
                    await answered.wait()
        finally:
            self._on_answered = None

    def block_for_answers(self) -> None:
        """Like :meth:`wait_for_answers`, but block the current thread."""
        if self._asking:
            answered = Latch()
            self._on_answered = answered.set
            if self._asking:  # the last answer may have come just now
                answered.wait(_ANSWER_TIMEOUT)

    def warn(self) -> None:
        """Log the known differences of the first service that has any.

        Nothing is logged if this check has found differences before, or if any check has logged the same text lately.
        """
        for service, copies in self._copies().items():
            differences = _differences(copies)
            if not differences:
                continue
            is_first_warning = next(self._warnings) == 0
            if is_first_warning:
                text = f"{service}: the results of a scatter come from different code. {differences}"
                if _claim_warning(text):
                    log.warning("%s. Copy the code to the nodes, and run 'rpcnet reload --wait' or restart them", text)

    def _copies(self) -> dict[str, list[tuple[list[str], Mapping[str, str]]]]:
        """Return the copies of each service's code.

        A copy is a pair: the names of the nodes that have it, and the digest of each of its files.
        """
        copies: dict[str, list[tuple[list[str], Mapping[str, str]]]] = {}
        for (service, method), by_digest in list(self._nodes.items()):
            for digest, nodes in list(by_digest.items()):
                if (code := self._codes.get(digest)) is not None and service in code.services:
                    copies.setdefault(service, []).append((list(nodes), code.files))
                    # If this program has the implementation too, its own versions of the same files are a copy.
                    # `code.services` says where each class is defined, as in "shop/prices.py:Prices".
                    if _implements(imported_class(code.services[service]), method):
                        own_files = {file: mine for file in code.files if (mine := imported_digest(file))}
                        copies[service].append(([_CALLER], own_files))
        return copies


def _claim_warning(text: str) -> bool:
    """Return whether to log a warning, which is so unless a thread has logged the same text lately."""
    with _warned_lock:
        now = time.time()
        if 0 <= now - _warned_at.get(text, -math.inf) < _REPEAT_AFTER:
            return False
        _warned_at.renew(text, now)
        return True


def _may_serve(session: ClientSession, caller: CodeCaller, target: Target) -> bool:
    """Return whether a connection leads to a worker that the ``scatter`` may use.

    Meanwhile, the client may get results from other nodes too, such as a canary that has newer code on purpose.
    """
    if target.node is not None:
        node_id = session.peer_hello and session.peer_hello.node_id
        return target.node in (session.peer_name, node_id)
    # Without a selector, the `scatter` may use any node that has the service.
    if not target.where.terms:
        return True
    return any(node.name == session.peer_name for node in caller.workers_of(target))


def _code_in(described: Any) -> Code:
    """Convert a node's response to ``describe_code``, with limits on its size."""
    files = itertools.islice(described["files"].items(), MAX_FILES)
    return Code(described["services"], {name[:_MAX_NAME_CHARS]: digest for name, digest in files})


def _implements(cls: type | None, method: str) -> bool:
    """Return whether a class has a method whose body is more than ``...`` or ``raise NotImplementedError``."""
    function = inspect.getattr_static(cls, method, None)
    if not inspect.isfunction(function):
        return False
    # Unwrap rpcnet's own decorator (`written`) and any others, and then look at the bytecode of the body.
    code = getattr(inspect.unwrap(written(function)), "__code__", function.__code__)
    if code.co_names == ("NotImplementedError",):
        return False
    # A body of only `...` loads nothing but None.
    loads = (op for op in dis.get_instructions(code) if op.opname.startswith(("LOAD", "BUILD")))
    return any(op.argval is not None for op in loads)


def _differences(copies: list[tuple[list[str], Mapping[str, str]]]) -> str:
    """Describe the files of which there are several versions; return an empty string if there are none.

    For example: "Of app.py and util.py, there is one version in this program and a; another in b".
    """
    if len(copies) < 2:
        return ""
    versions: dict[str, dict[str, set[str]]] = {}  # by file, and then by digest: who has that version
    for holders, files in copies:
        for file, digest in files.items():
            versions.setdefault(file, {}).setdefault(digest, set()).update(holders)

    # Files whose versions are split among the nodes in the same way share a sentence.
    by_split: dict[str, list[str]] = {}
    for file in sorted(file for file, by_digest in versions.items() if len(by_digest) > 1):
        first, *others = sorted(map(_listed, versions[file].values()))
        split = f"one version in {first}"
        for names in sorted(set(others))[:_MAX_NAMED]:
            split += f"; another in {names}"
        by_split.setdefault(split, []).append(file)
    sentences = (f"Of {_listed(files)}, there is {split}" for split, files in by_split.items())
    return ". ".join(itertools.islice(sentences, _MAX_NAMED))


def _listed(names: Iterable[str]) -> str:
    """Return a list in words, such as "a, b and 3 more". The caller comes first."""
    ordered = sorted(names, key=lambda name: (name != _CALLER, name))
    shown = ordered[:_MAX_NAMED]
    if len(ordered) > _MAX_NAMED:
        shown.append(f"{len(ordered) - _MAX_NAMED} more")
    *first, last = shown
    return f"{', '.join(first)} and {last}" if first else last
