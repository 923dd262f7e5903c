"""``ProcessPool``: lets one node run its handlers in several child processes, the *worker processes*.

A ``ProcessPool`` only holds the checked settings, and what the children need in order to import the application. The
node that it is given to starts and supervises the children; see ``_assembly/pools.py`` and ``_processes/``.
"""

from __future__ import annotations

import io
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from types import FunctionType
from typing import TYPE_CHECKING, Any, Literal

import attrs

from ._services.application import ApplicationConfigError, split_name
from ._services.scripts import MAIN, Script, lost_roots, name_of_class, running_script
from ._util.by_fields import ByFields
from ._util.checks import is_number, is_whole_number
from ._util.hidden import Hidden, hides_variables
from ._util.system.processors import usable_processors
from .errors import ConfigError

if TYPE_CHECKING:
    from ._services.inheritance import Inheritance

__all__ = ["ProcessPool", "ProcessStatistics"]

MAX_WORKERS = 256
PROCESS_STATES = ("starting", "ready", "stalled", "stopping", "down")


@attrs.frozen(eq=False, repr=False, kw_only=True)
class ProcessStatistics(ByFields):
    """The state of one worker process."""

    pool: str
    """The application of the process's pool, ``"module:attribute"``."""
    index: int
    """The number of the process in its pool, from 0. While a process is replaced, its successor has the same number."""
    pid: int | None
    """The process id; None if there is no process at the moment."""
    state: str
    """``"starting"``, ``"ready"``, ``"stalled"`` while it is blocked, ``"stopping"``, or ``"down"`` until a restart."""
    calls: int
    """The calls that are in progress in the process."""
    restarts: int
    """How often the process with this number was restarted because it ended or was stuck; reloads do not count."""
    spill_overs: int = 0
    """How many calls with a key went to another process, because the process with this number was overloaded."""


