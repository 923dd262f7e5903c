"""The second half of ``check_service``: runs the user's example calls, and compares their outcomes.

Each example is called in two ways: *directly* on a service object, and *remotely* through a stub, between two nodes of
a simulated cluster. Users often test a service by direct calls alone, so both ways must have the same outcome.

The rules of this file:

* The server and the direct calls have a service object each. Both objects are created in the same way and get the same
  calls in the same order, so that they stay in the same state.
* Every call gets copies of the arguments, so that a change to an argument is detected and does not affect other calls.
* After all comparisons, each example is called again and cancelled midway. The server must then end the handler.

The functions named ``_..._difference`` return a description of the difference, or an empty string if there is none.
``require(condition, where, what, rule)`` raises an AssertionError if the condition is false, and ``broken`` creates
such an error. Its message names the call that was checked, what was observed, and the rule that is broken.
"""

from __future__ import annotations

import copy
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any

import attrs
import trio

from rpcnet._core.builtin_contracts import Reflection
from rpcnet._core.codec.method_codec import MethodCodec
from rpcnet._core.schemas.contracts import contract_of
from rpcnet._core.schemas.schema import describe_service
from rpcnet._services.binding import by_position
from rpcnet._services.loaded import HAS_STORED
from rpcnet._services.plain_lifetime import lifetime_of
from rpcnet.errors import ApplicationError, ConfigError, Internal, StatusError
from rpcnet.services import Kind, MethodDefinition, ServiceDefinition, definition_of
from rpcnet.testing._cluster import SimulatedCluster, SimulatedNode
from rpcnet.testing._run import run

from .call_examples import CallExample
from .common import broken, require, shown
from .contract import codecs_of
from .values import difference

_WITHIN = 60.0
"""Virtual seconds that an example call may take."""
_ENDS_WITHIN = 5.0
"""Virtual seconds within which a cancelled call must have ended on the server."""
_MOMENTS = (0.0, 0.0015, 0.05)
"""Virtual seconds after which a call is cancelled: before it is sent, while it is being served, and while it waits."""
_POLL = 0.1
"""Virtual seconds between two looks at whether the server has ended a cancelled call."""
_SAME = "a call over the network has the same outcome as a direct call on the service object"
"""The main rule, as error messages state it."""


@attrs.frozen(eq=False)
class Calls:
    """The arguments of ``check_service`` that determine which calls are made, and how."""

    service: type
    definition: ServiceDefinition
    make: Callable[[], object]
    """Creates a service object."""
    examples: Mapping[str, Sequence[CallExample]]
    tags: Mapping[str, str]
    """The tags of the calling node."""
    compares_direct: bool
    """Whether to call a service object directly, too."""
    repeats_idempotent: bool
    """Whether to call idempotent methods twice."""


@attrs.define(eq=False)
class _Outcome:
    """How one call has ended."""

    results: list[Any] = attrs.field(factory=list)
    """The returned value as a list of one, or the streamed values."""
    error: Exception | None = None
    is_late: bool = False
    """Whether the call did not end in time."""
    arguments: tuple[Any, ...] = ()
    """The arguments passed, in their state after the call."""

    def __str__(self) -> str:
        """Return what the call did, for an error message: for example, "returned 3" or "raised KeyError"."""
        if self.is_late:
            return f"did not end within {_WITHIN:g} virtual seconds"
        return self.phrase("returned", "raised")

    def phrase(self, returns: str, raises: str) -> str:
        """Describe the results and the error, with the given forms of the verbs "return" and "raise"."""
        result = self.results[0] if len(self.results) == 1 else self.results
        if self.error is None:
            return f"{returns} {shown(result)}"
        if not self.results:
            return f"{raises} {shown(self.error)}"
        return f"{returns} {shown(result)} and then {raises} {shown(self.error)}"


def run_calls(calls: Calls, seed: int) -> None:
    """Run all examples. Synchronous: starts a simulation.

    Raises:
        AssertionError: a rule is broken.
        ConfigError: no service object can be created.
    """
    described = describe_service(calls.definition)  # The signatures of the methods, as plain data.

    async def scenario(cluster: SimulatedCluster) -> None:
        served = _make(calls)  # The server gets this object.
        local = _make(calls)  # The direct calls go to this object.
        # Drop the cached description, because an earlier check may have changed the default of a parameter.
        contract_of(definition_of(served)).reflected.clear()
        [server] = await cluster.start(services=lambda _: [served])
        [client] = await cluster.start(tags=lambda _: calls.tags)
        await cluster.converged()
        await _check_reflection(calls, described, client, server)
        stub = client.node.stub(calls.service, node=server.name, wait_for_worker=_WITHIN)
        methods = definition_of(served).methods
        # Only an object that a node serves has a store.
        compares_direct = calls.compares_direct and not hasattr(type(served), HAS_STORED)

        # A service may be a context manager. The server enters its own object, and this enters the other one.
        lifetime = lifetime_of(local)
        async with nullcontext() if lifetime is None else lifetime:
            for name, examples in calls.examples.items():
                # A method with `asyncio=True` needs an asyncio loop for a direct call, and this is a Trio task.
                is_called_directly = compares_direct and methods[name].kind is not Kind.ASYNCIO
                for example in examples:
                    await _check_example(calls, example, stub, local if is_called_directly else None)

        for name, examples in calls.examples.items():
            if methods[name].kind is Kind.THREAD:
                continue  # A thread cannot be interrupted.
            for example in examples:
                await _check_cancellation(example, stub, server)

    run(scenario, seed=seed)
    described_afterwards = describe_service(calls.definition)["methods"]
    rule = "a description stays the same while handlers run: none of them changes the default of a parameter"
    for name, before in described["methods"].items():
        if described_afterwards[name] != before:
            raise broken(f"{calls.definition.name}.{name}", "has a different description after the calls", rule)


