"""Warns of decorators that have no effect where they are. Programs with them run, so these are not errors."""

from __future__ import annotations

import dis
import inspect
import logging
import sys
from collections.abc import Iterator, Sequence
from types import CodeType, FunctionType, MethodType

from rpcnet._middleware.middleware import HOOK_FUNCTION, NEEDS_ASYNCIO

from .decorators import hidden_functions, referents
from .definitions import ServiceDefinition, service_functions
from .loaded import LOADER
from .periodic import SCHEDULE

log = logging.getLogger("rpcnet.rpc")
_DECORATORS = {
    "__rpcnet_rpc__": "@rpc",
    "__rpcnet_batched__": "@batched",
    "__rpcnet_around_calls__": "@around_calls",
    SCHEDULE: "@periodic",
    LOADER: "@loaded",
}


def warn_of_unused_markers(service: object, definition: ServiceDefinition, middleware: Sequence[object]) -> None:
    """Look at the methods of a service object, at the objects that it holds, and at the functions of its module."""
    if not definition.is_builtin:
        problems = *_in_class(type(service), definition, middleware), *_beside(service)
        for name, problem in dict(problems).items():
            log.warning("%s: %s", name, problem)


def _in_class(cls: type, definition: ServiceDefinition, middleware: Sequence[object]) -> Iterator[tuple[str, str]]:
    listed = {id(_function_of(each)) for each in middleware}
    for base, name, member in _members(cls):
        where = f"{base.__name__}.{name}"
        inner = _unbound(member)
        layers = [inner, *hidden_functions(member, f"{base.__qualname__}.{name}")]
        decorator = next(filter(None, map(_decorator_of, layers)), None)
        if _is_middleware(inner):
            if id(_function_of(inner)) not in listed and not _is_mentioned(name, cls):  # as for a client of its own
                yield where, "it does not run for the service's calls: list it in middleware=, or use @around_calls"
        elif decorator == "@rpc" and name not in definition.methods:
            yield where, f"@rpc has no effect, because {definition.name} lacks this method: add @service to its class"
        elif decorator == "@batched" and name not in definition.methods:
            yield where, "@batched has no effect without @rpc above it"
        elif (decorator == "@loaded" and not _has(member, LOADER)) or (
            decorator == "@around_calls" and not (inspect.isfunction(member) and _decorator_of(member))
        ):
            yield where, f"{decorator} has no effect below another decorator: put it on top of an ordinary method"


def _beside(service: object) -> Iterator[tuple[str, str]]:
    names = getattr(sys.modules.get(type(service).__module__), "__dict__", {})
    classes = [type(service), *(each for each in list(names.values()) if issubclass(type(each), type))]
    found = [
        each
        for each in list(names.values())
        if _is_marked(each)
        and each not in service_functions
        and not any(each is member for cls in classes for *_, member in _members(cls))
    ]
    for held in list(getattr(service, "__dict__", {}).values()):
        if not _has(type(held), "__rpcnet_service__"):
            found += [member for *_, member in _members(type(held)) if _is_marked(member)]
    for each in found:
        yield each.__qualname__, f"{_decorator_of(each)} has no effect outside of a class with @service"


def _members(cls: type) -> list[tuple[type, str, object]]:
    return [(base, name, member) for base in cls.__mro__[:-1] for name, member in vars(base).copy().items()]


def _has(member: object, mark: str) -> bool:
    return inspect.getattr_static(member, mark, None) is not None  # a proxy would run its own code


def _is_middleware(member: object) -> bool:
    layers = [member, *referents(member)] if type(member) is FunctionType else [member]
    return any(_has(each, HOOK_FUNCTION) for each in layers) or _has(member, NEEDS_ASYNCIO)


def _is_marked(member: object) -> bool:
    return type(member) is FunctionType and not _DECORATORS.keys().isdisjoint(vars(member))


def _decorator_of(member: object) -> str | None:
    return next((name for mark, name in _DECORATORS.items() if _has(member, mark)), None)


def _unbound(member: object) -> object:
    return member.__func__ if type(member) in (staticmethod, classmethod, MethodType) else member  # type: ignore[attr-defined]


def _function_of(middleware: object) -> object:
    return _unbound(getattr(middleware, HOOK_FUNCTION, middleware))


def _is_mentioned(name: str, cls: type) -> bool:
    functions = (inspect.unwrap(member) for *_, member in _members(cls) if type(member) is FunctionType)
    return any(_mentions(each.__code__, name) for each in functions if inspect.isfunction(each))


def _mentions(code: CodeType, name: str) -> bool:
    values = (each.argval for each in dis.get_instructions(code))  # also the string in getattr(self, "name")
    return any(_mentions(each, name) if isinstance(each, CodeType) else each == name for each in values)
