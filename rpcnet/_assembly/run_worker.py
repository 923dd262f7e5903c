"""The program of a worker process: ``python -m rpcnet._assembly.run_worker APP SOCKET LOG CLAIMS INSPECTION PARTS``.

A node with a ``ProcessPool`` starts this program for each of its worker processes. ``APP`` is the name of the
application, and the other arguments are inherited file descriptors:

* ``SOCKET`` carries the settings, the calls and all other messages between the node and this process.
* ``LOG`` carries log records to the node.
* ``CLAIMS`` is a pipe in which the node puts a permission for each call that it sends. The process must read that
  permission before it starts the call. So the node can take a call back, by reading the permission first.
* ``INSPECTION`` lets the node ask which calls are running, even if the event loop of this process is blocked.
* ``PARTS`` passes large arguments that several calls share.

This file prepares the process, imports the application, and starts the event loop. ``worker_process.py`` does the rest.

The rules of this file:

* Only the node ends a worker process. SIGTERM, SIGINT and SIGHUP do not, because systemd sends them to every
  process of a service, and the node needs its worker processes to finish the running calls during its shutdown.
* If an error occurs before the worker process is ready, it is sent to the node, which decides what follows.
* The node may run the previous release, because rpcnet may have been upgraded on disk while the node was running.
  So the settings of that release must still be understood.
"""

from __future__ import annotations

import faulthandler
import gc
import io
import logging
import os
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

if __name__ == "__main__":
    gc.disable()  # The collector would slow down these imports, and find nothing to free.

import trio
from outcome import Error, Outcome

from rpcnet._assembly.worker_process import WorkerProcessAssembly, services_of_pool
from rpcnet._handlers.serving_loop import needs_asyncio_loop, run_serving
from rpcnet._handlers.signal_exits import SignalExit
from rpcnet._middleware.middleware import sole_error
from rpcnet._net.variables import ReadVariables
from rpcnet._processes.claims import ClaimHolder
from rpcnet._processes.exiting import exit_without_main_thread, release
from rpcnet._processes.homes import Homes, wants_main_thread
from rpcnet._processes.logs import printable, send_log
from rpcnet._processes.process_socket import (
    OLDEST_NODE_VERSION,
    OTHER_VERSION,
    SOCKET_VERSION,
    Message,
    ProcessSocket,
    message_of,
)
from rpcnet._services.application import (
    ApplicationConfigError,
    ApplicationFailure,
    import_named,
    import_pool,
    users_traceback,
)
from rpcnet._services.inheritance import Inheritance, is_rpcnet_command
from rpcnet._util.default_log import start_default_log
from rpcnet._util.hidden import Hidden
from rpcnet._util.logs import configure_logs
from rpcnet._util.lost_work import watch_lost_work
from rpcnet._util.system.fork_signals import handle_except_in_forks
from rpcnet._util.system.terminal import detach_closed_terminal
from rpcnet._util.trio_internals import keep_forever
from rpcnet.errors import ConfigError

log = logging.getLogger("rpcnet.node")
_WIDE_STACK_BYTES = 32 << 20


def main(arguments: Sequence[str]) -> int:
    """Serve an application until the node says so, and return the exit code."""
    _disregard_signals()
    _prepare_for_crash()
    _widen_thread_stacks()

    # Open the sockets to the node. Subprocesses of the application must not inherit any of the descriptors.
    app = arguments[0]
    descriptors = list(map(int, arguments[1:]))
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)  # noqa: FBT003 - positional only
    node_descriptor, log_descriptor, *other_descriptors = descriptors
    sock = ProcessSocket(socket.socket(fileno=node_descriptor), waits=True)
    log_socket = ProcessSocket(socket.socket(fileno=log_descriptor), waits=True)
    keep_forever((sock, log_socket))  # They close with the process, without a ResourceWarning.

    # Wait for the node's settings, and apply those that concern the whole process.
    settings = _receive_settings(sock)
    if settings is None or not _agree_on_version(sock, settings):
        return 1
    sys.path[:] = map(os.fsdecode, settings["path"])
    configure_logs(settings["rpc"]["log_metadata"])
    send_log(log_socket, settings["log_levels"])
    sys.breakpointhook = _skip_breakpoint

    # Serve. If a signal handler of the application calls `sys.exit`, that exit is postponed until the end.
    services: list[object] = []
    signal_exit = SignalExit()
    has_lost_work = watch_lost_work()
    # `_run_application` fills `services`. `release` then frees these objects, so that they close their files.
    code = _run_application(app, settings, sock, other_descriptors, services, signal_exit=signal_exit)
    release(services)
    if has_lost_work():
        code = 1
    signal_exit.raise_if_requested(has_failed=code != 0)
    return code