def _make(calls: Calls) -> object:
    """Create a service object."""
    try:
        instance = calls.make()
    except Exception as error:
        name = calls.definition.name
        raise ConfigError(f"check_service: cannot create a {name}: {shown(error)}; pass `make`") from error
    if definition_of(instance).name != calls.definition.name:
        raise ConfigError(f"check_service: make: {instance!r} is not a {calls.definition.name}")
    return instance


async def _check_reflection(
    calls: Calls, described: Mapping[str, Any], client: SimulatedNode, server: SimulatedNode
) -> None:
    """Check that the server describes the service as the client does."""
    name = calls.definition.name
    answer = await client.node.stub(Reflection, node=server.name).describe(name)
    rule = "servers and clients have the same contract: `make` creates an object with the same methods"
    require(answer == described, f"{name}: the description by the server", "differs from the client's", rule)


async def _check_example(calls: Calls, example: CallExample, stub: object, local: object | None) -> None:
    """Call an example directly on ``local``, unless that is None, and remotely; compare the outcomes."""
    method = example.method
    twice = method.idempotent and calls.repeats_idempotent
    direct: _Outcome | None = None
    if local is not None:
        direct = await _call(local, example)
        _check_direct(codecs_of(calls.definition)[method.name], example, direct)
        if twice:
            await _call(local, example)  # The server gets the call twice, too.
    remote = await _call(stub, example)
    require(not remote.is_late, example.where, str(remote), "every call must end")
    if direct is not None:
        mismatch = _outcome_difference(method, direct, remote)
        what = f"{direct} when called directly, but {remote} over the network: {mismatch}"
        require(not mismatch, example.where, what, _SAME)
    _check_expected(example, remote)
    if twice:
        again = await _call(stub, example)
        mismatch = _outcome_difference(method, remote, again)
        what = f"{remote} the first time, but {again} the second time: {mismatch}"
        rule = "an idempotent call has the same outcome when it is repeated; see `repeats_idempotent`"
        require(not mismatch, example.where, what, rule)


class _Items(AsyncIterator[Any]):
    """A stream of items that needs no closing."""

    def __init__(self, items: Sequence[Any]) -> None:
        self._items = list(items)

    async def __anext__(self) -> Any:
        await trio.lowlevel.checkpoint()
        if not self._items:
            raise StopAsyncIteration
        return self._items.pop(0)


def _copy_arguments(example: CallExample) -> tuple[list[Any], tuple[Any, ...]]:
    """Return fresh copies of the arguments twice: as they are passed to the method, and without the stream.

    Both results hold the same objects, so the second one shows afterwards whether the call has changed an argument.
    """
    values = copy.deepcopy(example.arguments)
    passed: list[Any] = list(values)
    if example.requests is not None:
        passed.insert(example.method.requests_index or 0, _Items(copy.deepcopy(example.requests)))
    return passed, values


async def _call(target: object, example: CallExample) -> _Outcome:
    """Call an example on a service object or a stub, and return how the call has ended."""
    passed, values = _copy_arguments(example)
    outcome = _Outcome(arguments=values)
    # An example lists all arguments in order. `by_position` lets the method take them like that.
    function = by_position(getattr(target, example.method.name), example.method)
    with trio.move_on_after(_WITHIN) as scope:
        try:
            if example.method.shape.streams_results:
                async with function(*passed) as results:
                    async for result in results:
                        outcome.results.append(result)
            else:
                outcome.results.append(await function(*passed))
        except Exception as error:  # noqa: BLE001 - the error is part of the outcome
            outcome.error = error
    outcome.is_late = scope.cancelled_caught
    return outcome


