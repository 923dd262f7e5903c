"""Registers ``pyarrow.Table`` (extra ``arrow``). Tables also work by their annotation alone, with the same encoding."""

from __future__ import annotations

from pyarrow import Table

import rpcnet
from rpcnet._frames.arrow_tables import decode_table, encode_table

__all__ = ["Table"]

rpcnet.register_type(Table, sent_as=memoryview, encode=encode_table, decode=decode_table)
