"""The features that every node has, whatever services the application adds.

Most of them are ordinary services whose names begin with ``rpcnet.``: ``health.py``, ``reflection.py``, ``admin.py``,
``keys.py`` and ``cluster.py``. ``cluster_follower.py`` is the client of the last one, and ``broadcaster.py`` sends the
application's events and queries.
"""
