"""Loads an application: turns a name such as ``shop.services:app`` into service objects or a server.

``rpcnet run`` and worker processes do this in two steps. :func:`import_named` imports the object that the name refers
to. :func:`make_application` then creates the services from that object.

The rules of this file:

* The object may be a service object, a service class, a sequence of these, a server that has not been entered (such as
  :class:`rpcnet.Node`), or a function, async or not, that returns one of these. A service object is always treated as a
  service, even if it is also callable, a sequence or a server.
* The user's arguments go to the class or the function that the name refers to. Any other class, such as a class in a
  list, is created without arguments.
* A mistake in the name or in the object raises :class:`ApplicationConfigError`. Its message names the value, where the
  value comes from, and the rule.
* An exception from the user's code becomes an :class:`ApplicationFailure`. Its message is the traceback, without the
  frames of rpcnet.
"""

from __future__ import annotations

import importlib
import inspect
import os
import re
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import MappingProxyType, ModuleType, TracebackType
from typing import Any, Protocol, Self, TypeGuard, cast

from rpcnet._util.hidden import Hidden
from rpcnet._util.introspection import signature_of
from rpcnet.errors import ConfigError

from . import scripts

_PACKAGE = Path(__file__).parent.parent
_OURS = (__file__, scripts.__file__, str(_PACKAGE / "cli"), str(_PACKAGE / "_assembly" / "run_worker.py"))
"""The files and directories of rpcnet that load an application. Their frames are never shown in its traceback."""
_IMPORTLIB = str(Path(importlib.__file__).parent)
_RUNNERS = frozenset({"rpcnet", "trio", "trio_asyncio", "outcome", "asyncio", "concurrent", "contextlib", "importlib"})
"""The packages through which a command reaches the code of an application."""
_MODULE_PART = re.compile(r"[\w-]+")
"""One part of a module's name. A script such as ``01-clean.py`` is allowed: only ``import`` statements refuse it."""
_RULE = (
    "it must be a service object, a service class, a sequence of these, an rpcnet.Node that has not been entered, or a "
    "function that returns one of these"
)
Arguments = Hidden[Mapping[str, object]]
"""The arguments of an application, by name. They are hidden from reprs, because they may contain passwords."""
_NO_ARGUMENTS: Arguments = Hidden(MappingProxyType({}))
Create = Callable[[Callable[[], Any]], Any]
"""Takes a function that creates a service, calls it in the thread that the service needs, and returns its result."""
_imports: list[str] = []
"""The modules of the application that are being imported."""


class Server(Protocol):
    """A server: a context manager that accepts calls at an address and can be drained before it exits."""

    @property
    def address(self) -> str:
        """The address of the server, once it has been entered."""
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


class ArgumentText(str):  # noqa: SLOT000 - it has an attribute
    """An argument from the command line or a settings file, which is converted by its parameter's annotation."""

    place: str = ""
    """The start of error messages for a value from a file, such as ``"node.toml: line 3: "``."""


def split_name(spec: str) -> tuple[str, str]:
    """Return the module and the attribute of ``"module:attribute"``.

    Raises:
        ApplicationConfigError: the text is malformed.
    """
    module_name, colon, path = spec.partition(":")
    is_module = all(_MODULE_PART.fullmatch(part) for part in module_name.split("."))
    if not (colon and is_module and all(part.isidentifier() for part in path.split("."))):
        # If there is a file with this name, the user has named it correctly, but it cannot be imported.
        is_file = not is_module and os.sep not in spec and os.path.isfile(f"{module_name}.py")  # noqa: PTH113 - never raises
        advice = "; rename the file, with only letters, digits, '_' and '-'" if is_file else ""
        raise ApplicationConfigError(f"{spec!r}: write 'module:attribute', as in 'shop.services:app'{advice}")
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
    value: object = _import(module_name)
    origin = module_name
    for part in path.split("."):
        try:
            value = getattr(value, part)
        except AttributeError:
            # A worker process runs the script under another name, so the code below its guard has not run.
            advice = f"; define it above {scripts.GUARD}" if origin == scripts.MAIN else ""
            raise ApplicationConfigError(f"{spec!r}: {origin} has no attribute {part!r}{advice}") from None
        origin = f"{origin}.{part}"
    return value


def import_pool(app: str, script: scripts.Script | None = None) -> object:
    """Import the application of a ``ProcessPool``, in one of its worker processes.

    Args:
        app: one name, or several names separated by commas. For several names, the result is a list.
        script: the script of the parent program, if a name refers to it. It is run first.
    """
    if script is not None:
        with _importing(os.fsdecode(script.path)):
            script.run()
    imported = [import_named(spec) for spec in app.split(",")]
    return imported if len(imported) > 1 else imported[0]


def check_not_importing() -> None:
    """Refuse to start worker processes if this is itself a worker process that is importing its application.

    Each new process would import the same module, and start further processes, without end.
    """
    if _imports and "RPCNET_WORKER_INDEX" in os.environ:  # The variable is set in worker processes.
        raise ConfigError(
            f"a worker process imports {_imports[0]}, which starts worker processes again: "
            f"put the code that starts them below {scripts.GUARD}"
        )


