"""Entries of traces for tests, written as their descriptions."""

from rpcnet._simulator.traces.version_1 import Version1Reader
from rpcnet.testing import TraceEntry

_reader = Version1Reader()


def described(at, node, what, kind="fault", cause=0):
    """Return an entry with the fields that its description implies."""
    return TraceEntry(at, node, what, kind, cause, fields=_reader.fields_of(node, what, kind, cause))
