"""Services whose state belongs to a thread."""

from __future__ import annotations

import atexit
import contextvars
import gzip
import os
import signal
import sqlite3
import threading
import time
import warnings
from collections.abc import Iterator
from pathlib import Path

import trio

import rpcnet
import rpcnet.ext.sync

mark = contextvars.ContextVar("mark", default="unset")


def here():
    return threading.current_thread().name


@rpcnet.service(concurrency=1)
class Database:
    def __init__(self):
        self.seen, self.database = [here()], sqlite3.connect(":memory:")
        self.daemons = [threading.Thread().daemon]
        signal.signal(signal.SIGUSR1, signal.SIG_IGN)
        self.was_in_run = trio.lowlevel.in_trio_task()
        mark.set("set")

    def __enter__(self):
        self.seen.append(here())
        self.daemons.append(threading.Thread().daemon)
        if here() != self.seen[0]:
            self.database = sqlite3.connect(":memory:")

    def __exit__(self, *error):
        self.database.close()

    def _double(self, x):
        return self.database.execute("select 2 * ?", [x]).fetchone()[0]

    @rpcnet.rpc
    def threads(self) -> list[str]:
        return [*self.seen, here()]

    @rpcnet.rpc
    def starts_daemons(self) -> list[bool]:
        return [*self.daemons, threading.Thread().daemon]

    @rpcnet.rpc
    def pid(self) -> int:
        return os.getpid()

    @rpcnet.rpc
    def double(self, x: int) -> int:
        return self._double(x)

    @rpcnet.rpc(timeout=100)
    def with_timeout(self, x: int) -> int:
        return self._double(x)

    @rpcnet.rpc
    def through_self(self, x: int) -> int:
        return self.double(x)

    @rpcnet.rpc
    def total(self, values: Iterator[int]) -> int:
        return sum(map(self._double, values))

    @rpcnet.rpc
    def each(self, values: list[int]) -> Iterator[int]:
        yield from map(self._double, values)

    @rpcnet.rpc
    def alarm(self) -> str:
        def ring(*_):
            raise InterruptedError("rang")

        signal.signal(signal.SIGALRM, ring)
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.01)
            time.sleep(100)
        except InterruptedError as error:
            return str(error)
        return "slept"

    @rpcnet.rpc
    def from_loop(self) -> str:
        trio.from_thread.run(trio.sleep, 0)
        return trio.from_thread.run_sync(here)

    @rpcnet.rpc
    def nested(self, x: int) -> int:
        return rpcnet.ext.sync.current_node().call(Other.double, x)

    @rpcnet.rpc
    def from_constructor(self) -> tuple[bool, str]:
        return self.was_in_run, mark.get()

    @rpcnet.rpc
    def spin(self) -> None:
        while True:
            trio.from_thread.check_cancelled()
            time.sleep(0.01)

    @rpcnet.rpc(timeout=0.2)
    def spin_briefly(self) -> None:
        self.spin()

    @rpcnet.rpc
    def fork(self) -> int:
        with warnings.catch_warnings(action="ignore"):  # about threads
            if not (child := os.fork()):
                raise SystemExit
        return os.waitpid(child, 0)[1]

    @rpcnet.rpc
    def read(self, path: str) -> None:
        with Path(path).open() as pipe:
            pipe.read()


@rpcnet.service(concurrency=1)
class Other:
    __init__, __enter__, __exit__ = Database.__init__, Database.__enter__, Database.__exit__
    _double = Database._double

    @rpcnet.rpc
    def threads(self) -> list[str]:
        return [*self.seen, here()]

    @rpcnet.rpc
    def double(self, x: int) -> int:
        return self._double(x)


@rpcnet.service(concurrency=1)
class Writer:
    def __init__(self, directory: Path):
        self.files = [(directory / "plain").open("w"), gzip.open(directory / "packed", "wt")]  # noqa: SIM115
        self.cycle = [(directory / "cycle").open("w")]
        self.cycle.append(self.cycle)

    @rpcnet.rpc
    def write(self, text: str) -> None:
        for file in (*self.files, self.cycle[0]):
            file.write(text)


@rpcnet.service(concurrency=1)
class Stuck:
    def __init__(self, directory: Path):
        self.directory, self.log = directory, (directory / "log").open("a")
        atexit.register(print, "atexit", file=self.log)

    def __enter__(self):
        pass

    def __exit__(self, *error):
        print("left", file=self.log)

    @rpcnet.rpc
    def hang(self) -> None:
        (self.directory / "pipe").write_text("")
        time.sleep(1000)


# Only plain services are above this line.


@rpcnet.service(concurrency=1)
class Mixed:
    @rpcnet.rpc
    async def thread(self) -> str:
        return here()


@rpcnet.service(concurrency=1)
class Ticking:
    @rpcnet.periodic(every=1000)
    async def tick(self) -> None:
        pass

    @rpcnet.rpc
    def ping(self) -> None:
        pass


@rpcnet.service(concurrency=1)
class Loading:
    @rpcnet.loaded(max_items=1)
    async def value(self, key: str):
        yield key

    @rpcnet.rpc
    def ping(self) -> None:
        pass


async def in_main_thread(call, call_next):
    assert here() == "MainThread"
    return await call_next()
