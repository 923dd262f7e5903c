"""Validates data for validators that know the names of fields, their aliases, or both.

A validator that misses its key skips a check, or loses the value. So the data is validated in both spellings.

The rules of this file:

* If the runs disagree, two probes with both keys show which ones the validators look up.
* An error refuses the data, unless the validators have only missed their spelling.
* Each difference between the results speaks for one run. If both runs are needed, the data is refused.
"""

from __future__ import annotations

import functools
import importlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from .core_schemas import parsed_text
from .input_keys import InputKeys, copied_data
from .validator_runs import ABSENT, LOOKUP_ERRORS, Difference, differences, differing_paths, error_types, outcome

_KEY_ERRORS = {"missing", "extra_forbidden", "unexpected_keyword_argument"}
"""The errors of pydantic that are about keys rather than values."""


class _WatchedKey(str):  # noqa: SLOT000 - a subclass of str cannot have slots
    """Records each lookup. Unlike a subclass of dict, it still does so after a validator has copied its input."""

    probe: _Probe
    fields: list[str]

    def _test(self, method: Callable[..., Any], other: Any, *rest: Any) -> bool:
        is_found = method(self, other, *rest) is True
        if is_found and type(other) is not _WatchedKey and (method, other) != (str.__contains__, "_"):
            self.probe.asked.update(self.fields)
        return is_found

    def _convert(self, method: Callable[..., str], *rest: Any) -> str:
        if (text := method(self, *rest)) != str.__str__(self):
            self.probe.rewritten.update(self.fields)
        return self.probe.watched(text, self.fields)

    def __deepcopy__(self, _: Any) -> str:
        return self

    def __ne__(self, other: object) -> bool:
        return not self == other


for _name in ("__eq__", "__contains__", "startswith", "endswith"):
    setattr(_WatchedKey, _name, functools.partialmethod(_WatchedKey._test, getattr(str, _name)))  # noqa: SLF001
for _name in ("__str__", "lower", "upper", "casefold", "strip", "replace"):
    setattr(_WatchedKey, _name, functools.partialmethod(_WatchedKey._convert, getattr(str, _name)))  # noqa: SLF001


class _Probe:
    """A run with both keys. pydantic reads one of them, so only validators touch the other."""

    def __init__(self, keys: InputKeys, validate: Callable[..., Any], data: Any, *, by_alias: bool) -> None:
        self.asked, self.rewritten = set[str](), set[str]()
        both = keys.with_both(data, self.watched, adds_aliases=by_alias)
        self.asked.clear()
        options = {} if importlib.import_module("pydantic").VERSION.startswith("2.11.") else {"extra": "ignore"}
        self.made = outcome(validate, both, by_alias=by_alias, by_name=not by_alias, **options)

    def watched(self, text: str, fields: list[str]) -> str:
        key = _WatchedKey(text)
        key.probe, key.fields = self, fields
        return key


class _Run(NamedTuple):
    """What is known about one spelling. Each outcome is an object or an exception."""

    made: Any
    probed: Any
    """The outcome if validators get both keys, and pydantic reads this one."""
    asked: set[str]
    """The fields that validators look up in this spelling, or whose other key they spoil, as with ``lower()``."""


