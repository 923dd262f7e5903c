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
    """Return in a process that is not process 1; that one exits with the code of its child."""
    # systemd accepts notifications only from the process that it has started.
    if sys.platform != "linux" or os.getpid() != 1 or os.environ.get("NOTIFY_SOCKET"):
        return
    passed_on = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2}
    awaited = {*passed_on, signal.SIGCHLD}
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    child = os.fork()
    if not child:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return

    while True:
        received = signal.sigwaitinfo(awaited)
        if received.si_signo in passed_on and received.si_code != _FROM_KERNEL:
            os.kill(child, received.si_signo)
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if ended[0] == child:
                code = os.waitstatus_to_exitcode(ended[1])
                os._exit(128 - code if code < 0 else code)
