"""The unset fields of a model stay unset through the whole stack."""

from __future__ import annotations

import pydantic

import rpcnet
from rpcnet.testing import SimulatedCluster, run


class Patch(pydantic.BaseModel):
    name: str = ""
    tags: list[str] = pydantic.Field(default_factory=list)


@rpcnet.service
class Mirror:
    @rpcnet.rpc
    async def echo(self, patch: Patch) -> Patch:
        return patch


def test_a_field_with_a_factory_stays_unset_in_the_argument_and_in_the_result() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        [caller, _] = await cluster.start(2, services=lambda name: [Mirror()] if name == "n1" else [])
        await cluster.converged()
        arrived = await caller.node.stub(Mirror).echo(Patch(name="tea"))
        assert arrived.model_fields_set == {"name"}

    run(scenario)
