"""The four tasks of a node: ``membership``, ``failure_detector``, ``registry`` and ``rpc_server``.

They communicate only over the ``bus``, and the ``supervisor`` restarts them.
"""
