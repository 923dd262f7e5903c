"""Finds the *clues* in the message of an error: the words that look like data, such as ``order-17``.

``summary.py`` shows the lines of a trace that contain a clue. It also gives such a line a star, which tells the reader
that the line is about the value in the error. An *id* is proof of that. A small number is not, because it often agrees
by chance. So a small number only earns a star if the error and the line call it by the same name, as "term 3" and the
parameter ``term`` do.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from itertools import pairwise

from .calls import TracedCall

WORD = re.compile(r"\w+(?:[-/.]\w+)*")
_MAX_CLUES = 6
_MAX_SMALL_DIGITS = 3
_INNERMOST = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|[\[{(][^\[\]{}()'"]*[\]})]""")
"""A string, or brackets that contain neither strings nor other brackets."""


class Clues:
    """The words in the first line of a message that are quoted, or not only letters. Names of nodes do not count."""

    def __init__(self, message: str, nodes: Collection[str]) -> None:
        first_line = message.partition("\n")[0]
        words = WORD.findall(first_line)
        quoted = {word for word in words if f"'{word}'" in first_line}
        data = [word for word in dict.fromkeys(words) if word not in nodes and (not word.isalpha() or word in quoted)]
        self.words = data[:_MAX_CLUES]
        self.ids = [word for word in self.words if is_id(word)]
        numbers = set(self.words).difference(self.ids)
        self._quoted_numbers = numbers & quoted
        self._named_numbers = {(name.lower(), word) for name, word in pairwise(words) if word in numbers}
        """Each small number, after the word that precedes it in the message."""

    def is_about_text(self, text: str) -> bool:
        """Return whether a text, such as a line of the log, has a value from the error."""
        if any(contains(text, word) for word in self.ids):
            return True
        if any(f"'{number}'" in text for number in self._quoted_numbers):
            return True
        return not self._named_numbers.isdisjoint(pairwise(WORD.findall(text.lower())))

    def is_about_call(self, call: TracedCall, parameters: Sequence[str]) -> bool:
        """Return whether a call has a value from the error, given the names of its parameters."""
        if self.is_about_text(call.values):
            return True
        # The error of a history says what an operation has "returned", and what the model "returns".
        named_values = [("returned", call.outcome), ("returns", call.outcome)]
        for parameter, argument in zip(parameters, _plain_arguments(call), strict=False):
            names = [parameter, *parameter.split("_")]  # An error may call an `order_id` an order.
            named_values += [(name, argument) for name in names]
        return not self._named_numbers.isdisjoint(named_values)


def is_id(clue: str) -> bool:
    """Return whether a clue identifies something by itself. A small number does not, because it may agree by chance."""
    return not clue.isdigit() or len(clue) > _MAX_SMALL_DIGITS


def contains(text: str, clue: str) -> bool:
    """Return whether a clue is a whole word of a text."""
    return clue in text and clue in WORD.findall(text)  # The first test is much faster.


def _plain_arguments(call: TracedCall) -> list[str]:
    """Return a text for each argument of a call. It is empty for a string or a container."""
    text = call.arguments
    n_removed = 1
    while n_removed:
        text, n_removed = _INNERMOST.subn("", text)
    return text.split(", ")
