"""Registers the exit handler that closes the blocking clients, early enough that it runs after the program's own.

Exit handlers run in the reverse order of their registration. A program's own handler may make a last call, so the
clients must close after it. This is a module of its own so that the executor can import it immediately, although it
only imports the clients later.
"""

import atexit
import contextlib
import logging  # noqa: F401 - its exit handler must run after the clients have logged their end

closing_clients = contextlib.ExitStack()
atexit.register(closing_clients.close)
