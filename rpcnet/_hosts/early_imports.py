"""Imports the standard modules that rpcnet needs later, before the user's script can hide them with its own modules.

rpcnet imports some of its parts late: a script imports the client when it opens its first executor, and a host imports
its node after the start. By then, a directory with the script's own ``statistics.py`` or ``secrets.py`` may be first on
``sys.path``, and rpcnet or its libraries would import the wrong module.

In return, the script can no longer import its own module with one of the names below. So ``calendar`` is left out:
libraries import it, but do not need it for an executor.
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
