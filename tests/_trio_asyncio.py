"""trio-asyncio for the tests that use its functions, imported as the manual says."""

# isort: off
import rpcnet.ext.asyncio  # noqa: F401 - enables the next import
import trio_asyncio as trio_asyncio  # noqa: PLC0414 - exported
