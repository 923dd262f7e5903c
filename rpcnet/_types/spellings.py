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

A validator that misses its key skips a check, or loses the value. So :class:`Spellings` validates the data in both
*spellings*: once with all names, and once with all aliases (``input_keys.py`` renames the keys). Each validation is a
*run*, and its *outcome* is an object or an exception. Usually both runs give the same object, and that is the result.

If they do not, two *probes* find out which keys the validators look for. In a probe, each field is present under both
keys. pydantic is told to read one spelling. The keys of the other spelling are *watched* (``*``): they record when they
are looked up, which only a validator has a reason to do. For the example::

    run with aliases          {"isAdmin": True}                       User()
    run with names            {"is_admin": True}                      User(is_admin=True)
    probe, watching names     {"is_admin"*: True, "isAdmin": True}    no lookup
    probe, watching aliases   {"isAdmin"*: True, "is_admin": True}    a validator *asks* for "isAdmin"

The validator asks for the alias, so the run with aliases is right about this field, and ``User()`` is returned.
``pydantic_classes.py`` does this for the objects that stubs send. JSON only gets the run with aliases, as in FastAPI.

The rules of this file:

* An error in either run refuses the data, because it may come from a check. The exception is a run that has failed only
  because the validators did not find the keys that they know. For example, ``data["isAdmin"]`` raises ``KeyError`` in
  the run with names, but works in both probes. That error is ignored.
* A *difference* is a place at which the two results differ. For each, ``_Judge`` decides which run is right. One run
  must be right about all of them. Otherwise either result might have skipped a check, and the data is refused.

A ``Difference`` has the two values (``first`` and ``second``), and the caller's value (``sent``, if ``was_sent``). Its
``changes()`` returns two booleans: whether a validator has changed the sent value in the first run, and in the second.
``ABSENT`` stands for a value that a result lacks.

A field is *respelled* if it was sent and has an alias, so that its key differs between the runs. An *extra* field is
one that a model accepts without declaring it. A *stray* name is the name of a field that is still a key in the run with
aliases, because it is in a dict that the schema does not know.

Start reading at :meth:`Spellings.validated`, which takes these steps:

1. Make both runs. If they give the same object, return it.
2. Make both probes (``_probed``). All that is known about one spelling is from now on a ``_Run``.
3. If the class and its validators only know aliases, return the object from the aliases (``_can_ignore_names``).
4. If both runs have failed, refuse the data. If one run has failed, refuse the data unless only the spelling is to
   blame (``_check_failure_of_aliases``, ``_check_failure_of_names``).
