"""Does the work of an init program if a command that serves is process 1, as in a container.

Process 1 inherits every process whose parent has ended. It must wait for each such orphan, or the orphan stays a
zombie. The node cannot do that itself: waiting for any child would take exit codes away from ``subprocess`` in its
handlers. So process 1 forks before anything is imported. The child runs the command, and the parent only forwards
signals and waits.
"""

from __future__ import annotations

import os
import signal
import sys

_FROM_KERNEL = 0x80
"""``SI_KERNEL``: a terminal has sent the signal to its whole process group, so the child has already received it."""


def leave_process_one() -> None:
    """If this is process 1, fork and return in the child. The parent never returns; it exits with the child's code."""
    if sys.platform != "linux" or os.getpid() != 1:
        return
    if os.environ.get("NOTIFY_SOCKET"):
        return  # systemd accepts notifications only from the process that it has started.

    # Block the signals before the fork, so that none is lost before the parent waits for them.
    forwarded = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2}
    awaited = {*forwarded, signal.SIGCHLD}
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # If it were ignored, the kernel would discard the exit codes.
    old_mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    child = os.fork()
    if child == 0:
        signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)
        return

    # This is the parent: forward signals to the child until the child has ended.
    while True:
        received = signal.sigwaitinfo(awaited)
        if received.si_signo in forwarded and received.si_code != _FROM_KERNEL:
            os.kill(child, received.si_signo)
        # Reap every process that has ended. One SIGCHLD may stand for several of them.
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                break
            if pid == child:
                code = os.waitstatus_to_exitcode(status)
                os._exit(128 - code if code < 0 else code)  # A negative code is the signal that has killed the child.
