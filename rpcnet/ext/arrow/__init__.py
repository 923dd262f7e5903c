"""Importing this module registers ``pyarrow.Table`` as a type that calls can send. It needs the extra ``arrow``.

The import is optional: rpcnet also recognizes a table by its annotation, and encodes it in the same way.
"""

from __future__ import annotations

import attrs
from pyarrow import Table

import rpcnet
from rpcnet._dataframes.arrow_tables import decode_table, encode_table, viewed_bytes
from rpcnet._types.custom_types import CUSTOM_TYPES

__all__ = ["Table"]

rpcnet.register_type(Table, sent_as=memoryview, encode=encode_table, decode=decode_table)
# Add two settings that `register_type` does not offer:
# * `least_bytes` gives a lower bound for the encoded size, so that rpcnet can reject a huge table before encoding it.
# * `has_public_errors` lets a caller read why a result could not be encoded.
CUSTOM_TYPES[Table] = attrs.evolve(CUSTOM_TYPES[Table], least_bytes=viewed_bytes, has_public_errors=True)