5. Compare the two results, and return the object from the run that is right about every difference (``_chosen``).
"""

from __future__ import annotations

import contextlib
import functools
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
"""A key that is neither a name nor an alias. With its underscore and its capital, it does not even look like one."""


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
        # Neither a comparison of two keys of the data nor `"_" in key` looks for a particular field. The latter only
        # tests for snake case, and matches many names.
        if is_found and type(other) is not _WatchedKey and (method, other) != (str.__contains__, "_"):
            self.probe.record(self.fields)
        return is_found

    def _convert(self, method: Callable[..., str], *rest: Any) -> str:
        """Call a method of ``str`` that converts the key, and return a result that is watched too."""
        text = method(self, *rest)
        if text != str.__str__(self):
            self.probe.rewritten.update(self.fields)
        return self.probe.watched(text, self.fields)

    def __deepcopy__(self, _: Any) -> str:
        return self  # The key stays watched if a validator makes a deep copy of its input.

    def __ne__(self, other: object) -> bool:
        return not self == other  # This goes through `__eq__`, so that `!=` reports too.


# Route the methods of `str` that test or convert a text through `_test` and `_convert`.
for _name in ("__eq__", "__contains__", "startswith", "endswith"):
    setattr(_WatchedKey, _name, functools.partialmethod(_WatchedKey._test, getattr(str, _name)))  # noqa: SLF001
for _name in ("__str__", "lower", "upper", "casefold", "strip", "replace"):
    setattr(_WatchedKey, _name, functools.partialmethod(_WatchedKey._convert, getattr(str, _name)))  # noqa: SLF001


class _Probe:
    """A run in which each field has both keys. pydantic reads one spelling, so only validators touch the other.

    ``by_alias`` says which spelling pydantic reads. The probe watches the other spelling, in which ``data`` is given::

        by_alias    pydantic reads    ``data`` has, and the probe watches
        True        aliases           names
        False       names             aliases
    """

    def __init__(self, keys: InputKeys, validate: Callable[..., Any], data: Any, *, by_alias: bool) -> None:
        self.asked = set[str]()
        """The fields whose watched key was looked up."""
        self.repeated = set[str]()
        """The fields whose watched key was looked up more than once."""
        self.rewritten = set[str]()
        """The fields whose watched key was converted to a different text, for example by ``lower()``."""
        self._looked_up = set[int]()
        """The id of ``_WatchedKey.fields`` for each key that was looked up."""
        both = keys.with_both(data, self.watched, adds_aliases=by_alias)
        # Preparing the data has looked up keys too, which does not count.
        self.asked.clear()
        self.repeated.clear()
        self._looked_up.clear()
        # The second key of a field is not an extra field.
        self.outcome = outcome(validate, both, by_alias=by_alias, by_name=not by_alias, extra="ignore")

    def watched(self, text: str, fields: list[str]) -> str:
        """Return a key with this text that reports to this probe. ``fields`` are the fields that it stands for."""
        key = _WatchedKey(text)
        key.probe = self
        key.fields = fields
        return key

    def record(self, fields: list[str]) -> None:
        """Record a lookup of a key. A key and its converted copies share one list of fields, which identifies them.

        The name of the field would not do: in a list of two users, one lookup in each user is not a repeated lookup.
        """
        if id(fields) in self._looked_up:
            self.repeated.update(fields)
        else:
            self.asked.update(fields)
        self._looked_up.add(id(fields))


class _Run(NamedTuple):
    """A run in one spelling, together with what the probes have shown about that spelling.

    Each probe lets pydantic read one spelling and watches the other, so a ``_Run`` has a part of each probe::

                   `outcome` is from    `probed` is from           the lookups are from
        aliases    run with aliases     probe, watching names      probe, watching aliases
        names      run with names       probe, watching aliases    probe, watching names
    """

    outcome: Any
    """The object or the exception from the run in this spelling."""
    probed: Any
    """The outcome of the probe in which pydantic reads this spelling, while validators get both."""
    asked: set[str]
    """The fields for which the validators need this spelling.

    The validators either look up the field's key in this spelling, or *spoil* its other key: they convert it, for
    example to lower case, so that pydantic no longer recognizes it.
    """
    repeated: set[str]
    """The fields whose key in this spelling is looked up more than once.

    ``_Judge._drops_unseen`` needs this where pydantic itself accounts for one lookup; see ``Spellings._reads_both``.
    """

    @property
    def result(self) -> Any:
        """The outcome to compare with the other spelling. If the run has failed, the probe stands in for it."""
        return self.probed if _failed(self.outcome) else self.outcome


class Spellings:
    """Validates one value in both spellings.

    Args:
        keys: renames the keys in data for the value's schema.
        validate: pydantic's function for that schema.
        data: the input, which is not modified.
        is_by_name: whether the data has only names, and values of the annotated types, as in a call from another node.
            Otherwise it is JSON data, whose keys may be names or aliases.
    """

    def __init__(self, keys: InputKeys, validate: Callable[..., Any], data: Any, *, is_by_name: bool) -> None:
        self._keys = keys
        self._validate = validate
        self._is_by_name = is_by_name
        self._aliased = keys.renamed(data, is_by_name=is_by_name, keeps_names=False)
        """The input for the run with aliases."""
        self._named = keys.renamed(data, is_by_name=True, keeps_names=True) if is_by_name else data
        """The input for the run with names, which JSON data does not get."""
        self._reads_both = keys.takes_names and keys.has_custom_init
        """Whether pydantic itself reads both spellings in a probe, so that a single lookup proves nothing.

        That happens in a class that accepts names, below a custom ``__init__``.
        The option by which a probe tells pydantic to read one spelling does not take effect there.
        """

    @functools.cached_property
    def _strays(self) -> set[str]:
        """The *stray* names: names of fields with an alias that are still keys in the input for the run with aliases.

        A key is only renamed in a dict that belongs to the field's class. Suppose that the caller sends
        ``{"user": {"is_admin": True}}``, and that a validator of ``User`` returns ``data["user"]``. The schema does not
        know the inner dict, so ``is_admin`` is still a name, and gets past any check of the alias.
        """
        return self._names_in(self._aliased)

    def validated(self, *, prefers_names: bool = False) -> Any:
        """Return the validated object, or raise the error that refuses the data.

        Args:
            prefers_names: whether all classes in the schema accept names. If the run with names leaves a value as it
                was sent, that run is then right about the value, because the class's constructor would do the same.
        """
        if self._aliased == self._named:
            return self.with_aliases()  # No field with an alias was sent.
        aliased_outcome = outcome(self.with_aliases)
        named_outcome = outcome(self._validate, copied_data(self._named), by_name=True)
        aliases_failed = _failed(aliased_outcome)
        names_failed = _failed(named_outcome)
        if not aliases_failed and not names_failed and not differing_paths(aliased_outcome, named_outcome):
            return aliased_outcome

        # The runs disagree, or have failed. Find out which keys the validators ask for. From here on, `aliases` and
        # `names` are the two runs, and `names.asked` has the fields for which the validators need the name.
        aliases, names = self._probed(aliased_outcome, named_outcome)
        # `takes_names` says that at least one class in the schema is configured to accept names.
        seems_alias_only = not aliases_failed and not names.asked and not self._keys.takes_names
        if seems_alias_only and self._can_ignore_names(aliases, names):
            return aliased_outcome  # The class and its validators only know aliases, as is usual with FastAPI.

        # A failed run refuses the data, unless it has only failed because of its spelling.
        if aliases_failed and names_failed:
            # Report the error from the spelling that the validators know.
            raise named_outcome if names.asked and not aliases.asked else aliased_outcome
        if aliases_failed:
            # For a class that accepts names, the run with names suffices if it has lost no value, and has changed no
            # field whose alias the validators look for.
            if prefers_names and self._is_intact(named_outcome, aliases.asked):
                return named_outcome
            self._check_failure_of_aliases(aliases, names)
        elif names_failed:
            self._check_failure_of_names(aliases, names)
        # Any failure is now known to come from the spelling. Compare the results, with a probe in place of a failure.
        return self._chosen(aliases, names, prefers_names=prefers_names)

    def with_aliases(self) -> Any:
        """Return the object from a single run, with the keys that validators get in FastAPI."""
        # A validator may add a field under its name, so pydantic should read names too. But a name in the caller's data
        # would then be read as well, without passing the validator's check of the alias. So names are only allowed if
        # the renaming has left none (`_strays`). They are never allowed for JSON data, which is read as in FastAPI.
        may_add_names = self._is_by_name and not self._strays
        # With None, the configuration of the class decides whether pydantic reads names.
        return self._validate(copied_data(self._aliased), by_name=may_add_names or None)

    def _probed(self, aliased_outcome: Any, named_outcome: Any) -> tuple[_Run, _Run]:
        """Make both probes, and return what is then known about the aliases and about the names."""
        watches_names = _Probe(self._keys, self._validate, self._named, by_alias=True)
        watches_aliases = _Probe(self._keys, self._validate, self._aliased, by_alias=False)
        # A key is spoiled if validators convert it, and do not look up the result.
        spoiled_names = watches_names.rewritten - watches_names.asked
        spoiled_aliases = watches_aliases.rewritten - watches_aliases.asked
        # Each `_Run` gets the outcome of one probe and the lookups of the other, as its table shows.
        aliases = _Run(
            aliased_outcome, watches_names.outcome, watches_aliases.asked | spoiled_names, watches_aliases.repeated
        )
        names = _Run(
            named_outcome, watches_aliases.outcome, watches_names.asked | spoiled_aliases, watches_names.repeated
        )
        return aliases, names

    def _check_failure_of_aliases(self, aliases: _Run, names: _Run) -> None:
        """Refuse the data, unless the run with aliases has failed only because the validators need names.

        For example, a validator that reads ``data["is_admin"]`` raises ``KeyError`` with aliases. It asks for the name,
        and works in both probes, so none of the following checks refuses the data.
        """
        # In a probe, the validators have both keys. So an error there that is not about keys shows an invalid value.
        # That is only certain if no validator asks for a name; otherwise `_check_failure` decides below.
        has_invalid_value = error_types(aliases.probed) - _KEY_ERRORS
        if has_invalid_value and not names.asked:
            raise aliases.outcome
        # A missing or unexpected key refuses the data in two cases:
        # * There is a stray name, with which the run with names could have got past a check.
        # * No validator asks for a name, so the spelling does not explain the error.
        has_wrong_keys = error_types(aliases.outcome) & _KEY_ERRORS
        if has_wrong_keys and (self._strays or not names.asked):
            raise aliases.outcome
        # Validators that ask for every name that was sent probably check the keys against a list of names.
        asks_for_all_names = names.asked >= self._names_in(self._named)
        _check_failure(aliases, names, knows_keys=asks_for_all_names)
        if self._reads_both:
            # These fields were looked up under both keys, but the lookup of the alias may have been pydantic's own. One
            # more run for each field shows whether a validator really checks the alias.
            for field in sorted(names.asked & aliases.asked):
                self._check_alias(field, names.outcome)

    def _check_failure_of_names(self, aliases: _Run, names: _Run) -> None:
        """Refuse the data, unless the run with names has failed only because the validators need aliases."""
        # Validators may refuse every key that is not a known alias, for example each key in snake case. The run with
        # names then fails, although no check of a particular name is involved. Two inputs reveal such validators,
        # because both fail with the same error:
        # * The aliases plus the names. That was the probe whose outcome is `aliases.probed`.
        # * The aliases plus a made-up key in each dict that has fields. Unlike `_MADE_UP`, this key looks like a name.
        data = self._keys.with_keys(self._aliased, lambda shape, it: it | {"made_up": 0} if shape.fields else it)
        errors = error_types(outcome(self._validate, copied_data(data))) - _KEY_ERRORS
        refuses_unknown_keys = bool(errors & error_types(aliases.probed))
        _check_failure(names, aliases, knows_keys=refuses_unknown_keys)

    def _can_ignore_names(self, aliases: _Run, names: _Run) -> bool:
        """Return whether the run with names can be ignored, given that no probe has seen validators ask for a name.

        Validators may still find names in a way that probes miss. So the run with names must show no sign of a check.
        """
        if _failed(names.outcome):
            # The run with names may have failed just because it came second, as when a validator accepts a token only
            # once. If another run with aliases fails too, the names were not the cause, and can be ignored.
            return _failed(outcome(self.with_aliases))
        judge = self._judge(aliases, names)
        for difference in differences(aliases.outcome, names.outcome, judge.sent):
            field = difference.field
            # A difference is only suspicious if no lookup of the field's alias explains it.
            if difference.was_sent and field in judge.respelled and field not in aliases.asked:
                right_run = judge.needed_for(difference)
                is_lost = difference.first is ABSENT  # The run with aliases lacks the field.
                # The run with names matters if it is right about the field, or if only it has the field and neither run
                # is evidently right.
                if right_run is names or (right_run is None and is_lost):
                    return False
        return True

    def _check_alias(self, field: str, named_outcome: Any) -> None:
        """Refuse the data if validators that need names also check the alias of a field.

        They do if they change the field's value in a run in which that field alone has its alias.
        """
        mixed = outcome(self._validate, copied_data(self._keys.with_alias(self._named, field)), by_name=True)
        if _failed(mixed):
            return
        for difference in differences(mixed, named_outcome, self._keys.by_names(self._named)):
            # Only the mixed run has changed the value that was sent.
            if difference.field == field and difference.was_sent and difference.changes() == (True, False):
                raise _refusal(field)

    def _keeps_unknown_keys(self, field: str) -> bool:
        """Return whether the validators let a made-up key beside a field through to pydantic."""

        def add_key(shape: Any, fields: dict[Any, Any]) -> dict[Any, Any]:
            return fields | {_MADE_UP: 0} if field in shape.fields else fields

        # With "forbid", pydantic reports the key if it gets that far.
        data = self._keys.with_keys(self._aliased, add_key)
        result = outcome(self._validate, copied_data(data), by_name=True, extra="forbid")
        return any(error["loc"][-1:] == (_MADE_UP,) for error in error_details(result))

    def _judge(self, aliases: _Run, names: _Run) -> _Judge:
        """Return the judge for the differences between two runs."""
        sent = self._keys.by_names(self._named)
        respelled = self._names_in(self._named)
        keeps_unknown = functools.cache(self._keeps_unknown_keys)
        return _Judge((aliases, names), sent, respelled, keeps_unknown, reads_both=self._reads_both)

    def _is_intact(self, result: Any, fields: set[str]) -> bool:
        """Return whether an object has every value that was sent, and has the values of these fields unchanged."""
        # In each difference, `first` is the value that was sent, and `second` is the value in the object.
        changes = (change for change in differences(self._named, result) if change.first is not ABSENT)
        return not any(change.second is ABSENT or change.field in fields for change in changes)

    def _names_in(self, data: Any) -> set[str]:
        """Return the keys in some data, at any depth, that are the names of fields with an alias."""
        return self._keys.aliased_names.intersection(_keys_in(data))

    def _chosen(self, aliases: _Run, names: _Run, *, prefers_names: bool) -> Any:
        """Return the object from the run that is right about every difference; refuse the data if neither run is.

        At least one run has succeeded. The successful runs are the candidates, and each difference may rule some out::

            the difference                                          the candidates that remain
            one run is evidently right                              that run
            neither is, and a sent value depends on the spelling    none
            only the run with names has a field with a stray name   the run with aliases
        """
        candidates = [run for run in (aliases, names) if not _failed(run.outcome)]
        # `result` differs from `outcome` for a failed run: it is then the outcome of the probe. It serves for the
        # comparison, but only a real outcome is ever returned.
        if _failed(aliases.result) or _failed(names.result):
            return candidates[0].outcome  # One spelling has no result, not even from its probe, to compare with.
        # The places that differ even between two runs in one spelling, such as a hash with a random salt.
        unstable = functools.cache(lambda: differing_paths(aliases.result, outcome(self.with_aliases)))
        judge = self._judge(aliases, names)
        # `difference.first` is from the aliases, and `difference.second` is from the names.
        for difference in differences(aliases.result, names.result, judge.sent):
            if difference.is_extra and (_failed(aliases.outcome) or _failed(names.outcome)):
                continue  # One of the results is from a probe, which does not have the right extra fields.
            # With `prefers_names`, the run with names is right wherever it has the value that was sent.
            prefers_name_run = prefers_names and not differing_paths(difference.second, difference.sent)
            right_run = names if prefers_name_run else judge.needed_for(difference)
            if right_run is not None:
                candidates = [run for run in candidates if run is right_run]
            elif difference.was_sent and not _failed(aliases.outcome) and difference.path not in unstable():
                # A value of the caller depends on the spelling, and nothing explains why. (`unstable` repeats the run
                # with aliases, so it can only be consulted if that run succeeds.)
                candidates = []
            if difference.first is ABSENT and difference.field in self._strays:
                # Only the run with names has the field, perhaps because a stray name got past the check of its alias.
                # So that run must not be returned.
                candidates = [run for run in candidates if run is aliases]
            if not candidates:
                raise _refusal(difference.field)
        return candidates[0].outcome


class _Judge:
    """Decides which run is right about a difference: the run in which the validators have seen the value.

    Every pair in this class has first the entry for the run with aliases, and then the entry for the run with names.
    That includes ``Difference.first`` and ``Difference.second``.

    Args:
        runs: the two runs.
        sent: the data that was sent, with each field under its name.
        respelled: the names of the sent fields that have an alias, and whose key therefore differs between the runs.
        keeps_unknown_keys: takes a field, and returns whether the validators keep a made-up key beside that field.
        reads_both: whether pydantic itself looks up the keys of both spellings in a probe.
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
        self._runs = runs
        self.sent = sent
        self.respelled = respelled
        self._keeps_unknown_keys = keeps_unknown_keys
        self._reads_both = reads_both
        self._unconfirmed = [
            {path for either in runs for path in differing_paths(run.result, either.probed)} for run in runs
        ]
        """For each run: the paths at which its result differs from the outcome of either probe."""
        self._lost = functools.cache(
            lambda index: {change.path for change in differences(sent, runs[index].result) if change.second is ABSENT}
        )
        """Takes the index of a run, and returns the paths of the values that were sent but are not in its result."""
        self._missed = [_missed_paths(run, sent) for run in runs]
        """For each run: the paths at which its result is the effect of a key that validators did not find."""

    def needed_for(self, difference: Difference) -> _Run | None:
        """Return the run that is right about a difference; None if that is not evident."""
        # A "derived" field has the same key in both runs, so validators must have computed it from other fields.
        is_derived = difference.field not in self.respelled
        # A probe is no evidence for an extra field, which it ignores, or for a field of which pydantic reads both keys.
        can_confirm = not difference.is_extra and (is_derived or not self._reads_both)
        # The path of the difference, and the paths of everything that contains it.
        enclosing_paths = [difference.path[:length] for length in range(len(difference.path) + 1)]

        # There are four kinds of evidence for a run, from the strongest to the weakest.
        # 1. Both probes, in which validators had every key that they wanted, agree with the run.
        is_confirmed = [can_confirm and paths.isdisjoint(enclosing_paths) for paths in self._unconfirmed]
        # 2. The validators ask for the field in the run's spelling. For a derived field, any field counts.
        was_asked = [bool(run.asked) if is_derived else difference.field in run.asked for run in self._runs]
        # 3. The run's value is not the effect of a key that validators did not find; see `_missed_paths`.
        no_key_missed = [can_confirm and difference.was_sent and difference.path not in paths for paths in self._missed]
        # 4. The run has changed the value that was sent, as a check would.
        has_changed = difference.changes() if difference.was_sent else (False, False)

        # Unless the first kind of evidence applies, a field that has vanished is judged separately.
        if difference.was_sent and not is_derived and not any(is_confirmed):
            dropping_run = self._drops_unseen(difference)
            if dropping_run is not None:
                # A validator has dropped the field without a lookup, for example with a regular expression. If it keeps
                # other keys, it removes this field on purpose. If not, it may just not know the spelling.
                return dropping_run if self._keeps_others(dropping_run, difference) else None

        # The strongest evidence that speaks for only one of the runs decides.
        aliases, names = self._runs
        for for_aliases, for_names in (is_confirmed, was_asked, no_key_missed, has_changed):
            if for_aliases != for_names:
                return names if for_names else aliases
        return None

    def _drops_unseen(self, difference: Difference) -> _Run | None:
        """Return the run whose validators have dropped a field without looking up its key.

        Return None if both results have the field, or if a probe has seen a lookup in either spelling.
        """
        if difference.first is not ABSENT and difference.second is not ABSENT:
            return None
        dropping, keeping = self._runs if difference.first is ABSENT else reversed(self._runs)
        # Where pydantic itself looks up both keys, only a second lookup shows a validator.
        asked_when_kept = keeping.repeated if self._reads_both else keeping.asked
        is_seen = difference.field in dropping.asked or difference.field in asked_when_kept
        return None if is_seen else dropping

    def _keeps_others(self, run: _Run, lost: Difference) -> bool:
        """Return whether the validators that drop a field keep another key of the run's spelling, or a made-up key."""
        parent_path = lost.path[:-1]
        with contextlib.suppress(LookupError, TypeError):  # A validator may have reshaped the data.
            # `parent` is the dict in which the lost field was sent. `siblings` are its fields that have an alias.
            parent = functools.reduce(operator.getitem, parent_path, self.sent)
            siblings = self.respelled.intersection(parent)
            index = 1 if run is self._runs[1] else 0
            if any((*parent_path, name) not in self._lost(index) for name in siblings):
                return True
        return self._keeps_unknown_keys(lost.field)


