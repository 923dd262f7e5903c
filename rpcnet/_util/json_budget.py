"""A limit on the JSON that the size of a message does not explain, so that a short message never becomes a huge text.

JSON repeats a category in each row, and spells out values that take no space, such as the rows of an empty array.
Writers report that before they expand anything. All values of a message share the budget, since a list may have many.
"""

from __future__ import annotations

from contextvars import ContextVar

from rpcnet.errors import ResourceExhausted

VALUE_BYTES = 64
"""What a value counts besides its text: about the memory of an empty list."""
TOO_REPETITIVE = "the result has too many repeated labels or values without space for JSON"
_BASE_BYTES = 16 << 20
_BYTES_PER_BYTE = 256
_DEFAULT_BYTES = 128 << 20
_current: ContextVar[JsonBudget | None] = ContextVar("json_budget", default=None)


class JsonBudget:
    """The budget while one message is written, in a ``with`` block that does not wait.

    Args:
        name: that of the method, for the error.
        size: the encoded size of the message, if it is known.
        most: the size limit of a message. A low one does not count, because values weigh more than their text.
    """

    __slots__ = ("_limit", "_name", "_spent", "_token")

    def __init__(self, name: str, size: int = _DEFAULT_BYTES, most: int = _DEFAULT_BYTES) -> None:
        self._name = name
        self._spent = 0
        self._limit = max(_BASE_BYTES, min(most, _BASE_BYTES + _BYTES_PER_BYTE * size))

    def __enter__(self) -> None:
        self._token = _current.set(self)

    def __exit__(self, *_: object) -> None:
        _current.reset(self._token)
        if self._spent:
            self.spend(0)  # pydantic and others replace the error

    def spend(self, size: int) -> None:
        """Count bytes, or raise ``ResourceExhausted``."""
        self._spent += size
        if self._spent > self._limit:
            raise ResourceExhausted(
                f"{self._name}: {TOO_REPETITIVE}: they would add {self._spent} bytes, at most {self._limit} are "
                "allowed; send fewer rows or shorter categories, or call it without JSON"
            ) from None


def spend_on_json(*, values: int = 0, repeated_bytes: int = 0) -> None:
    """Count values that take no space, and repeated text. Outside a ``with`` block, they have a budget of their own."""
    (_current.get() or JsonBudget("a value")).spend(VALUE_BYTES * max(values, 0) + repeated_bytes)
