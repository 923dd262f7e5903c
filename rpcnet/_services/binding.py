"""Passes the arguments of a call to the parameters of the method that implements it.

On the wire, all arguments are positional, in the order of the *contract*: the class with ``@service``. The
*implementation* is the method of the served object, and may be an override in a subclass. It may have keyword-only
parameters, and other defaults than the contract. :func:`by_position` bridges these differences.

The rules of this file:

* Most implementations take their arguments by position, and are called without a wrapper.
* From the first parameter that is keyword-only, in the contract or in the implementation, arguments are passed by name.
* An omitted argument gets the default of the implementation or, if that has none, the default of the contract.
* A default such as pydantic's ``Field(10, ge=1)`` or FastAPI's ``Query(10)`` stands for the value in it, here 10.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any

import attrs

from rpcnet._services.definitions import MethodDefinition, Parameter, Requirement
from rpcnet._types.constraints import is_field_info
from rpcnet._util.introspection import signature_of


def default_of(parameter: inspect.Parameter) -> Any:
    """Return the default of a parameter: a value, an ``attrs.Factory`` or ``Requirement.REQUIRED``."""
    default = parameter.default
    if not is_field_info(default):
        return Requirement.REQUIRED if default is parameter.empty else default
    if default.default_factory is not None:
        return attrs.Factory(default.default_factory)
    if default.is_required():
        return Requirement.REQUIRED
    # pydantic copies a default that can be modified.
    return default.default if default.get_default() is default.default else attrs.Factory(default.get_default)


def misplaced(function: Callable[..., Any], method: MethodDefinition) -> str | None:
    """Return the name of a parameter of an implementation that would get another parameter's argument, or None.

    That happens if an override lists the parameters of the contract in a different order.
    """
    declared = list(signature_of(function).parameters.values())[1:]
    own = [one.name for one in declared if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD)]
    names = method.names
    if hasattr(function, "__wrapped__"):  # a decorator may add arguments, so only the order is known
        own, names = [name for name in own if name in names], tuple(name for name in names if name in own)
    by_position = len(names) if method.first_keyword is None else method.first_keyword
    for position, name in enumerate(own):
        if name in names and names.index(name) != position and min(names.index(name), position) < by_position:
            return name
    return None


def by_position(function: Callable[..., Any], method: MethodDefinition) -> Callable[..., Any]:
    """Return a function that takes the arguments of a method by position, and calls a bound implementation."""
    own, names = signature_of(function).parameters, method.names
    keywords = [at for at, name in enumerate(names) if name in own and own[name].kind is inspect.Parameter.KEYWORD_ONLY]
    first = min([len(names) if method.first_keyword is None else method.first_keyword, *keywords])
    defaults = _defaults(own, method)
    if first == len(names) and not defaults:
        return function

    @functools.wraps(function)
    def call(*args: Any) -> Any:
        omitted = {name: defaults[name].make_default() for name in names[len(args) :] if name in defaults}
        return function(*args[:first], **dict(zip(names[first:], args[first:], strict=False)), **omitted)

    return call


def with_own_defaults(function: Callable[..., Any], method: MethodDefinition) -> list[Parameter]:
    """Return the parameters of a method, with the defaults of an implementation where that has one."""
    own = signature_of(function).parameters
    defaults = {name: default_of(one) for name, one in own.items() if one.default is not one.empty}
    return [attrs.evolve(one, default=defaults.get(one.name, one.default)) for one in method.parameters]


def _defaults(own: Mapping[str, inspect.Parameter], method: MethodDefinition) -> dict[str, Parameter]:
    """Return the optional parameters to which Python would not give the right default."""
    found = {}
    for parameter in method.parameters:
        one = own.get(parameter.name)
        if one is None or one.kind not in (one.POSITIONAL_OR_KEYWORD, one.KEYWORD_ONLY) or parameter.is_required:
            continue
        if default_of(one) is Requirement.REQUIRED:
            found[one.name] = parameter
        elif is_field_info(one.default):
            found[one.name] = attrs.evolve(parameter, default=default_of(one))
    return found
