"""The calling side, which all clients share: from a stub's method to the connection, and back.

Begin with these files:

* ``stubs.py`` makes the objects whose methods the application calls.
* ``caller.py`` sends calls, and ``retries.py`` retries them. ``targets.py`` and ``attempt.py`` have their data.
* ``cluster_caller.py`` and ``one_peer.py`` choose the peer. ``jobs/waiting.py`` queues calls while all workers are
  full.
* ``watch.py`` finds nodes that fail or are slow, so that calls avoid them.
* ``scatter/``, ``nursery.py`` and ``all_workers.py`` make many calls together.
"""
