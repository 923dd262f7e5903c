"""The four tasks of a node: ``membership``, ``failure_detector``, ``registry`` and ``rpc_server``.

The tasks never call each other. They communicate only over the ``bus``, so the ``supervisor`` can restart each of them
alone. ``channels/`` has what they exchange, and ``seeds/`` has the helper tasks that find the cluster.
"""
