"""The canonical JSON of protobuf messages in the gateway and in OpenAPI."""

import asyncio
import contextlib
import json
from importlib.util import find_spec

import httpx
import pytest
from _catalog_app import Catalog

import rpcnet.ext.asyncio
from _stepping import PATIENCE, run_program
from rpcnet.ext.gateway import Gateway

LAMP = {
    "id": 7,
    "displayName": "lamp",
    "price": {"currencyCode": "EUR", "units": "1152921504606846977"},
    "tags": ["a"],
    "stock": {"here": 2},
    "color": "RED",
    "picture": "/wA=",
    "weight": "NaN",
    "coupon": "",
}
EVENT = {
    "at": "2030-01-02T03:04:05.500Z",
    "took": "1.500s",
    "detail": {"@type": "type.googleapis.com/store.Query", "id": 1},
    "labels": {"a": [1.5, None, {"b": True}]},
    "count": "5",
    "mask": "price.currencyCode",
    "sources": {"3": {"machine": "a", "process": "1", "load": 0.1, "isUp": True}},
}
BOOK = {"entries": [{"account": "cash", "cents": "-5", "side": "CREDIT", "note": {"text": "paid"}}]}
UNCHANGED = [
    ("echo", LAMP),
    ("echo", {}),
    ("echo", {"color": 9}),
    ("event", EVENT),
    ("book", BOOK),
    ("tree", {"children": [{"children": [{}]}]}),
    ("bill", {"products": [LAMP], "total": "1.50"}),
]
INVALID = [
    (
        "echo",
        {"colour": "RED"},
        'request: not a valid store.Product: Message type "store.Product" has no field named "colour"',
    ),
    ("echo", {"price": {"cents": 1}}, 'has no field named "cents" at "Product.price"'),
    ("echo", {"id": 1 << 31}, "Failed to parse id field"),
    ("echo", {"color": "GREEN"}, "Invalid enum value GREEN"),
    ("echo", {"percent": 1, "coupon": "a"}, 'multiple "offer" oneof fields'),
    ("echo", {"price": 5}, "Failed to parse price field"),
    ("echo", "", "it must be a JSON object"),
    ("echo", None, "it must be a JSON object"),
    ("event", {"detail": {"@type": "type.googleapis.com/other.Unknown"}}, "other.Unknown"),
    ("event", {"detail": {"@type": 5}}, "not a valid store.Event"),
    ("book", {"entries": [{}]}, "missing required fields: entries[0].account"),
    ("bill", {"products": [{}, {"id": "a"}], "total": 1}, "request.products[1]: not a valid store.Product"),
    ("bill", {"products": []}, "Bill needs the field 'total'"),
    ("offer", {"product": {}, "seller": "ann"}, "it needs an id"),
    ("choice", ["depot.Product", {}], "missing required fields: shelf_code"),
]


@contextlib.asynccontextmanager
async def served(style="rpcnet"):
    gateway = Gateway(["Catalog"], json_style=style)
    async with (
        asyncio.timeout(4 * PATIENCE),
        rpcnet.ext.asyncio.Node(bind="127.0.0.1:0", services=[Catalog()]) as node,
        gateway.serving(node.client),
        httpx.AsyncClient(transport=httpx.ASGITransport(gateway), base_url="http://localhost/Catalog") as http,
    ):
        yield http


async def result_of(http, method, **arguments):
    response = await http.post(method, json=arguments)
    assert response.status_code == 200, response.text
    return response.json()


@pytest.mark.parametrize("style", ["rpcnet", pytest.param("fastapi", marks=pytest.mark.medium)])
def test_messages_have_their_canonical_json(style):
    async def main():
        async with served(style) as http:
            for method, value in UNCHANGED:
                assert await result_of(http, method, request=value) == value
            other_spelling = {"display_name": "lamp", "price": {"units": 5}, "color": 1, "weight": 0.25, "id": 0}
            canonical = {"displayName": "lamp", "price": {"units": "5"}, "color": "RED", "weight": 0.25}
            assert await result_of(http, "echo", request=other_spelling) == canonical
            assert await result_of(http, "find", name="desk") == {"id": -1, "displayName": "desk"}
            assert await result_of(http, "ids", query={"id": 3}) == {"units": "3"}
            assert await result_of(http, "year", at="2030-01-02T03:04:05Z") == 2030
            assert await result_of(http, "year", at=None) is None

            shelved = {"shelfCode": "A1", "count": 0}
            chosen = shelved if style == "fastapi" else ["depot.Product", shelved]
            assert await result_of(http, "choice", request=shelved) == chosen
            assert await result_of(http, "choice", request=["depot.Product", shelved]) == chosen
            assert await result_of(http, "choice", request="/wA=") == (
                "/wA=" if style == "fastapi" else ["bytes", "/wA="]
            )

            offer = await result_of(http, "offer", request={"product": LAMP, "seller": "ann", "margin": 5})
            assert offer == {"product": LAMP, "seller" if style == "fastapi" else "seller_name": "ann"}

            refused = await http.post("buy", json={"product": LAMP})
            assert refused.json()["details"][0]["debug"] == {"product": LAMP}

    run_program(main())


