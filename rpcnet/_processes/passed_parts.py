"""Passes the large shared parts of a request to a worker process as descriptors, instead of copying their bytes.

A *part* is a large piece of a request that several calls share, such as a big argument. The node keeps each part in a
read-only file in memory, a ``SealedPart`` (``_net/rpc/sealed_parts.py``).

Suppose that a request is a 100 MB array between a few other arguments. The node sends the descriptor of the array's
file, and then a frame with only the other arguments and a *reference*: the offset of the array, and the serial number
of its part. The worker process maps the file, and *splices* the request together again. The result is a ``Spliced``,
which stands in for the bytes of the request without joining its pieces.

The rules of this file:

* Descriptors travel on a socket pair of their own, so that they add no cost to reading other calls. The
  descriptors of a call are sent before its frame. So they have arrived when the frame is read, and in the same order.
* If the descriptors cannot be sent, the whole request is sent as bytes.
* A worker process maps each part only once, and keeps it only as long as a call uses it.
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
    # `kept` has the shared parts by their offsets, and `whole` is the header followed by the request.
    sealed = [(start, part) for start, part in body.kept.items() if isinstance(part, SealedPart)][:MAX_SEALED]
    whole = body.after(header)
    if sys.platform != "win32" and sealed:
        with suppress(OSError):
            socket.send_fds(sock, [b"."], [part.descriptor for _, part in sealed])
            holes = [(start, len(part.memory), part.serial) for start, part in sealed]  # what the frame leaves out
            return FrameKind.SPLICED_CALL, join_references(CALL_WITH_METADATA, whole, len(header), holes)
    return CALL_WITH_METADATA, cast(bytes, whole)


class PassedParts:
    """The worker process's end of the socket pair, given its descriptor."""

    def __init__(self, descriptor: int) -> None:
        self._socket = socket.socket(fileno=descriptor)
        weakref.finalize(self, self._socket.close)
        self._parts: weakref.WeakValueDictionary[int, SealedPart] = weakref.WeakValueDictionary()
        """The parts that calls still use, by their serial number."""

    def splice(self, own: bytes, references: Sequence[tuple[int, int]]) -> bytes:
        """Receive the descriptors of the next request that has references, and return the complete request.

        Args:
            own: the bytes of the request without its parts.
            references: the offset and the serial number of each part.

        Raises:
            OSError: this process has run out of descriptors or of memory.
        """
        if sys.platform != "linux":
            raise NotImplementedError
        # MSG_CMSG_CLOEXEC keeps a subprocess of a handler from inheriting another caller's data. `socket.recv_fds`
        # would ignore that flag, so `recvmsg` is called directly. Each descriptor takes 4 bytes.
        _, passed, _, _ = self._socket.recvmsg(1, socket.CMSG_SPACE(4 * MAX_SEALED), socket.MSG_CMSG_CLOEXEC)
        descriptors = [descriptor for _, _, data in passed for descriptor in memoryview(data).cast("i")]
        with ExitStack() as stack:
            for descriptor in descriptors:
                stack.callback(os.close, descriptor)
            if len(descriptors) != len(references):  # the kernel drops the descriptors that exceed the limit
                raise OSError("too many open files")
            parts = [
                (offset, self._part(serial, descriptor))
                for (offset, serial), descriptor in zip(references, descriptors, strict=True)
            ]
            return cast(bytes, Spliced(own, parts))

    def _part(self, serial: int, descriptor: int) -> SealedPart:
        """Return the part with a serial number. Map it from the descriptor, unless another call already uses it."""
        part = self._parts.get(serial)
        if part is None:
            part = SealedPart(os.dup(descriptor))
            self._parts[serial] = part
        return part
