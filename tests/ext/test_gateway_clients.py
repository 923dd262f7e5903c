"""Clients that are generated from the gateway's OpenAPI document compile and call every shape; its own page works."""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urljoin

import pytest
from _gateway_processes import TOKEN, client_of, needs_program, posix, run, slow, started

from _stepping import PATIENCE

SOURCES, TOOLS = Path(__file__).parent / "generators", Path(sys.prefix, "generators")
PAGE = Path(__file__).parents[2] / "docs" / "gateway.md"
pytestmark = [slow, posix, pytest.mark.untraced]

EXPECTED = {
    "save": ["Ann", 2],
    "password": None,
    "order": 5,
    "error": ["failed_precondition", 3, "small"],
    "wrong": 400,
    "gift": 2,
    "double": [[2, 5]],
    "ping": None,
    "leashes": [0, 1],
    "total": 13,
    "stretch": [2, 3],
    "upload": "a b: 3",
    "download": "xxx",
}


def tool(name: str, folder: str) -> str:
    found = TOOLS / folder / name
    if not found.exists():
        pytest.skip(f"{name} is not installed: run tests/ext/generators/install")
    return str(found)


def output_of(*command: str, cwd: Path) -> str:
    done = run(*command, cwd=cwd)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()
    return done.stdout.decode()


@pytest.fixture(scope="module")
def node() -> Iterator[str]:
    with started("run", "_pets:Pets", "--bind", "127.0.0.1:0", "--json") as (_, line):
        yield json.loads(line)["address"]


@pytest.fixture(scope="module", params=["rpcnet", "fastapi"])
def site(node, request) -> Iterator[tuple[str, str]]:
    options = ("--seed", node, "--bind", "127.0.0.1:0", "--expose", "Pets", "--json-style", request.param)
    with started("gateway", *options) as (_, line):
        yield request.param, line.split()[0]


def save_document(url: str, folder: Path) -> None:
    with client_of(url) as http:
        (folder / "openapi.json").write_bytes(http.get("/openapi.json").content)


TYPESCRIPT_STYLES = {
    "fastapi": """
export const ann: Schemas["Pets.Owner-Input"] = {
  fullName: "Ann", password: "p", since: null, friend: null,
  pets: [{ kind: "cat", lives: 3 }, { kind: "dog", tricks: [] }],
};
export const nameOf = (owner: Schemas["Pets.Owner"]): string => owner.fullName;
export const metresOf = (gift: Result<"/Pets/gift">): number => ("metres" in gift ? gift.metres : gift.price);
export const expensive = (price: Result<"/Pets/order">): number => price;
""",
    "rpcnet": """
export const ann: Schemas["Pets.Owner-Input"] = {
  full_name: "Ann", password: "p", since: null, friend: null,
  pets: [["Cat", { kind: "cat", lives: 3 }], ["Dog", { kind: "dog", tricks: [] }]],
};
export const nameOf = (owner: Pick<Schemas["Pets.Owner"], "full_name">): string => owner.full_name;
export function metresOf(widened: unknown[]): number { // openapi-fetch turns tuples into arrays
  const gift = widened as Result<"/Pets/gift">;
  return gift[0] === "Leash" ? gift[1].metres : gift[1].size.length;
}
export const expensive = (price: Result<"/Pets/order">): number => Number(price);
""",
}
TYPESCRIPT_HEAD = """
import type {{ components, paths }} from "./api.js";
type Schemas = components["schemas"];
type Result<P extends "/Pets/gift" | "/Pets/order"> = paths[P]["post"]["responses"][200]["content"]["application/json"];
export const baseUrl = "{url}", headers = {{ authorization: "Bearer {token}" }};
"""


def output_of_typescript(url: str, folder: Path) -> str:
    """Generate the types of a gateway, and compile and run ``client.ts``."""
    generate, compile_ = (tool(name, "node_modules/.bin") for name in ("openapi-typescript", "tsc"))
    save_document(url, folder)
    shutil.copy(SOURCES / "package.json", folder)
    (folder / "node_modules").symlink_to(TOOLS / "node_modules")
    output_of(generate, "openapi.json", "-o", "api.ts", cwd=folder)
    options = ("--strict", "--target", "es2022", "--module", "nodenext", "--types", "openapi-fetch")
    output_of(compile_, *options, "client.ts", cwd=folder)
    return output_of("node", "client.js", cwd=folder)


