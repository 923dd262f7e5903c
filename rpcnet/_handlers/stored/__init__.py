"""Serves the values of ``@rpcnet.stored``. Only a process with such a method imports this package.

One rule is behind all files: **a block only ends when the store has its changes.** No process holds an acknowledged
change that is not committed. The store decides which write wins, by the version of each row. The lines and the handover
of keys (``loaded/lines.py``) only prevent conflicts, so safety depends on no clock and no list of members.

=================== ===============================================================================================
``tables.py``       a *table* has the values of one stored name in one process; ``get``, ``delete`` and ``keys``
``transactions.py`` one block, from the line of its key to its commit
``commits.py``      the group commit, and the rows that a process remembers
``reads.py``        the reads
``alarms.py``       the run of an alarm
``watchers.py``     ``watch``
``encoding.py``     turns a value into the bytes of a row and back
``round_trip.py``   checks that a value is read back as it was written
``schemas.py``      the versions of a value's class, and what a node does with the rows of each
=================== ===============================================================================================
"""