def _check_direct(codec: MethodCodec, example: CallExample, direct: _Outcome) -> None:
    """Check that a direct call has left its arguments unchanged, and that a server could send its outcome."""
    method = example.method
    error = direct.error
    where = f"{example.where}, called directly"
    require(not direct.is_late, where, str(direct), "every call must end")
    # The handler must not have changed its arguments.
    for parameter, before, after in zip(method.parameters, example.arguments, direct.arguments, strict=False):
        mismatch = difference(parameter.annotation, before, after)
        rule = "a handler does not change its arguments: over the wire the caller would not see it"
        require(not mismatch, f"{where}: parameter {parameter.name!r}", f"was changed: {mismatch}", rule)
    # Each result must be serializable.
    for result in direct.results:
        try:
            codec.encode_result(result)
        except Exception as problem:
            rule = "a handler returns what its annotation says"
            raise broken(where, f"{shown(result)} cannot be sent: {problem}", rule) from problem
    # A caller gets an undeclared `ApplicationError` as a bare status, and an exception without a status as `Internal`.
    # So a handler must not raise such errors, unless the example expects that status or `Internal`.
    if isinstance(error, ApplicationError):
        is_declared = isinstance(error, method.raises)
        what = f"raised {shown(error)}, which raises=[...] does not declare"
        rule = "callers receive declared errors as they are, and others only as a status"
        require(is_declared or _is_bare_status(example.error, error.status), where, what, rule)
    elif error is not None and not isinstance(error, StatusError) and not isinstance(example.error, Internal):
        rule = "a handler raises status errors and declared errors; callers get anything else as Internal"
        raise broken(where, f"raised {shown(error)}", rule) from error


def _is_bare_status(expected: BaseException | None, status: object) -> bool:
    """Return whether an example expects this status alone, which is all that a caller gets of an undeclared error."""
    return (
        isinstance(expected, StatusError) and not isinstance(expected, ApplicationError) and expected.status == status
    )


def _outcome_difference(method: MethodDefinition, expected: _Outcome, actual: _Outcome) -> str:
    if expected.is_late or actual.is_late:
        return "one of the calls did not end"
    if mismatch := _results_difference(method, expected.results, actual.results):
        return mismatch
    return _error_difference(expected.error, actual.error)


def _results_difference(method: MethodDefinition, expected: Sequence[Any], actual: Sequence[Any]) -> str:
    if len(expected) != len(actual):
        return f"the number of results is {len(actual)} instead of {len(expected)}"
    for number, (first, second) in enumerate(zip(expected, actual, strict=True), 1):
        if mismatch := difference(method.result, first, second, f"result {number}"):
            return mismatch
    return ""


def _error_difference(expected: BaseException | None, actual: BaseException | None) -> str:
    """Return how two errors differ for a caller. If the expected error has no message, any message matches."""
    if expected is None or actual is None:
        is_same = expected is actual
    elif isinstance(expected, ApplicationError) and isinstance(actual, ApplicationError):
        is_same = expected == actual
    else:
        # A caller gets any other exception as `Internal`, so the messages of that status are not compared.
        expected_status = expected.status if isinstance(expected, StatusError) else Internal.status
        actual_status = actual.status if isinstance(actual, StatusError) else Internal.status
        message_matches = expected_status == Internal.status or _message(expected) in ("", _message(actual))
        is_same = expected_status == actual_status and message_matches
    if is_same:
        return ""
    expected_text = "no error" if expected is None else shown(expected)
    actual_text = "no error" if actual is None else shown(actual)
    return f"expected {expected_text}, got {actual_text}"


def _message(error: BaseException) -> str:
    return error.message if isinstance(error, StatusError) else ""


def _check_expected(example: CallExample, remote: _Outcome) -> None:
    """Check that a remote call has had the outcome that its example states."""
    if example.result is ...:  # The example accepts any outcome.
        return
    expected = _Outcome(example.results or [])
    error = example.error
    expected.error = error if isinstance(error, Exception) else None
    mismatch = _outcome_difference(example.method, expected, remote)
    rule = f"it must {expected.phrase('return', 'raise')}, as the example says"
    require(not mismatch, example.where, f"{remote}: {mismatch}", rule)


async def _check_cancellation(example: CallExample, stub: object, server: SimulatedNode) -> None:
    """Cancel a call at several moments, and require that the server stops serving it."""
    for moment in _MOMENTS:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_begin, stub, example)
            await trio.sleep(moment)
            nursery.cancel_scope.cancel(reason="the caller of an example leaves it")
        left = _ENDS_WITHIN
        while server.node.statistics().active_calls and left > 0:
            await trio.sleep(_POLL)
            left -= _POLL
        running = server.node.statistics().active_calls
        what = f"was still running {_ENDS_WITHIN:g} virtual seconds after the caller had cancelled it"
        require(not running, example.where, what, "cancelling the caller ends the handler")


async def _begin(stub: object, example: CallExample) -> None:
    """Make a call and keep it open; read one result if it streams."""
    passed, _ = _copy_arguments(example)
    function = getattr(stub, example.method.name)
    try:
        if example.method.shape.streams_results:
            async with function(*passed) as results:
                await anext(results, None)
                await trio.sleep_forever()
        else:
            await function(*passed)
    except StatusError:
        pass  # `_check_example` has already checked the outcome. Only the end of the handler matters here.