@needs_program("node")
@pytest.mark.release
def test_a_client_from_openapi_typescript(site, tmp_path):
    style, url = site
    shutil.copy(SOURCES / "client.ts", tmp_path)
    (tmp_path / "style.ts").write_text(TYPESCRIPT_HEAD.format(url=url, token=TOKEN) + TYPESCRIPT_STYLES[style])
    assert json.loads(output_of_typescript(url, tmp_path)) == EXPECTED


@needs_program("node")
@pytest.mark.release
def test_the_typescript_client_in_the_manual(tmp_path):
    section = PAGE.read_text(encoding="utf-8").partition("\n## JSON and OpenAPI\n")[2].partition("\n## ")[0]
    blocks = dict(re.findall(r"^```(\w+)\n(.*?)^```", section, re.DOTALL | re.MULTILINE))
    (tmp_path / "accounts.py").write_text(blocks["python"])
    bind, prelude = ("--bind", "127.0.0.1:0"), f"import os; os.chdir({str(tmp_path)!r})"
    with started("run", "accounts:Accounts", *bind, "--json", prelude=prelude) as (_, ready):
        options = ("--expose", "Accounts", "--json-style", "fastapi", "--seed", json.loads(ready)["address"])
        with started("gateway", *options, *bind) as (_, line):
            url = line.split()[0]
            with_token = f'"{url}", headers: {{ Authorization: "Bearer {TOKEN}" }}'
            before, after = blocks["typescript"].split('"http://127.0.0.1:8080"')
            (tmp_path / "client.ts").write_text(before + with_token + after)
            assert output_of_typescript(url, tmp_path) == "Ann\n"


PYTHON_STYLES = {
    "fastapi": """
pets: list[CatInput | DogInput] = [CatInput("cat"), DogInput("dog", [])]
ann = OwnerInput(full_name="Ann", password="p", pets=pets)
def metres_of(gift: object) -> object:
    return gift.metres if isinstance(gift, Leash) else None
""",
    "rpcnet": """
pets = [["Cat", {"kind": "cat"}], ["Dog", {"kind": "dog", "tricks": []}]]
ann = OwnerInput.from_dict({"full_name": "Ann", "password": "p", "pets": pets})
def metres_of(gift: object) -> object:
    return gift[1].metres if isinstance(gift, list) and isinstance(gift[1], Leash) else None
""",
}
PYTHON = """
import io, json, sys
from made import AuthenticatedClient
from made.api.pets import pets_double, pets_download, pets_gift, pets_leashes, pets_order, pets_ping, pets_save
from made.api.pets import pets_stretch, pets_total, pets_upload
from made.models import *
from made.types import File
{style}
def metres_in(events: object) -> list[int]:
    assert isinstance(events, str)
    blocks = [block for block in events.split("\\n\\n") if block.startswith("data: ")]
    return [Leash.from_dict(json.loads(block.removeprefix("data: "))).metres for block in blocks]

def two() -> File:
    return File(io.BytesIO("\\n".join(json.dumps(LeashInput(one).to_dict()) for one in (1, 2)).encode()))

client, basket = AuthenticatedClient(sys.argv[1], sys.argv[2]), BasketInput(Size.SMALL, 2.5)
owner = pets_save.sync(client=client, body=PetsSaveBody(ann))
error = pets_order.sync(client=client, body=PetsOrderBody(basket, 4))
file = pets_download.sync(client=client, body=PetsDownloadBody(3))
assert isinstance(owner, Owner) and isinstance(file, File) and isinstance(error, PetsOrderResponseDefault)
assert error.details
print(json.dumps({{
    "save": [owner.full_name, owner.count],
    "password": getattr(owner, "password", owner.additional_properties.get("password")),
    "order": pets_order.sync(client=client, body=PetsOrderBody(basket, 2)),
    "error": [error.code, error.details[0].debug.left, error.details[0].debug.instead.size],
    "wrong": pets_order.sync_detailed(client=client, body=PetsOrderBody(basket, 0)).status_code,
    "gift": metres_of(pets_gift.sync(client=client, body=PetsGiftBody("dog"))),
    "double": pets_double.sync(client=client, body=PetsDoubleBody([[1, 2.5]])),
    "ping": pets_ping.sync(client=client, body=PetsPingBody()),
    "leashes": metres_in(pets_leashes.sync(client=client, body=PetsLeashesBody(2))),
    "total": pets_total.sync(client=client, body=two(), extra=10),
    "stretch": metres_in(pets_stretch.sync(client=client, body=two())),
    "upload": pets_upload.sync(client=client, body=File(io.BytesIO(b"abc")), name="a b"),
    "download": file.payload.read().decode(),
}}))
"""