class Spellings:
    """Validates one value.

    Args:
        keys: those of its schema.
        validate: pydantic's function for that schema.
        data: the input, which is not modified.
        is_by_name: whether the data has only names, and values of the annotated types.
    """

    def __init__(self, keys: InputKeys, validate: Callable[..., Any], data: Any, *, is_by_name: bool) -> None:
        self._keys, self._validate, self._is_by_name = keys, validate, is_by_name
        self._aliased = keys.renamed(data, is_by_name=is_by_name, keeps_names=False)
        self._named = keys.renamed(data, is_by_name=True, keeps_names=True) if is_by_name else data

    @functools.cached_property
    def _strays(self) -> set[str]:
        """The names outside of any class. If a validator moves one into its class, it passes a check of the alias."""
        return self._names_in(self._aliased)

    def validated(self, *, prefers_names: bool = False) -> Any:
        """Return the object. With ``prefers_names``, what the run with names delivers unchanged must stay."""
        if self._aliased == self._named:
            return self._with_aliases()
        first, second = outcome(self._with_aliases), outcome(self._validate, copied_data(self._named), by_name=True)
        if not _failed(first) and not _failed(second) and not differing_paths(first, second):
            return first
        by_alias = _Probe(self._keys, self._validate, self._named, by_alias=True)
        by_name = _Probe(self._keys, self._validate, self._aliased, by_alias=False)
        aliases = _Run(first, by_alias.made, by_name.asked | (by_alias.rewritten - by_alias.asked))
        names = _Run(second, by_name.made, by_alias.asked | (by_name.rewritten - by_name.asked))
        if not _failed(first) and not names.asked and not self._keys.takes_names:  # noqa: SIM102
            if not _failed(second) or _failed(outcome(self._with_aliases)):  # a token may only be valid once
                return first
        if _failed(first) and _failed(second):
            raise second if names.asked and not aliases.asked else first
        if _failed(first):
            if prefers_names and self._is_intact(second, aliases.asked):
                return second
            is_invalid = error_types(aliases.probed) - _KEY_ERRORS and not names.asked
            if is_invalid or (error_types(first) & _KEY_ERRORS and (self._strays or not names.asked)):
                raise first
            _excuse(aliases, names, knows_keys=names.asked >= self._names_in(self._named))
        elif _failed(second):
            # Validators that also refuse a made-up key do not check a name: they refuse every key but the aliases.
            odd = self._keys.with_keys(self._aliased, lambda shape, it: it | {"made_up": 0} if shape.fields else it)
            errors = error_types(outcome(self._validate, copied_data(odd))) - _KEY_ERRORS
            _excuse(names, aliases, knows_keys=bool(errors & error_types(aliases.probed)))
        return self._chosen(aliases, names, prefers_names=prefers_names)

    def _with_aliases(self) -> Any:
        may_add_names = self._is_by_name and not self._strays
        return self._validate(copied_data(self._aliased), by_name=may_add_names or None)

    def _is_intact(self, made: Any, fields: set[str]) -> bool:
        """Return whether an object has everything that was sent, and these fields unchanged."""
        changes = (each for each in differences(self._named, made) if each.one is not ABSENT)
        return not any(each.other is ABSENT or each.field in fields for each in changes)

    def _names_in(self, data: Any) -> set[str]:
        return self._keys.aliased_names.intersection(_keys_in(data))

    def _chosen(self, aliases: _Run, names: _Run, *, prefers_names: bool) -> Any:
        first, second = (run.probed if _failed(run.made) else run.made for run in (aliases, names))
        valid = [run for run in (aliases, names) if not _failed(run.made)]
        if _failed(first) or _failed(second):
            return valid[0].made
        unstable = functools.cache(lambda: differing_paths(first, outcome(self._with_aliases)))  # such as a salt
        judge = _Judge(aliases, names, (first, second), self._names_in(self._named), takes_names=self._keys.takes_names)
        for each in differences(first, second, self._keys.by_names(self._named)):
            if each.is_extra and (_failed(aliases.made) or _failed(names.made)):  # a probe does not have the right ones
                continue
            needed = names if prefers_names and not differing_paths(each.other, each.sent) else judge.needed_for(each)
            if needed is not None:
                valid = [run for run in valid if run is needed]
            elif each.was_sent and not _failed(aliases.made) and each.path not in unstable():
                valid = []
            if each.one is ABSENT and each.field in self._strays:
                valid = [run for run in valid if run is aliases]
            if not valid:
                raise _refusal(each.field)
        return valid[0].made


class _Judge:
    """Finds the run in which validators have seen a value."""

    def __init__(
        self, aliases: _Run, names: _Run, results: tuple[Any, Any], respelled: set[str], *, takes_names: bool
    ) -> None:
        self._runs, self._respelled, self._takes_names = (aliases, names), respelled, takes_names
        self._unconfirmed = [
            differing_paths(one, aliases.probed) | differing_paths(one, names.probed) for one in results
        ]

    def needed_for(self, found: Difference) -> _Run | None:
        """Return the run that is right about a difference; None if that is not evident."""
        places = [found.path[:length] for length in range(len(found.path) + 1)]
        is_derived = found.field not in self._respelled
        # Below a custom __init__, or a wrap validator of pydantic 2.11, a probe reads every key that the class takes.
        can_confirm = not found.is_extra and (is_derived or not self._takes_names)
        is_confirmed = [can_confirm and paths.isdisjoint(places) for paths in self._unconfirmed]
        was_asked = [bool(run.asked) if is_derived else found.field in run.asked for run in self._runs]
        has_changed = found.changes() if found.was_sent else (False, False)
        for for_aliases, for_names in (is_confirmed, was_asked, has_changed):
            if for_aliases != for_names:
                return self._runs[for_names]
        return None


def _excuse(failed: _Run, other: _Run, *, knows_keys: bool) -> None:
    """Raise an error, unless the validators of a failed run have only missed the other spelling."""
    if knows_keys and not failed.asked:  # they may refuse every other key, also in the probes
        return
    if not error_types(other.probed) <= _KEY_ERRORS:
        raise other.probed if isinstance(failed.made, LOOKUP_ERRORS) else failed.made
    if failed.asked and _failed(failed.probed):
        raise _refusal(min(failed.asked)) if other.asked else failed.made


def _keys_in(data: Any) -> Iterator[Any]:
    """Yield the keys at every depth, also those in JSON text."""
    waiting = [data]
    while waiting:
        if type(found := waiting.pop()) is dict:
            yield from found
            waiting += found.values()
        elif type(found) in (list, tuple):
            waiting += found
        elif type(found) is bytes or (type(found) is str and "{" in found):
            waiting.append(parsed_text(found))


def _failed(made: Any) -> bool:
    return isinstance(made, Exception)


def _refusal(field: Any) -> ValueError:
    return ValueError(f"validators treat {field!r:.40} differently with names and with aliases; keep to one spelling")
