"""Starts the nodes and the callers by forking a process that has imported everything, which saves a second for each.

That process reads commands from its standard input. When the input ends, even because the test was killed, it kills
what it has started. rpcnet itself then ends the worker processes of a node.
"""

import contextlib
import gc
import importlib
import json
import logging
import os
import signal
import subprocess
import sys
import threading
import traceback
import warnings
from pathlib import Path

import rpcnet
import rpcnet.__main__

from . import caller_process, gateway_processes, ledger, node_process, relay_process, script_process
from .handlers import HANDLERS, service_class, service_name
from .values import VALUES

_IMPORTED_LATE = (
    *("rpcnet._net.quic.python_engine.endpoint", "rpcnet._assembly.pools", "rpcnet._assembly.client"),
    *("rpcnet._json.node_codec", "rpcnet._json.describing", "rpcnet._net.relay.port", "uvloop", "encodings.idna"),
    "email.mime.text",  # by cbor2, at the first array. A Ctrl-C in an import can make Python warn of an unclosed file
)


def _command(words):
    """Run the command line."""
    sys.argv[1:] = words
    try:
        rpcnet.__main__.main()
    except SystemExit as ending:
        ledger.shared().note("exit", code=ending.code)


PROGRAMS = {"node": node_process.main, "caller": caller_process.main, "relay": relay_process.main, "command": _command}
PROGRAMS["script"] = script_process.main
PROGRAMS["gateway"] = gateway_processes.main


class Launcher:
    """The test's side."""

    def __init__(self):
        paths = [str(Path(__file__).parents[1]), *filter(None, [os.environ.get("PYTHONPATH")])]
        self._process = subprocess.Popen(
            [sys.executable, "-m", __name__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(paths), "OPENBLAS_NUM_THREADS": "1"},
            start_new_session=True,
        )

    def start(self, program, engine, ledger_path, **arguments):
        """Start a process, and return its id."""
        variables = {"RPCNET_ENGINE": engine, ledger.VARIABLE: str(ledger_path)}
        return self._ask(verb="start", program=program, variables=variables, arguments=arguments)

    def kill(self, pid):
        """Kill a process, and wait for its end."""
        self._ask(verb="kill", pid=pid)

    def close(self):
        self._process.communicate()

    def _ask(self, **command):
        print(json.dumps(command), file=self._process.stdin, flush=True)
        return int(self._process.stdout.readline())


def _note_crash(error):
    ledger.shared().note("violation", text="a process or thread failed:\n" + "".join(traceback.format_exception(error)))


def _run(program, variables, arguments):
    try:
        os.environ.update(variables)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(2, 1)
        logging.basicConfig(handlers=[ledger.LogToLedger()], format="%(message)s")
        logging.captureWarnings(capture=True)
        warnings.simplefilter("default")
        threading.excepthook = lambda failure: _note_crash(failure.exc_value)
        sys.unraisablehook = lambda failure: _note_crash(failure.exc_value)
        PROGRAMS[program](**arguments)
    except BaseException as error:  # noqa: BLE001 - the test reports it
        _note_crash(error)
    finally:
        os._exit(1)


def _kill(pid):
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)


def _serve():
    for name in _IMPORTED_LATE:
        importlib.import_module(name)
    rpcnet.Node(
        services=[service_class(service_name(handler, value))() for handler in HANDLERS for value in VALUES]
    )  # imports more
    gc.freeze()
    children = set()
    try:
        for line in sys.stdin:
            command = json.loads(line)
            if command.pop("verb") == "kill":
                children.remove(pid := command["pid"])
                _kill(pid)
            elif pid := os.fork():
                children.add(pid)
            else:
                _run(**command)
            print(pid, flush=True)
    finally:
        for pid in children:
            _kill(pid)


if __name__ == "__main__":
    _serve()
