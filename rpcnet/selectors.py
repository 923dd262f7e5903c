r"""Selectors: filters over the tags of nodes, written as text.

For example, ``zone=eu, gpu, role notin (test,dev)`` selects the nodes whose tag ``zone`` is ``eu``, which have a tag
``gpu``, and whose tag ``role`` is neither ``test`` nor ``dev``. Clients use selectors to choose workers (``where=``),
and methods use them to restrict their callers (``allow=``).

The rules of this file:

* Terms are separated by commas, and all of them must match. The empty selector matches every node.
* ``k`` and ``!k`` test whether the tag exists; ``k=v`` and ``k==v`` compare its value; ``k in (a,b)`` accepts one of
  several values; ``k=~regex`` requires that the whole value matches the regular expression.
* ``k!=v`` and ``k notin (a,b)`` also match if the tag does not exist, as in Kubernetes.
* A value that contains a comma, a space, a parenthesis or a quote, or starts with ``=`` or ``~``, must be in double
  quotes; inside them, ``\"`` is a quote and ``\\`` a backslash. Whitespace around words and operators is ignored.
* Regular expressions have at most 256 characters and are matched in bounded time. Otherwise a tag that one node sets
  could block the event loop of another node.
* Selectors with the same terms are equal: terms and listed values are sorted, without duplicates.
"""

from __future__ import annotations

import enum
import functools
import re
from collections.abc import Iterable, Mapping, Sequence

import attrs

from ._util.late_regex import compile_later
from ._util.patterns import Pattern, Unsupported
from .errors import ConfigError

__all__ = ["MAX_REGEX_LENGTH", "Operator", "Selector", "Term"]

MAX_REGEX_LENGTH = 256
"""Maximum characters of a regular expression in a selector."""

# The tokens of a selector. A "bare" value is one that is written without quotes.
_KEY = compile_later(r"[A-Za-z0-9_][A-Za-z0-9_./:-]*")
_OPERATOR = compile_later(r"==|=~|!=|=|(?:not)?in(?![A-Za-z0-9_./:-])")  # `in` must not be the start of a longer word.
_BARE = compile_later(r'(?![=~])[^\s,()"]+')
_BARE_REGEX = compile_later(r'[^\s,"]+')  # Unlike other bare values, a regular expression may contain parentheses.
_QUOTED = compile_later(r'"((?:[^"\\]|\\.)*)"', re.DOTALL)
_ESCAPE = compile_later(r'\\(["\\])')
_SPACE = compile_later(r"\s*")


class Operator(enum.Enum):
    """How a term tests a tag."""

    EXISTS = "exists"
    MISSING = "missing"
    EQUALS = "="
    DIFFERS = "!="
    IN = "in"
    NOT_IN = "notin"
    MATCHES = "=~"


@attrs.frozen(order=False)
class Term:
    """One condition on one tag."""

    key: str
    """The name of the tag."""
    operator: Operator
    """How the tag is tested."""
    values: tuple[str, ...] = ()
    """The operands: none, one, or the sorted list for IN and NOT_IN."""
    _regex: Pattern | None = attrs.field(init=False, default=None, eq=False, repr=False)

    def __attrs_post_init__(self) -> None:
        """Compile the regular expression once."""
        if self.operator is Operator.MATCHES:
            object.__setattr__(self, "_regex", Pattern(self.values[0]))

    def matches(self, tags: Mapping[str, str]) -> bool:
        """Return whether the tags meet this condition."""
        value = tags.get(self.key)
        match self.operator:
            case Operator.EXISTS:
                return value is not None
            case Operator.MISSING:
                return value is None
            case Operator.EQUALS | Operator.IN:
                return value in self.values
            case Operator.DIFFERS | Operator.NOT_IN:
                return value not in self.values
            case Operator.MATCHES:
                return value is not None and self._regex is not None and self._regex.matches(value)

    def spelled_out(self, known: Sequence[Mapping[str, str]]) -> tuple[Term, ...]:
        """Return terms without a regular expression that match the same nodes, out of the nodes with these tags.

        For example, if the known zones are ``eu-1``, ``eu-2`` and ``us-1``, then ``zone=~eu-.*`` becomes
        ``zone in (eu-1,eu-2)``.
        """
        if self.operator is not Operator.MATCHES:
            return (self,)
        values = dict.fromkeys(tags[self.key] for tags in known if self.matches(tags))
        if not values:  # No node matches. These two terms contradict each other, so they match no node either.
            return Term(self.key, Operator.EXISTS), Term(self.key, Operator.MISSING)
        return (Term(self.key, Operator.IN, tuple(sorted(values))),)

    def __str__(self) -> str:
        """Return the term as text that parses to an equal term."""
        values = [_quote(value) for value in self.values]
        match self.operator:
            case Operator.EXISTS:
                return self.key
            case Operator.MISSING:
                return f"!{self.key}"
            case Operator.IN | Operator.NOT_IN:
                return f"{self.key} {self.operator.value} ({','.join(values)})"
            case _:
                return f"{self.key}{self.operator.value}{values[0]}"


def _quote(value: str) -> str:
    if _BARE.fullmatch(value):
        return value
    escaped = value.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'


def _term_order(term: Term) -> tuple[str, str, tuple[str, ...]]:
    return (term.key, term.operator.value, term.values)


def _sorted_terms(terms: Iterable[Term]) -> tuple[Term, ...]:
    return tuple(sorted(dict.fromkeys(terms), key=_term_order))


