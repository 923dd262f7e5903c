"""The updates that a node has merged, as they were encoded: others will send the same ones about ten times more."""

from __future__ import annotations

from rpcnet._util.bounded_dict import BoundedDict

from .members import supersedes
from .message_reader import ID_BYTES
from .messages import Update
from .roster import Roster

_MAX_KNOWN = 1024


class KnownUpdates:
    """Remembers the latest merged update about each node.

    Args:
        roster: the records of all nodes.
    """

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self.encoded: BoundedDict[bytes, bytes] = BoundedDict(_MAX_KNOWN)
        """The updates, without their age, by the id of their node."""

    def remember(self, update: Update) -> None:
        """Remember an update, if nothing in it is news any more."""
        record, member = update.record, self._roster.get(update.record.id)
        if member is not None and (member.record is record or not supersedes(record, member.record)):
            self.encoded.renew(update.encoded[:ID_BYTES], update.encoded)

    def forget(self, node_id: str) -> None:
        """Forget the update about a node."""
        self.encoded.pop(bytes.fromhex(node_id), None)
