"""Turns a stored value into the bytes of its row and back, with the codec of calls.

The rules of this file:

* Each block gets a copy of its own, which is decoded from the row. Dropping the copy undoes the block.
* A value is decoded before it is committed. The block fails unless all attributes come back equal.
* The fields of a row that the node's class lacks are written back unchanged. The row then keeps its schema too, which
  is the only one that describes them. A class with extra fields describes them itself, and lets a block change them.
"""

from __future__ import annotations

import logging
from typing import Any

import cbor2
import msgspec

from rpcnet._core.codec.cbor import MessageSizer, reader
from rpcnet._core.codec.method_codec import compile_method
from rpcnet._core.codec.zones import ZONES, with_zones
from rpcnet._core.schemas.stored_classes import stored_method
from rpcnet._net.quic.engines import native_codec
from rpcnet._services.stored import Declaration
from rpcnet._store.rows import Row
from rpcnet._types.annotations import parts
from rpcnet._types.forms import Form
from rpcnet._types.models import CYCLE
from rpcnet._types.pydantic_kinds import is_pydantic_model
from rpcnet.errors import DataLoss, Internal, ResourceExhausted

from .migrated import left_out, mistakes
from .round_trip import first_loss, with_all_fields_set
from .schemas import Schemas

log = logging.getLogger("rpcnet.rpc")
MAX_VALUE_BYTES = 4 << 20
"""The size limit of an encoded value. A block encodes, decodes and compares its whole value without a pause."""
_MAX_DEPTH = 64
_PLAIN = (dict, list, bytes)
"""The types that the plain data of a value can have."""
_END_OF_ZONES = b"$rpcnet.zones"
"""The last bytes of a value that has datetimes with zones; see ``_core/codec/zones.py``."""


class Copy(msgspec.Struct):
    """A decoded row."""

    value: Any
    schema: int
    """The schema with which the value is written back."""
    kept: dict[str, Any] | None = None
    """The plain data of the fields that the value's class lacks."""


