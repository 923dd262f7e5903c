"""The parts of rpcnet's two simulators, which both run in virtual time and are reproducible from a seed.

* ``membership/`` runs only the state machines of the membership protocol, so it can run a thousand nodes.
* ``net/`` is the in-memory network and environment below the complete nodes of ``rpcnet.testing.run``.
* ``traces/`` records, saves and draws what has happened in such a run.
"""
