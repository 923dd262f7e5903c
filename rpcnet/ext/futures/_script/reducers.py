"""How to pickle the parts of ordinary scripts that cloudpickle rejects or changes.

These are slots, enums, pydantic models, code objects, ``singledispatch`` and the markers of dataclasses.
``picklers.py`` calls the reducers of this file, which return what ``__reduce__`` would. If an object has a state, they
create an empty object first, and set its state afterwards, so that the state can refer to the object itself.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import marshal
import typing
from collections.abc import Callable
from pathlib import PosixPath
from types import CodeType, MemberDescriptorType
from typing import Any, NamedTuple, TypeAlias

from rpcnet._services.layout import in_file
from rpcnet.ext.futures._project import paths

from . import type_hints
from .scopes import make_class

Reduced: TypeAlias = Any
"""What ``__reduce__`` returns: ``(make, args)``, or ``(make, args, state, None, None, set_state)``. Loading runs
``value = make(*args)``, then loads ``state``, and then runs ``set_state(value, state)``."""
SINGLE_DISPATCH_CODE: CodeType = typing.cast("Any", functools.singledispatch(id)).__code__
"""All functions from ``singledispatch`` have this code, by which they can be recognized."""
_SIMPLE_BASES: tuple[Any, ...] = (object, int, float, str, bytes)
"""The data types of enums whose members :func:`_new_member` can rebuild."""
_HOOKS = ("__new__", "__setstate__", "__hash__", "__eq__")
"""The methods of a class that unpickling one of its instances may call."""
_DISPATCH_ATTRIBUTES = ("register", "dispatch", "registry", "_clear_cache")
"""The attributes that ``singledispatch`` itself adds to its function, and so creates again in the worker."""
_PYDANTIC_COMPLETE = "__pydantic_complete__"


class ReducedClass(NamedTuple):
    """A class that is pickled *by value*: with all its attributes, because the receiver cannot import it."""

    key: str
    """cloudpickle's unique id for the class, which is the same in all processes."""
    empty: tuple[Callable[..., type], tuple[Any, ...]]
    """The function that creates the class without its attributes, and its arguments."""
    set_state: Callable[[Any, Any], object]
    state: Any
    """The attributes, which ``set_state(cls, state)`` sets on the empty class."""
    hooks: dict[str, Any]
    """The methods from ``_HOOKS`` that the class defines, by name.

    They are loaded before the other attributes, which may contain instances of the class; see ``hooks.py``.
    """


def corrected_class(cls: type, reduced: Reduced, can_travel: Callable[[object], bool]) -> ReducedClass:
    """Correct the tuple ``reduced``, which cloudpickle has made of a class, for enums, slots and pydantic models.

    ``can_travel`` returns whether a value can be pickled.
    """
    # cloudpickle's `args` are (metaclass, name, bases, body, ..., key, extra). Its state begins with the attributes.
    make, args, state, _, _, set_state = reduced
    body = args[3]  # The namespace with which the empty class is created. Changing it below changes `args`.
    key = args[-2]
    attributes = state[0]
    attributes.pop("__slotnames__", None)  # pickle caches this, so the second pickle would differ from the first
    attributes["__qualname__"] = cls.__qualname__
    if issubclass(cls, enum.Enum):
        # The members are created with the class, from its body. Their own attributes are set afterwards.
        body.clear()
        body.update(_enum_body(cls))
        for name in (*cls.__members__, "_new_member_"):  # `enum` sets these itself when it creates the class.
            attributes.pop(name, None)
        members = {name: _own_attributes(member, can_travel) for name, member in cls.__members__.items()}
        state = set_state, state, members
        set_state = _set_enum_state
    elif "__slots__" in vars(cls) and not issubclass(cls, tuple):  # NamedTuple makes its own
        # Slots only work if they are in the body when the class is created. Python then makes their descriptors, so
        # the old descriptors are removed from the attributes. The original `__slots__` is restored afterwards.
        slots = [name for name, value in vars(cls).items() if type(value) is MemberDescriptorType]
        slots = [name for name in slots if vars(cls)[name].__name__ == name]  # `alias = x` in a class is not a new slot
        slots += [name for name in ("__dict__", "__weakref__") if name in vars(cls) and name not in body]
        body["__slots__"] = tuple(slots)
        attributes["__slots__"] = vars(cls)["__slots__"]
        for name in slots:
            attributes.pop(name, None)
    if _PYDANTIC_COMPLETE in vars(cls):  # cloudpickle drops this flag of a model if a base class has the same value.
        attributes[_PYDANTIC_COMPLETE] = vars(cls)[_PYDANTIC_COMPLETE]
    # An enum needs no hooks, because its members are created together with the class.
    hooks = {name: attributes[name] for name in _HOOKS if name in attributes and not issubclass(cls, enum.Enum)}
    return ReducedClass(key, (make_class, (key, make, args)), set_state, state, hooks)


