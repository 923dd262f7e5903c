"""Keeps two clusters with the same name and credentials apart when an address passes from one to the other.

For example, a node of cluster A dies, and a node of cluster B gets its IP address and port. The members of A go on
sending to that address. Encryption does not stop them, so without this file the two clusters would merge.

The rules of this file:

* A *seed* is an address that is configured for joining the cluster. Whatever node answers there belongs to the cluster,
  so ``swim.py`` does not ask this file about seeds.
* At any other address, an *exchange* (a comparison of member tables) continues only if both tables have a process in
  common, as the sides of a partition do. A process is a node id with a *boot id*, which changes with every start. A
  common name is not enough, because a node may be named after its host.
* The exception is a node that is alone, and has the name and the address of a known node: it has restarted without
  seeds.
* Until a death is noticed, datagrams still go to the address. If a datagram shows that it is meant for the previous
  owner of the address, it is *stray*, and its news is ignored. So is the news in the answer to a stray datagram. Most
  datagrams of gossip rounds cannot be recognized, because they name neither their sender nor their receiver.
"""

from __future__ import annotations

from .antientropy import is_in
from .exchanges import read_comparison
from .members import MemberRecord
from .messages import FIRST_RELAY_SEQ, Ack, Datagram, Ping, PingReq, ShortPing
from .probe_responder import short_check
from .roster import Roster


def is_same_cluster(answer: bytes, roster: Roster) -> bool:
    """Return whether the first answer of an exchange comes from a node of this cluster.

    Raises:
        MessageError: the answer is malformed.
    """
    # Tables are compared in *record buckets* (``antientropy.py``). ``theirs`` are records of the differing buckets.
    differing, theirs = read_comparison(answer)
    if any(not is_in(record.id, differing) for record in roster.records()):
        return True  # A known record is in a bucket that does not differ, so the other table has that process too.
    boot_ids = {(record.id, record.address): record.boot_id for record in roster.records()}
    if len(theirs) == 1:
        # The other node is alone. It may have restarted, so its boot id is not compared.
        return (theirs[0].id, theirs[0].address) in boot_ids
    return any(boot_ids.get((record.id, record.address)) == record.boot_id for record in theirs)


def without_stray_news(datagram: Datagram, roster: Roster) -> Datagram:
    """Return the part of a datagram that may be processed.

    That is all of it, unless it is stray. Of a stray datagram, at most the *head* is kept: the ping or the answer,
    without the piggybacked news. The head tells one side that the address has a new owner.
    """
    head = datagram.head
    local = roster.local
    match head:
        case ShortPing() if roster.by_key(head.key) is None and head.check != short_check(local):
            # `key` abbreviates the sender's id, and `check` is a hash of the record that the sender has for its target.
            # So an unknown node expects a different node here. It gets an answer, from which it learns the truth.
            return Datagram(head)
        case Ping() if head.target != local.id and _is_unknown(head.sender, roster):
            return Datagram(head)
        case Ack() if _is_unknown(head.sender, roster) and (head.asked or head.seq < FIRST_RELAY_SEQ):
            # An unknown node answers a ping that was meant for a member. If it has noticed that, `asked` is the id of
            # that member, and the head is kept because it shows that the member has lost its address. Otherwise the
            # sequence number tells: numbers below FIRST_RELAY_SEQ are this node's own probes, which only go to members.
            return Datagram(head if head.asked else None)
        case PingReq() if _is_unknown(head.sender, roster) and _is_unknown(head.target, roster):
            # A request to ping a third node. If either node were known, the sender could be of this cluster.
            return Datagram(None)
        case None if any(_is_unknown_predecessor(update.record, roster) for update in datagram.updates):
            # A datagram without a head is pure gossip. This one says that an unknown node lives at this node's own
            # address. That node is the previous owner of the address, or *predecessor*, in the other cluster.
            return Datagram(None)
    return datagram


def _is_unknown(node_id: str, roster: Roster) -> bool:
    return roster.get(node_id) is None and node_id != roster.local.id


def _is_unknown_predecessor(record: MemberRecord, roster: Roster) -> bool:
    return record.address == roster.local.address and record.is_present and _is_unknown(record.id, roster)
