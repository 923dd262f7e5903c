"""A field that pydantic serializes may refer to objects with cycles, which its serializer does not follow."""

import dataclasses
from collections.abc import Callable
from typing import Annotated, Any

import pydantic
import pytest

import rpcnet

pytestmark = pytest.mark.medium


@dataclasses.dataclass(eq=False)
class Step:
    name: str
    run: Callable[[], object] = print
    following: list[Any] = dataclasses.field(default_factory=list)


STEPS = {"retry": Step("retry")}
STEPS["retry"].following.append(STEPS["retry"])


class Job(pydantic.BaseModel):
    step: Annotated[Step, pydantic.PlainValidator(STEPS.get), pydantic.PlainSerializer(lambda step: step.name)]


@rpcnet.service
class Jobs:
    @rpcnet.rpc
    async def echo(self, job: Job) -> Job:
        return job


async def test_an_object_with_a_cycle_is_sent_as_its_serializer_writes_it():
    async with rpcnet.Node(services=[Jobs()]) as node:
        assert (await node.stub(Jobs).echo(Job(step="retry"))).step is STEPS["retry"]
