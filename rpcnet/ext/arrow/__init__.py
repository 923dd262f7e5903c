"""Arrow tables as arguments and results (extra ``arrow``).

Importing this module registers ``pyarrow.Table``: ``from rpcnet.ext.arrow import Table``. A table is sent in the
streaming format of Arrow IPC, and is fully validated when it arrives.
"""

from __future__ import annotations

import pyarrow as pa
from pyarrow import Table

import rpcnet

from ._inspection import check_stream

__all__ = ["Table"]

_ALIGNMENT = 8


def _encode(table: Table) -> memoryview:
    sink = pa.BufferOutputStream()
    options = pa.ipc.IpcWriteOptions(use_threads=False)  # without options, environment variables choose the format
    with pa.ipc.new_stream(sink, table.schema, options=options) as writer:
        writer.write_table(table.combine_chunks())
    stream = memoryview(sink.getvalue()).cast("B")
    check_stream(stream)  # so that a result which no caller accepts is reported at the server
    return stream


def _decode(data: memoryview) -> Table:
    check_stream(data)
    stream = pa.py_buffer(data)
    if stream.address % _ALIGNMENT:
        stream = pa.py_buffer(bytearray(data))
    table = pa.ipc.open_stream(stream, options=pa.ipc.IpcReadOptions(use_threads=False)).read_all()
    table.validate(full=True)  # otherwise a wrong offset would read other memory of the process
    return table


rpcnet.register_type(Table, sent_as=memoryview, encode=_encode, decode=_decode)
