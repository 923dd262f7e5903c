"""The border between Trio and asyncio. Imported only by programs that use asyncio.

* ``guest.py`` runs Trio inside an asyncio loop, and ``nested.py`` an asyncio loop inside Trio.
* ``bridge.py`` runs Trio functions for asyncio tasks, and ``host.py`` asyncio functions for Trio tasks.
* ``views.py`` and ``managers.py`` let asyncio code use the objects and the context managers of rpcnet.
* ``serving.py`` and ``middleware.py`` run the application's asyncio services and middleware.
* ``trio_asyncio_import.py`` and ``trio_asyncio_repairs.py`` make trio-asyncio, which ``nested.py`` uses, work.
"""
