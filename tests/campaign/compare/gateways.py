"""Play a history of HTTP requests with a pydantic model. A run of a job is a run of its most repeated hook."""

import asyncio
import datetime as dt
import enum
import os
from collections import Counter
from typing import Any

import httpx
import pydantic

import rpcnet
from campaign.compare.callers import Record
from campaign.compare.histories import History
from rpcnet.ext.asyncio import Node, connect_cluster
from rpcnet.ext.gateway import Gateway


class Colour(enum.Enum):
    RED = "red"


class Inner(pydantic.BaseModel):
    size: int


FIELDS: dict[str, tuple[Any, object]] = {
    "date": (dt.date, "2030-01-02"),
    "enum": (Colour, "red"),
    "inner": (Inner, {"size": 1}),
    "inners": (list[Inner], [{"size": 2}, {"size": 3}]),
    "pair": (tuple[int, str], [1, "a"]),
}
"""The type and the JSON of the field of each feature."""


def _model(features: tuple[str, ...], runs: Counter[str]) -> Any:
    def hook(name: str) -> Any:
        def count(value: Any) -> Any:
            runs[name] += 1
            return value

        return count

    validators: dict[str, Any] = {"checked": pydantic.field_validator("number")(hook("field"))}
    if "before validator" in features:
        validators["before"] = pydantic.model_validator(mode="before")(hook("before"))
    if "after validator" in features:
        validators["after"] = pydantic.model_validator(mode="after")(hook("after"))
    fields: dict[str, Any] = {name: (FIELDS[name][0], ...) for name in features if name in FIELDS}
    if "default factory" in features:
        fields["made"] = (int, pydantic.Field(default_factory=lambda: hook("factory")(0)))
    return pydantic.create_model("Form", __validators__=validators, number=(int, ...), **fields)


async def _scenario(history: History) -> dict[int, Record]:
    runs, records = Counter[str](), {}
    model = _model(history.features, runs)

    @rpcnet.service
    class Forms:
        @rpcnet.rpc
        async def submit(self, form: model) -> str:  # type: ignore[valid-type]
            return repr(form)

    security = rpcnet.Security.shared_secret(os.urandom(32))
    gateway, form = Gateway(expose=["Forms"]), {name: FIELDS[name][1] for name in history.features if name in FIELDS}
    async with (
        Node(bind="127.0.0.1:0", services=[Forms()], security=security) as node,
        connect_cluster([node.address], security=security) as cluster,
        gateway.serving(cluster),
        httpx.AsyncClient(transport=httpx.ASGITransport(gateway), base_url="http://127.0.0.1") as http,
    ):
        for job in history.jobs:
            runs.clear()
            body = {"form": {**form, "number": job.number if job.is_valid else "none"}}
            response = await http.post("/Forms/submit", json=body)
            records[job.number] = Record(
                value=response.text if response.is_success else None,
                error=None if response.is_success else f"HTTP {response.status_code}",
                places=[0] * max(runs.values(), default=0),
            )
    return records


def play(history: History) -> dict[int, Record]:
    return asyncio.run(_scenario(history))
