"""Load the application of ``rpcnet run module:app``: turn a name into service objects or a server.

The rules of this file:

* ``app`` may be a service object, a service class without required arguments, a sequence of these, a server that has
  not been entered (such as :class:`rpcnet.Node`), or a function without required arguments, async or not, that returns
  one of these. An object that is a service is always treated as one.
* A mistake in the name or in the object is an :class:`ApplicationConfigError`, which names the value, its place and the
  rule. An exception from user code is an :class:`ApplicationFailure`, whose text is the traceback without our own
  frames.
"""

from __future__ import annotations

import importlib
import inspect
import os
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType, TracebackType
from typing import Any, Protocol, Self, TypeGuard, cast

from rpcnet._util.introspection import signature_of

_PACKAGE = Path(__file__).parent.parent
_OURS = (__file__, str(_PACKAGE / "cli"), str(_PACKAGE / "_assembly" / "run_worker.py"))
_IMPORTLIB = str(Path(importlib.__file__).parent)
_RUNNERS = frozenset({"rpcnet", "trio", "trio_asyncio", "outcome", "asyncio", "concurrent", "contextlib", "importlib"})
"""The packages through which a command reaches the code of an application."""
_RULE = (
    "it must be a service object, a service class without required arguments, a sequence of these, a Node that has not "
    "been entered, or a function that returns one of these"
)


class Server(Protocol):
    """A server: a context manager that accepts calls at an address and can be drained before it exits."""

    @property
    def address(self) -> str:
        """Its address, once it has been entered."""
        ...

    async def drain(self) -> None:
        """Refuse new calls and wait for the running ones."""
        ...

    async def __aenter__(self) -> Self:
        """Start serving."""
        ...

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None, /
    ) -> bool | None:
        """Stop, and cancel whatever still runs."""
        ...


class ApplicationConfigError(Exception):
    """The application does not exist or cannot be served; the message names the value, its place and the rule."""


class ApplicationFailure(Exception):
    """User code raised an exception while it was imported or called; the message is its traceback."""


def split_name(spec: str) -> tuple[str, str]:
    """Return the module and the attribute of ``"module:attribute"``.

    Raises:
        ApplicationConfigError: the text is malformed.
    """
    module_name, colon, path = spec.partition(":")
    if not colon or not all(part.isidentifier() for part in (*module_name.split("."), *path.split("."))):
        raise ApplicationConfigError(f"{spec!r}: write 'module:attribute', as in 'shop.services:app'")
    return module_name, path


def search_current_directory() -> None:
    """Put the current directory on ``sys.path``, as ``python -m`` does."""
    directory = os.getcwd()  # noqa: PTH109 - sys.path holds strings
    if directory not in sys.path:
        sys.path.insert(0, directory)


def import_application(spec: str) -> object:
    """Search the current directory first, and import an object; see :func:`import_named`."""
    search_current_directory()
    return import_named(spec)


def import_named(spec: str) -> object:
    """Import the object that ``"module:attribute"`` names.

    Args:
        spec: a module and an attribute of it; both may have dots.

    Raises:
        ApplicationConfigError: the text is malformed, or the object does not exist.
        ApplicationFailure: the module raised an exception.
    """
    module_name, path = split_name(spec)
    found: object = _import(module_name)
    origin = module_name
    for part in path.split("."):
        try:
            found = getattr(found, part)
        except AttributeError:
            raise ApplicationConfigError(f"{spec!r}: {origin} has no attribute {part!r}") from None
        origin = f"{origin}.{part}"
    return found


def _import(name: str) -> ModuleType:
    try:
        with _users_code():
            return importlib.import_module(name)
    except ApplicationFailure as failure:
        missing = failure.__cause__.name if isinstance(failure.__cause__, ModuleNotFoundError) else None
        if missing is not None and f"{name}.".startswith(f"{missing}."):
            where = f"in {Path.cwd()}, nor elsewhere on" if str(Path.cwd()) in sys.path else "on"
            raise ApplicationConfigError(f"{name!r}: there is no module {missing!r} {where} sys.path") from None
        raise


