"""The services of ``worker_processes.py``. They import little, because many processes load them."""

import os
import time

import rpcnet


@rpcnet.service
class Calls:
    """Handlers that return their argument."""

    @rpcnet.rpc
    async def echo(self, number: int) -> int:
        return number

    @rpcnet.rpc
    def plain_echo(self, number: int) -> int:
        return number

    @rpcnet.rpc
    def compute(self, number: int) -> int:
        """Use 10 ms of CPU time in pure Python."""
        end = time.thread_time() + 0.01
        while time.thread_time() < end:
            sum(range(1000))
        return number


@rpcnet.service(concurrency=1)
class Jobs:
    """Each process runs one of these at a time."""

    @rpcnet.rpc(idempotent=True)
    def echo(self, number: int) -> int:
        return number

    @rpcnet.rpc(idempotent=True)
    def pid(self, seconds: float) -> int:
        """Occupy this process, so that further jobs go to others, and return its id."""
        time.sleep(seconds)
        return os.getpid()


services = [Calls(), Jobs()]
