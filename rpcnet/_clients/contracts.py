"""Checks whether a server's version of a method is compatible with the caller's.

A *contract* describes the parameters and results of a service's methods. During a rolling upgrade, callers and servers
have different contracts. A server lists a hash of each method in its HELLO, the first message of a connection.
``Caller`` uses this file before it sends a call. Its ``target`` describes the method: ``target.name`` is the pair of
the service's name and the method's name. ``target.contract`` is None for a *call by name*, whose caller has no
contract. Such a call is sent unchecked, and only examined if the server rejects it; see :func:`explain_refusal`.

``Caller`` checks a call with a contract in these steps:

1. It compares the two hashes itself. If they are equal, the versions are compatible, and nothing here is needed.
2. :func:`method_entry` checks that the server has the method, in the same shape.
3. :func:`is_compatible` applies the stored *verdict* to the call. If the connection has no verdict for the method yet,
   :func:`compare_contracts` fetches the server's description and stores a verdict, and this step is repeated.

A verdict is a ``Limit(most_arguments, version, reason, status)``. It has the server's version of the service, and says
why and with which status the server rejects calls. Its ``most_arguments`` is one of these::

    ANY_NUMBER    the server accepts every call of the method
    a count       the server accepts the calls with at most that many arguments
    _NO_CALL      the server accepts no call of the method

The rules of this file:

* An incompatible call is rejected before anything is sent, and the error names the method and each difference. A
  caller that can choose another server does so; see :class:`Incompatible`.
* A server whose method has fewer parameters still accepts the calls that do not use the additional parameters.
* A compatible change that may alter what a value means is logged, once for each contract.
* The description comes from the server's built-in *reflection* service. If the server has none, the contract is assumed
  to match. The server still checks the values itself.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from rpcnet._core.balancing.versions import ANY_NUMBER, Limit, count_arguments
from rpcnet._core.builtin_contracts import Reflection
from rpcnet._core.calls.bodies import MethodEntry
from rpcnet._core.calls.framing import FrameKind
from rpcnet._core.schemas.compatibility import changes
from rpcnet._core.schemas.contracts import Contract, contract_of
from rpcnet._core.schemas.schema import read_description
from rpcnet._net.rpc.client_session import ClientSession
from rpcnet._services.keys import KeyRule
from rpcnet.errors import InvalidArgument, NoWorkers, Status, StatusError, Unavailable, Unimplemented
from rpcnet.services import definition_of

if TYPE_CHECKING:
    from .targets import Target

logger = logging.getLogger("rpcnet.client")

_MAX_DEPTH = 64
_MAX_VERDICTS = 4096
_NO_CALL = -1
"""The ``Limit.most_arguments`` of a server that accepts no call of the method."""


class _NoCompatibleVersion(NoWorkers, Unimplemented):
    """Every worker has an incompatible version of the method; also raised for a single server."""


class _WrongArgumentCount(NoWorkers, InvalidArgument):
    """Every worker has a version with another number of arguments; also raised for a single server."""


class Incompatible(StatusError):
    """The chosen server does not accept a call, because it has another version of the service.

    It is raised before anything is sent, and says nothing about the health of the server. Callers that cannot choose
    another server get ``answer`` instead.
    """

    is_local = True

    def __init__(self, session: ClientSession, answer: StatusError, limit: Limit) -> None:
        super().__init__(answer.message, never_ran=True)
        self.answer = answer
        """The error for callers without a choice."""
        self.limit = limit
        """What the server accepts."""
        hello = session.peer_hello
        self.boot_id = 0 if hello is None else hello.boot_id
        """Identifies the server's process, because a restarted server may have another version."""


class KeyAnnounced(Incompatible):
    """The server says that calls of this method are routed by a key in their arguments, which the caller did not know.

    All calls with one key belong to one node, so the node must be chosen again.
    """

    def __init__(self, session: ClientSession, rule: KeyRule) -> None:
        answer = Unavailable(f"the method has the key {str(rule)!r}; the call goes to its owner", never_ran=True)
        super().__init__(session, answer, Limit(ANY_NUMBER, None, ""))
        self.rule = rule


def no_compatible_workers(message: str, limits: Mapping[str, Limit]) -> NoWorkers:
    """Return the error of a call that no worker accepts, given the reason for each worker."""
    is_invalid = any(limit.status is Status.INVALID_ARGUMENT for limit in limits.values())
    return (_WrongArgumentCount if is_invalid else _NoCompatibleVersion)(message, never_ran=True)


def method_entry(session: ClientSession, target: Target) -> MethodEntry:
    """Return the server's description of a method.

    Raises:
        Incompatible: the server does not have the method, or has it in another shape.
    """
    try:
        method = session.method(target.name)
    except Unimplemented as error:
        version = _version(session, target)
        what = "the service" if version is None else f"the method {target.name[1]!r}"
        raise Incompatible(session, error, Limit(_NO_CALL, version, f"does not have {what}")) from None
    if method.shape is not target.shape:
        problem = f"is {method.shape.value} at {session.peer_name}, but {target.shape.value} here"
        answer = Unimplemented(f"{target.full_name} {problem}", never_ran=True)
        reason = f"{target.name[1]!r} is {method.shape.value} there, but {target.shape.value} here"
        raise Incompatible(session, answer, Limit(_NO_CALL, _version(session, target), reason))
    return method


