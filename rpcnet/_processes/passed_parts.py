"""Passes the sealed parts of a request to a worker process as descriptors, instead of their bytes.

The rules of this file:

* Descriptors have a socket pair of their own, so that other calls are read as before. Those of a call are sent before
  its frame, so they are there when that is read, and in the same order.
* If they cannot be sent, the request is sent whole.
* A worker process holds a part only while it has calls with it, and only once.
"""

from __future__ import annotations

import os
import socket
import sys
import weakref
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import cast

from rpcnet._core.calls.framing import CALL_WITH_METADATA, FrameKind
from rpcnet._core.calls.sharing import join_references
from rpcnet._core.codec.spliced import Spliced
from rpcnet._net.rpc.sealed_parts import MAX_SEALED, SealedPart


def pass_parts(sock: socket.socket, header: bytes, body: Spliced) -> tuple[int, bytes]:
    """Send the descriptors of a request, and return the kind and the body of the frame that must follow."""
    sealed = [(start, part) for start, part in body.kept.items() if isinstance(part, SealedPart)][:MAX_SEALED]
    whole = body.after(header)
    if sys.platform != "win32" and sealed:
        with suppress(OSError):
            socket.send_fds(sock, [b"."], [part.descriptor for _, part in sealed])
            holes = [(start, len(part.memory), part.serial) for start, part in sealed]
            return FrameKind.SPLICED_CALL, join_references(CALL_WITH_METADATA, whole, len(header), holes)
    return CALL_WITH_METADATA, cast(bytes, whole)


class PassedParts:
    """The worker process's end of the socket pair, given its descriptor."""

    def __init__(self, descriptor: int) -> None:
        self._socket = socket.socket(fileno=descriptor)
        weakref.finalize(self, self._socket.close)
        self._parts: weakref.WeakValueDictionary[int, SealedPart] = weakref.WeakValueDictionary()

    def splice(self, own: bytes, references: Sequence[tuple[int, int]]) -> bytes:
        """Return the next request that has references.

        Raises:
            OSError: this process has run out of descriptors or of memory.
        """
        if sys.platform != "linux":
            raise NotImplementedError
        # `socket.recv_fds` ignores its flags, and a subprocess of a handler must not inherit another caller's data.
        _, passed, _, _ = self._socket.recvmsg(1, socket.CMSG_SPACE(4 * MAX_SEALED), socket.MSG_CMSG_CLOEXEC)
        descriptors = [each for _, _, data in passed for each in memoryview(data).cast("i")]
        with ExitStack() as stack:
            for descriptor in descriptors:
                stack.callback(os.close, descriptor)
            if len(descriptors) != len(references):
                raise OSError("too many open files")
            pairs = zip(references, descriptors, strict=True)
            return cast(bytes, Spliced(own, [(offset, self._part(serial, each)) for (offset, serial), each in pairs]))

    def _part(self, serial: int, descriptor: int) -> SealedPart:
        return self._parts.get(serial) or self._parts.setdefault(serial, SealedPart(os.dup(descriptor)))