def _enum_body(cls: type[enum.Enum]) -> dict[str, Any]:
    """Return a class body that creates the same members.

    The enum's own ``__new__`` and ``__init__`` must not run, because the arguments from its definition are lost. So
    the body leaves them out, and usually has just the value of each member.
    """
    base = vars(cls)["_member_type_"]  # The data type of the members, such as `int`; `object` if there is none.
    values = {name: member._value_ for name, member in cls.__members__.items()}
    # `enum` stores the `__new__` from a class body under the name `__new_member__`.
    makers = [parent for parent in cls.__mro__ if "__new_member__" in vars(parent) and parent.__module__ != "enum"]
    if not makers or base not in _SIMPLE_BASES:
        return values
    # The enum has its own `__new__`, so a member's data may differ from its value: the member may be the int 1, but
    # have the value "low". Each entry of the body then has the arguments with which `_new_member` restores both.
    members = cls.__members__.items()
    data = {name: (values[name], base, () if base is object else base.__getnewargs__(item)) for name, item in members}
    return {"__new__": _new_member, "__init__": _skip_init, **data}


def _new_member(cls: type, value: object, base: Any, args: tuple[Any, ...]) -> Any:
    """Serve as the ``__new__`` of an enum: create a member with the data ``args`` of its ``base``, and with a value."""
    member = base.__new__(cls, *args)
    member._value_ = value
    return member


def _skip_init(*_: object) -> None:
    pass  # This is the `__init__` of an enum while its members are created. Their attributes are restored later.


def _own_attributes(member: enum.Enum, can_travel: Callable[[object], bool]) -> dict[str, Any]:
    """Return the attributes that the program has given a member, if they can be pickled.

    Names that begin and end with an underscore, such as ``_value_``, belong to ``enum`` itself.
    """
    attributes = {
        name: value for name, value in vars(member).items() if name == "__doc__" or name[0] + name[-1] != "__"
    }
    return {name: value for name, value in attributes.items() if can_travel(value)}  # a task may not need the others


def _set_enum_state(cls: type[enum.Enum], state: tuple[Any, ...]) -> None:
    """Complete an enum: first the class, with cloudpickle's ``set_state``, and then the attributes of its members."""
    set_state, rest, members = state
    set_state(cls, rest)
    for name, attributes in members.items():
        vars(cls.__members__[name]).update(attributes)


def _code(code: CodeType) -> Reduced:
    """Reduce code with the name of its file, which cloudpickle drops and a traceback needs."""
    try:
        # Version 2 of marshal's format gives equal bytes for equal code. Later versions depend on reference counts.
        return _loaded_code, (marshal.dumps(code, 2),)
    except ValueError:  # Format 2 has no slices, which are constants since Python 3.14.
        # Pickle the constants separately instead. Code objects among them come to this reducer again.
        return _code_with, (code.replace(co_consts=()), code.co_consts)


def _code_with(code: CodeType, constants: tuple[object, ...]) -> CodeType:
    return code.replace(co_consts=constants)


@functools.lru_cache(maxsize=1024)
def _loaded_code(data: bytes) -> CodeType:
    """Return code that all tasks share, so that each does not have to build and specialize it again."""
    code: CodeType = marshal.loads(data)  # noqa: S302 - from a pickle, which could run anything
    # `paths.tree` is set on a host that has copies of the script's files in another directory. The code must then name
    # its file there, so `in_file` returns the code with that file name.
    return in_file(code, paths.on_host(code.co_filename)) if paths.tree else code


def single_dispatch(function: Any) -> Reduced:
    """Reduce a function from ``functools.singledispatch``, whose closure has weak references."""
    attributes = {name: value for name, value in vars(function).items() if name not in _DISPATCH_ATTRIBUTES}
    # `id` is only a placeholder for the default implementation, which `_set_dispatch_state` registers.
    return functools.singledispatch, (id,), (dict(function.registry), attributes), None, None, _set_dispatch_state


def _set_dispatch_state(function: Any, state: tuple[dict[type, Any], dict[str, Any]]) -> None:
    registry, attributes = state
    functools.update_wrapper(function, registry[object], updated=())
    vars(function).update(attributes)
    for cls, implementation in registry.items():
        function.register(cls, implementation)


def _dataclass_marker(value: object) -> Reduced:
    """Reduce ``MISSING`` or ``KW_ONLY`` to its name. A copy would count as a default, or as the type of a field."""
    for name in ("MISSING", "KW_ONLY"):
        if value is getattr(dataclasses, name):
            return _named_dataclass_marker, (name,)
    return NotImplemented  # Since Python 3.15, all sentinels have the same type.


def _named_dataclass_marker(name: str) -> object:
    return getattr(dataclasses, name)


BY_TYPE: dict[type, Callable[[Any], Reduced]] = {
    PosixPath: paths.reduce_path,
    CodeType: _code,
    type(dataclasses.MISSING): _dataclass_marker,
    type(dataclasses.KW_ONLY): _dataclass_marker,
    **type_hints.REDUCERS,
}
"""The reducers for the instances of exactly these types."""