def is_compatible(session: ClientSession, target: Target, method: MethodEntry, body: bytes) -> bool:
    """Return True if the stored verdict accepts a call, and False if there is no verdict yet.

    Raises:
        Incompatible: the verdict rejects the call. The message names the method and the differences.
    """
    limit = session.verdicts.get((method.number, target.schema))  # `target.schema` is the hash of the caller's version.
    if limit is None:
        return False
    if limit.most_arguments < 0:  # This is `_NO_CALL`.
        message = f"the contract of {target.full_name} does not match what {session.peer_name} serves: {limit.reason}"
        raise Incompatible(session, Unimplemented(message, never_ran=True), limit)
    if limit.most_arguments < ANY_NUMBER and count_arguments(body) > limit.most_arguments:
        message = f"{target.full_name}: takes {limit.most_arguments} arguments, got {count_arguments(body)}"
        raise Incompatible(session, InvalidArgument(message, never_ran=True), limit)
    return True


async def compare_contracts(session: ClientSession, target: Target, method: MethodEntry, timeout_ms: int) -> None:
    """Ask the server for its description of a method, and store whether it is compatible. A checkpoint."""
    if len(session.verdicts) >= _MAX_VERDICTS:
        session.verdicts.clear()
    session.verdicts[method.number, target.schema] = await _compare(session, target, timeout_ms)


async def explain_refusal(
    session: ClientSession, target: Target, body: bytes, error: StatusError, timeout_ms: int
) -> StatusError:
    """Return why a server rejected the arguments of a call without a contract. A checkpoint.

    Returns:
        :class:`Incompatible` if the server's version of the method has another number of arguments, since other servers
        may accept the call; otherwise the original error.
    """
    theirs = await _describe(session, target, timeout_ms)
    parameters = () if theirs is None else read_description(theirs).parameters
    required = sum(parameter.required for parameter in parameters)
    count = count_arguments(body)
    if theirs is None or required <= count <= len(parameters):
        return error
    reason = error.message.removeprefix(f"{target.full_name}: ")
    return Incompatible(session, error, Limit(_NO_CALL, _version(session, target), reason, Status.INVALID_ARGUMENT))


async def _compare(session: ClientSession, target: Target, timeout_ms: int) -> Limit:
    """Compare the server's description of a method with the caller's, and return which calls the server accepts."""
    version = _version(session, target)
    theirs = await _describe(session, target, timeout_ms)
    if theirs is None:
        return Limit(ANY_NUMBER, version, "")  # the server has no reflection
    ours = None if target.contract is None else target.contract.descriptions[target.name[1]]
    problems = [] if target.contract is None else _problems(session, target.contract, target.name[1], theirs)
    if problems:
        return Limit(_NO_CALL, version, "; ".join(problems))

    # The types are compatible, but the server may lack parameters that the caller's version has added.
    their_count = len(theirs.get("parameters", ()))
    if ours is not None and their_count >= len(ours.get("parameters", ())):
        return Limit(ANY_NUMBER, version, "")
    reason = f"{target.name[1]!r} takes {their_count} argument{'' if their_count == 1 else 's'}"
    return Limit(their_count, version, reason, Status.INVALID_ARGUMENT)


def _problems(session: ClientSession, contract: Contract, method: str, theirs: Mapping[str, Any]) -> list[str]:
    """Return the differences that prevent calls, and log the warnings that are new."""
    try:
        differences = changes(contract.descriptions[method], theirs)
    except ValueError as error:
        return [f"its description cannot be read: {error}"]
    for warning in differences.warnings:
        if warning not in contract.reported:
            contract.reported[warning] = None
            logger.warning("%s serves another version of %s", session.peer_name, warning)
    return differences.problems


async def _describe(session: ClientSession, target: Target, timeout_ms: int) -> dict[str, Any] | None:
    """Fetch the server's description of a method; None if the server does not provide one."""
    contract = contract_of(definition_of(Reflection))
    codec = contract.codecs(_MAX_DEPTH, session.message_limit)["describe"]
    try:
        describe = session.method(("rpcnet.Reflection", "describe"))
        body = codec.encode_arguments((target.full_name,), {})
        answer = await session.call(FrameKind.CALL, describe.number, body, timeout_ms, even_draining=True)
        theirs = codec.decode_result(answer)
    except Unavailable:
        raise  # The connection has failed, which says nothing about the contract.
    except Unimplemented:
        return None
    return theirs if isinstance(theirs, dict) else {}  # A malformed answer counts as a description that lacks all keys.


def _version(session: ClientSession, target: Target) -> int | None:
    """Return the version of the target's service on the server; None if the server does not list that service."""
    hello = session.peer_hello
    services = () if hello is None else hello.services
    return next((service.version for service in services if service.name == target.name[0]), None)
