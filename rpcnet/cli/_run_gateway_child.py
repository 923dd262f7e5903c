"""The program of each child process of ``rpcnet gateway --processes``.

The last two arguments are file descriptors from the parent: for its messages, and for the connections that it accepts.
"""

import sys

from rpcnet._processes.exit_limit import exit_limit

from .gateway import serve_as_child

if __name__ == "__main__":
    with exit_limit.enforced():
        sys.exit(serve_as_child(int(sys.argv[-2]), int(sys.argv[-1])))
