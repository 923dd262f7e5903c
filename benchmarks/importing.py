"""Measure the processor time of importing rpcnet, without its dependencies; the minimum of ten processes.

Each process imports the dependencies, then ``rpcnet``, then the parts that it loads lazily. Modules of the standard
library that only rpcnet needs count as its own. All modules are compiled first, as in an installation.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys

STEPS = ("import rpcnet", "rpcnet.Node", "rpcnet.connect", "rpcnet.Node()")
ROUNDS = 10
PROGRAM = """
import importlib, json, sys, time
others, steps = json.load(sys.stdin)
moments = [time.process_time()]
for name in others:
    importlib.import_module(name)
moments.append(time.process_time())
for step in steps:
    exec(step)
    moments.append(time.process_time())
ours = {*sys.stdlib_module_names, "rpcnet", "__main__"}
others = [name for name, module in sys.modules.items() if name.partition(".")[0] not in ours and module.__spec__]
print(json.dumps([others, moments]))
"""


def run(others: list[str]) -> tuple[list[str], list[float]]:
    """Return the modules of the dependencies, and the time after each step of one process."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    command = [sys.executable, "-c", PROGRAM]
    asked = json.dumps([others, STEPS])
    done = subprocess.run(command, input=asked, env=environment, stdout=subprocess.PIPE, text=True, check=True)
    found, moments = json.loads(done.stdout)
    return found, moments


def main() -> None:
    others, _ = run([])
    runs = [run(others)[1] for _ in range(ROUNDS)]
    print(f"{'the dependencies':20}{min(after - before for before, after, *_ in runs) * 1000:6.0f} ms")
    print("and beyond them")
    for index, step in enumerate(STEPS, 2):
        print(f"{step:20}{min(moments[index] - moments[1] for moments in runs) * 1000:6.0f} ms")


if __name__ == "__main__":
    main()
