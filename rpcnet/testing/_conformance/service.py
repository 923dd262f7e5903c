"""The conformance check of services: whether the values of a contract can be sent, and whether handlers fulfil it.

The rules of this file:

* First the contract is checked without handlers: values, errors, descriptions, and the deployed version
  (``contract.py``). Then examples run on two nodes of a simulated cluster (``calls.py``).
* Invalid arguments raise a ConfigError; defects of the service raise an AssertionError.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from rpcnet.services import definition_of

from .call_examples import Examples, read_examples
from .calls import Calls, run_calls
from .contract import check_contract

if TYPE_CHECKING:
    from hypothesis.strategies import SearchStrategy


def check_service(
    service: type,
    *,
    examples: Examples | None = None,
    make: Callable[[], object] | None = None,
    generated: int = 50,
    strategies: Mapping[Any, SearchStrategy[Any]] | None = None,
    deployed: Mapping[str, Any] | None = None,
    tags: Mapping[str, str] | None = None,
    compares_direct: bool = True,
    repeats_idempotent: bool = True,
    seed: int = 0,
) -> None:
    """Check that a service can be called as its contract says, and that its handlers fulfil the contract.

    Synchronous: call it from an ordinary test function. For every method, generated values of all parameters, results,
    stream items and declared errors must arrive as they were sent. Its description must be readable, consistent, and
    compatible with the deployed version. Each example then runs on two nodes of a simulated cluster. The call must have
    the outcome given in the example, and the same outcome as on a service object in this process; leave its arguments
    unchanged; give the same result again if it is ``idempotent``; raise only declared errors; and end, with its stream,
    when the caller disappears. Server and object get the same calls in the same order, so handlers must not depend on
    anything else.

    Args:
        service: the class; without examples, a contract without handlers is enough.
        examples: by method, pairs of arguments and result: ``{"add": [((1, 2), 3)]}``. Write a stream, among the
            arguments or as the result, as a list of its items; the last result may be an error. An error in place of a
            result, as in ``((0,), OutOfPaper(3))``, is the error that the call must raise; ``...`` accepts any result.
        make: creates a service object; by default the class is called without arguments. The server and the direct
            calls get one object each.
        generated: the number of values to generate for each parameter and result; 0 generates none and needs no
            Hypothesis.
        strategies: Hypothesis strategies by annotation, for classes that reject most values of their fields.
        deployed: the description of the deployed service from :class:`rpcnet.Reflection`; old and new version must be
            able to call each other.
        tags: the tags of the calling node, for methods that ``allow`` only some callers.
        compares_direct: False for handlers that use ``rpcnet.current_call()``, which works only on a server. Methods
            with ``asyncio=True``, and services with ``@stored``, are never called directly.
        repeats_idempotent: False if an idempotent method may answer differently the second time.
        seed: the seed of the simulation.

    Raises:
        AssertionError: a rule is broken; the message says where, what was observed, and the rule.
        ConfigError: the class is not a service, an example does not match its method, or Hypothesis is missing.
    """
    definition = definition_of(service)
    calls = read_examples(definition, examples or {})
    check_contract(definition, calls, deployed, strategies or {}, generated)
    if any(calls.values()):
        run_calls(
            Calls(service, definition, make or service, calls, tags or {}, compares_direct, repeats_idempotent), seed
        )