class ProcessPool:
    """An entry of ``services=`` whose handlers run in child processes: ``ProcessPool("shop:Orders", workers=4)``.

    To the cluster, the node is still one member, with one port, one name and one vote. It does not import the
    application. Each worker process imports it, creates its own service objects, and finds its number in the
    environment variable ``RPCNET_WORKER_INDEX``. A call with a key goes to the process that owns the key, and any other
    call to the least busy process. If a process dies, only its calls fail, with :class:`Unavailable`, and it is
    restarted.

    Entering the node waits for the first process. It raises ``NodeCrashed`` with the traceback if none can start, and
    ``ConfigError`` on Windows. In a simulated cluster, the handlers run in the node.

    A worker process inherits the environment, the working directory, ``sys.path``, ``sys.argv`` and the interpreter's
    options, and the start method and the authentication key of ``multiprocessing``, as they were when the pool was
    created. The start method is set after the application has been imported, so changing it later needs ``force=True``.
    A script that is run again is the module ``__mp_main__``. The log warns if two processes start with the same state
    of a random generator.

    Unless you have set them, ``OMP_NUM_THREADS``, ``VECLIB_MAXIMUM_THREADS``, ``POLARS_MAX_THREADS``,
    ``NUMBA_NUM_THREADS`` and ``MALLOC_ARENA_MAX`` are set to each process's share of the cores. Set Numba's variable
    yourself if a handler calls ``numba.set_num_threads``. Each worker process takes seven file descriptors of its node.
    If the soft limit of open files is too low for that, the node raises the limit, and the worker processes inherit the
    new limit. If the hard limit is too low, the error names ``ulimit -n``.

    Constructors and factories always run in the main thread. So a connection that belongs to a thread is better opened
    in ``__enter__``. Periodic methods, ``@loaded`` methods and the validators of arguments may run in other threads,
    even with ``concurrency=1``.

    Worker processes ignore SIGTERM, SIGINT and SIGHUP, so that they can finish their calls while the node drains.
    Afterwards they run the ``__exit__`` or ``__aexit__`` of their services, which have as long as the node's own
    services, or five minutes if the process is being replaced. At such a clean exit, the files that a service has left
    open are flushed.

    Memory is measured four times a second while the process has calls. On Linux, the pages of mapped files, such as
    model weights and libraries, do not count, unless the process has its own changed copy of a page, or the file is on
    a ``tmpfs``. A call with ``end_if_moved=True`` only counts towards ``max_calls`` when it ends, because subscribers
    return after each replacement.

    If the node's middleware gives up on a call, the caller gets its response immediately, but the call counts towards
    the limits until its handler has ended. An array among the arguments is a numpy array if the node has imported
    numpy. Otherwise it is an object with the attributes ``shape``, ``element`` for its type, and ``data`` for its
    bytes.

    Args:
        app: ``"module:attribute"``, as for ``rpcnet run``: a service class, a service object, a sequence of these,
            or a function that returns one of these. Or the service class itself, or a list of classes. If a class is
            defined in the running script, start the node below ``if __name__ == "__main__":``.
        arguments: keyword arguments for the class or the function. Each process gets a pickled copy of their values
            as they are now.
        workers: how many processes, at most 256; ``"auto"`` for one per processor that this process may use.
        kill_after: a process is replaced if a cancelled handler keeps running for this many seconds, or if the process
            starts none of its waiting calls for so long; infinity for no limit.
        max_calls: calls after which a process is replaced, as on a :meth:`reload`; None for no limit.
        max_calls_jitter: each process adds a random number from 0 to this value to ``max_calls``.
        max_memory_bytes: resident memory above which a process is replaced in the same way; None for no limit.
        middleware: the middleware that runs around the handlers in the worker processes. It is named as
            ``"module:attribute"``, where the attribute is one middleware or a list; several such names are allowed.
            The node's own middleware runs in the node, which only sees results in encoded form.
        client_middleware: the middleware for the calls that handlers make, named in the same way.

    Raises:
        ConfigError: an argument is wrong; the message names it.
    """

    __rpcnet_pool__ = True
    """Lets code in lower layers recognize a pool without importing this module."""

    # Other parts of rpcnet, such as the command line and the executor, override the following defaults.
    _node_handler: logging.Handler | None = None
    """A log handler of the node, whose records go to the application's log in a worker process while the pool runs."""
    _read_variables: Sequence[str] = ()
    """The environment variables that ``rpcnet run`` has already read.

    A worker process warns if the application sets one of them while it is imported, because that has no effect.
    """
    _waits_for_all = False
    """Whether entering the node waits for all processes, instead of only for the first."""
    _kill_cancelled_after = math.inf
    """A shorter ``kill_after`` that only applies to cancelled handlers."""
    _passes_warning_filters = False
    """Whether the processes get the warning filters of this program, and not only its option ``-W``."""
    _is_executor = False
    """Whether the pool belongs to an executor. Messages then omit the service class, which users would not know."""
    _launcher: Any = None
    """The object that starts the processes, if it is not the usual ``Launcher``."""

    @hides_variables
    def __init__(
        self,
        app: str | type | Sequence[type],
        *,
        arguments: Mapping[str, object] | None = None,
        workers: int | Literal["auto"] = "auto",
        kill_after: float = 30.0,
        max_calls: int | None = None,
        max_calls_jitter: int = 0,
        max_memory_bytes: int | None = None,
        middleware: str | Sequence[str] | None = None,
        client_middleware: str | Sequence[str] | None = None,
    ) -> None:
        apps = _names_of(app)
        if arguments and len(apps) > 1:
            raise ConfigError("arguments: can only be given to a single class")
        _check_middleware_names("middleware", middleware)
        _check_middleware_names("client_middleware", client_middleware)
        count = min(usable_processors(), MAX_WORKERS) if workers == "auto" else workers
        if not (is_whole_number(count) and 1 <= count <= MAX_WORKERS):
            raise ConfigError(f"workers = {workers!r}: must be 'auto' or a whole number from 1 to {MAX_WORKERS}")
        if not (is_number(kill_after) and kill_after > 0):
            raise ConfigError(f"kill_after = {kill_after!r}: must be a number of seconds above 0")
        for argument, limit in (("max_calls", max_calls), ("max_memory_bytes", max_memory_bytes)):
            if limit is not None and not (is_whole_number(limit) and limit > 0):
                raise ConfigError(f"{argument} = {limit!r}: must be a whole number above 0")
        is_valid_jitter = is_whole_number(max_calls_jitter) and max_calls_jitter >= 0
        if not is_valid_jitter or (max_calls_jitter and not max_calls):
            raise ConfigError(f"max_calls_jitter = {max_calls_jitter!r}: must be a whole number, and needs max_calls")
        self.app: str = ",".join(apps)
        """The name of the application."""
        self.workers: int = count
        """The number of processes."""
        self._simulated_workers = 2 if workers == "auto" else count
        """The number that a simulated node announces, which must not depend on the machine."""
        self.kill_after: float = kill_after
        """Seconds for which a cancelled handler may keep running."""
        self.max_calls: int | None = max_calls
        """Calls after which a process is replaced."""
        self.max_calls_jitter: int = max_calls_jitter
        """The most that a process adds to ``max_calls``."""
        self.max_memory_bytes: int | None = max_memory_bytes
        """Resident memory above which a process is replaced."""
        self.middleware: str | Sequence[str] | None = middleware
        """The name of the middleware in the worker processes."""
        self.client_middleware: str | Sequence[str] | None = client_middleware
        """The name of the client middleware in the worker processes."""

        # Record what the processes need in order to import the application and to unpickle its arguments. If the
        # application is given by name, it is expected to be importable as it is.
        referenced = self._set_arguments({} if arguments is None else arguments)
        is_given_by_name = isinstance(app, str)
        script = _needed_script(apps, [] if is_given_by_name else referenced)
        self._inheritance = _inheritance_of(script, with_warning_filters=self._passes_warning_filters)
        """The state of this program that the processes adopt, such as its script and ``sys.argv``."""
        self._roots = [] if is_given_by_name else lost_roots([*apps, *(str(value.__module__) for value in referenced)])
        """Directories that the processes need for their imports, although they are no longer on ``sys.path``."""
        self._on_reload: list[Callable[[], None]] = []
        """A callback for each node that runs this pool, which :meth:`reload` calls."""

    def _set_arguments(self, arguments: Mapping[str, object]) -> list[Any]:
        """Set the arguments of the processes that start from now on; return the classes and functions in them.

        The command line also calls this, when it reloads its settings. The pickle is kept as ``Hidden``, because
        arguments may contain secrets.
        """
        self._arguments, referenced = _pickled(arguments)
        return referenced

    def __repr__(self) -> str:
        """Return the application and the number of processes."""
        return f"rpcnet.ProcessPool({self.app!r}, workers={self.workers})"

    def reload(self) -> None:
        """Start replacing the worker processes one by one with new ones, which import the application again.

        A process is stopped when its successor is ready and its own calls have finished, so no call fails. If a new
        process cannot start, or has a different contract, that is logged and the old processes keep running. Can be
        called from any thread; does nothing while no node runs the pool.

        A second reload during a reload starts it again. Under ``rpcnet run``, SIGHUP also passes changed
        ``[arguments]`` from the settings file to the new processes, but ends the node if its terminal has closed.
        """
        for reload in tuple(self._on_reload):
            reload()


