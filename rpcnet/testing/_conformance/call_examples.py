"""Parses and validates the argument ``examples`` of ``check_service``.

An example is a pair of a tuple of arguments and the expected result. A stream is written as a list of its items::

    {
        "add": [((1, 2), 3)],  # add(1, 2) returns 3
        "count": [((2,), [0, 1])],  # count(2) streams 0 and 1
        "print": [((9,), OutOfPaper(3))],  # print(9) raises this error
        "roll": [((), ...)],  # roll() may return anything
    }

An example that does not match its method is rejected before anything runs, and the error names the example's number.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import attrs

from rpcnet._services.definitions import MethodDefinition, ServiceDefinition
from rpcnet.errors import ConfigError

from .common import shown

Examples = Mapping[str, Sequence[tuple[tuple[Any, ...], Any]]]
"""Pairs of arguments and result, by the name of the method."""


@attrs.frozen(eq=False)
class CallExample:
    """One call and its expected outcome."""

    where: str
    """The label of this call in error messages."""
    method: MethodDefinition
    arguments: tuple[Any, ...]
    """The arguments in order, without the argument that is a stream."""
    requests: tuple[Any, ...] | None
    """The items of the argument that is a stream; None if there is none."""
    result: Any
    """The result as the user has written it: a value, a list of streamed values, an error, or ``...``."""

    @property
    def error(self) -> BaseException | None:
        """The expected error, if any. For a stream, the error is the last item of the list."""
        last = self.result
        if self.method.shape.streams_results and isinstance(last, (list, tuple)) and last:
            last = last[-1]
        return last if isinstance(last, BaseException) else None

    @property
    def results(self) -> list[Any] | None:
        """The expected values, without an error; None if any result is accepted. A single result is a list of one."""
        if self.result is ...:
            return None
        if self.method.shape.streams_results and isinstance(self.result, (list, tuple)):
            results = list(self.result)
        else:
            results = [self.result]
        return [result for result in results if not isinstance(result, BaseException)]


def read_examples(definition: ServiceDefinition, examples: Examples) -> dict[str, list[CallExample]]:
    """Return a user's examples by method.

    Raises:
        ConfigError: an example does not match its method; the message says which example.
    """
    by_method: dict[str, list[CallExample]] = {}
    for name, pairs in examples.items():
        method = definition.methods.get(name)
        if method is None:
            raise ConfigError(f"check_service: examples: {definition.name} has no method {name!r}")
        by_method[name] = [_read(method, number, pair) for number, pair in enumerate(pairs, 1)]
    return by_method


def _read(method: MethodDefinition, number: int, pair: Any) -> CallExample:
    """Validate one example, and separate its streamed argument from the other arguments."""
    where = f"check_service: example {number} of {method.full_name}"
    if not isinstance(pair, tuple) or len(pair) != 2 or not isinstance(pair[0], tuple):
        raise ConfigError(f"{where}: must be a pair of a tuple of arguments and a result, not {shown(pair)}")
    arguments, result = pair
    requests: tuple[Any, ...] | None = None
    index = method.requests_index
    if index is not None:
        if index >= len(arguments) or not isinstance(arguments[index], (list, tuple)):
            raise ConfigError(f"{where}: argument {index + 1}, the stream {method.requests_name!r}, must be a list")
        requests = tuple(arguments[index])
        arguments = arguments[:index] + arguments[index + 1 :]
    required = sum(parameter.is_required for parameter in method.parameters)
    if not required <= len(arguments) <= len(method.parameters):
        raise ConfigError(f"{where}: has {len(pair[0])} arguments, which the method does not take")
    may_be_stream = isinstance(result, (list, tuple, BaseException)) or result is ...
    if method.shape.streams_results and not may_be_stream:
        raise ConfigError(f"{where}: the result is a stream, so it must be a list, not {shown(result)}")
    return CallExample(f"{method.full_name}(), example {number}", method, arguments, requests, result)
