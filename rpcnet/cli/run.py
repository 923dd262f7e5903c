"""``rpcnet run module:app``: serve an application on a node.

The command takes these steps:

1. ``_load_and_serve`` sets up the log, and passes the next two steps to ``run_until_signal`` in ``_serving.py``.
2. ``_load`` imports the application. With ``--workers``, it creates a ``ProcessPool`` whose processes import the
   application instead. No event loop runs yet, because the application determines whether an asyncio loop is needed.
3. ``_serve`` runs in the event loop. It builds a node from the options, unless the application is itself a node, and
   serves until a signal arrives.

Two different things are called reload:

* SIGHUP and ``rpcnet reload`` replace the worker processes of a running node; see ``_hangup.py`` and ``_arguments.py``.
* The option ``--reload`` is for development, and restarts the whole command when a source file changes. This process
  then only watches the files, and runs the same command without ``--reload`` in a child process. ``_Supervisor``, in
  the second half of this file, implements that.

To *drain* a node means to refuse new calls, and to let the running calls finish.
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing, suppress
from functools import cache, partial
from importlib.util import cache_from_source
from pathlib import Path
from typing import Annotated, Any

import click
import msgspec
import trio

import rpcnet
from rpcnet._net.variables import MIDDLEWARE_VARIABLES, ReadVariables
from rpcnet._processes.exit_limit import exit_limit
from rpcnet._processes.stop_signals import STOP_SIGNALS, unhandled_hangup
from rpcnet._services.application import (
    ApplicationConfigError,
    Arguments,
    Server,
    import_application,
    import_middleware,
    import_named,
    make_application,
    search_current_directory,
)
from rpcnet._util.hidden import Hidden
from rpcnet._util.logs import configure_logs
from rpcnet._util.system.terminal import detach_closed_terminal

from ._arguments import ArgumentSource
from ._hangup import release_hangup, reloading_on_hangup
from ._node_options import NodeOptions, running_node
from ._parameters import argument, option
from ._pool_options import KillAfterOption, MaxCallsJitterOption, MaxCallsOption, MaxMemoryOption, WorkersOption
from ._request_options import (
    AccessLogOption,
    ClientMiddlewareOption,
    LogMetadataOption,
    MiddlewareOption,
    PreferZoneOption,
    PropagateMetadataOption,
    RequestOptions,
    TracebacksOption,
    check_middleware_sources,
)
from ._running import receive_signals
from ._serving import run_until_signal, serve
from ._settings import keys_in
from ._store_option import StoreOption, warn_of_unused_store, without_store
from ._unused import (
    is_on_command_line,
    source_of,
    variables_read,
    warn_of_other_variables,
    warn_of_unused_secret,
    warn_unused,
)

if sys.platform == "win32":
    import msvcrt

__all__ = ["run"]

_ApplicationArgument = Annotated[str, argument(metavar="MODULE:APP", help="What to serve, as in 'shop.services:app'.")]
_ReloadOption = Annotated[
    bool, option("--reload", help="Restart when a Python file below the current directory changes.", is_flag=True)
]


@running_node
def run(
    options: NodeOptions,
    context: click.Context,
    application: _ApplicationArgument,
    words: Annotated[list[str] | None, argument(metavar="[NAME=VALUE]...", help="Arguments for APP.", nargs=-1)] = None,
    *,
    store: StoreOption = None,  # `_serve` takes it from the context.
    middleware: MiddlewareOption = None,
    client_middleware: ClientMiddlewareOption = None,
    propagate_metadata: PropagateMetadataOption = None,
    log_metadata: LogMetadataOption = None,
    access_log: AccessLogOption = None,
    tracebacks: TracebacksOption = None,
    prefer_zone: PreferZoneOption = None,
    workers: WorkersOption = None,
    kill_after: KillAfterOption = None,
    max_calls: MaxCallsOption = None,
    max_calls_jitter: MaxCallsJitterOption = None,
    max_memory: MaxMemoryOption = None,
    reload: _ReloadOption = False,
    ends_with: Annotated[int | None, option("--ends-with", hidden=True, type=int)] = None,
) -> None:
    """Serve an application, with graceful shutdown on SIGTERM and SIGINT.

    APP is a service object, a service class, a sequence of these, or a function, async or not, that returns one of
    these. It may also be a Node that has not been entered; then the node's own settings apply: options for nodes
    are rejected, and variables that it does not use get a warning. MODULE is looked up in the current directory first.

    A class or a function gets the arguments NAME=VALUE, converted by its annotations as in 'rpcnet call'.

    One line reports that the node is ready, with its name and address. SIGTERM and SIGINT drain it: new calls are
    refused, so that callers try other nodes, and running calls may finish within --drain-timeout. The exit code is 0
    after SIGTERM, 1 if calls were cancelled, and 130 after SIGINT. A second signal, at least a second later, ends the
    process immediately.

    With --workers, only worker processes import MODULE, and SIGHUP or 'rpcnet reload' replaces them one by one: a
    zero-downtime reload. The new ones get the [arguments] that the file of --config has then.

    --reload is for development, and needs the extra [reload].
    """
    if reload:
        _restart_on_changes(store if is_on_command_line(context, "store") else None)  # This ends the command.
    if ends_with is not None:  # This process is the child of a command with `--reload`; see `_Supervisor`.
        _end_with(ends_with)
    source = ArgumentSource(options.file, words)  # This has the application's arguments, and rereads them at a reload.
    limits = {"kill_after": kill_after, "max_calls": max_calls, "max_calls_jitter": max_calls_jitter}
    limits["max_memory_bytes"] = max_memory
    check_middleware_sources(context)
    requests = RequestOptions(
        middleware, client_middleware, propagate_metadata, log_metadata, access_log, prefer_zone, tracebacks
    )
    _load_and_serve(options, context, application, source, requests=requests, workers=workers, limits=limits)


def _load_and_serve(
    options: NodeOptions,
    context: click.Context,
    application: str,
    source: ArgumentSource,
    *,
    requests: RequestOptions,
    workers: str | None,
    limits: Mapping[str, Any],
) -> None:
    """Import the application and serve it. ``limits`` are the options for worker processes, None if not given."""
    # Set up the log first, because the application may log while it is imported.
    # The metadata keys for log records come from the option, or else from the table [rpc] of the settings file.
    keys_from_file = options.config().rpc.log_metadata if "rpc.log_metadata" in keys_in(options.file) else ()
    configure_logs(requests.log_metadata or keys_from_file)

    # `imported()` loads the application, only once. `run_until_signal` calls it first, to choose the event loop and to
    # report errors of the import. `_serve` then gets the cached result.
    imported = cache(partial(_load, context, application, source.at_start, workers, limits, requests=requests))
    has_workers = workers is not None
    watched = ReadVariables(variables_read(context))  # This notices if the application sets a variable too late.
    serving = partial(
        _serve,
        options,
        context,
        application,
        imported,
        source,
        requests=requests,
        has_workers=has_workers,
        watched=watched,
    )
    # Middleware may need asyncio too, so `run_until_signal` imports it as well before it chooses the event loop. With
    # worker processes, only they import the middleware.
    middleware_names = () if has_workers else (*requests.middleware, *requests.client_middleware)
    run_until_signal(serving, imported, options.log_level, lambda: [import_named(name) for name in middleware_names])


def _load(
    context: click.Context,
    application: str,
    arguments: Arguments,
    workers: str | None,
    limits: Mapping[str, Any],
    *,
    requests: RequestOptions,
) -> object:
    """Import and return the application. With ``--workers``, return a pool whose processes will import it instead."""
    pool_options = {name: value for name, value in limits.items() if value is not None}
    if workers is None:
        if pool_options:
            option = next(iter(pool_options)).removesuffix("_bytes")  # The option of `max_memory_bytes` lacks the unit.
            origin = source_of(context, option)
            raise ApplicationConfigError(f"{origin}: needs --workers, because only a worker process can be replaced")
        return import_application(application)
    search_current_directory()  # Worker processes inherit `sys.path` from their node.
    count: Any = int(workers) if workers.isdecimal() else workers  # The pool checks any other text, such as "auto".
    pool_options |= {"middleware": requests.middleware, "client_middleware": requests.client_middleware}
    pool = rpcnet.ProcessPool(application, arguments=arguments.reveal(), workers=count, **pool_options)
    # The application configures logging, but only worker processes import it. So the node's own records are diverted
    # to a worker process, which logs them. `logging.lastResort` is the command's default handler (`default_log.py`).
    pool._node_handler = logging.lastResort  # noqa: SLF001 - private only for users
    return pool


async def _serve(
    options: NodeOptions,
    context: click.Context,
    application: str,
    imported: Callable[[], object],
    source: ArgumentSource,
    *,
    requests: RequestOptions,
    has_workers: bool,
    watched: ReadVariables,
) -> int:
    """Create the services and their node, and serve. Return the exit code.

    ``application`` is the name from the command line, and ``imported`` returns the object that it names. ``source`` has
    the application's arguments. ``watched`` has the environment variables that the command has already read.
    """
    # With worker processes, the pool already has the arguments.
    arguments: Arguments = Hidden({}) if has_workers else source.at_start
    if arguments.reveal():
        from rpcnet._json.app_arguments import converted_arguments  # noqa: PLC0415 - only arguments need it

        arguments = converted_arguments(application, imported(), arguments)
    # If the application is a class or a function, this calls it with the arguments.
    created = await make_application(application, imported(), arguments)
    if isinstance(created, list):
        # `make_application` returns a list for anything but a server. It has services and pools, which need a node.
        middleware_lists = [] if has_workers else _middleware_for(context, application, created, requests)
        watched.report_changes(requests.middleware, requests.client_middleware)
        # A variable that the application sets in a worker process never reaches this node. So each pool gets the names
        # of the node's variables, and its workers report if importing the application changes one of them.
        for pool in created:
            if isinstance(pool, rpcnet.ProcessPool):
                pool._read_variables = variables_read(context, for_workers=True)  # noqa: SLF001 - private only for users
        server: Server = options.node(created, *middleware_lists, store=context.params["store"], **requests.rpc())
        warn_of_unused_secret(context)
        warn_of_other_variables(context, reads=["RPCNET_NODE"])  # No option reads it, but health probes need it.
    else:
        # The application is a node or a server with settings of its own.
        from ._own_server import check_own_server  # noqa: PLC0415 - most applications are services

        check_own_server(context, options, requests, application, created)
        # The application may have read the other variables itself, and passed them to its server. But middleware may
        # be what authenticates callers, so a late setting of it is always an error.
        watched.report_changes(only=MIDDLEWARE_VARIABLES)
        server = created
    # `run_until_signal` has applied --log-level. So if the level differs now, the application has set another.
    if options.log_level is not None and logging.getLevelName(logging.root.level) != options.log_level.name:
        warn_unused(str(source_of(context, "log_level")), f"{application} sets the level of the root logger itself")
    check_store = partial(warn_of_unused_store, context, application, server)
    return await _serve_with_reloads(server, options, source, has_workers=has_workers, on_entered=check_store)


async def _serve_with_reloads(
    server: Server, options: NodeOptions, source: ArgumentSource, *, has_workers: bool, on_entered: Callable[[], None]
) -> int:
    """Connect SIGHUP and ``rpcnet reload`` to the worker processes, and serve. Return the exit code."""
    # A server of the application's own class may lack these attributes.
    timeout = getattr(getattr(server, "config", None), "drain_timeout", rpcnet.NodeConfig().drain_timeout)
    pools = getattr(getattr(server, "_assembly", None), "pools", ())

    # `rpcnet reload` calls `reload` in the event loop. SIGHUP arrives in a signal handler, which has to schedule it.
    # Without pools, `reloads` is empty, and SIGHUP stops the node.
    reload = partial(source.reload, pools, passes_arguments=has_workers)
    reloads = [partial(trio.lowlevel.current_trio_token().run_sync_soon, reload)] if pools else []
    if isinstance(server, rpcnet.Node):
        server._assembly.on_reload = reload  # noqa: SLF001 - the command is part of the package
    with reloading_on_hangup(reloads, partial(_worker_pids, server)):
        return await serve(
            server,
            drain_timeout=timeout,
            output=options.output,
            metrics=options.metrics,
            shows_events=False,
            exits_on_new_address=options.exit_on_new_address,
            on_entered=on_entered,
        )


def _worker_pids(server: Any) -> list[int]:
    """Return the ids of the worker processes that have finished starting, to pass on the hangup of a terminal."""
    try:
        return [process.pid for process in server.statistics().processes if process.pid and process.state != "starting"]
    except RuntimeError:  # The server is not running.
        return []


def _middleware_for(
    context: click.Context, application: str, services: Sequence[object], requests: RequestOptions
) -> list[list[Any]]:
    """Import the middleware and the client middleware for services that run in this process, and return both lists."""
    has_pool = any(isinstance(service, rpcnet.ProcessPool) for service in services)
    for name in ("middleware", "client_middleware"):
        if has_pool and getattr(requests, name):
            raise ApplicationConfigError(
                f"{source_of(context, name)}: {application} has a ProcessPool of its own; pass {name}= to that"
            )
    return [import_middleware(requests.middleware), import_middleware(requests.client_middleware)]


# --- the option --reload

_FILE_CHANGED = 0
"""A byte in the pipe to the child: the next SIGTERM comes from a changed file. Any other byte is a signal's number."""


