"""An application with loaded values and periodic methods, which leaves signs in the folder of the test."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator

import trio
from _worker_apps import folder

import rpcnet
import rpcnet.ext.sync


def note(text: str) -> None:
    with (folder() / "notes").open("a") as notes:
        notes.write(f"{text} {os.getpid()}\n")


@rpcnet.service
class Stateful:
    def __enter__(self) -> None:
        self.name, self.others = rpcnet.current_node().name, rpcnet.ext.sync.current_node().stub(Stateful)

    def __exit__(self, *error: object) -> None:
        pass

    @rpcnet.rpc
    def ask_through_node(self, name: str) -> tuple[str, int]:
        return self.name, self.others.ask(name)

    @rpcnet.loaded(max_items=1)
    def model(self, name: str) -> Iterator[str]:
        note(f"open {name}")
        yield name
        note(f"close {name}")

    @rpcnet.rpc
    def ask(self, name: str) -> int:
        with self.model(name):
            return os.getpid()

    @rpcnet.periodic(every=0.5 if "WORKER_TEST_FOLDER" in os.environ and (folder() / "slower").exists() else 0.05)
    def tidy(self) -> None:
        """Run until the test lets it end, or until cancelled."""
        note(f"begin {rpcnet.current_call().node.name}")
        try:
            while not any((folder() / name).exists() for name in ("end", f"end {os.getpid()}")):
                trio.from_thread.check_cancelled()
                time.sleep(0.01)
        finally:
            note(f"end {rpcnet.current_call().node.name}")
