"""Matches regular expressions in linear time, so that no pattern can block a process.

``re`` backtracks, and may try every way to split a text, which can take exponential time.

This file builds an automaton instead, and keeps the set of all states in which the text so far can end. For ``a*ab``
and the text ``aa``, that set has both "still in ``a*``" and "before ``b``", so nothing needs to be tried twice.

The rules of this file:

* The syntax is that of ``re``, without the features that cannot be decided in a single pass: backreferences, lookahead
  and lookbehind, word boundaries, and possessive or atomic parts.
* A pattern becomes an automaton whose states all advance together (Thompson, "Regular Expression Search Algorithm",
  1968). It has at most ``_MAX_STATES`` states, so each character takes bounded time. Transitions are cached.
* ``re`` itself decides whether a single character matches, so character classes have the same meaning as in ``re``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

import msgspec

from .late_regex import compile_later

_MAX_STATES = 1000
_MAX_STEPS = 1024
"""The size of the cache of transitions."""
# The tokens of a pattern. An atom matches a single character: it is a class, an escape or a literal. An unsupported
# construct, such as `(?=` or `\1`, matches no token, which is how the parser finds it. The three groups of `_REPEAT`
# are the `n` of `{n}`, and the `m` and `n` of `{m,n}`.
_FLAGS = compile_later(r"\(\?i\)")
_GROUP = compile_later(r"\((?:\?(?::|P<\w+>)|(?!\?))")
_REPEAT = compile_later(r"[*+?]|\{(?:(\d+)|(\d*),(\d*))\}")
_ANCHOR = compile_later(r"\^|\$|\\[AZ]")
_ATOM = compile_later(
    r"\[\^?\]?(?:\\.|[^\]\\])*\]|\\(?:x..|u.{4}|U.{8}|N\{[^}]*\}|0[0-7]{0,2}|[^1-9bB])|[^\\()|*+?\[]", re.DOTALL
)


class Unsupported(ValueError):
    """A pattern uses a feature that cannot be matched in bounded time.

    Args:
        problem: the feature.
        position: its position in the pattern.
    """

    def __init__(self, problem: str, position: int) -> None:
        super().__init__(problem)
        self.position = position


class _Character(msgspec.Struct, frozen=True, eq=False):
    """A state that is left by reading one character."""

    meaning: re.Pattern[str]
    after: int
    """The number of the next state."""


class _Anchor(msgspec.Struct, frozen=True, eq=False):
    """A state that can only be passed at one end of the text."""

    is_start: bool
    after: int


_State = _Character | _Anchor | tuple[int, ...]
"""A tuple lists states that are reached without reading a character."""
_ACCEPTED = 0
"""The number of the final state."""


class Pattern:
    """A compiled pattern.

    Args:
        text: the pattern.

    Raises:
        re.error: it is not a regular expression.
        Unsupported: it cannot be matched in bounded time, or is too large.
    """

    def __init__(self, text: str) -> None:
        re.compile(text)  # This only checks the syntax, so that the parser below need not.
        self._text = text
        flags = _FLAGS.match(text)
        self._flags = re.IGNORECASE if flags else re.NOFLAG
        self._states: list[_State] = [()]
        """The states of the automaton, by number. The first is ``_ACCEPTED``, which leads nowhere."""
        self._at = flags.end() if flags else 0
        """The position of the parser in the pattern."""
        self._start = self._place(self._alternatives(), _ACCEPTED)
        self._steps: dict[tuple[frozenset[int], str], frozenset[int]] = {}
        """The cached transitions: the next states, by the current states and a character."""

    def matches(self, text: str) -> bool:
        """Return whether the whole text matches."""
        states = self._reached([self._start], is_start=True, is_end=not text)
        for count, character in enumerate(text, 1):
            if count == len(text):  # The last step is not cached, because `$` matches only here.
                return _ACCEPTED in self._read(states, character, is_end=True)
            step = (states, character)
            after = self._steps.get(step)
            if after is None:
                if len(self._steps) >= _MAX_STEPS:
                    self._steps.clear()
                after = self._steps[step] = self._read(states, character, is_end=False)
            states = after
        return _ACCEPTED in states

    def _read(self, states: frozenset[int], character: str, *, is_end: bool) -> frozenset[int]:
        """Return the states after a character has been read."""
        current = [self._states[number] for number in states]
        following = [
            state.after for state in current if isinstance(state, _Character) and state.meaning.fullmatch(character)
        ]
        return self._reached(following, is_start=False, is_end=is_end)

    def _reached(self, left: Iterable[int], *, is_start: bool, is_end: bool) -> frozenset[int]:
        """Return the states ``left``, and all states that can be reached from them without reading a character.

        ``is_start`` and ``is_end`` say whether the position is at an end of the text, where an anchor can be passed.
        """
        waiting = list(left)
        reached = set[int]()
        while waiting:
            number = waiting.pop()
            if number in reached:
                continue
            reached.add(number)
            state = self._states[number]
            if isinstance(state, tuple):
                waiting += state
            elif isinstance(state, _Anchor) and (is_start if state.is_start else is_end):
                waiting.append(state.after)
        return frozenset(reached)

    # --- reading the pattern, which `re` has already accepted
    # Each method parses one construct at `_at`, and returns its syntax tree.

    def _alternatives(self) -> _Node:
        branches = [self._sequence()]
        while self._text.startswith("|", self._at):
            self._at += 1
            branches.append(self._sequence())
        return _Either(branches)

    def _sequence(self) -> _Node:
        parts: list[_Node] = []
        while self._at < len(self._text) and self._text[self._at] not in "|)":
            parts.append(self._repeated(self._part()))
        return _Sequence(parts)

    def _part(self) -> _Node:
        if self._take(_GROUP):
            inner = self._alternatives()
            self._at += 1  # the closing parenthesis
            return inner
        if anchor := self._take(_ANCHOR):
            return _Anchor(is_start=anchor[0] in ("^", r"\A"), after=_ACCEPTED)
        atom = self._take(_ATOM)
        if atom is None:
            raise Unsupported(f"{self._text[self._at : self._at + 3]!r} cannot be matched in bounded time", self._at)
        # A brace that is not part of a repetition stands for itself.
        expression = re.escape(atom[0]) if atom[0] in "{}" else atom[0]
        return _Character(re.compile(expression, self._flags), _ACCEPTED)  # `_place` sets the real next state

    def _repeated(self, part: _Node) -> _Node:
        """Return a part together with the repetition that follows it in the pattern, if there is one."""
        repeat = self._take(_REPEAT)
        if repeat is None:
            return part
        if self._text.startswith("+", self._at):
            raise Unsupported("a possessive part cannot be matched in bounded time", self._at)
        if self._text.startswith("?", self._at):
            self._at += 1  # Laziness does not affect whether the whole text matches.
        exactly, least, most = repeat.groups()
        if exactly is not None:
            return _Repeated(part, int(exactly), int(exactly))
        if least is not None:
            return _Repeated(part, int(least or 0), int(most) if most else None)
        if repeat[0] == "?":
            return _Repeated(part, 0, 1)
        return _Repeated(part, 1 if repeat[0] == "+" else 0, None)

    def _take(self, token: re.Pattern[str]) -> re.Match[str] | None:
        """Consume a token if it is next in the pattern."""
        match = token.match(self._text, self._at)
        if match is not None:
            self._at = match.end()
        return match

    # --- building the automaton, starting from its end

    def _place(self, node: _Node, after: int) -> int:
        """Add the states for a syntax tree, which lead to the state ``after``. Return the number of the first state."""
        match node:
            case _Character() | _Anchor():
                return self._add(msgspec.structs.replace(node, after=after))
            case _Sequence(parts=parts):
                for part in reversed(parts):
                    after = self._place(part, after)
                return after
            case _Either(branches=branches):
                return self._add(tuple([self._place(branch, after) for branch in branches]))
            case _Repeated():  # pragma: no branch: mypy knows that nothing else is left
                return self._place_repeated(node, after)

    def _place_repeated(self, node: _Repeated, after: int) -> int:
        """Add the optional repetitions, as a loop or as a chain, and then the required repetitions before them.

        For example, ``a{2,4}`` is built like ``aa(a(a)?)?``, and ``a{2,}`` like ``aaa*``.
        """
        if node.most is None:
            # The loop's state chooses between the part and `after`. The part leads back to that state, so the state
            # gets its number first, and its content afterwards.
            loop = self._add(())
            self._states[loop] = (self._place(node.part, loop), after)
            after = loop
        else:
            end = after
            for _ in range(node.most - node.least):
                after = self._add((self._place(node.part, after), end))
        for _ in range(node.least):
            after = self._place(node.part, after)
        return after

    def _add(self, state: _State) -> int:
        if len(self._states) >= _MAX_STATES:
            raise Unsupported(f"it requires more than {_MAX_STATES} states", 0)
        self._states.append(state)
        return len(self._states) - 1


class _Sequence(msgspec.Struct, frozen=True, eq=False):
    parts: list[_Node]


class _Either(msgspec.Struct, frozen=True, eq=False):
    branches: list[_Node]


class _Repeated(msgspec.Struct, frozen=True, eq=False):
    part: _Node
    least: int
    most: int | None


_Node = _Character | _Anchor | _Sequence | _Either | _Repeated
