"""A worker that lacks a package in all its processes, or in the first that gets a job."""

import os
import time
from contextlib import suppress
from pathlib import Path

import rpcnet


@rpcnet.service
class Farm:
    is_broken = os.environ.get("FAULT") == "node"

    @rpcnet.rpc(idempotent=True, concurrency=1)
    def square(self, job: int, folder: str) -> int:
        with Path(folder, "runs").open("a") as runs:
            print(job, file=runs)
        if os.environ["FAULT"] == "process":
            with suppress(FileExistsError):
                Path(folder, str(os.getppid())).mkdir()
                self.is_broken = True
        if self.is_broken:
            raise ModuleNotFoundError("numpy")
        if job < 0:
            raise ValueError("a corrupt input")
        time.sleep(0.15)
        with Path(folder, "successes").open("a") as successes:
            print(job, file=successes)
        return job * job
