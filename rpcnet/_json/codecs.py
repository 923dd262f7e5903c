"""What the codecs for raw input and JSON calls have in common, on the node and in its callers."""

from __future__ import annotations

from rpcnet._core.codec.bulky import BULKY_ELEMENTS
from rpcnet._core.codec.conversion import Conversions
from rpcnet._core.codec.method_codec import MethodCodec
from rpcnet._core.codec.native import Engine, NativeCodecs
from rpcnet.services import MethodDefinition


class VariantCodec(MethodCodec):
    """The base of the codecs for JSON calls. By itself, it behaves like the ordinary codec of a method.

    If that ordinary codec already exists, it can be given as ``usual``, so that its classes are not compiled again.
    """

    def __init__(
        self,
        definition: MethodDefinition,
        *,
        max_depth: int,
        max_bytes: int,
        engine: Engine | None,
        usual: MethodCodec | None = None,
    ) -> None:
        if usual is not None:
            conversions, native = usual.compiled
        else:
            conversions = Conversions(max_depth, max_bytes)
            conversions.sizer.max_count = BULKY_ELEMENTS  # A value with more elements is encoded in a thread.
            conversions.peer_has_classes = False
            native = NativeCodecs(engine, conversions, max_depth)
        super().__init__(definition, conversions, native, max_depth=max_depth, max_bytes=max_bytes)
