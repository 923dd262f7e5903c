"""The entry point of ``python -m rpcnet`` and of the command ``rpcnet``.

The command line itself is in ``cli/``, and takes long to import. This file does what has to happen before that import.
For example, it checks that the optional packages of the command line are installed, and names one that is missing.
"""

from __future__ import annotations

import gc
import sys
from importlib.util import find_spec

EXTRA = ("click", "rich")
"""Packages that commands need. They are checked first, since most commands would only fail halfway through."""
SERVING = ("run", "agent", "gateway", "relay", "dashboard")
"""The commands that serve until a signal arrives."""


def main() -> None:
    """Run the command line; exit with 2 if the extra ``cli`` is not installed."""
    command = next((word for word in sys.argv[1:] if not word.startswith("-")), "")
    if command not in SERVING:
        _run_command()
        return
    _prepare_serving(command)
    from ._processes.exit_limit import exit_limit  # noqa: PLC0415 - other commands do not need it

    # After the signal to stop, the process has a limited time to exit.
    with exit_limit.enforced(has_services=command == "run"):
        _run_command()


def _run_command() -> None:
    for name in EXTRA:
        if find_spec(name) is None:
            sys.stderr.write(f"rpcnet: the command line needs {name}: pip install {' '.join(EXTRA)}\n")
            raise SystemExit(2)
    if sys.argv[1:2] == ["ping"]:
        # `ping` is the health check, and importing the command line takes much longer than running it. So a fast path
        # is tried first. It returns either the exit code, or the arguments with which the full command continues.
        from .cli._quick_ping import quick_ping  # noqa: PLC0415 - other commands do not need it

        outcome = quick_ping(sys.argv[2:])
        if isinstance(outcome, int):
            raise SystemExit(outcome)
        sys.argv[2:] = outcome
    from ._util.collector import importing  # noqa: PLC0415 - the fast path does not need it

    with importing():
        from .cli.app import app  # noqa: PLC0415 - the extra may be missing

    try:
        app(prog_name="rpcnet")
    finally:
        gc.freeze()  # otherwise the interpreter spends time on garbage collection at exit


def _prepare_serving(command: str) -> None:
    """Take the steps of a serving command that cannot wait until the command line has been imported."""
    if command in ("run", "agent"):
        from .cli._first_process import leave_process_one  # noqa: PLC0415 - other commands need neither
        from .cli._hangup import hold_hangup  # noqa: PLC0415

        leave_process_one()  # In a container, this may be process 1. The command then continues in a child process.
        if command == "run":
            hold_hangup()  # SIGHUP asks for a reload, and must not end the process while it starts.


if __name__ == "__main__":
    main()