@pytest.mark.release
def test_a_client_from_openapi_python_client(site, tmp_path):
    generate = tool("openapi-python-client", "bin")
    style, url = site
    save_document(url, tmp_path)
    (tmp_path / "config.json").write_text('{"post_hooks": []}')
    options = ("--path", "openapi.json", "--meta", "none", "--output-path", "made", "--config", "config.json")
    done = run(generate, "generate", *options, cwd=tmp_path)
    warnings = {
        line for line in (done.stdout + done.stderr).decode().splitlines() if "will not be" in line or "omitted" in line
    }
    assert (done.returncode, warnings) == (0, set())
    (tmp_path / "client.py").write_text(PYTHON.format(style=PYTHON_STYLES[style]))
    output_of(sys.executable, "-m", "compileall", "-q", "made", cwd=tmp_path)
    output_of(sys.executable, "-m", "mypy", "--follow-imports", "silent", "client.py", cwd=tmp_path)
    assert json.loads(output_of(sys.executable, "client.py", url, TOKEN, cwd=tmp_path)) == EXPECTED


@pytest.mark.release
@pytest.mark.parametrize(("prefix", "path"), [("", "/docs"), ("/api", "/docs/")])
def test_the_page_asks_for_the_token_and_calls_a_method(site, prefix, path):
    playwright = pytest.importorskip("playwright.sync_api")
    names = ("chromium-headless-shell", "chromium", "google-chrome")
    chromium = os.environ.get("CHROME_PATH") or next(filter(None, map(shutil.which, names)), None)
    if chromium is None:
        pytest.skip("Chromium is not installed: apt-get install chromium-headless-shell, or set CHROME_PATH")
    _, gateway = site
    url = gateway + prefix

    def strip_prefix(route):
        route.fulfill(response=route.fetch(url=route.request.url.replace(url, gateway)))

    with playwright.sync_playwright() as driver:
        browser = driver.chromium.launch(executable_path=chromium, args=["--no-sandbox"])
        page, requested, messages = browser.new_page(), [], []
        page.set_default_timeout(2000 * PATIENCE)
        if prefix:
            page.route(f"{url}/**", strip_prefix)
        page.on("request", lambda request: requested.append(request.url))
        page.on("console", lambda message: messages.append(message.text))
        page.on("pageerror", lambda error: messages.append(str(error)))
        assert page.goto(url + path).status == 401
        for token, text in (("wrong", "the token is missing or wrong"), (TOKEN, "A pet shop.")):
            page.get_by_label("Token").fill(token)
            page.get_by_role("button", name="Open").click()
            page.get_by_text(text).wait_for()
        page.get_by_text("gift(kind: str)").click()
        page.get_by_role("button", name="Try it out").click()
        page.get_by_role("button", name="Execute").click()
        page.locator(".live-responses-table").get_by_text('"metres"').wait_for()
        page.get_by_text("gift(kind: str)").click()
        page.get_by_text("label(pair: ").click()  # The example of a tuple must be a valid request.
        page.get_by_role("button", name="Try it out").click()
        page.get_by_role("button", name="Execute").click()
        page.locator(".live-responses-table").get_by_text("0 of string").wait_for()
        browser.close()
    assert [one for one in requested if not one.removeprefix("blob:").startswith((url, "data:"))] == []
    assert [one for one in messages if "401" not in one] == []


def test_the_server_of_the_document_is_within_the_prefix_of_a_proxy(site):
    _, url = site
    with client_of(url) as http:
        (server,) = http.get("/openapi.json").json()["servers"]
    for prefix in ("/", "/api/", "/api/v1/"):
        assert urljoin(f"{url}{prefix}openapi.json", server["url"]) == url + prefix