@contextmanager
def _importing(name: str) -> Iterator[None]:
    """Record that a module of the application is being imported, and convert its errors."""
    _imports.append(name)
    try:
        with _users_code():
            yield
    finally:
        _imports.remove(name)


def _import(name: str) -> ModuleType:
    """Import a module, and distinguish a wrong name from an error inside the module."""
    try:
        with _importing(name):
            return importlib.import_module(name)
    except ApplicationFailure as failure:
        # If the module itself or one of its parent packages is missing, the name is wrong. Any other missing module is
        # an error in the application's own imports.
        missing = failure.__cause__.name if isinstance(failure.__cause__, ModuleNotFoundError) else None
        if missing is not None and f"{name}.".startswith(f"{missing}."):  # The dots compare whole parts of the name.
            where = f"in {Path.cwd()}, nor elsewhere on" if str(Path.cwd()) in sys.path else "on"
            raise ApplicationConfigError(f"{name!r}: there is no module {missing!r} {where} sys.path") from None
        raise


def _create_here(call: Callable[[], Any]) -> Any:
    """Create a service in the current thread. This is the default for a parameter of the type ``Create``."""
    return call()


def _create_with_arguments(maker: Callable[..., Any], arguments: Arguments, create: Create) -> Any:
    """Call a class or a factory with the application's arguments.

    The arguments may contain passwords, and error trackers record local variables. So the arguments are revealed only
    for that call, and are never in a variable.
    """
    return create(lambda: maker(**arguments.reveal()))


async def make_application(
    spec: str, found: object, arguments: Arguments = _NO_ARGUMENTS, create: Create = _create_here
) -> Server | list[object]:
    """Return the server or the service objects that an application object provides; functions are called.

    Args:
        spec: the name that the user gave, for messages.
        found: the result of :func:`import_application`.
        arguments: the keyword arguments for a class or a function; :func:`parameter_for` has accepted each of them.
        create: runs the constructors and the function.

    Raises:
        ApplicationConfigError: the object cannot be served.
        ApplicationFailure: the function, or the constructor of a service, raised an exception.
    """
    if _is_function(found):
        _check_required(f"{spec}: the function", found, arguments)
        with _users_code():
            found = _create_with_arguments(found, arguments, create)
            if inspect.isawaitable(found):
                found = await found
        # Continue with the result of the function, which has used up the arguments.
        spec = f"{spec}()"
        arguments = _NO_ARGUMENTS
    if _is_server(found):
        return cast("Server", found)
    if isinstance(found, Sequence) and not isinstance(found, (str, bytes)) and not _is_service(found):
        if not found:
            raise ApplicationConfigError(f"{spec}: is empty: {_RULE}")
        return [_service(f"{spec}[{number}]", item, _NO_ARGUMENTS, create) for number, item in enumerate(found)]
    return [_service(spec, found, arguments, create)]


async def make_services(spec: str, found: object, arguments: Arguments, create: Create | None = None) -> list[object]:
    """Return the service objects of an application for worker processes; see :func:`make_application`."""
    services = await make_application(spec, found, arguments, create or _create_here)
    if not isinstance(services, list):
        raise ApplicationConfigError(
            f"{spec}: is a {type(services).__name__}, but worker processes run services; "
            "give it a ProcessPool as a service"
        )
    if not all(map(_is_service, services)):
        raise ApplicationConfigError(f"{spec}: contains a ProcessPool, but pools cannot be nested")
    return services


def import_middleware(specs: str | Sequence[str] | None) -> list[Any]:
    """Import middleware by name, in order.

    Each name refers to a middleware, to a class of middleware that needs no arguments, or to a list of these.

    Raises:
        ApplicationConfigError: a name does not exist, or stands for something else.
        ApplicationFailure: a module or a constructor raised an exception.
    """
    middleware: list[Any] = []
    if isinstance(specs, str):
        specs = [specs]
    for spec in specs or ():
        imported = import_named(spec)
        if isinstance(imported, Iterable) and not isinstance(imported, (str, bytes)):
            middleware += [_as_middleware(f"{spec}[{number}]", item) for number, item in enumerate(imported)]
        else:
            middleware.append(_as_middleware(spec, imported))
    return middleware


def _as_middleware(origin: str, found: object) -> object:
    """Check one imported middleware and return it. A class is instantiated. ``origin`` names it in errors."""
    if isinstance(found, type) and not _is_service(found) and _accepts(found):
        with _users_code():
            found = found()
    if _is_function(found) and _accepts(found, "call", "proceed"):  # The two strings only stand for two arguments.
        return found
    raise ApplicationConfigError(
        f"{origin}: is not middleware: it must be an async function (call, proceed), a function with @rpcnet.hook, "
        "a class of middleware that needs no arguments, or a list of these"
    )


