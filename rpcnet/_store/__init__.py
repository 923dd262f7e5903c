"""The *store*: the SQLite or PostgreSQL database that has the values of ``@rpcnet.stored``.

=================== ===========================================================================================
``location.py``     what ``store=`` says
``rows.py``         the rows of values, and the writes that change them
``database.py``     the interface of a database, with the statements that both kinds share
``sqlite.py``       the tables and the commit in SQLite
``postgresql.py``   the tables and the commit in PostgreSQL
``connections.py``  opens connections, and sends requests with a timeout
``statistics.py``   the counters
=================== ===========================================================================================

The tables are stored data, which every later release must open. ``docs/reference/store.md`` describes them.
"""
