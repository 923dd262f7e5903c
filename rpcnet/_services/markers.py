"""Reports rpcnet's decorators in places where they have no effect.

A decorator such as ``@rpc`` or ``@periodic`` leaves a *mark*: an attribute on the function. The mark only has an effect
if the right code finds it. For example, nothing finds ``@periodic`` on a function outside of a service class, and the
function would silently never run. So when a node starts to serve an object, it searches for such marks.

It also finds middleware that is defined in a service class, but that was never installed.

A mistake that would go unnoticed is an error: middleware or ``@around_calls`` that never checks a caller, and a
periodic method that never runs. The other mistakes only get a warning, because each call fails loudly or is right.

The search uses static lookups throughout, so that it does not run the code of proxies and properties.
"""

from __future__ import annotations

import dis
import inspect
import logging
import sys
from collections.abc import Iterator, Sequence
from types import CodeType, FunctionType, MethodType

from rpcnet._middleware.middleware import HOOK_FUNCTION, NEEDS_ASYNCIO
from rpcnet.errors import ConfigError

from .decorators import hidden_functions, referents
from .definitions import ServiceDefinition, service_functions
from .loaded import LOADER
from .periodic import SCHEDULE

log = logging.getLogger("rpcnet.rpc")
_DECORATORS = {
    "__rpcnet_rpc__": "@rpc",
    "__rpcnet_batched__": "@batched",
    "__rpcnet_around_calls__": "@around_calls",
    "__rpcnet_alarm__": "@alarm",  # This comes first, because an alarm has a schedule too.
    SCHEDULE: "@periodic",
    LOADER: "@loaded",
}
"""The name of each decorator, by the attribute that it sets."""
_MIDDLEWARE = "middleware"
_MUST_RUN = (_MIDDLEWARE, "@around_calls", "@periodic", "@alarm")
"""The decorators whose functions nobody calls by name, so that no call fails if they have no effect."""
_Problem = tuple[str, str]
"""A decorator that has no effect, and a message that names its function and the remedy."""


def report_unused_markers(service: object, definition: ServiceDefinition, middleware: Sequence[object]) -> None:
    """Report each ineffective decorator in a service's class, in its module, and in the objects it holds.

    Args:
        service: the service object.
        definition: the definition of its class.
        middleware: the middleware that runs around the calls of the service.

    Raises:
        ConfigError: middleware, or a function with ``@around_calls`` or ``@periodic``, would never run.
    """
    if definition.is_builtin:
        return
    problems = (*_problems_in_class(type(service), definition, middleware), *_problems_outside_class(service))
    for decorator, message in dict.fromkeys(problems):  # The dict removes duplicates.
        if decorator in _MUST_RUN:
            raise ConfigError(message)
        log.warning("%s", message)


def _problems_in_class(cls: type, definition: ServiceDefinition, middleware: Sequence[object]) -> Iterator[_Problem]:
    """Yield the problem of each member of a service class whose decorator has no effect."""
    installed = {id(_function_of(layer)) for layer in middleware}
    # Middleware is listed by name, so an override that is listed stands for the methods that it overrides too.
    listed_names = {name for _, name, member in _members(cls) if id(_function_of(_unbound(member))) in installed}
    for base, name, member in _members(cls):
        where = f"{base.__name__}.{name}"
        inner = _unbound(member)
        # The mark may be on the member itself, or on a function in the closure or the attributes of another decorator.
        layers = [inner, *hidden_functions(member, f"{base.__qualname__}.{name}")]
        decorator = next(filter(None, map(_decorator_of, layers)), None)  # The first decorator found, or None.
        if _is_middleware(inner):
            # If the class mentions the middleware, it may use it for something else, such as a client of its own.
            if name not in listed_names and not _is_mentioned(name, cls):
                remedy = (
                    "list it in middleware=, or use @around_calls. If it is for other calls, move it out of the class"
                )
                yield _MIDDLEWARE, f"{where}: it would not run for the service's calls: {remedy}"
        elif decorator == "@rpc" and name not in definition.methods:
            reason = f"{definition.name} lacks this method"
            yield decorator, f"{where}: @rpc has no effect, because {reason}: add @service to its class"
        elif decorator == "@batched" and name not in definition.methods:
            yield decorator, f"{where}: @batched has no effect without @rpc above it"
        elif decorator is not None and _is_hidden(decorator, member):
            remedy = "put it on top of an ordinary method"
            yield decorator, f"{where}: {decorator} has no effect below another decorator: {remedy}"