def _missed_paths(run: _Run, sent: Any) -> set[tuple[Any, ...]]:
    """Return where a run has changed or added a value only because validators missed the key of the other spelling.

    The probe shows what happens if they have that key: it lacks the added value, or has the value that was sent. For
    example, ``data.setdefault("fullName", "")`` overrides the value of ``full_name`` in the run with names, but not in
    the probe.
    """
    paths = set()
    for difference in differences(run.result, run.probed, sent):
        # Either the probe lacks the value, or the run has changed a value that the probe has left alone.
        if difference.second is ABSENT or difference.changes()[0]:
            paths.add(difference.path)
    return paths


def _check_failure(failed: _Run, succeeded: _Run, *, knows_keys: bool) -> None:
    """Raise an error, unless a run has failed only because the validators need the other spelling.

    Args:
        failed: the run that has raised an error.
        succeeded: the run in the other spelling.
        knows_keys: whether the validators seem to have a list of the allowed keys, in the spelling that succeeded.
    """
    if knows_keys and not failed.asked:
        return  # The validators may refuse every key that is not on their list. The probes then prove nothing.
    if not error_types(succeeded.probed) <= _KEY_ERRORS:
        # The successful spelling fails too once validators see both keys, so they really reject a value. For example,
        # a validator raises if `data.get("is_admin")`: the run with aliases only succeeds because it evades that check.
        # If the failed run has only raised something like KeyError, the error of the probe tells the caller more.
        raise succeeded.probed if isinstance(failed.outcome, LOOKUP_ERRORS) else failed.outcome
    if failed.asked and _failed(failed.probed):
        # The validators know the spelling that has failed, and having both keys does not help. If they ask for the
        # other spelling too, they mix the two, and the refusal says so. Otherwise the error is a real one.
        raise _refusal(min(failed.asked)) if succeeded.asked else failed.outcome


def _keys_in(data: Any) -> Iterator[Any]:
    """Yield the keys of some data at every depth, including the keys in JSON text."""
    waiting = [data]
    while waiting:
        value = waiting.pop()
        if type(value) is dict:
            yield from value
            waiting += value.values()
        elif type(value) in (list, tuple):
            waiting += value
        elif type(value) is bytes or (type(value) is str and "{" in value):
            waiting.append(parsed_text(value))


def _failed(result: Any) -> bool:
    return isinstance(result, Exception)


def _refusal(field: Any) -> ValueError:
    remedy = 'keep to one spelling, or use the mode "after"'
    return ValueError(f"validators treat {field!r:.40} differently with names and with aliases; {remedy}")
