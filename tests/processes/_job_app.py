"""Jobs that hold, break and crash their worker process."""

import ctypes
import os
import time
from collections.abc import Iterator

from _worker_apps import folder

import rpcnet


@rpcnet.service(concurrency=1)
class Lab:
    is_broken = False

    def __init__(self):
        assert not (folder() / "no start").exists()
        while (folder() / "slow start").exists():
            time.sleep(0.01)

    @rpcnet.rpc
    def hold(self, name: str) -> int:
        assert name
        (folder() / name).touch()
        while not (folder() / "go").exists():
            time.sleep(0.01)
        return os.getpid()

    @rpcnet.rpc
    def hold_gil(self) -> None:
        import fcntl  # noqa: PLC0415 - not on Windows

        with (folder() / "lock").open() as lock:
            (folder() / "holds").touch()
            ctypes.PyDLL(None).flock(lock.fileno(), fcntl.LOCK_EX)

    @rpcnet.rpc
    def crash(self) -> None:
        import resource  # noqa: PLC0415 - as above

        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        print("last words")
        # This keeps the GIL. Python reads the stacks without a lock, and can crash again if another thread still runs.
        ctypes.string_at(0)

    @rpcnet.rpc
    def lose_device(self) -> int:
        self.is_broken = True
        return os.getpid()

    @rpcnet.rpc(idempotent=True, key="user", spill_over=8)
    def serve(self, user: str, *, fails: bool = False) -> int:
        assert not fails
        return os.getpid()

    @rpcnet.rpc(idempotent=True)
    def watch(self) -> Iterator[int]:
        assert not (folder() / "no camera").exists()
        while True:
            yield os.getpid()
            time.sleep(0.05)

    @rpcnet.rpc(idempotent=True)
    def predict(self, item: int) -> int:
        if item > 1000:
            return self.hold(str(item))
        if self.is_broken:
            raise RuntimeError("no device")
        time.sleep(0.03)
        return os.getpid()

    @rpcnet.rpc(idempotent=True)
    def check(self, item: int) -> int:
        """Refuse a negative item, and hold one above 1,000."""
        assert item >= 0
        return self.hold(str(item)) if item > 1000 else os.getpid()


@rpcnet.service
class Desk:
    @rpcnet.rpc
    async def pid(self) -> int:
        return os.getpid()

    @rpcnet.rpc(concurrency=1)
    async def job(self) -> int:
        return os.getpid()


APP = [Lab, Desk]