def _run_application(
    app: str,
    settings: Mapping[str, Any],
    sock: ProcessSocket,
    descriptors: Sequence[int],
    services: list[object],
    *,
    signal_exit: SignalExit,
) -> int:
    """Import and serve the application, and return the exit code.

    Args:
        app: the name of the application.
        settings: what the node has sent.
        sock: the connection with the node.
        descriptors: ``CLAIMS``, ``INSPECTION`` and ``PARTS``.
        services: receives the service objects, so that the caller can release them afterwards.
        signal_exit: postpones a ``sys.exit`` in a signal handler until the services have been left.
    """
    homes = Homes()  # Some services need all of their code to run in one thread, their *home*. This object assigns it.
    # The environment variables that the node has already read. If the application sets one of them while it is loaded,
    # the node does not see the new value, which is reported below.
    read_variables = ReadVariables(settings["read_variables"])
    # Whether this process runs the tasks of a `concurrent.futures` executor, instead of the application's services.
    is_executor = settings["is_executor"]

    async def serve() -> None:
        """Create the service objects from ``application``, which is imported below, and serve them."""
        claims_descriptor = descriptors[0]
        services.extend(await services_of_pool(app, application, settings["arguments"], homes))
        assembly = WorkerProcessAssembly(services, settings, sock, ClaimHolder(claims_descriptor), homes)
        start_default_log()  # This does nothing if the application has configured logging while it was loaded.
        _report_late_variables(read_variables, settings)
        with trio.CancelScope() as scope:
            # Turn a `sys.exit` in one of the application's signal handlers into a cancellation, so that the services
            # are left properly. An executor has no service to leave, so its running task simply gets the exception.
            if not is_executor:
                stop = partial(trio.lowlevel.current_trio_token().run_sync_soon, scope.cancel)
                homes.in_main_thread(partial(signal_exit.defer, stop))
            await assembly.run(*descriptors[1:3])  # INSPECTION and PARTS

    try:
        # The "inheritance" is the state of the parent program that the application expects, such as `sys.argv`.
        with settings["inheritance"].applied():
            application = import_pool(app, settings["inheritance"].script)
        run_loop = partial(run_serving, serve, application, _early_middleware(settings), is_executor=is_executor)
        # A service may want the main thread for its handlers. The event loop then moves to another thread, unless the
        # loop runs code of the application too: middleware, or asyncio services.
        has_middleware = settings["middleware"] or settings["client_middleware"]
        if wants_main_thread(application) and not (has_middleware or needs_asyncio_loop(application, ())):
            homes.run_loop_aside(run_loop, partial(_cut_off_main_thread, sock, is_executor=is_executor))
        else:
            run_loop()
    except Exception as error:  # noqa: BLE001 - from the application
        _report_failure(error, sock)
        return 1
    return 0


def _cut_off_main_thread(sock: ProcessSocket, outcome: Outcome[None], *, is_executor: bool) -> NoReturn:
    """End the process, whose event loop is over while an abandoned handler still occupies the main thread."""
    if isinstance(outcome, Error):
        with suppress(OSError):
            _report_failure(outcome.error, sock)
        exit_without_main_thread(1)
    # The user of an executor has cancelled the task, and knows that. An exit code of 1 would be logged as a crash.
    exit_without_main_thread(0 if is_executor else 1)


def _report_failure(error: BaseException, sock: ProcessSocket) -> None:
    """Send an error to the node, as ``(whether a setting is to blame, the reason or the traceback)``.

    The node puts the name of this process in front of the text.
    """
    if isinstance(error, (ApplicationConfigError, ConfigError)):
        sock.tell(Message.FAILED, (True, printable(error)))
    else:
        text = str(error) if isinstance(error, ApplicationFailure) else users_traceback(sole_error(error))
        sock.tell(Message.FAILED, (False, f"has failed:\n{printable(text)}"))