class RowCodec:
    """Encodes and decodes the rows of one stored name. Its methods take the ``label`` of a key for their errors."""

    def __init__(self, declaration: Declaration) -> None:
        method = stored_method(declaration.name, declaration.key_type, declaration.value_type)
        self._migrations = declaration.migrate
        self.schemas = Schemas(method, [function.__name__ for function in self._migrations])
        self._codec = compile_method(
            method, max_depth=_MAX_DEPTH, max_bytes=MAX_VALUE_BYTES, engine=native_codec()
        ).result
        self._prefix = f"{method.full_name}: "
        self._read_plain = reader(max_depth=_MAX_DEPTH, other_keys=True, arrays=True, trailer=ZONES)
        self._has_models = any(
            part.form is Form.CLASS and is_pydantic_model(part.type) for part in parts(declaration.value_type)
        )

    def _problem(self, error: BaseException) -> str:
        """Return the message of an error. The codec's own messages speak of the result of a method."""
        text = str(error)
        if not text.startswith(self._prefix):
            return f"{type(error).__name__}: {text}"
        return (
            text.removeprefix(self._prefix)
            .removeprefix("returned ")
            .replace("the wrong type: ", "")
            .replace("result", "value", 1)
        )

    def _write_plain(self, data: Any) -> bytes:
        return bytes(with_zones(bytes(MessageSizer(MAX_VALUE_BYTES).encode(data)), data))

    # --- reading

    def decode(self, row: Row, label: object) -> Copy:
        """Return a copy of the value in a row.

        Raises:
            DataLoss: the row cannot be read. Only the log has the cause, which may quote the value.
        """
        try:
            return self._decode(row)
        except Exception as error:
            log.error("the stored value of %s cannot be read: %s", label, self._problem(error))  # noqa: TRY400
            remedy = "a function in migrate= can repair the value"
            if row.schema > self.schemas.number:
                remedy = "a newer version of the service has written the value, so upgrade this node"
            raise DataLoss(
                f"the stored value of {label} cannot be read. The node's log has the cause, and {remedy}"
            ) from error

    def _decode(self, row: Row) -> Copy:
        reading = self.schemas.readings.get(row.schema)
        if reading is None:
            raise ValueError(f"the store lacks its schema, which has the number {row.schema}")
        if reading.problem:
            raise ValueError(reading.problem)
        if reading.n_migrations:
            return self._migrated(row, reading.n_migrations)
        try:
            if not reading.kept_fields:
                return Copy(self._codec.decode(row.value), self.schemas.number, self._extra_fields_with_zones(row))
            data = self._read_plain(row.value)
            kept = {name: data.pop(name) for name in reading.kept_fields if name in data}
            return Copy(self._codec.decode(self._write_plain(data)), row.schema, kept)
        except Internal:  # For example, a validator that has accepted the value before now refuses it.
            if not self._migrations or row.schema > self.schemas.number:
                raise
            return self._migrated(row, 1)

    def _extra_fields_with_zones(self, row: Row) -> dict[str, Any] | None:
        """Return the plain data of a row's extra fields, if they may have datetimes that a newer class has written."""
        if not self.schemas.has_extra_fields or not row.value.endswith(_END_OF_ZONES):
            return None
        declared = self.schemas.fields or ()
        return {name: data for name, data in self._read_plain(row.value).items() if name not in declared}

    def _migrated(self, row: Row, n_migrations: int) -> Copy:
        """Return the value that the last functions in ``migrate=`` make of a row."""
        encoded = row.value
        inputs = []
        for migrate in self._migrations[-n_migrations:]:
            inputs.append((migrate.__name__, encoded))
            encoded = self._write_migrated(migrate(self._read_plain(encoded)), migrate.__name__)
        value = self._codec.decode(encoded)
        result = self._read_plain(encoded)
        complete = self._read_plain(self._encode(value))
        check = mistakes
        for name, before in reversed(inputs):
            for mistake in check(self._read_plain(before), result, complete):
                raise TypeError(f"{name} {mistake}")
            check = left_out  # An earlier function was written for another class, whose fields are not known here.
        return Copy(value, self.schemas.number)

    def _write_migrated(self, data: Any, function: str) -> bytes:
        # An object would not show which of its fields have got their defaults.
        problem = f"{function} must return only plain data, such as dicts, lists, strings and numbers"
        if type(data) not in _PLAIN:
            raise TypeError(f"{problem}, but has returned {'None' if data is None else type(data).__name__}")
        try:
            return self._write_plain(data)
        except cbor2.CBOREncodeError as error:
            raise TypeError(f"{problem}: {error}") from None

    # --- writing

    def _encode(self, value: Any) -> bytes:
        if self._has_models:
            value = with_all_fields_set(value, self._copied)
        return bytes(self._codec.encode(value))

    def _copied(self, value: Any) -> Any:
        """Return a copy that shares no object with a value, not even the elements of its sets."""
        return self._codec.decode(bytes(self._codec.encode(value)))

    def first_copy(self, value: Any, label: object) -> Copy:
        """Return a copy of a key's first value, as later blocks would get it. Raises like :meth:`encode`."""
        _, copy = self.encode(Copy(value, self.schemas.number), b"", label)
        return copy  # type: ignore[return-value]

    def encode(self, copy: Copy, before: bytes, label: object) -> tuple[bytes, Copy | None]:
        """Return the bytes of a value, and a new copy for the next block.

        Args:
            copy: the value as its block has left it.
            before: the bytes with which the block began. If the result is the same, there is no new copy.
            label: names the key.

        Raises:
            ResourceExhausted: the value is too large.
            TypeError: the value does not fit its annotation, or would not be read back as it is.
        """
        try:
            encoded = self._encode(copy.value)
            decoded = self._codec.decode(encoded)
            loss = first_loss(copy.value, decoded)
            if copy.kept:
                encoded = self._with_kept_fields(encoded, copy.kept)
        except ResourceExhausted:
            raise self._too_large(label) from None
        except RecursionError:
            raise TypeError(f"{label} cannot be stored: it {CYCLE}") from None
        except (TypeError, Internal) as error:
            raise TypeError(f"{label} cannot be stored: {self._problem(error)}") from None
        if loss is not None:
            raise TypeError(
                f"{label} cannot be stored: value{loss} would not be read back as it is. Declare it as a field, and do "
                "not let validators or __post_init__ change what a block has assigned"
            )
        if len(encoded) > MAX_VALUE_BYTES:
            raise self._too_large(label)
        return encoded, None if encoded == before else Copy(decoded, copy.schema, copy.kept)

    def _with_kept_fields(self, encoded: bytes, kept: dict[str, Any]) -> bytes:
        data = self._read_plain(encoded)
        if self.schemas.has_extra_fields:
            # An extra field has the text of a datetime without its zone. So an unchanged field is restored.
            kept = {name: old for name, old in kept.items() if name in data and first_loss(old, data[name]) is None}
        return self._write_plain(data | kept)

    def _too_large(self, label: object) -> ResourceExhausted:
        return ResourceExhausted(
            f"{label} cannot be stored: it has more than {MAX_VALUE_BYTES} bytes; use several keys"
        )
