"""Reserves the place of the blocking clients among the exit handlers, which run in the reverse order of registration.

A program's own handler may make a last call, so the clients must close after it. That must also hold if the program has
only imported the executor so far, which imports the clients later.
"""

import atexit
import contextlib
import logging  # noqa: F401 - its exit handler must run after the clients have logged their end

closing_clients = contextlib.ExitStack()
atexit.register(closing_clients.close)