def _is_hidden(decorator: str, member: object) -> bool:
    """Return whether ``@loaded`` or ``@around_calls`` is below another decorator, where its mark is not found.

    Each test mirrors the code that looks for the mark: ``loaded.py`` accepts any member, and ``around.py`` only a plain
    function. A hidden ``@periodic`` is not looked for, because ``periodic.py`` raises an error for it.
    """
    if decorator == "@loaded":
        return not _has(member, LOADER)
    if decorator == "@around_calls":
        return not (inspect.isfunction(member) and _decorator_of(member))
    return False


def _problems_outside_class(service: object) -> Iterator[_Problem]:
    """Yield the problem of each marked function near a service that belongs to no service class."""
    module_globals = getattr(sys.modules.get(type(service).__module__), "__dict__", {})
    module_values = list(module_globals.values())
    classes = [type(service), *(value for value in module_values if issubclass(type(value), type))]

    def is_method(function: object) -> bool:
        return any(function is member for cls in classes for *_, member in _members(cls))

    # Functions at the top level of the service's module. Such a function is fine if a class uses it as a method.
    # `service_functions` has the methods of all classes with @service.
    stray = [value for value in module_values if _is_marked(value) and value not in service_functions]
    stray = [function for function in stray if not is_method(function)]
    # Methods of the objects in the service's attributes, unless those objects are services themselves.
    for held in list(getattr(service, "__dict__", {}).values()):
        if not _has(type(held), "__rpcnet_service__"):
            stray += [member for *_, member in _members(type(held)) if _is_marked(member)]
    for function in stray:
        decorator = str(_decorator_of(function))
        remedy = "make it a method of the service, or of one of its base classes"
        yield (
            decorator,
            f"{function.__qualname__}: {decorator} has no effect outside of a class with @service: {remedy}",
        )


def _members(cls: type) -> list[tuple[type, str, object]]:
    """Return the defining class, the name and the value of each member of a class and its bases, except ``object``."""
    return [(base, name, member) for base in cls.__mro__[:-1] for name, member in vars(base).copy().items()]


def _has(member: object, mark: str) -> bool:
    return inspect.getattr_static(member, mark, None) is not None


def _is_middleware(member: object) -> bool:
    """Return whether a member is recognizably middleware: it has ``@hook``, wraps such a hook, or is for asyncio."""
    layers = [member, *referents(member)] if type(member) is FunctionType else [member]
    return any(_has(layer, HOOK_FUNCTION) for layer in layers) or _has(member, NEEDS_ASYNCIO)


def _is_marked(member: object) -> bool:
    """Return whether a value is a function with one of rpcnet's decorators."""
    return type(member) is FunctionType and not _DECORATORS.keys().isdisjoint(vars(member))


def _decorator_of(member: object) -> str | None:
    """Return the name of the decorator that has marked a member, such as ``"@rpc"``; None if there is none."""
    return next((name for mark, name in _DECORATORS.items() if _has(member, mark)), None)


def _unbound(member: object) -> object:
    """Return the function inside a static method, a class method or a bound method; anything else as it is."""
    return member.__func__ if type(member) in (staticmethod, classmethod, MethodType) else member  # type: ignore[attr-defined]


def _function_of(middleware: object) -> object:
    """Return the plain function behind middleware, which is the same however often the middleware is bound."""
    return _unbound(getattr(middleware, HOOK_FUNCTION, middleware))


def _is_mentioned(name: str, cls: type) -> bool:
    """Return whether the code of any method of a class contains a name."""
    functions = (inspect.unwrap(member) for *_, member in _members(cls) if type(member) is FunctionType)
    return any(_mentions(function.__code__, name) for function in functions if inspect.isfunction(function))


def _mentions(code: CodeType, name: str) -> bool:
    """Return whether code, or a function nested in it, contains a name. The string in ``getattr`` counts too."""
    operands = (instruction.argval for instruction in dis.get_instructions(code))
    return any(_mentions(operand, name) if isinstance(operand, CodeType) else operand == name for operand in operands)
