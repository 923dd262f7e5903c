"""Chooses the keys that validators see in a request: the names of fields, or their aliases.

A validator with ``mode="before"`` may only know one of the two *spellings*. If it drops ``isAdmin``, the key
``is_admin`` gets past it. If it keeps the keys in ``model_fields``, the key ``dryRun`` is lost. Which spelling it must
know depends on its class:

* An ordinary class only reads aliases. rpcnet accepts names too, and so replaces them by the aliases.
* A *lenient* class, with ``populate_by_name``, reads both. In FastAPI's style, its validators get the client's own
  keys, as in FastAPI.
* In a converted request, the gateway has already replaced all aliases by names, so the client's keys are unknown. The
  validators of a lenient class then get aliases. Only if that loses a field does ``_types/spellings.py`` try both
  spellings, as for the objects of a stub. It finds out which spelling the validators know, or refuses the request.

If no validator can see a key, pydantic simply reads both spellings, and this file is not needed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from rpcnet._types.core_schemas import CoreSchema, Schema, field_schemas, input_paths, wrapped_schema
from rpcnet._types.input_keys import InputKeys, copied_data
from rpcnet._types.spellings import Spellings
from rpcnet._types.validator_runs import ABSENT, Difference, differences, error_types, isolated, outcome

from .searches import keys_in

_WRONG_KEYS = {"missing", "extra_forbidden", "unexpected_keyword_argument", "KeyError"}
"""The errors that the wrong spelling may cause."""


def lenient_fields(schema: CoreSchema) -> Iterator[tuple[str, Schema]]:
    """Yield the name and the schema of each field that pydantic reads both by its name and by an alias."""
    for owner in schema.reachable(schema.root):
        config = owner.get("config", {})
        if config.get("validate_by_name") and config.get("validate_by_alias") is not False:
            part: Schema | None = owner
            while part is not None and not field_schemas(part):  # Validators may be wrapped around the fields.
                part = None if part.get("root_model") else wrapped_schema(part, {})
            for name, field in field_schemas(part or {}).items():
                if _has_alias(name, field):
                    yield name, field


def _has_alias(name: str, field: Schema) -> bool:
    return input_paths(name, field) != [[name]]


class RequestKeys:
    """Validates the requests for one schema, in which a validator can see an alias.

    Args:
        schema: pydantic's core schema.
        keys: renames the keys in data for that schema.
        validate: pydantic's function for that schema.
    """

    def __init__(self, schema: CoreSchema, keys: InputKeys, validate: Callable[..., Any]) -> None:
        self._keys = keys
        self._validate = validate
        lenient = list(lenient_fields(schema))
        self._lenient_ids = {id(field) for _, field in lenient}
        self._lenient_names = {name for name, _ in lenient}
        self._default_ids = {id(field["schema"].get("default")) for _, field in lenient}
        all_parts = list(schema.reachable(schema.root))
        self._other_names = {
            name
            for part in all_parts
            for name, field in field_schemas(part).items()
            if _has_alias(name, field) and id(field) not in self._lenient_ids
        }
        """The names that must be replaced by their aliases, even in FastAPI's style."""
        self._has_other_keys = any(
            part["type"] == "json" or part.get("config", {}).get("validate_by_alias") is False for part in all_parts
        )
        """Whether keys may need replacing although the data has none of those names: in text, or by their names."""

    def validate_sent(self, data: Any) -> Any:
        """Validate the client's own JSON data."""
        if self._has_other_keys or (self._other_names and not self._other_names.isdisjoint(keys_in(data))):
            data = copied_data(self._keys.with_keys(data, self._as_its_class_reads))
        return self._validate(data)

    def _as_its_class_reads(self, shape: Any, fields: dict[Any, Any]) -> Any:
        is_lenient = not self._lenient_ids.isdisjoint(map(id, shape.fields.values()))
        return fields if is_lenient else shape.rename(fields, is_by_name=False, keeps_names=False)

    def validate_converted(self, data: Any) -> Any:
        """Validate data in which each field has its name."""
        if not self._lenient_names:
            return Spellings(self._keys, self._validate, data, is_by_name=True).with_aliases()
        spellings = Spellings(self._keys, isolated(self._validate, data), data, is_by_name=True)
        result = outcome(spellings.with_aliases)
        if not isinstance(result, Exception):
            return spellings.validated() if any(map(self._is_loss, differences(data, result))) else result
        if error_types(result).isdisjoint(_WRONG_KEYS):
            raise result
        return spellings.validated()

    def _is_loss(self, difference: Difference) -> bool:
        """Return whether a difference between the data and its object may be a lost field of a lenient class."""
        sent = difference.first
        arrived = difference.second
        if sent is ABSENT or self._lenient_names.isdisjoint(difference.path):
            return False
        # Only a model knows which of its fields are absent. Elsewhere, a default or an empty value takes their place.
        is_empty = arrived is None or (type(arrived) in (bool, int, float, str) and not arrived)
        return arrived is ABSENT or is_empty or id(arrived) in self._default_ids
