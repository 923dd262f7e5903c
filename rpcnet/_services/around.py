"""``@rpcnet.around_calls``: code of a service that runs before and after each plain ``def`` handler, in its thread."""

from __future__ import annotations

import inspect
import types
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import Any, TypeVar

from rpcnet.errors import ConfigError

from .definitions import Kind, ServiceDefinition

F = TypeVar("F", bound=Callable[[Any], Iterator[None] | AbstractContextManager[Any]])
Around = Callable[[], AbstractContextManager[object]]
"""Returns the block for one call."""
_MARK = "__rpcnet_around_calls__"


def around_calls(method: F) -> F:
    """Mark a method of a service that runs around each call of its plain ``def`` methods, in the thread of that call.

    It is a generator that yields once, as for ``contextlib.contextmanager``, or returns a context manager. It surrounds
    a whole stream, and a whole batch. An exception of the handler is raised at the ``yield``; it can be replaced, but
    not suppressed. Several such methods nest in the order of their definition, those of base classes outermost.

    Raises:
        ConfigError: the method is async, or has other parameters than ``self``.
    """
    written = inspect.unwrap(method)
    if not inspect.isfunction(method) or inspect.iscoroutinefunction(written) or inspect.isasyncgenfunction(written):
        raise ConfigError("@around_calls is for a plain def, because it runs in a thread; async code uses middleware")
    if len(inspect.signature(method).parameters) != 1:
        raise ConfigError(f"{method.__qualname__}: a method with @around_calls takes only self")
    setattr(method, _MARK, True)
    return method


def around_of(service: object, definition: ServiceDefinition) -> Around | None:
    """Return what surrounds the plain methods of a service object; None if nothing does.

    Raises:
        ConfigError: the service has no such methods.
    """
    bases = reversed(type(service).__mro__)
    marked = (name for base in bases for name, member in vars(base).items() if _is_marked(member))
    methods: list[types.MethodType] = [getattr(service, name) for name in dict.fromkeys(marked)]
    if not methods:
        return None
    if all(method.kind is not Kind.THREAD for method in (*definition.methods.values(), *definition.periodic.values())):
        raise ConfigError(
            f"{definition.name}: @around_calls only surrounds plain def methods; use middleware for others"
        )
    return partial(_nested, [contextmanager(each) if inspect.isgeneratorfunction(each) else each for each in methods])


def _is_marked(member: object) -> bool:
    return inspect.isfunction(member) and hasattr(member, _MARK)


@contextmanager
def _nested(blocks: list[Around]) -> Iterator[None]:
    raised: list[BaseException] = []
    try:
        with ExitStack() as stack:
            try:
                for block in blocks:
                    stack.enter_context(block())
                yield
            except BaseException as error:
                raised.append(error)
                raise
        if raised:  # it was suppressed, but there is no result
            raise raised[0]
    finally:
        raised.clear()  # its traceback refers to this frame
