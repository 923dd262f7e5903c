"""The service of the workers, in two releases. ``rpcnet run`` serves either of them."""

from __future__ import annotations

import attrs

import rpcnet

from .images import shrink


@attrs.frozen
class Photo:
    """A photo as it is sent to a worker."""

    name: str
    data: bytes
    """The content of the file, in any format that Pillow reads."""


@attrs.frozen
class Preview:
    """A small version of a photo."""

    data: bytes
    """The content of a WebP file."""
    worker: str
    """The worker that made it."""


@rpcnet.service(name="previews")
class Previews:
    """The first release."""

    @rpcnet.rpc(idempotent=True, concurrency=2)
    def make(self, photo: Photo) -> Preview:
        """Make a preview.

        This is a plain function, so rpcnet runs it in a thread. It is idempotent, so rpcnet repeats the call on another
        worker if this one dies.
        """
        return preview_of(photo, 1280, "")


@rpcnet.service(name="previews", version=2)
class NewPreviews:
    """The next release: callers may choose the width. In your project, this is the next commit of the class above."""

    @rpcnet.rpc(idempotent=True, concurrency=2)
    def make(self, photo: Photo, width: int = 1280) -> Preview:
        """Make a preview. Old callers do not know ``width``, and need not."""
        if not 16 <= width <= 4096:
            raise rpcnet.InvalidArgument(f"width = {width}: must be from 16 to 4096")
        return preview_of(photo, width, " (new)")


def preview_of(photo: Photo, width: int, release: str) -> Preview:
    """Make a preview, and name this worker in it. ``release`` is added to that name, to show the version."""
    try:
        return Preview(shrink(photo.data, width), rpcnet.current_call().node.name + release)
    except OSError as error:
        raise rpcnet.InvalidArgument("this is not a photo, or not all of it") from error