def _restart_on_changes(store: str | None) -> None:
    """Watch the files, and run the same command without ``--reload`` in a child process, until a signal arrives.

    ``store`` is the value of ``--store``, if that option is on the command line.
    """
    release_hangup()  # `__main__.py` holds SIGHUP back for a node's reload, but this process will run no node.
    arguments = [word for word in sys.argv[1:] if word != "--reload"]
    if store is not None:  # Other users can read the command line of the child, and a URL may have a password.
        arguments = without_store(arguments)
        os.environ["RPCNET_STORE"] = store
    run_until_signal(partial(_run_and_reload, arguments))


def _end_with(pipe: int) -> None:
    """In the child, obey the bytes from the parent, and raise SIGTERM when the parent's end of the pipe is closed.

    After a changed file, and without a parent, no person is there to send a second signal. So the exit keeps its limit.
    """

    def wait() -> None:
        descriptor = pipe
        if sys.platform == "win32":
            descriptor = msvcrt.open_osfhandle(pipe, os.O_RDONLY)
        while message := os.read(descriptor, 1):
            if message[0] == _FILE_CHANGED:
                exit_limit.forgo_overtime()
            else:
                signal.raise_signal(message[0])
        exit_limit.forgo_overtime()
        if sys.platform == "win32":
            signal.raise_signal(signal.SIGTERM)
        else:
            os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=wait, name="rpcnet reload", daemon=True).start()


