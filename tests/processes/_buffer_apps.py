"""Applications with a periodic method on each node, which leaves a sign with the id of its process."""

from __future__ import annotations

import os

from _worker_apps import Work, folder

import rpcnet


def flushing(**choice) -> type:
    @rpcnet.service(name="Work")
    class Buffer(Work):
        @rpcnet.periodic(every=0.05, on="each", **choice)
        async def flush(self) -> None:
            (folder() / f"flushed {os.getpid()}").touch()

    return Buffer


Undecided = flushing()
InOne = flushing(processes="one")
InAll = flushing(processes="all")
