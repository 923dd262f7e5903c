"""Registers ``pyarrow.Table`` (extra ``arrow``). Tables also work by their annotation alone, with the same encoding."""

from __future__ import annotations

import attrs
from pyarrow import Table

import rpcnet
from rpcnet._dataframes.arrow_tables import decode_table, encode_table, viewed_bytes
from rpcnet._types.custom_types import CUSTOM_TYPES

__all__ = ["Table"]

rpcnet.register_type(Table, sent_as=memoryview, encode=encode_table, decode=decode_table)
CUSTOM_TYPES[Table] = attrs.evolve(CUSTOM_TYPES[Table], least_bytes=viewed_bytes, has_public_errors=True)
