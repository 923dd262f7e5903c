"""The program of each process of ``rpcnet gateway --processes``. Its last two arguments are descriptors."""

import sys

from rpcnet._processes.exit_limit import exit_limit

from .gateway import serve_as_child

if __name__ == "__main__":
    with exit_limit.enforced():
        sys.exit(serve_as_child(int(sys.argv[-2]), int(sys.argv[-1])))
