"""The objects of published packages arrive equal: directly, through a worker process and through the gateway."""

import asyncio
from pathlib import Path
from typing import Annotated

import fastapi
import jsonschema
import pytest
from _published import HARNESS, cases_of, service
from _sites import call, client_of, site

import rpcnet
from _stepping import run_program

MODULES = {**HARNESS.MODULES, "sqlmodel": ["sqlmodel"]}
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # the packages warn of their deprecated classes


async def from_fastapi(annotation, data):
    app = fastapi.FastAPI()

    @app.post("/")
    async def echo(value: Annotated[annotation, fastapi.Body(embed=True)]) -> annotation:
        return value

    async with client_of(app) as http:
        return await call(http, "/", value=data)


async def check(package, place, style):
    echo = service(package)
    served = (
        echo if place == "node" else rpcnet.ProcessPool("_published:service", workers=1, arguments={"package": package})
    )
    async with site(served, style, ["Echo"]) as (http, node):
        stub = node.client.stub(type(echo))
        await node.client.stub(rpcnet.Reflection).describe_json(
            "Echo", style
        )  # on a busy machine, the gateway gives up
        for name, (annotation, data, value) in cases_of(package).items():
            assert await getattr(stub, name)(value) == value, annotation
            if package in ("openai", "anthropic") and hasattr(annotation, "construct"):  # as their clients create them
                assert await getattr(stub, name)(built := annotation.construct(**data)) == built, annotation
            if style == "fastapi":
                expected = data if isinstance(value, dict) else await from_fastapi(annotation, data)
                assert await call(http, f"/Echo/{name}", value=data) == expected, annotation
            else:
                fields = {key: data[key] for key in data if key != "resourceType"} if isinstance(data, dict) else data
                answer = await call(http, f"/Echo/{name}", value=fields)
                described = await node.client.stub(rpcnet.Reflection).describe_json("Echo", style)
                schema = {**described["methods"][name]["result"], "components": described}
                jsonschema.Draft202012Validator(schema).validate(answer)


@pytest.mark.parametrize(("place", "style"), [("node", "rpcnet"), ("worker", "fastapi")])
@pytest.mark.parametrize(
    "package", [pytest.param(name, marks=[] if name == "openai" else pytest.mark.release) for name in MODULES]
)
def test_objects_arrive_equal_and_have_the_json_of_fastapi(package, place, style, monkeypatch):
    pytest.importorskip(MODULES[package][0])
    monkeypatch.syspath_prepend(Path(__file__).parent)
    run_program(asyncio.wait_for(check(package, place, style), 500))
