"""Validates data so that a pydantic validator sees a field, whether it looks for the field's name or for its alias.

rpcnet sends fields by name, whereas FastAPI gives validators the keys of the JSON, which are usually aliases. A
validator that sees the raw input may have been written for either::

    class User(BaseModel):
        is_admin: bool = Field(False, alias="isAdmin")

        @model_validator(mode="before")
        @classmethod
        def never_admin(cls, data):
            data.pop("isAdmin", None)  # Given {"is_admin": True}, this check silently does nothing.
            return data

A validator that misses its key skips a check, or loses the value. So :class:`Spellings` validates the data twice, and
works out which result the validators meant. In the example, only the run with aliases removes the field, and so its
result is returned. ``pydantic_classes.py`` and ``_json/readers.py`` use this for classes with such validators.

The words of this file:

* A *spelling* is a choice of keys for the data: all names, or all aliases. ``input_keys.py`` renames the keys.
* A *run* is one validation, in one spelling. Its *outcome* is an object or an exception.
* A *probe* is a further run, in which each field is present under both keys. pydantic is told to read one spelling, and
  the keys of the other spelling record every lookup. That shows which keys the validators *ask* for.

The rules of this file:

* If both runs succeed with the same data, that is the result. Otherwise two probes follow, one for each spelling.
* An error in one run refuses the data, unless the run has failed only because validators missed their spelling.
* Each difference between the two results is evidence for one run; ``_Judge`` decides for which. If some differences
  need one run and some the other, no result is correct, and the data is refused.
* A probe cannot see that a validator matches keys with a regular expression, or searches a serialized copy. If such a
  validator drops a field in one run, it either removes that field on purpose, or it only allows the keys of the other
  spelling. It counts as a removal if the validator keeps another key of the same spelling, or a made-up key.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import operator
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from .core_schemas import parsed_text
from .input_keys import InputKeys, copied_data
from .validator_runs import (
    ABSENT,
    LOOKUP_ERRORS,
    Difference,
    differences,
    differing_paths,
    error_details,
    error_types,
    outcome,
)

_KEY_ERRORS = {"missing", "extra_forbidden", "unexpected_keyword_argument"}
"""The errors of pydantic that are about keys rather than values."""
_MADE_UP = "made_Up"
"""A key that no allowlist of names or of aliases admits."""


class _WatchedKey(str):  # noqa: SLOT000 - a subclass of str cannot have slots
    """A key in a probe, which reports when a validator compares it or converts it.

    A dict lookup compares keys, so it is reported too. A subclass of dict could not do this job: it would stop
    reporting as soon as a validator copies its input. The loops below the class install the methods.
    """

    probe: _Probe
    fields: list[str]
    """The names of the fields that this key stands for."""

    def _test(self, method: Callable[..., Any], other: Any, *rest: Any) -> bool:
        """Call a method of ``str`` that tests the key, and report a match."""
        is_found = method(self, other, *rest) is True
        # Neither a comparison of two keys of the data nor `"_" in key` looks for a particular field.
        if is_found and type(other) is not _WatchedKey and (method, other) != (str.__contains__, "_"):
            self.probe.record(self.fields)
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
    """A run in which each field has both keys. pydantic reads one spelling, so only validators touch the other.

    With ``by_alias``, the data has names. The probe watches the names, adds the aliases, and lets pydantic read the
    aliases. Without ``by_alias``, it is the other way round.
    """

    def __init__(self, keys: InputKeys, validate: Callable[..., Any], data: Any, *, by_alias: bool) -> None:
        self.asked, self.repeated, self.rewritten = set[str](), set[str](), set[str]()
        self._found = set[int]()
        both = keys.with_both(data, self.watched, adds_aliases=by_alias)
        self.asked, self.repeated, self._found = set(), set(), set()
        options = {} if _is_old_pydantic() else {"extra": "ignore"}
        self.made = outcome(validate, both, by_alias=by_alias, by_name=not by_alias, **options)

    def watched(self, text: str, fields: list[str]) -> str:
        key = _WatchedKey(text)
        key.probe, key.fields = self, fields
        return key

    def record(self, fields: list[str]) -> None:
        """Note a lookup of the key that has this list, which its converted copies share."""
        (self.repeated if id(fields) in self._found else self.asked).update(fields)
        self._found.add(id(fields))


class _Run(NamedTuple):
    """What the runs and the probes have shown about one spelling."""

    made: Any
    probed: Any
    """The outcome of the probe in which pydantic reads this spelling, while validators get both."""
    asked: set[str]
    """The fields for which the validators need this spelling.

    They either look up the key of this spelling, or spoil the other key, for example by converting it to lower case.
    """
    repeated: set[str]
    """The fields whose key in this spelling is looked up more than once, and therefore not only by pydantic."""

    @property
    def result(self) -> Any:
        return self.probed if _failed(self.made) else self.made


class Spellings:
    """Validates one value in both spellings.

    Args:
        keys: renames the keys in data for the value's schema.
        validate: pydantic's function for that schema.
        data: the input, which is not modified.
        is_by_name: whether the data has only names, and values of the annotated types.
    """

    def __init__(self, keys: InputKeys, validate: Callable[..., Any], data: Any, *, is_by_name: bool) -> None:
        self._keys = keys
        self._validate = validate
        self._is_by_name = is_by_name
        self._aliased = keys.renamed(data, is_by_name=is_by_name, keeps_names=False)
        self._named = keys.renamed(data, is_by_name=True, keeps_names=True) if is_by_name else data
        self._reads_both = keys.takes_names and (keys.has_custom_init or (keys.has_wrap and _is_old_pydantic()))
        """Whether pydantic itself reads both spellings in a probe, so that a single lookup proves nothing.

        That happens in a class that accepts names, below a custom ``__init__`` or a wrap validator of pydantic 2.11.
        """

    @functools.cached_property
    def _strays(self) -> set[str]:
        """The names of aliased fields that remain in the aliased data, because they are in no dict of their class.

        If a validator moves such a key into the dict of its class, the key gets past any check of the alias.
        """
        return self._names_in(self._aliased)

    def validated(self, *, prefers_names: bool = False) -> Any:
        """Return the validated object, or raise the error that refuses the data.

        With ``prefers_names``, a value that the run with names delivers unchanged must stay unchanged.
        """
        if self._aliased == self._named:
            return self.with_aliases()
        first = outcome(self.with_aliases)
        second = outcome(self._validate, copied_data(self._named), by_name=True)
        if not _failed(first) and not _failed(second) and not differing_paths(first, second):
            return first
        by_alias = _Probe(self._keys, self._validate, self._named, by_alias=True)
        by_name = _Probe(self._keys, self._validate, self._aliased, by_alias=False)
        aliases = _Run(first, by_alias.made, by_name.asked | (by_alias.rewritten - by_alias.asked), by_name.repeated)
        names = _Run(second, by_name.made, by_alias.asked | (by_name.rewritten - by_name.asked), by_alias.repeated)
        if not _failed(first) and not names.asked and not self._keys.takes_names and self._ignores(names, aliases):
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
            for field in sorted(names.asked & aliases.asked) if self._reads_both else ():
                self._check_alias(field, second)
        elif _failed(second):
            # Validators that also refuse a made-up key do not check a name: they refuse every key but the aliases.
            odd = self._keys.with_keys(self._aliased, lambda shape, it: it | {"made_up": 0} if shape.fields else it)
            errors = error_types(outcome(self._validate, copied_data(odd))) - _KEY_ERRORS
            _excuse(names, aliases, knows_keys=bool(errors & error_types(aliases.probed)))
        return self._chosen(aliases, names, prefers_names=prefers_names)

    def with_aliases(self) -> Any:
        """Return the object from a single run, with the keys that validators get in FastAPI."""
        # pydantic may also read names, in case a validator adds one, unless a name could come from the data.
        may_add_names = self._is_by_name and not self._strays
        return self._validate(copied_data(self._aliased), by_name=may_add_names or None)

    def _ignores(self, names: _Run, aliases: _Run) -> bool:
        """Return whether validators in which no probe has seen a name also leave the values of names alone."""
        if _failed(names.made):
            return _failed(outcome(self.with_aliases))  # a token may only be valid once
        judge = self._judge(aliases, names)
        for each in differences(aliases.made, names.made, judge.sent):
            if each.was_sent and each.field in judge.respelled and each.field not in aliases.asked:
                needed = judge.needed_for(each)
                # The run with names reads an ambiguous key for two fields, which probes cannot show in pydantic 2.11.
                is_lost = each.one is ABSENT and not (_is_old_pydantic() and each.field in self._keys.ambiguous_names)
                if needed is names or (needed is None and is_lost):
                    return False
        return True

    def _check_alias(self, field: str, made: Any) -> None:
        """Refuse the data if validators that need names change a field when only that has its alias."""
        mixed = outcome(self._validate, copied_data(self._keys.with_alias(self._named, field)), by_name=True)
        found = () if _failed(mixed) else differences(mixed, made, self._keys.by_names(self._named))
        if any(each.field == field and each.was_sent and each.changes() == (True, False) for each in found):
            raise _refusal(field)

    def _keeps_unknown_keys(self, field: str) -> bool:
        """Return whether a made-up key beside a field reaches pydantic."""
        odd = self._keys.with_keys(self._aliased, lambda shape, it: it | {_MADE_UP: 0} if field in shape.fields else it)
        made = outcome(self._validate, copied_data(odd), by_name=True, extra="forbid")  # unknown to pydantic 2.11
        return any(one["loc"][-1:] == (_MADE_UP,) for one in error_details(made))

    def _judge(self, aliases: _Run, names: _Run) -> _Judge:
        sent = self._keys.by_names(self._named)
        respelled = self._names_in(self._named)
        keeps_unknown = functools.cache(self._keeps_unknown_keys)
        return _Judge((aliases, names), sent, respelled, keeps_unknown, reads_both=self._reads_both)

    def _is_intact(self, made: Any, fields: set[str]) -> bool:
        """Return whether an object has everything that was sent, and these fields unchanged."""
        changes = (each for each in differences(self._named, made) if each.one is not ABSENT)
        return not any(each.other is ABSENT or each.field in fields for each in changes)

    def _names_in(self, data: Any) -> set[str]:
        """Return the keys in some data, at any depth, that are the names of fields with an alias."""
        return self._keys.aliased_names.intersection(_keys_in(data))

    def _chosen(self, aliases: _Run, names: _Run, *, prefers_names: bool) -> Any:
        first = aliases.result
        second = names.result
        valid = [run for run in (aliases, names) if not _failed(run.made)]
        if _failed(first) or _failed(second):
            return valid[0].made
        unstable = functools.cache(lambda: differing_paths(first, outcome(self.with_aliases)))  # such as a salt
        judge = self._judge(aliases, names)
        for each in differences(first, second, judge.sent):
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
    """Decides for a difference between the two results in which run the validators have seen the value.

    Every pair in this class has first the entry for the run with aliases, and then the entry for the run with names.

    Args:
        runs: the two runs.
        sent: the data that was sent, with each field under its name.
        respelled: the names of the sent fields that have an alias, and whose key therefore differs between the runs.
        keeps_unknown_keys: ``Spellings._keeps_unknown_keys``.
        reads_both: ``Spellings._reads_both``.
    """

    def __init__(
        self,
        runs: tuple[_Run, _Run],
        sent: Any,
        respelled: set[str],
        keeps_unknown_keys: Callable[[str], bool],
        *,
        reads_both: bool,
    ) -> None:
        self._runs, self.sent, self.respelled = runs, sent, respelled
        self._keeps_unknown_keys = keeps_unknown_keys
        self._reads_both = reads_both
        self._unconfirmed = [
            {path for either in runs for path in differing_paths(run.result, either.probed)} for run in runs
        ]
        """For each run: where its result differs from a probe, in which validators had every key that they wanted."""
        self._lost = functools.cache(
            lambda at: {each.path for each in differences(sent, runs[at].result) if each.other is ABSENT}
        )
        probed = [differences(run.result, run.probed, sent) for run in runs]
        self._missed = [{each.path for each in found if each.other is ABSENT or each.changes()[0]} for found in probed]
        """Where a run has only changed a value because validators missed the other key."""

    def needed_for(self, found: Difference) -> _Run | None:
        """Return the run that is right about a difference; None if that is not evident."""
        places = [found.path[:length] for length in range(len(found.path) + 1)]
        is_derived = found.field not in self.respelled
        can_confirm = not found.is_extra and (is_derived or not self._reads_both)
        is_confirmed = [can_confirm and paths.isdisjoint(places) for paths in self._unconfirmed]
        was_asked = [bool(run.asked) if is_derived else found.field in run.asked for run in self._runs]
        has_seen = [can_confirm and found.was_sent and found.path not in paths for paths in self._missed]
        has_changed = found.changes() if found.was_sent else (False, False)
        if found.was_sent and not is_derived and not any(is_confirmed) and (without := self._drops_unseen(found)):
            return without if self._keeps_others(without, found) else None
        for for_aliases, for_names in (is_confirmed, was_asked, has_seen, has_changed):
            if for_aliases != for_names:
                return self._runs[for_names]
        return None

    def _drops_unseen(self, found: Difference) -> _Run | None:
        """Return the run that has lost a field, if validators are not known to look it up."""
        if found.one is not ABSENT and found.other is not ABSENT:
            return None
        without, other = self._runs if found.one is ABSENT else reversed(self._runs)
        is_seen = found.field in without.asked or found.field in (other.repeated if self._reads_both else other.asked)
        return None if is_seen else without

    def _keeps_others(self, run: _Run, lost: Difference) -> bool:
        """Return whether another key of its spelling, or a made-up one, gets past the validators that drop a field."""
        with contextlib.suppress(LookupError, TypeError):  # a validator has reshaped the data
            around = functools.reduce(operator.getitem, lost.path[:-1], self.sent)
            beside = self.respelled.intersection(around)
            if any((*lost.path[:-1], name) not in self._lost(run is self._runs[1]) for name in beside):
                return True
        return self._keeps_unknown_keys(lost.field)


def _excuse(failed: _Run, other: _Run, *, knows_keys: bool) -> None:
    """Raise an error, unless the validators of a failed run have only missed the other spelling."""
    if knows_keys and not failed.asked:  # they may refuse every other key, also in the probes
        return
    if not error_types(other.probed) <= _KEY_ERRORS:
        raise other.probed if isinstance(failed.made, LOOKUP_ERRORS) else failed.made
    if failed.asked and _failed(failed.probed):
        raise _refusal(min(failed.asked)) if other.asked else failed.made


def _keys_in(data: Any) -> Iterator[Any]:
    """Yield the keys of some data at every depth, including the keys in JSON text."""
    waiting = [data]
    while waiting:
        if type(found := waiting.pop()) is dict:
            yield from found
            waiting += found.values()
        elif type(found) in (list, tuple):
            waiting += found
        elif type(found) is bytes or (type(found) is str and "{" in found):
            waiting.append(parsed_text(found))


def _is_old_pydantic() -> bool:
    return bool(importlib.import_module("pydantic").VERSION.startswith("2.11."))


def _failed(made: Any) -> bool:
    return isinstance(made, Exception)


def _refusal(field: Any) -> ValueError:
    remedy = 'keep to one spelling, or use the mode "after"'
    return ValueError(f"validators treat {field!r:.40} differently with names and with aliases; {remedy}")
