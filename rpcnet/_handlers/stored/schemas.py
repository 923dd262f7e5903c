"""The versions of a stored value's class, and what a node does with the rows of each.

The store has a numbered *schema* for each version with which a node has started, and each row has the number of its
schema. ``migrate=`` has a function, or a list of functions in the order in which they were written. A schema also
records the name of the last one, its *migration*. A row *has been through* the migrations of all schemas with its
class. The first of these cases applies to a row:

1. Its class is the same as the node's: it is read as it is.
2. It is older, and a version between the row and the node had a migration that the node lacks: it is refused. Rows are
   only converted when they are used, so a later function would get data that it was not written for.
3. It is older, and the node has functions that the row has not been through: they get its plain data, in their order.
4. It is newer, and has been through a migration that the node does not know: it is refused.
5. The two classes are compatible (``_core/schemas/stored_classes.py``): it is read, and its unknown fields are kept.
6. Otherwise it is refused.

So a function that stays in the code does not run twice on a row, and does not hide the next incompatible change. A node
does not start if the store has a row that it would refuse.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import takewhile

import msgspec

from rpcnet._core.schemas.contracts import hash_of_method
from rpcnet._core.schemas.stored_classes import describe_stored, judge, read_stored
from rpcnet._store.connections import Connection
from rpcnet._store.rows import SchemaRecord
from rpcnet.errors import ConfigError
from rpcnet.services import MethodDefinition

_SEARCH_TIMEOUT = 300.0
"""Seconds for finding out whether a schema still has rows, which may read all rows of the name."""


class Reading(msgspec.Struct, frozen=True):
    """How a node reads the rows of one schema."""

    n_migrations: int = 0
    """How many of the node's functions the rows need, which are the last ones."""
    kept_fields: tuple[str, ...] = ()
    """The fields that the node's class lacks."""
    problem: str = ""
    """Why the rows are refused; empty if they are not."""
    remedy: str = ""
    """What to do about the problem, unless it is an incompatible change."""


AS_IT_IS = Reading()


class Schemas:
    """The schemas of one stored name.

    Args:
        method: stands for the name, with the node's types.
        migrations: the names of the node's functions in ``migrate=``.
    """

    number: int
    """The number of the node's own schema, once it is registered."""

    def __init__(self, method: MethodDefinition, migrations: Sequence[str]) -> None:
        self._name = method.service_name
        self._description = describe_stored(method)
        self._own = read_stored(self._description)
        self._hash = hash_of_method(self._own)
        self._migrations = migrations
        self._migration = migrations[-1] if migrations else ""
        top = self._own.result
        named = self._own.definitions[top.name] if top.type == "class" else None
        self.fields = None if named is None else frozenset(field.name for field in named.fields)
        """The names of the fields of the value's own class; None if the value is not an object with fields."""
        self.has_extra_fields = named is not None and named.extra is not None
        """Whether that class also takes fields that it does not declare."""
        self.readings: dict[int, Reading] = {}
        """By the number of a schema."""

    async def register(self, connection: Connection, label: str) -> None:
        """Check the schemas in the store, and add the node's own unless it is there. A checkpoint.

        Raises:
            ConfigError: the store has rows that the node would refuse.
            StoreError: the store has failed.
        """
        while True:
            records = await connection.run(lambda database: database.schemas(self._name))
            own_number = self._own_number(records)
            self.learn(records)
            for number, reading in self.readings.items():
                if reading.problem and await self._has_rows(connection, number):
                    remedy = reading.remedy or f"A new field needs a default. {self._remedy()}"
                    raise ConfigError(f"{label} cannot read its stored values: {reading.problem}. {remedy}")
            if own_number is not None:
                self.number = own_number
                return
            own = SchemaRecord(records[-1].number + 1 if records else 1, self._description, self._migration)
            await connection.run(lambda database, own=own: database.add_schema(self._name, own))  # type: ignore[misc]

    async def _has_rows(self, connection: Connection, number: int) -> bool:
        return await connection.run(lambda database: database.has_rows(self._name, number), _SEARCH_TIMEOUT)

    def _remedy(self) -> str:
        if self._migration:
            return (
                f"For another change, write migrate=[{', '.join(self._migrations)}, function], where the new function "
                "takes the plain data of such a row, and returns the data for this class"
            )
        return (
            f'For another change, write @rpcnet.stored("{self._name}", migrate=function), where the function takes '
            "the plain data of such a row, and returns the data for this class"
        )

    def _class_of(self, record: SchemaRecord) -> str:
        """Return a hash that is the same for the schemas with the same class."""
        is_own = record.description == self._description
        return self._hash if is_own else hash_of_method(read_stored(record.description))

    def _own_number(self, records: list[SchemaRecord]) -> int | None:
        for record in records:
            if record.migration == self._migration and self._class_of(record) == self._hash:
                return record.number
        return None

    def learn(self, records: list[SchemaRecord]) -> None:
        """Decide how to read the rows of each schema."""
        own_number = self._own_number(records) or math.inf
        classes = {record.number: self._class_of(record) for record in records}
        # A function may have been renamed or removed since a class was first used, so a class can have several names.
        by_class: dict[str, set[str]] = {self._hash: set(self._migrations[-1:])}
        for record in records:
            by_class.setdefault(classes[record.number], set()).update({record.migration} - {""})
        passed = {number: by_class[cls] for number, cls in classes.items()}
        known = by_class[self._hash].union(self._migrations)

        readings = {}
        for record in records:
            if classes[record.number] == self._hash:
                reading = AS_IT_IS
            elif record.number < own_number:
                later = [other for other in records if record.number < other.number < own_number]
                reading = self._older_reading(record, later, passed, by_class[self._hash])
            elif record.migration and record.migration not in known:
                reading = Reading(problem=f"a newer version has converted them with migrate={record.migration}")
            else:
                reading = self._judged(record)
            readings[record.number] = reading
        self.readings = readings

    def _older_reading(
        self, record: SchemaRecord, later: list[SchemaRecord], passed: dict[int, set[str]], own_passed: set[str]
    ) -> Reading:
        """Return how to read the rows of an older class.

        Args:
            record: their schema.
            later: the schemas between theirs and the node's.
            passed: the migrations that the rows of a schema have been through, by its number.
            own_passed: the same for the node's class.
        """
        done = passed[record.number]
        pending = [] if done & own_passed else list(takewhile(lambda name: name not in done, self._migrations[::-1]))
        for other in later:
            if not other.migration or not passed[other.number].isdisjoint({*done, *self._migrations}):
                continue
            # A version whose rows this node could not read either was rolled back, and its function was abandoned.
            if pending or not self._judged(other).problem:
                return self._skipped(other.migration, pending[::-1])
        return Reading(n_migrations=len(pending)) if pending else self._judged(record)

    def _skipped(self, missing: str, pending: list[str]) -> Reading:
        functions = [*self._migrations[: len(self._migrations) - len(pending)], missing, *pending]
        return Reading(
            problem=f"some rows have not been through migrate={missing}",
            remedy=f"Keep that function, as in migrate=[{', '.join(functions)}]. If these rows do not need it, let it "
            "return its argument",
        )

    def _judged(self, record: SchemaRecord) -> Reading:
        verdict = judge(read_stored(record.description), self._own)
        return Reading(kept_fields=verdict.kept_fields, problem="; ".join(verdict.problems))