def _accepts(function: Callable[..., Any], *arguments: object) -> bool:
    """Return whether a function can be called with this many positional arguments; True if that cannot be known."""
    if hasattr(function, "__wrapped__"):  # a decorator may take other arguments than its function
        return True
    try:
        signature_of(function).bind(*arguments)
    except TypeError:
        return False
    except ValueError:  # written in C, without a signature
        pass
    return True


def parameter_for(spec: str, found: object, name: str) -> inspect.Parameter:
    """Return the parameter of an application's class or function that receives the argument called ``name``.

    Raises:
        ApplicationConfigError: no parameter receives that argument.
    """
    if not (isinstance(found, type) or _is_function(found)):
        raise ApplicationConfigError(f"{spec}: takes no argument {name!r}, because it is not a class or a function")
    parameters = _parameters(found)
    named_kinds = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
    named = {parameter.name: parameter for parameter in parameters if parameter.kind in named_kinds}
    kwargs = next((parameter for parameter in parameters if parameter.kind is inspect.Parameter.VAR_KEYWORD), None)
    parameter = named.get(name, kwargs)
    if parameter is None:
        raise ApplicationConfigError(f"{spec}: has no parameter {name!r}; it takes {', '.join(named) or 'none'}")
    return parameter


def _service(origin: str, found: object, arguments: Arguments, create: Create) -> object:
    """Check one service object or ``ProcessPool`` and return it. A class is instantiated. ``origin`` names it."""
    if type(found).__module__ == "rpcnet._asyncio.managers":  # Such as the result of `rpcnet.ext.asyncio.Node(...)`.
        raise ApplicationConfigError(
            f"{origin}: is for an asyncio program of your own; pass an rpcnet.Node or an rpcnet.Server with the same "
            "arguments, whose asyncio services get an event loop here"
        )
    if hasattr(found, "__rpcnet_pool__") and not isinstance(found, type):  # It is a ProcessPool.
        return found
    if not _is_service(found):
        kind = f"the class {found.__name__}" if isinstance(found, type) else f"of type {type(found).__name__}"
        raise ApplicationConfigError(f"{origin}: is {kind}: {_RULE}")
    if not isinstance(found, type):
        return found
    if inspect.isabstract(found) or getattr(found, "_is_protocol", False):
        raise ApplicationConfigError(f"{origin}: the class {found.__name__} is only a contract: {_RULE}")
    _check_required(f"{origin}: the class {found.__name__}", found, arguments)
    with _users_code():
        return _create_with_arguments(found, arguments, create)


def _parameters(function: Callable[..., Any]) -> list[inspect.Parameter]:
    try:
        return list(signature_of(function).parameters.values())
    except TypeError, ValueError:  # written in C, without a signature
        return []


def _check_required(what: str, function: Callable[..., Any], arguments: Arguments) -> None:
    """Raise an error if a class or a function has required parameters for which there is no argument."""
    required = [
        parameter.name
        for parameter in _parameters(function)
        if parameter.default is parameter.empty
        and parameter.name not in arguments.reveal()
        and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    ]
    if required:
        raise ApplicationConfigError(
            f"{what} requires {', '.join(required)}: the class or function that is named gets its arguments as "
            f"{required[0]}=VALUE after its name, or from ProcessPool(arguments=...)"
        )


def _is_service(found: object) -> bool:
    return hasattr(found, "__rpcnet_service__")


def _is_server(found: object) -> bool:
    """Return whether an object has the members of the protocol :class:`Server`, and is not a service."""
    # Static lookup, because reading the address of a server that has not been entered may raise.
    wanted = ("__aenter__", "__aexit__", "drain", "address")
    return (
        not isinstance(found, type)
        and not _is_service(found)
        and all(inspect.getattr_static(found, name, None) is not None for name in wanted)
    )


def _is_function(found: object) -> TypeGuard[Callable[..., object]]:
    """Return whether an object is callable, and is not also a class, a service or a server."""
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
    """Return the traceback of an error as text, beginning with the first frame of the application.

    If no frame belongs to the application, the traceback begins below the code that has loaded the application.
    """
    below_loader = _skip(error.__traceback__, _is_ours)
    from_application = _skip(below_loader, _is_runner)
    return "".join(traceback.format_exception(type(error), error, from_application or below_loader)).rstrip()


def _skip(trace: TracebackType | None, is_skipped: Callable[[TracebackType], bool]) -> TracebackType | None:
    """Return a traceback without the leading frames for which ``is_skipped`` is true; None if no frame remains."""
    while trace is not None and is_skipped(trace):
        trace = trace.tb_next
    return trace


def _is_runner(trace: TracebackType) -> bool:
    """Return whether a frame belongs to rpcnet, or to a library through which rpcnet calls the application."""
    return _is_ours(trace) or str(trace.tb_frame.f_globals.get("__name__")).partition(".")[0] in _RUNNERS


def _is_ours(trace: TracebackType) -> bool:
    """Return whether a frame belongs to the code that loads an application, including Python's import system."""
    file = trace.tb_frame.f_code.co_filename
    return file.startswith((*_OURS, _IMPORTLIB, "<frozen importlib"))