@attrs.frozen(cache_hash=True)  # used as a key in every call
class Selector:
    """A filter over the tags of nodes; :meth:`parse` makes one from text. Hashable; equal if the terms are equal."""

    terms: tuple[Term, ...] = attrs.field(default=(), converter=_sorted_terms)
    """The conditions, sorted; all of them must match."""

    @classmethod
    def parse(cls, text: str | Selector | None) -> Selector:
        """Parse a selector; None and empty text match every node, and a selector is returned unchanged.

        Raises:
            ConfigError: the text is not a selector; the message contains the text and the column, counted from 1.
        """
        if isinstance(text, Selector):
            return text
        if cls is Selector and type(text) is str and len(text) <= _MAX_CACHED_LENGTH:
            return _parse_cached(text)
        return cls() if text is None else cls(_Parser(text).terms())

    def matches(self, tags: Mapping[str, str]) -> bool:
        """Return whether a node with these tags is selected."""
        return all(term.matches(tags) for term in self.terms)

    def spelled_out(self, known: Iterable[Mapping[str, str]]) -> Selector:
        """Return a selector without regular expressions that matches the same nodes out of the given ones.

        Args:
            known: the tags of each node to consider.
        """
        if all(term.operator is not Operator.MATCHES for term in self.terms):
            return self
        tags = list(known)
        return Selector(tuple([spelled for term in self.terms for spelled in term.spelled_out(tags)]))

    def __str__(self) -> str:
        """Return the canonical text, which parses to an equal selector."""
        return ",".join(map(str, self.terms))


_MAX_CACHED_LENGTH = 256


@functools.lru_cache(64)
def _parse_cached(text: str) -> Selector:
    """Parse a selector once, because a handler may pass the same text to ``stub()`` in every call."""
    return Selector(_Parser(text).terms())


class _Parser:
    """Reads a selector from left to right; ``position`` is the start of the next token."""

    def __init__(self, text: str) -> None:
        if not isinstance(text, str):
            raise ConfigError(f"selector {text!r}: must be text")
        self.text = text
        self.position = 0

    def terms(self) -> list[Term]:
        self.skip_space()
        if self.at_end():
            return []
        terms = [self.term()]
        while not self.at_end():
            self.expect(",", "',' or the end")
            terms.append(self.term())
        return terms

    def term(self) -> Term:
        if self.accept("!"):
            return Term(self.key(), Operator.MISSING)
        key = self.key()
        sign = self.token(_OPERATOR)
        if sign is None:
            return Term(key, Operator.EXISTS)
        if sign in ("in", "notin"):
            return Term(key, Operator(sign), self.listed())
        if sign == "=~":
            return Term(key, Operator.MATCHES, (self.regex(),))
        return Term(key, Operator.DIFFERS if sign == "!=" else Operator.EQUALS, (self.value(_BARE),))

    def key(self) -> str:
        key = self.token(_KEY)
        if key is None:
            raise self.error("expected the name of a tag")
        return key

    def listed(self) -> tuple[str, ...]:
        """Read a list of values in parentheses."""
        self.expect("(", "'('")
        values = [self.value(_BARE)]
        while self.accept(","):
            values.append(self.value(_BARE))
        self.expect(")", "',' or ')'")
        return tuple(sorted(dict.fromkeys(values)))

    def regex(self) -> str:
        """Read a regular expression, and check that it can be matched in bounded time."""
        start = self.position
        value = self.value(_BARE_REGEX)
        if len(value) > MAX_REGEX_LENGTH:
            raise self.error(f"the regular expression is longer than {MAX_REGEX_LENGTH} characters", start)
        try:
            Pattern(value)
        except Unsupported as error:
            # In a quoted value, escapes shift the columns. So the error then points to the start of the value.
            where = start if self.text.startswith('"', start) else start + error.position
            raise self.error(f"bad regular expression: {error}", where) from None
        except (re.error, RecursionError, OverflowError) as error:
            raise self.error(f"bad regular expression: {error}", start) from None
        return value

    def value(self, bare: re.Pattern[str]) -> str:
        """Read a value that is either quoted, or matches the pattern ``bare``."""
        if self.text.startswith('"', self.position):
            quoted = self.token(_QUOTED)
            if quoted is None:
                raise self.error("the closing quote is missing")
            return _ESCAPE.sub(r"\1", quoted[1:-1])
        value = self.token(bare)
        if value is None:
            raise self.error("expected a value")
        return value

    def token(self, pattern: re.Pattern[str]) -> str | None:
        """Consume and return the next token if it matches a pattern; otherwise return None."""
        match = pattern.match(self.text, self.position)
        if match is None:
            return None
        self.position = match.end()
        self.skip_space()
        return match.group()

    def accept(self, sign: str) -> bool:
        """Consume the next token if it is ``sign``, and return whether it was."""
        if not self.text.startswith(sign, self.position):
            return False
        self.position += len(sign)
        self.skip_space()
        return True

    def expect(self, sign: str, what: str) -> None:
        """Consume ``sign``, or raise an error that says that ``what`` was expected."""
        if not self.accept(sign):
            raise self.error(f"expected {what}")

    def skip_space(self) -> None:
        match = _SPACE.match(self.text, self.position)
        if match:
            self.position = match.end()

    def at_end(self) -> bool:
        return self.position >= len(self.text)

    def error(self, problem: str, position: int | None = None) -> ConfigError:
        column = (self.position if position is None else position) + 1
        return ConfigError(f"selector {self.text!r}, column {column}: {problem}")
