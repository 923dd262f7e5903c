"""Read a key from all its replicas (the nodes that store it), and repair the replicas that are outdated.

The rules of this file:

* A read asks every replica of a key and uses the highest version. So it finds an acknowledged write as long as one of
  the replicas that stored it answers.
* Replicas with an outdated entry are updated before the reader gets the result.
* If no replica has a key, it may still be on its previous nodes: if the cluster has changed recently, all other nodes
  are asked. In a stable cluster, a miss costs no more than a hit.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from .contract import Entry, Replica, newest
from .peers import MAX_KEYS, Peers, Progress, by_node, parcels

__all__ = ["Reader", "keep_all"]

Answers = dict[str, dict[str, Entry | None]]
"""For each node that has answered: its entry for each requested key."""


async def keep_all(replica: Replica, entries: Mapping[str, Entry], progress: Progress) -> set[str]:
    """Store entries on one node, in as many messages as needed. Return the keys of which it has later versions.

    ``progress`` is called after each message, and restarts the timeout for that node.
    """
    later: set[str] = set()
    for parcel in parcels(entries.items(), lambda item: len(item[0]) + len(item[1].value or b"")):
        later.update(await replica.keep(dict(parcel)))
        progress()
    return later


async def _fetch_all(replica: Replica, keys: list[str], progress: Progress) -> dict[str, Entry | None]:
    """Fetch the entries of keys from one node, which may return only a part of them in each response."""
    entries: list[Entry | None] = []
    while len(entries) < len(keys):
        entries += await replica.fetch(keys[len(entries) : len(entries) + MAX_KEYS])
        progress()
    return dict(zip(keys, entries, strict=True))


class Reader:
    """Reads keys from the nodes that have them.

    Args:
        peers: the nodes.
    """

    def __init__(self, peers: Peers) -> None:
        self._peers = peers

    async def read(self, keys: Iterable[str]) -> dict[str, Entry]:
        """Return the latest known entry of each key, including deletions. A checkpoint."""
        peers = self._peers
        places = {key: peers.places(key) for key in keys}  # the ids of each key's replicas
        answers = await self._fetch(places)
        found = {key: entry for key in places if (entry := _latest(answers, key)) is not None}
        missing = [key for key in places if key not in found]
        if missing and peers.is_unsettled:  # the cluster has changed recently, so ask the other nodes too
            usable = peers.usable()
            elsewhere = await self._fetch(
                {key: [node_id for node_id in usable if node_id not in places[key]] for key in missing}
            )
            found.update({key: entry for key in missing if (entry := _latest(elsewhere, key)) is not None})
        await self._repair(answers, found)
        return found

    async def _fetch(self, places: Mapping[str, list[str]]) -> Answers:
        """Ask the nodes that ``places`` lists for each key. Nodes that fail are left out of the answers."""
        answers, _ = await self._peers.ask(by_node(places), _fetch_all)
        return answers

    async def _repair(self, answers: Answers, found: Mapping[str, Entry]) -> None:
        """Send the latest entries to the nodes that have answered with older entries, or with none."""
        behind: dict[str, dict[str, Entry]] = {}
        for node_id, had in answers.items():
            stale = {key: found[key] for key, entry in had.items() if key in found and _is_behind(entry, found[key])}
            if stale:
                behind[node_id] = stale
        if behind:
            await self._peers.ask(behind, keep_all)


def _latest(answers: Answers, key: str) -> Entry | None:
    return newest(had.get(key) for had in answers.values())


def _is_behind(entry: Entry | None, latest: Entry) -> bool:
    return entry is None or entry.version < latest.version
