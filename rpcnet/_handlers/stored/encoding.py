"""Turns a stored value into the bytes of its row and back, with the codec of calls.

The rules of this file:

* Each block gets a copy of its own, which is decoded from the row. Dropping the copy undoes the block.
* A value is decoded before it is committed. The block fails unless all attributes come back equal.
* The fields of a row that the node's class lacks are written back unchanged. The row then keeps its schema too, which
  is the only one that describes them.
"""

from __future__ import annotations

import logging
from typing import Any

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

from .round_trip import first_loss, with_all_fields_set
from .schemas import Schemas

log = logging.getLogger("rpcnet.rpc")
MAX_VALUE_BYTES = 4 << 20
"""The size limit of an encoded value. A block encodes, decodes and compares its whole value without a pause."""
_MAX_DEPTH = 64
_PLAIN = (dict, list, bytes)
"""The types that the plain data of a value can have."""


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
        self._migrate = declaration.migrate
        self.schemas = Schemas(method, "" if self._migrate is None else self._migrate.__name__)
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
        return text.removeprefix(self._prefix).removeprefix("returned ").replace("result", "value", 1)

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
            raise DataLoss(
                f"the stored value of {label} cannot be read. The node's log has the cause, and a function in "
                "migrate= can repair the value"
            ) from error

    def _decode(self, row: Row) -> Copy:
        reading = self.schemas.readings.get(row.schema)
        if reading is None:
            raise ValueError(f"the store lacks its schema, which has the number {row.schema}")
        if reading.problem:
            raise ValueError(reading.problem)
        if reading.needs_migration:
            return self._migrated(row)
        try:
            if not reading.kept_fields:
                return Copy(self._codec.decode(row.value), self.schemas.number)
            data = self._read_plain(row.value)
            kept = {name: data.pop(name) for name in reading.kept_fields if name in data}
            return Copy(self._codec.decode(self._write_plain(data)), row.schema, kept)
        except Internal:  # For example, a validator that has accepted the value before now refuses it.
            if self._migrate is None or row.schema > self.schemas.number:
                raise
            return self._migrated(row)

    def _migrated(self, row: Row) -> Copy:
        migrate: Any = self._migrate
        result = migrate(self._read_plain(row.value))
        if result is None:
            raise TypeError(f"{migrate.__name__} has returned None instead of the data")
        encoded = self._write_plain(result) if type(result) in _PLAIN else self._encode(result)
        return Copy(self._codec.decode(encoded), self.schemas.number)

    # --- writing

    def _encode(self, value: Any) -> bytes:
        return bytes(self._codec.encode(with_all_fields_set(value) if self._has_models else value))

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
                encoded = self._write_plain(self._read_plain(encoded) | copy.kept)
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

    def _too_large(self, label: object) -> ResourceExhausted:
        return ResourceExhausted(
            f"{label} cannot be stored: it has more than {MAX_VALUE_BYTES} bytes; use several keys"
        )
