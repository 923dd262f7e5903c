"""What ordinary applications do. As a program, it runs every row itself and writes the results to a file."""

import contextvars
import decimal
import json
import logging
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import numpy as np

import rpcnet

logging.getLogger("library").addHandler(logging.NullHandler())
decimal.getcontext().rounding = decimal.ROUND_HALF_UP
np.seterr(divide="raise")
VARIABLES = {name: contextvars.ContextVar(name, default="") for name in ("imported", "created", "entered", "called")}
VARIABLES["imported"].set("yes")
FORK = multiprocessing.get_context("fork")


def log():
    logging.getLogger("library.pool").error("from a library")
    logging.warning("from the root logger")  # noqa: LOG015 - as careless code does
    logging.getLogger("shop").debug("below the level")
    child = FORK.Process(target=logging.getLogger("shop").warning, args=("from a fork",))
    child.start()
    child.join()
    logging.getLogger("shop").info("at the level")


def prints():
    print("printed without a flush")


def signals():
    def ended_by(number):
        child = FORK.Process(target=time.sleep, args=(3600,))
        child.start()
        os.kill(child.pid, number)  # before the child has run
        child.join()
        return child.exitcode

    def in_fork(pipe):
        pipe.send([signal.getsignal(signal.SIGINT) is signal.default_int_handler, signal.set_wakeup_fd(-1)])

    ours, theirs = FORK.Pipe()
    FORK.Process(target=in_fork, args=(theirs,)).start()
    return [ended_by(signal.SIGTERM), ended_by(signal.SIGHUP), *ours.recv()]


def child_processes():
    with FORK.Pool(1) as pool:  # leaving the block terminates it
        answer = pool.apply(abs, (-1,))
        pool.apply_async(time.sleep, (3600,))
    scripts = ("exit 3", "kill -TERM $$; exit 0", "kill -HUP $$; exit 0")
    return [answer, *(subprocess.run(["/bin/sh", "-c", script], check=False).returncode for script in scripts)]


def context_variables():
    try:
        division = str(np.float64(1) / 0)
    except FloatingPointError:
        division = "raises"
    price = str(decimal.Decimal("2.665").quantize(decimal.Decimal("0.01")))
    return [price, division, *(variable.get() for variable in VARIABLES.values())]


def spoil_context():
    decimal.getcontext().rounding = decimal.ROUND_DOWN
    np.seterr(divide="ignore")
    VARIABLES["called"].set("by another call")


def interpreter_options():
    return [sys.flags.bytes_warning, sys.get_int_max_str_digits(), "ignore::ImportWarning" in sys.warnoptions]


def working_directory():
    return [Path.cwd().name, Path("beside.txt").read_text("utf-8")]


ROWS = [log, prints, signals, child_processes, context_variables, interpreter_options, working_directory]


@rpcnet.service
class Ordinary:
    def __init__(self, created: str) -> None:
        VARIABLES["created"].set(created)

    def __enter__(self):
        VARIABLES["entered"].set("yes")

    def __exit__(self, *error): ...

    @rpcnet.rpc
    def in_thread(self, name: str):
        assert threading.current_thread() is not threading.main_thread()
        return globals()[name]()

    @rpcnet.rpc
    async def in_task(self, name: str):
        return globals()[name]()

    @rpcnet.rpc
    @rpcnet.batched(max_size=1)
    def in_batch(self, name: list[str]) -> list[list[str] | None]:
        return [globals()[name[0]]()]


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    with Ordinary("yes"):
        Path("results.json").write_text(json.dumps({row.__name__: row() for row in ROWS}), "utf-8")
    os._exit(0)  # without a flush, as in a crash