def _agree_on_version(sock: ProcessSocket, settings: Mapping[str, Any]) -> bool:
    """Return whether this process understands its node's version of the protocol, and tell the node the outcome."""
    # A node of 0.12.0 is too old, but has the same version as a node of 0.13.0. Only this setting tells them apart.
    is_too_old = "stops_failed_start" not in settings
    if is_too_old or not OLDEST_NODE_VERSION <= settings["version"] <= SOCKET_VERSION:
        sock.tell(Message.FAILED, (True, OTHER_VERSION))
        return False
    sock.tell(Message.VERSION, SOCKET_VERSION)
    return True


def _early_middleware(settings: Mapping[str, Any]) -> list[object]:
    """Import the middleware that is known before the event loop starts, because it may need an asyncio loop.

    Each of the two settings is a list of names, a single name as a string, or None. Only the lists are imported here.
    A single name is imported later, because it may rely on the application's factory having run.
    """
    lists = [settings[key] for key in ("middleware", "client_middleware") if isinstance(settings[key], list)]
    return [import_named(name) for names in lists for name in names]


def _report_late_variables(read_variables: ReadVariables, settings: Mapping[str, Any]) -> None:
    """Report the variables that the application has set in vain.

    One warning is enough for a pool, but no process may serve without a check of callers.
    """
    read_variables.report_changes(
        _names_in(settings["middleware"]),
        _names_in(settings["client_middleware"]),
        warns=os.environ.get("RPCNET_WORKER_INDEX") == "0",
    )


def _names_in(middleware: str | Sequence[str] | None) -> Sequence[str]:
    """Return the names in a pool's setting for middleware."""
    return [middleware] if isinstance(middleware, str) else middleware or ()


def _disregard_signals() -> None:
    """Keep the signals that stop a program from ending this process; see the first rule of this file."""
    if sys.platform == "win32":
        raise NotImplementedError
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        # This is a handler instead of SIG_IGN, because subprocesses would inherit SIG_IGN. The signal may mean that
        # the terminal has closed, and then the process stops writing to it.
        handle_except_in_forks(number, lambda *_: detach_closed_terminal())


def _prepare_for_crash() -> None:
    """Make sure that a crash prints its stack, and loses no earlier output even if stdout is a file or a pipe."""
    if sys.stderr is not None:
        faulthandler.enable()
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)


def _widen_thread_stacks() -> None:
    """Give threads a large stack after ``ulimit -s unlimited``. glibc would then choose 2 MB instead of the usual 8."""
    if sys.platform != "win32":  # pragma: no branch: for mypy
        import resource  # noqa: PLC0415 - not on Windows

        soft_limit, _ = resource.getrlimit(resource.RLIMIT_STACK)
        if soft_limit == resource.RLIM_INFINITY:
            threading.stack_size(_WIDE_STACK_BYTES)


def _skip_breakpoint(*args: Any, **kwargs: Any) -> None:
    """Replace ``breakpoint()`` with a warning, because a worker process has no terminal.

    If ``PYTHONBREAKPOINT`` is set, it applies as usual. It may switch breakpoints off, or name a remote debugger.
    """
    if os.environ.get("PYTHONBREAKPOINT"):
        sys.__breakpointhook__(*args, **kwargs)  # noqa: T100 - the application has called it
    else:
        advice = "run without --workers" if is_rpcnet_command() else "call the function directly in your script"
        text = "breakpoint() in %s, line %d is skipped: a worker process has no terminal; %s to debug"
        caller = traceback.extract_stack(limit=2)[0]
        log.warning(text, caller.filename, caller.lineno, advice)


def _receive_settings(sock: ProcessSocket) -> Mapping[str, Any] | None:
    """Wait for the settings, which are the node's first message; None if the node has closed the socket.

    The settings stay in a variable at the bottom of every stack, where error trackers such as Sentry would find them.
    So their credentials are wrapped in ``Hidden``, whose repr does not show its value.
    """
    while (frames := sock.receive(waits=True)) is not None:
        # `frames` is empty as long as only a part of the message has arrived.
        if frames:
            settings: dict[str, Any] = message_of(frames[0])[1]  # A message is (kind, argument).
            settings["arguments"] = Hidden(settings["arguments"])
            settings["inheritance"] = Inheritance.from_data(settings["inheritance"])
            settings["node"]["security"] = Hidden(settings["node"].get("security"))
            if settings["node"].get("store") is not None:
                settings["node"]["store"] = Hidden(settings["node"]["store"])
            return settings
    return None


if __name__ == "__main__":
    gc.freeze()  # The objects from the imports are permanent, so later collections can skip them.
    gc.enable()
    sys.exit(main(sys.argv[1:]))
