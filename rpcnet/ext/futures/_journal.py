"""The results of a running chunk, in a file that outlives its worker process. So a crash fails only its own task.

The rules of this file:

* A worker starts the next task of a chunk only after it has appended the result of the previous one.
* When the call is lost, the script seals the file before it reads it, so nothing can be appended even if the worker
  lives. The first task without a result may have started. The others have not, and never will.
* It is a file as in ``_files.py``, so chunks on other hosts or systems have none.
"""

from __future__ import annotations

import io
import os
import pickle
import weakref
from contextlib import suppress

from rpcnet._net.rpc.sealed_parts import create_file, seal

from ._files import FileAddress
from ._pickles import Pickle


class Journal:
    """The script's side. Creating it may raise ``OSError``."""

    def __init__(self) -> None:
        descriptor = create_file()
        weakref.finalize(self, os.close, descriptor).atexit = False
        self.address = FileAddress.of(descriptor)

    def sealed_results(self) -> list[Pickle]:
        """Stop the chunk, and return the results of its first tasks; or raise ``OSError``."""
        seal(self.address.descriptor)
        results = []
        with open(self.address.descriptor, "rb", closefd=False) as file, suppress(EOFError, pickle.UnpicklingError):
            while True:  # a crash may have cut off the last one
                results.append(Pickle(*pickle.load(file)))  # noqa: S301 - only the program's own workers write these
        return results


def append(journal: io.FileIO, result: Pickle) -> bool:
    """Write a result in a worker, and return whether the next task may start."""
    buffers = [pickle.PickleBuffer(each) for each in result.buffers]
    record = pickle.dumps((result.pieces, buffers, result.size), 5)
    try:
        return journal.write(record) == len(record)
    except OSError:
        return False
