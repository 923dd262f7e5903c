"""Limits how much larger a message may become as JSON, so that a short message never turns into a huge text.

Two things make JSON far larger than the encoded message: it repeats the label of a category in each row, and it spells
out values that take no space, such as the rows of an empty array. The writers of JSON report such growth to a *budget*
before they expand anything. All values of a message share one budget, since a list may have many values.
"""

from __future__ import annotations

from contextvars import ContextVar

from rpcnet.errors import ResourceExhausted

VALUE_BYTES = 64
"""The cost of a value besides its text: about the memory of an empty list."""
TOO_REPETITIVE = "the result has too many repeated labels or values without space for JSON"
# The budget of a message is `_BASE_BYTES`, plus `_BYTES_PER_BYTE` for each byte of its encoded size, up to `most`.
_BASE_BYTES = 16 << 20
_BYTES_PER_BYTE = 256
_DEFAULT_BYTES = 128 << 20
"""Stands in for a size or a limit that the caller does not give."""
_current: ContextVar[JsonBudget | None] = ContextVar("json_budget", default=None)


class JsonBudget:
    """The budget while one message is written, in a ``with`` block that does not wait.

    Args:
        name: the name of the method, for the error.
        size: the encoded size of the message, if it is known.
        most: the size limit of a message. The budget stays at least 16 MiB even with a lower limit, because each value
            is charged more bytes than its text has.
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
            self.spend(0)  # Raise again if the budget is exceeded, because pydantic and others replace the error.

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
    budget = _current.get() or JsonBudget("a value")
    budget.spend(VALUE_BYTES * max(values, 0) + repeated_bytes)
