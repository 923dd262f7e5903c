"""The keys of calls, from their arguments to their frames.

The rules of this file:

* A key is read when the arguments are encoded, and stays with their bytes. So every attempt has the same one.
* A client without the rule in its contract learns it from the first server that announces it, before it sends the call.
  Only such a call is decoded again for its key.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import cast

from rpcnet._core.codec.method_codec import MethodCodec
from rpcnet._core.codec.shared_parts import unshared
from rpcnet._core.codec.typed_arrays import Parts
from rpcnet._net.rpc.codec_threads import decoded
from rpcnet._services.keys import DEFAULT_SPILL_OVER, KeyRule
from rpcnet.errors import StatusError


class _KeyedBytes(bytes):
    key: str | None


class _KeyedParts(Parts):
    key: str | None


def _with_key(body: bytes | Parts, key: str | None) -> bytes:
    keyed = _KeyedParts(*body.content) if isinstance(body, Parts) else _KeyedBytes(body)
    keyed.key = key
    return cast(bytes, keyed)


class Keys:
    """Encodes the arguments of one method of a stub, and knows the key of each call.

    Args:
        codec: that of the method.
        fixed: the key of the stub, which takes the place of a declared one.
        shares: whether the arguments may share their long parts with those of other calls.
    """

    __slots__ = ("_codec", "_encode", "are_used", "encode_arguments", "fixed", "rule", "spill_over")

    def __init__(self, codec: MethodCodec, fixed: str | None, *, shares: bool = True) -> None:
        self._codec = codec
        self._encode: Callable[..., bytes] = codec.encode_arguments
        if not shares:
            self._encode = lambda *args, **kwargs: unshared(codec.encode_arguments(*args, **kwargs))
        self.fixed: str | None = fixed
        self.rule: KeyRule | None = None
        self.spill_over: int = DEFAULT_SPILL_OVER
        self.are_used: bool = fixed is not None
        """Whether any call may have a key."""
        self.encode_arguments: Callable[..., bytes] = self._encode
        """Works like the method of the codec."""
        self.use(codec.definition.key)

    def use(self, rule: KeyRule | None) -> None:
        """Follow a rule from now on, unless there is one already."""
        if rule is not None and self.rule is None:
            self.rule = rule
            self.spill_over = rule.spill_over
            self.are_used = True
            self.encode_arguments = self._encode_with_key

    def _encode_with_key(
        self,
        args: tuple[object, ...],
        kwargs: Mapping[str, object],
        may_block: bool = True,  # noqa: FBT001, FBT002 - as in the codec
    ) -> bytes:
        return _with_key(self._encode(args, kwargs, may_block), self._key_in(args, kwargs))

    def _key_in(self, args: Sequence[object], kwargs: Mapping[str, object]) -> str | None:
        return self._codec.key_in(cast(KeyRule, self.rule), args, kwargs) if self.fixed is None else self.fixed

    def of(self, body: bytes) -> str | None:
        """Return the key of a call, if it has one."""
        return getattr(body, "key", self.fixed)

    def is_missing_from(self, body: bytes) -> bool:
        """Return whether arguments were encoded before the rule, with its threshold, was known."""
        return not hasattr(body, "key")

    async def added_to(self, body: bytes) -> bytes:
        """Return arguments that were encoded before the rule was known, with their key. A checkpoint if bulky."""
        if self.fixed is not None:
            return _with_key(body, self.fixed)
        try:
            args = await decoded(self._codec.decode_arguments, bytes(body))
        except StatusError:  # the server decides whether they are valid
            return _with_key(body, None)
        return _with_key(body, self._key_in(args, {}))
