"""A node stays a member of its cluster while it sends a result with a million objects."""

import pytest
from _commands import APPLICATIONS, SECRET, address_of, process

import rpcnet


@pytest.mark.release
@pytest.mark.untraced
async def test_a_large_result_does_not_get_its_node_declared_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(APPLICATIONS)
    from _ledgers import COUNT, Bank  # noqa: PLC0415 - its directory has only now been added

    security = rpcnet.Security.shared_secret(SECRET)
    with process("run", "_ledgers:Bank", "--name", "bank", "--json") as popen:
        seed = address_of(popen)
        async with (
            rpcnet.Node("caller", bind="127.0.0.1:0", seeds=[seed], security=security) as caller,
            caller.events(rpcnet.NodeJoined, rpcnet.NodeFailed) as events,
        ):
            for in_thread in (False, True):
                ledger = await caller.stub(Bank, timeout=120).export(in_thread)
                assert len(ledger.accounts) == COUNT
            # The join of another node marks the end of the events.
            async with rpcnet.Node("last", bind="127.0.0.1:0", seeds=[caller.address], security=security):
                async for change in events:
                    assert isinstance(change, rpcnet.NodeJoined)
                    if change.node.name == "last":
                        break
