"""The versions of a stored value's class, and what a node does with the rows of each.

The store has a numbered *schema* for each version with which a node has started, and each row has the number of its
schema. A schema also records the name of the function in ``migrate=``, its *migration*. The first of these cases
applies to a row:

1. Its class is the same as the node's: it is read as it is.
2. It is older, and the node has a migration that the row has not been through: the function gets its plain data.
3. It is newer, and has been through a migration that the node does not know: it is refused.
4. The two classes are compatible (``_core/schemas/stored_classes.py``): it is read, and its unknown fields are kept.
5. Otherwise it is refused.

So a function that stays in the code does not run twice on a row, and does not hide the next incompatible change. A node
does not start if the store has a row that it would refuse.
"""

from __future__ import annotations

import math

import msgspec

from rpcnet._core.schemas.contracts import hash_of_method
from rpcnet._core.schemas.stored_classes import describe_stored, judge, read_stored
from rpcnet._store.connections import Connection
from rpcnet._store.rows import SchemaRecord
from rpcnet.errors import ConfigError
from rpcnet.service import MethodDefinition

_SEARCH_TIMEOUT = 300.0
"""Seconds for finding out whether a schema still has rows, which may read all rows of the name."""


class Reading(msgspec.Struct, frozen=True):
    """How a node reads the rows of one schema."""

    needs_migration: bool = False
    kept_fields: tuple[str, ...] = ()
    """The fields that the node's class lacks."""
    problem: str = ""
    """Why the rows are refused; empty if they are not."""


AS_IT_IS = Reading()


class Schemas:
    """The schemas of one stored name.

    Args:
        method: stands for the name, with the node's types.
        migration: the name of the node's function in ``migrate=``; empty without one.
    """

    number: int
    """The number of the node's own schema, once it is registered."""

    def __init__(self, method: MethodDefinition, migration: str) -> None:
        self._name = method.service_name
        self._description = describe_stored(method)
        self._own = read_stored(self._description)
        self._hash = hash_of_method(self._own)
        self._migration = migration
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
                    raise ConfigError(f"{label} cannot read its stored values: {reading.problem}. {self._remedy()}")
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
                f"Undo the change, or replace migrate={self._migration} by a function with a new name that also "
                "converts these rows"
            )
        return (
            f'Undo the change, or write @rpcnet.stored("{self._name}", migrate=function), where the function takes '
            "the plain data of such a row, and returns the data for this class"
        )

    def _has_own_class(self, record: SchemaRecord) -> bool:
        return record.description == self._description or hash_of_method(read_stored(record.description)) == self._hash

    def _own_number(self, records: list[SchemaRecord]) -> int | None:
        own = (record for record in records if record.migration == self._migration and self._has_own_class(record))
        return next((record.number for record in own), None)

    def learn(self, records: list[SchemaRecord]) -> None:
        """Decide how to read the rows of each schema."""
        own_number = self._own_number(records) or math.inf
        same_class = {record.number: record.migration for record in records if self._has_own_class(record)}
        # The function may have been renamed or removed since this class was first used.
        known_migrations = {self._migration, *same_class.values()} - {""}
        readings = {}
        for record in records:
            is_older = record.number < own_number
            has_known_migration = record.migration in known_migrations
            if record.number in same_class:
                reading = AS_IT_IS
            elif is_older and self._migration and not has_known_migration:
                reading = Reading(needs_migration=True)
            elif not is_older and record.migration and not has_known_migration:
                reading = Reading(problem=f"a newer version has converted them with migrate={record.migration}")
            else:
                verdict = judge(read_stored(record.description), self._own)
                reading = Reading(kept_fields=verdict.kept_fields, problem="; ".join(verdict.problems))
            readings[record.number] = reading
        self.readings = readings
