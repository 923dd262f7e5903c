"""Passes the arguments of a call to the parameters of the method that implements it.

On the wire, all arguments are positional, in the order of the *contract*: the class with ``@service``. The
*implementation* is the method of the served object, and may be an override in a subclass. It may have keyword-only
parameters, and other defaults than the contract. :func:`by_position` bridges these differences.

For example, the contract declares ``def resize(self, image, width=100)``, and the implementation is
``def resize(self, image, *, width)``. A call with ``[image]`` then becomes ``resize(image, width=100)``.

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
    if not is_field_info(default):  # It is an ordinary default, and not a `Field(...)` or the like.
        return Requirement.REQUIRED if default is parameter.empty else default
    if default.default_factory is not None:
        return attrs.Factory(default.default_factory)
    if default.is_required():
        return Requirement.REQUIRED
    # `get_default` returns a copy if the default is mutable. Then each call must get a copy of its own.
    is_immutable = default.get_default() is default.default
    return default.default if is_immutable else attrs.Factory(default.get_default)


def misplaced(function: Callable[..., Any], method: MethodDefinition) -> str | None:
    """Return the name of a parameter of an implementation that would get another parameter's argument, or None.

    That happens if an override lists the parameters of the contract in a different order.
    """
    declared = list(signature_of(function).parameters.values())[1:]
    positional_kinds = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    own_names = [parameter.name for parameter in declared if parameter.kind in positional_kinds]
    contract_names = method.names
    if hasattr(function, "__wrapped__"):
        # A decorator may add arguments, so only the order of the common parameters can be compared.
        own_names = [name for name in own_names if name in contract_names]
        contract_names = tuple(name for name in contract_names if name in own_names)
    n_positional = len(contract_names) if method.first_keyword is None else method.first_keyword
    for position, name in enumerate(own_names):
        if name not in contract_names:
            continue
        contract_position = contract_names.index(name)
        # Only the first `n_positional` arguments are passed by position. Beyond them, the order does not matter.
        if contract_position != position and min(contract_position, position) < n_positional:
            return name
    return None


def by_position(function: Callable[..., Any], method: MethodDefinition) -> Callable[..., Any]:
    """Return a function that takes the arguments of a method by position, and calls its bound implementation."""
    own_parameters = signature_of(function).parameters
    names = method.names
    keyword_only_positions = [
        position
        for position, name in enumerate(names)
        if name in own_parameters and own_parameters[name].kind is inspect.Parameter.KEYWORD_ONLY
    ]
    first_in_contract = len(names) if method.first_keyword is None else method.first_keyword
    first_by_name = min([first_in_contract, *keyword_only_positions])
    defaults = _explicit_defaults(own_parameters, method)
    if first_by_name == len(names) and not defaults:
        return function

    @functools.wraps(function)
    def call(*args: Any) -> Any:
        omitted = {name: defaults[name].make_default() for name in names[len(args) :] if name in defaults}
        by_name = dict(zip(names[first_by_name:], args[first_by_name:], strict=False))
        return function(*args[:first_by_name], **by_name, **omitted)

    return call


def with_own_defaults(function: Callable[..., Any], method: MethodDefinition) -> list[Parameter]:
    """Return the parameters of a method, with the default of the implementation wherever that has one."""
    own_defaults = {
        name: default_of(parameter)
        for name, parameter in signature_of(function).parameters.items()
        if parameter.default is not parameter.empty
    }
    return [
        attrs.evolve(parameter, default=own_defaults.get(parameter.name, parameter.default))
        for parameter in method.parameters
    ]


def _explicit_defaults(
    own_parameters: Mapping[str, inspect.Parameter], method: MethodDefinition
) -> dict[str, Parameter]:
    """Return the optional parameters whose default we must pass, because Python would not supply the right one."""
    named_kinds = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
    explicit = {}
    for parameter in method.parameters:
        own_parameter = own_parameters.get(parameter.name)
        if own_parameter is None or own_parameter.kind not in named_kinds or parameter.is_required:
            continue
        if default_of(own_parameter) is Requirement.REQUIRED:
            explicit[parameter.name] = parameter  # Only the contract has a default.
        elif is_field_info(own_parameter.default):
            # Python would pass the `Field` object itself, instead of the value in it.
            explicit[parameter.name] = attrs.evolve(parameter, default=default_of(own_parameter))
    return explicit