@pytest.mark.medium
def test_a_decimal_beside_a_message_keeps_its_digits():
    async def main():
        async with served() as http:
            body = '{"request": {"products": [], "total": 0.10000000000000000000010}}'
            response = await http.post("bill", content=body, headers={"content-type": "application/json"})
            assert response.json()["total"] == "0.10000000000000000000010"

    run_program(main())


@pytest.mark.medium
def test_streams_of_messages_are_lines_and_events():
    async def rename(http, *lines):
        query = {"like": json.dumps({"display_name": "desk"})}
        headers = {"content-type": "application/x-ndjson"}
        return await http.post("rename", params=query, content="\n".join(lines), headers=headers)

    async def main():
        async with served() as http:
            response = await rename(http, '{"id": 1}', "{}")
            assert response.headers["content-type"].startswith("text/event-stream")
            assert 'data: {"id":1,"displayName":"desk"}\n\ndata: {"displayName":"desk"}\n\nevent: end' in response.text
            response = await rename(http, "{}", '{"colour": 1}')
            assert "line 2" in response.text
            assert "has no field named" in response.text

    run_program(main())


@pytest.mark.medium
def test_invalid_json_is_explained_and_affects_no_other_call():
    async def refused(http, method, value, problem):
        response = await http.post(method, json={"request": value})
        assert response.status_code == 400, response.text
        assert problem in response.json()["message"]

    async def accepted(http):
        assert await result_of(http, "echo", request=LAMP) == LAMP

    async def main():
        async with served() as http:
            deep = {}
            for _ in range(150):
                deep = {"children": [deep]}
            cases = [*INVALID, ("tree", deep, "nests too deeply")]
            await asyncio.gather(*(call for case in cases for call in (refused(http, *case), accepted(http))))
            response = await http.post("echo", json={"request": {"x" * 100_000: 1}})
            assert response.status_code == 400
            assert len(response.text) < 2000

    run_program(main())


@pytest.mark.medium
def test_a_long_result_arrives_and_a_result_without_json_fails_alone(caplog):
    async def main():
        async with served() as http:
            assert (await http.post("without_json", json={})).status_code == 500
            event = {"detail": {"@type": "type.googleapis.com/store.Query", "id": 1}}
            assert await result_of(http, "many", count=3000) == ["AA==", [event] * 3000]

    run_program(main())
    assert "the store.Event has no JSON" in caplog.text
    assert "other.Unknown" in caplog.text


@pytest.mark.slow
@pytest.mark.skipif(find_spec("openapi_spec_validator") is None, reason="needs the extra 'interop'")
def test_openapi_describes_the_fields():
    import jsonschema  # noqa: PLC0415 - optional
    import openapi_spec_validator  # noqa: PLC0415 - optional

    async def main():
        async with served() as http:
            return (await http.get("http://localhost/openapi.json")).json()

    document = run_program(main())
    openapi_spec_validator.validate(document)

    def is_valid(method, value):
        operation = document["paths"][f"/Catalog/{method}"]["post"]
        request = operation["requestBody"]["content"]["application/json"]["schema"]
        response = operation["responses"]["200"]["content"]["application/json"]["schema"]
        pairs = [(request, {"request": value}), (response, value)]
        return [jsonschema.Draft202012Validator(document | schema).is_valid(data) for schema, data in pairs]

    for method, value in UNCHANGED:
        assert is_valid(method, value) == [True, True], method
    wrong = [("echo", {"color": "GREEN"}), ("echo", {"stock": {"a": "b"}}), ("book", {"entries": [{}]})]
    for method, value in [*wrong, ("event", {"took": "1.5"}), ("event", {"sources": {"1": {"machine": 1}}})]:
        assert is_valid(method, value) == [False, False], value
    assert list(document["components"]["schemas"]["Catalog.store.Money"]["properties"]) == ["currencyCode", "units"]
    rename = document["paths"]["/Catalog/rename"]["post"]
    assert "application/x-ndjson" in rename["requestBody"]["content"]
    assert "text/event-stream" in rename["responses"]["200"]["content"]
