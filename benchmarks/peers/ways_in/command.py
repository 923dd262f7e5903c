"""The command ``rpcnet``, whose process stays alive afterwards so that its memory can be read."""

import runpy
import sys

try:
    runpy.run_module("rpcnet", run_name="__main__")
except SystemExit as ending:
    if ending.code:
        raise
sys.stdout.flush()
sys.stdin.read()