async def make_application(spec: str, found: object) -> Server | list[object]:
    """Return the server or the service objects that an application object provides; functions are called.

    Args:
        spec: the name that the user gave, for messages.
        found: the result of :func:`import_application`.

    Raises:
        ApplicationConfigError: it cannot be served.
        ApplicationFailure: the function, or the constructor of a service, raised an exception.
    """
    if _is_function(found):
        _check_no_arguments(f"{spec}: the function", found)
        with _users_code():
            found = found()
            if inspect.isawaitable(found):
                found = await found
        spec = f"{spec}()"
    if _is_server(found):
        return cast("Server", found)
    if isinstance(found, Sequence) and not isinstance(found, (str, bytes)) and not _is_service(found):
        if not found:
            raise ApplicationConfigError(f"{spec}: is empty: {_RULE}")
        return [_service(f"{spec}[{number}]", each) for number, each in enumerate(found)]
    return [_service(spec, found)]


async def make_services(spec: str, found: object) -> list[object]:
    """Return the service objects of an application for worker processes; see :func:`make_application`."""
    made = await make_application(spec, found)
    if not isinstance(made, list):
        raise ApplicationConfigError(
            f"{spec}: is a {type(made).__name__}, but workers run services; put a ProcessPool among its services"
        )
    if not all(map(_is_service, made)):
        raise ApplicationConfigError(f"{spec}: contains a ProcessPool, but workers cannot have workers")
    return made


def import_list(spec: str | None) -> Any:
    """Import what a name stands for, such as a list of middleware; nothing for None."""
    return () if spec is None else import_named(spec)


def _service(origin: str, found: object) -> object:
    if hasattr(found, "__rpcnet_pool__") and not isinstance(found, type):
        return found
    if not _is_service(found):
        kind = f"the class {found.__name__}" if isinstance(found, type) else f"of type {type(found).__name__}"
        raise ApplicationConfigError(f"{origin}: is {kind}: {_RULE}")
    if not isinstance(found, type):
        return found
    if inspect.isabstract(found) or getattr(found, "_is_protocol", False):
        raise ApplicationConfigError(f"{origin}: the class {found.__name__} is only a contract: {_RULE}")
    _check_no_arguments(f"{origin}: the class {found.__name__}", found)
    with _users_code():
        return found()


def _check_no_arguments(what: str, function: Callable[..., Any]) -> None:
    try:
        parameters = signature_of(function).parameters
    except (TypeError, ValueError):  # written in C, without a signature
        return
    required = [
        parameter.name
        for parameter in parameters.values()
        if parameter.default is parameter.empty
        and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    ]
    if required:
        raise ApplicationConfigError(f"{what} requires {', '.join(required)}: {_RULE}")


def _is_service(found: object) -> bool:
    return hasattr(found, "__rpcnet_service__")


def _is_server(found: object) -> bool:
    # Static lookup, because reading the address of a server that has not been entered may raise.
    wanted = ("__aenter__", "__aexit__", "drain", "address")
    return (
        not isinstance(found, type)
        and not _is_service(found)
        and all(inspect.getattr_static(found, name, None) is not None for name in wanted)
    )


def _is_function(found: object) -> TypeGuard[Callable[[], object]]:
    return callable(found) and not isinstance(found, type) and not _is_service(found) and not _is_server(found)


@contextmanager
def _users_code() -> Iterator[None]:
    """Convert exceptions from user code into :class:`ApplicationFailure`.

    Raises:
        ApplicationFailure: for any exception except those that end the process.
    """
    try:
        yield
    except Exception as error:
        raise ApplicationFailure(users_traceback(error)) from error


def users_traceback(error: BaseException) -> str:
    """Return the traceback of an error from the application's first frame; without one, from below the command."""
    trace = _skip(error.__traceback__, _is_ours)
    return "".join(traceback.format_exception(type(error), error, _skip(trace, _is_runner) or trace)).rstrip()


def _skip(trace: TracebackType | None, is_skipped: Callable[[TracebackType], bool]) -> TracebackType | None:
    while trace is not None and is_skipped(trace):
        trace = trace.tb_next
    return trace


def _is_runner(trace: TracebackType) -> bool:
    return _is_ours(trace) or str(trace.tb_frame.f_globals.get("__name__")).partition(".")[0] in _RUNNERS


def _is_ours(trace: TracebackType) -> bool:
    file = trace.tb_frame.f_code.co_filename
    return file.startswith((*_OURS, _IMPORTLIB, "<frozen importlib"))
