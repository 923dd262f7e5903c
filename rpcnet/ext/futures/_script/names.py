"""Finds the names that a function uses, also in the functions, classes and comprehensions inside it.

A function that workers cannot import is pickled with its code, and with only those globals that its bytecode names.
cloudpickle finds most of them. This file adds the globals that class bodies inside the function read, and resolves lazy
imports. The search for settings and the executor's warnings use it too.
"""

from __future__ import annotations

import dis
import importlib
import inspect
import sys
import types
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from types import CodeType, FunctionType

LAZY_IMPORT: type | None = getattr(types, "LazyImportType", None)
"""The type of the placeholder that ``lazy import`` binds to a name; None before Python 3.15."""
_LOADS_IN_CLASSES = ("LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")
"""The opcodes with which a class body reads a name that may be a global."""
_IMPORT_NAME = dis.opmap["IMPORT_NAME"]
_IMPLICIT = ("__name__", "__annotations__")
"""The compiler makes class bodies read these names. They count as assigned, so that they are not taken for globals."""


def names_in(code: CodeType) -> Iterator[str]:
    """Yield the names of all globals and attributes."""
    for inner_code in _with_nested(code):
        yield from inner_code.co_names


@lru_cache(maxsize=1024)
def imports_in(code: CodeType) -> tuple[str, ...]:
    """Return the modules that the import statements in some code name. A relative name begins with its dots."""
    modules = []
    for inner_code in _with_nested(code):
        if _IMPORT_NAME not in inner_code.co_code[::2]:
            continue
        instructions = [step for step in dis.get_instructions(inner_code) if step.opname != "EXTENDED_ARG"]
        for index, instruction in enumerate(instructions):
            if instruction.opcode == _IMPORT_NAME:
                level = instructions[index - 2].argval  # The instruction in between loads the imported names.
                modules.append("." * level + instruction.argval if type(level) is int else instruction.argval)
    return tuple(modules)


@lru_cache(maxsize=1024)
def globals_of_class_bodies(code: CodeType) -> tuple[str, ...]:
    """Return the names that class bodies may read before they assign them. cloudpickle overlooks these globals.

    For example, ``LIMIT`` is such a name if the function contains ``class Config: size = LIMIT``.
    """
    names = []
    for inner_code in _with_nested(code):
        # Newer Pythons evaluate the annotations of a class in a separate function, which counts as its body here.
        is_annotation = "__classdict__" in inner_code.co_freevars
        if inner_code.co_flags & inspect.CO_OPTIMIZED and not is_annotation:
            continue  # It is a function, not a class body.
        assigned = set(_IMPLICIT)
        end_of_branches = 0  # A jump may skip any assignment before this offset, so such an assignment does not count.
        for instruction in dis.get_instructions(inner_code):
            if instruction.opcode in dis.hasjrel:
                end_of_branches = max(end_of_branches, instruction.argval)
            elif instruction.opname == "STORE_NAME" and instruction.offset >= end_of_branches:
                assigned.add(instruction.argval)
            elif instruction.opname in _LOADS_IN_CLASSES and instruction.argval not in assigned:
                names.append(instruction.argval)
    return tuple(dict.fromkeys(names))


def resolve_lazy_imports(function: FunctionType) -> None:
    """Carry out the ``lazy import`` statements (Python 3.15) of the script for the names that a function uses."""
    namespace = function.__globals__
    names = set(names_in(function.__code__))
    for name in sorted(names):
        if type(namespace.get(name)) is LAZY_IMPORT:
            with suppress(ImportError):  # the task may not need it
                namespace[name] = namespace[name].resolve()
    # For `lazy import xml.dom`, the loop above has only imported `xml`. Import the submodules that the function names.
    for module in sorted(getattr(sys, "lazy_modules", ())):
        package, *inner = module.split(".")
        if inner and package in namespace and names.issuperset([package, *inner]):
            with suppress(ImportError):
                importlib.import_module(module)


def _with_nested(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object, and the code of all functions, classes and comprehensions inside it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _with_nested(constant)