def _needed_script(apps: list[str], referenced: list[Any]) -> Script | None:
    """Return the running script if the worker processes need something that it defines; otherwise None.

    Args:
        apps: the names of the service classes, as ``"module:attribute"``.
        referenced: the classes and functions that the pickled arguments refer to.
    """
    names = apps + [name_of_class(value) for value in referenced if value.__module__ == MAIN]
    return running_script() if any(name.startswith(f"{MAIN}:") for name in names) else None


def _inheritance_of(script: Script | None, *, with_warning_filters: bool) -> Inheritance:
    from ._services.inheritance import Inheritance  # noqa: PLC0415 - every node imports this module

    return Inheritance.of_this_program(script, with_warning_filters=with_warning_filters)


def _pickled(arguments: object) -> tuple[Hidden[bytes], list[Any]]:
    """Return the pickle of a pool's arguments, and the classes and functions that the pickle refers to by name."""
    referenced: list[Any] = []

    import pickle  # noqa: PLC0415 - every node imports this module

    class Pickler(pickle.Pickler):
        def reducer_override(self, value: object) -> Any:
            if isinstance(value, (type, FunctionType)):
                referenced.append(value)
            return NotImplemented  # This method only observes. The value is pickled as usual.

    if not isinstance(arguments, Mapping) or not all(isinstance(name, str) for name in arguments):
        raise ConfigError("arguments: must be a dictionary with the names of parameters as keys")
    try:
        with io.BytesIO() as file:
            Pickler(file).dump(dict(arguments))
            return Hidden(file.getvalue()), referenced
    except Exception as error:  # noqa: BLE001 - pickling runs code of the application
        raise ConfigError(f"arguments: cannot be pickled for the worker processes: {error}") from None


def _names_of(app: object) -> list[str]:
    """Check the argument ``app`` of a pool, and return it as names of the form ``"module:attribute"``."""
    if isinstance(app, str):
        _check_name("app", app)
        return [app]
    classes: Sequence[Any] = app if isinstance(app, (list, tuple)) and app else [app]
    for cls in classes:
        if not (isinstance(cls, type) and hasattr(cls, "__rpcnet_service__")):
            raise ConfigError(
                f"app = {cls!r}: must be an importable name, as in 'shop.services:app', or a class with @rpcnet.service"
            )
    return [name_of_class(cls) for cls in classes]


def _check_middleware_names(argument: str, names: object) -> None:
    """Check an argument that is None, one importable name, or a list of such names."""
    if names is None:
        return
    for name in names if isinstance(names, (list, tuple)) else [names]:
        _check_name(argument, name)


def _check_name(argument: str, name: object) -> None:
    if not isinstance(name, str):
        raise ConfigError(f"{argument} = {name!r}: must be an importable name, as in 'shop.services:app'")
    try:
        module, _ = split_name(name)
    except ApplicationConfigError as error:
        raise ConfigError(f"{argument} = {error}") from None
    if module == MAIN:
        advice = "pass the class itself" if argument == "app" else "use the name of its file"
        raise ConfigError(f"{argument} = {name!r}: worker processes cannot import __main__ by name; {advice}")
