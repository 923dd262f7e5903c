"""Turns a function into a click command, and has the types of parameters that the commands share.

A command declares each parameter beside its name, type and default::

    def top(count: Annotated[int, option(help="The number of updates.", type=WholeNumber(min=1))] = 1) -> None: ...

Nothing is inferred from the annotated type. A parameter of the type ``click.Context`` gets the context.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable
from enum import Enum
from pathlib import Path
from typing import Any, TypeAlias, get_args

import click

Declaration: TypeAlias = Callable[[str, dict[str, Any]], click.Parameter]
"""Creates a parameter of click, given its name, and the settings that follow from its default."""


class WholeNumber(click.IntRange):
    """A whole number within limits."""

    name = "integer"


class Number(click.FloatRange):
    """A number within limits."""

    name = "number"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        number: float = super().convert(value, param, ctx)
        if math.isnan(number):  # No comparison with a limit refuses it.
            self.fail(f"{value!r} is not a valid number", param, ctx)
        return number


def path_type(**checks: bool) -> click.Path:
    """Return the type of a ``Path``, given the checks of ``click.Path``."""
    return click.Path(path_type=Path, **checks)


class _Option(click.Option):
    """An option whose help shows the default of a choice as the user writes it, and no empty default."""

    def get_help_extra(self, ctx: click.Context) -> click.types.OptionHelpExtra:
        extra = super().get_help_extra(ctx)
        if isinstance(self.type, click.Choice) and isinstance(self.default, Enum):
            extra["default"] = self.default.name.lower()
        elif self.default == "" and self.show_default is True:
            del extra["default"]
        return extra


def option(*flags: str, **settings: Any) -> Declaration:
    """Declare a ``click.Option``. Without flags, it is named after its parameter."""

    def create(name: str, of_default: dict[str, Any]) -> click.Parameter:
        names = flags or ["--" + name.replace("_", "-")]
        return _Option([name, *names], **{"show_default": True, "show_envvar": True, **of_default, **settings})

    return create


def argument(**settings: Any) -> Declaration:
    """Declare a ``click.Argument``."""
    return lambda name, of_default: click.Argument([name], **of_default, **settings)


def command(function: Callable[..., None], name: str) -> click.Command:
    """Return a function as a command, with its docstring as the help."""
    parameters = []
    context_names = []
    for parameter in inspect.signature(function, eval_str=True).parameters.values():
        if parameter.annotation is click.Context:
            context_names.append(parameter.name)
            continue
        _, declaration = get_args(parameter.annotation)
        if parameter.default is parameter.empty:
            parameters.append(declaration(parameter.name, {"required": True}))
        else:
            parameters.append(declaration(parameter.name, {"required": False, "default": parameter.default}))

    def run(**given: Any) -> None:
        values = {key: _as_declared(value) for key, value in given.items()}
        function(**values, **dict.fromkeys(context_names, click.get_current_context()))

    return click.Command(name, params=parameters, callback=run, help=inspect.getdoc(function))


def _as_declared(value: object) -> object:
    """Return the values of a repeated parameter as a list, or as None if it was not given. click has a tuple."""
    if isinstance(value, tuple):
        return list(value) or None
    return value


class CommandGroup(click.Group):
    """A command with subcommands, which its help lists in the order of their definition."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.commands)


def subcommand[F: Callable[..., None]](group: click.Group, name: str) -> Callable[[F], F]:
    """Return a decorator that adds a function to a group of commands."""

    def add(function: F) -> F:
        group.add_command(command(function, name))
        return function

    return add
