"""trio-asyncio for the tests that use its functions. A plain import of version 0.16 fails since Python 3.14."""

from rpcnet._asyncio.trio_asyncio_import import import_trio_asyncio

trio_asyncio = import_trio_asyncio()