async def _run_and_reload(arguments: Sequence[str]) -> int:
    """Run ``rpcnet`` with these arguments, restart it at each change, and return its exit code after a signal.

    Raises:
        ConfigError: the extra ``reload`` is not installed.
    """
    try:
        import watchfiles  # noqa: PLC0415 - an extra
    except ModuleNotFoundError:
        raise rpcnet.ConfigError("--reload needs watchfiles: pip install watchfiles") from None
    supervisor = _Supervisor([sys.executable, "-m", "rpcnet", *arguments])
    with receive_signals(*STOP_SIGNALS, *unhandled_hangup()) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(supervisor.forward_signals, signals)
            nursery.start_soon(supervisor.watch_files, watchfiles.awatch(".", watch_filter=watchfiles.PythonFilter()))
            code = await supervisor.run()
            nursery.cancel_scope.cancel()
    return code


class _Supervisor(msgspec.Struct, eq=False):
    """Runs the command in a child process for ``--reload``, and restarts the child when files change.

    * An old child drains and ends before the next child starts, so that the port is free. After a changed file, the
      child does not wait beyond its exit limit for a thread or a blocked event loop.
    * If a child ends on its own, for example because of a mistake in the code, it is restarted when a file has changed.
    * Every signal is forwarded to the child. As without ``--reload``, the first signal drains the child, and the second
      ends it immediately. A hangup drains the child too, and never reloads its worker processes.
    * The child also drains if this process dies unexpectedly. For that, the child gets one end of a pipe with the
      hidden option ``--ends-with``, and notices when the other end is closed; see ``_end_with``.

    Three tasks share this object. :meth:`run` starts one child after another, and the other two tasks end the child::

        event            task             sends the child          afterwards, `run`
        a file changes   watch_files      SIGTERM, at most once    starts the next child
        a signal comes   forward_signals  that signal, every time  returns the exit code, because `_is_over` is set

    Both tasks set ``_end_requested``. So if a child ends while that event is not set, the child has ended on its own.
    """

    command: Sequence[str]
    _pipe: int | None = None
    """The writing end of the pipe to the child. It is closed when this process ends, for whatever reason."""
    _process: trio.Process | None = None
    _is_over: bool = False
    """Whether a signal has arrived, so that the child is not started again."""
    _end_requested: trio.Event = msgspec.field(default_factory=trio.Event)
    """Set when the present child should end, because of a changed file or a signal. Each child gets a new event."""
    _changed_files: set[str] = msgspec.field(default_factory=set)
    """The paths of the files that have changed since the present child was started."""

    async def forward_signals(self, signals: AsyncIterator[int]) -> None:
        """Forward signals to the child."""
        async for number in signals:
            if number in STOP_SIGNALS or detach_closed_terminal():
                self._send(number)  # After a hangup, the child sees for itself that the terminal is closed.
            elif not self._end_requested.is_set():
                self._send(signal.SIGTERM)  # The child might take this SIGHUP for a request to reload.
            self._is_over = True
            self._end_requested.set()

    async def watch_files(self, changes: AsyncGenerator[Iterable[tuple[object, str]]]) -> None:
        """End the child when a file has changed. The child gets only one SIGTERM: a second would cut its calls."""
        async with aclosing(changes):
            async for changed in changes:
                self._changed_files.update(path for _, path in changed)
                if not self._end_requested.is_set():
                    self._end_requested.set()
                    self._write(_FILE_CHANGED)
                    self._send(signal.SIGTERM)

    def _send(self, number: int) -> None:
        """Send a signal to the child."""
        if sys.platform == "win32":
            # Windows has no signals between processes. So write the number to the pipe, and the child raises it itself.
            self._write(number)
        elif self._process is not None:
            self._process.send_signal(number)

    def _write(self, byte: int) -> None:
        """Write to the pipe of the child."""
        if self._pipe is not None:
            with suppress(OSError):  # The child has ended.
                os.write(self._pipe, bytes([byte]))

    async def _start(self) -> trio.Process:
        """Start a child that the terminal's signals do not reach, and give it the reading end of a new pipe."""
        if self._pipe is not None:
            os.close(self._pipe)
        reader, self._pipe = os.pipe()
        try:
            if sys.platform == "win32":
                handle = msvcrt.get_osfhandle(reader)
                os.set_handle_inheritable(handle, True)  # noqa: FBT003 - positional only
                return await trio.lowlevel.open_process(
                    [*self.command, "--ends-with", str(handle)],
                    creationflags=subprocess.CREATE_NEW_PROCESS_GROUP,
                    close_fds=False,
                )
            # The child gets a session of its own, so that Ctrl-C reaches only this process. A separate process group
            # would not be enough, because the terminal would stop the child when a debugger reads from it.
            command = [*self.command, "--ends-with", str(reader)]
            return await trio.lowlevel.open_process(command, start_new_session=True, pass_fds=[reader])
        finally:
            os.close(reader)

    def _remove_bytecode(self) -> None:
        """Remove the cached bytecode of the changed files.

        Python validates bytecode by the size of the source, and by its modification time in whole seconds. So it would
        miss a second edit within the same second, if that edit keeps the size.
        """
        while self._changed_files:
            with suppress(OSError):
                Path(cache_from_source(self._changed_files.pop())).unlink()

    async def run(self) -> int:
        """Run the command repeatedly, until a signal has arrived."""
        try:
            while True:
                self._remove_bytecode()
                self._end_requested = trio.Event()
                self._process = await self._start()
                if sys.platform != "win32" and self._end_requested.is_set():
                    # A change or a signal arrived while the child was being started. `_process` was still the previous
                    # child then, so `_send` has missed the new child. On Windows, `_send` writes to `_pipe` instead,
                    # which already led to the new child.
                    self._send(signal.SIGTERM)
                code = await self._process.wait()
                if not self._end_requested.is_set():
                    # The child has ended on its own. Starting it again would fail in the same way, so wait for an edit.
                    click.echo(f"ended with {code}; it restarts when a Python file changes", err=True)
                    await self._end_requested.wait()
                if self._is_over:
                    return 128 - code if code < 0 else code  # A negative code is the signal that has killed the child.
        finally:
            if self._process is not None:
                self._process.kill()
