"""Imports the standard modules that a client, a node and their libraries need, while ``sys.path`` is still plain.

The first executor of a script imports the client late, and a host imports its node late. By then, the script may have
put a directory with its own ``statistics.py`` or ``secrets.py`` first on ``sys.path``.

Each of these imports hides the script's module of that name. So ``calendar`` is left out, which libraries import but
do not need for an executor.
"""

# ruff: noqa: F401

import email
import glob
import quopri
import secrets
import shlex
import statistics
import sys

if sys.platform != "win32":
    import resource
    import termios
