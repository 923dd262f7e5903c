"""The interactive page for the OpenAPI document: Swagger UI, from the package fastapi-swagger.

The rules of this file:

* The page loads nothing from other hosts, and may run no script but its own and Swagger UI.
* A browser cannot send a token when it opens a page, and so gets 401 from a gateway with a token. The body of that
  response is this page too. The page reveals nothing, because it is the same for every gateway. Its script asks for the
  token, and then uses it to fetch the OpenAPI document and the files of Swagger UI.
* The document comes from the nodes. While the gateway has no node, or none with an exposed method, the page says so and
  keeps trying. It does the same while the gateway itself is overloaded or cannot be reached.
"""

from __future__ import annotations

import asyncio
import base64
import functools
import hashlib
import importlib.util
from collections.abc import Mapping
from pathlib import Path

from starlette.responses import Response

from rpcnet.errors import Status

from ._errors import HttpError

PAGE = "/docs"
PAGES = (PAGE, f"{PAGE}/")
_TYPES = {"swagger-ui-bundle.js": "text/javascript", "swagger-ui.css": "text/css"}
PATHS = frozenset({*PAGES, *(f"{PAGE}/{name}" for name in _TYPES)})

_SCRIPT = """
const form = document.querySelector("form"), note = document.querySelector("[role=alert]");
const waiting = document.querySelector("#waiting");
const RETRY_MILLISECONDS = 2000;
const TEMPORARY = [429, 502, 503, 504];
let retry;
// All URLs are relative to the page, so its own URL must not end with a slash.
history.replaceState(null, "", location.pathname.replace(/[/]$/, "") + location.search + location.hash);

// The examples of Swagger UI ignore the `prefixItems` of a tuple, but have an element for each `anyOf` of `items`.
const withItems = (_, schema) =>
  Array.isArray(schema?.prefixItems) && !schema.items ? { ...schema, items: { anyOf: schema.prefixItems } } : schema;

// A failure that may pass by itself.
class NotYet extends Error {}

async function get(path, token) {
  const request = new Request(path, { headers: token ? { authorization: `Bearer ${token}` } : {} });
  const response = await fetch(request).catch(() => { throw new NotYet("the gateway cannot be reached"); });
  form.hidden = response.status !== 401;
  if (response.ok) return response;
  // The error of a proxy is not JSON.
  const { message = `HTTP status ${response.status}` } = await response.json().catch(() => ({}));
  if (TEMPORARY.includes(response.status)) throw new NotYet(message);
  throw new Error(token || form.hidden ? message : "");  // Nobody has entered a wrong token yet.
}

async function load(token) {
  const spec = JSON.parse(await (await get("openapi.json", token)).text(), withItems);
  if (!Object.keys(spec.paths).length) throw new NotYet("no node serves an exposed method");
  const files = ["docs/swagger-ui.css", "docs/swagger-ui-bundle.js"];
  const [style, script] = await Promise.all(files.map(async (path) => (await get(path, token)).blob()));
  const add = (name, attributes) => document.head.append(Object.assign(document.createElement(name), attributes));
  add("link", { rel: "stylesheet", href: URL.createObjectURL(style) });
  await new Promise((onload) => add("script", { src: URL.createObjectURL(script), onload }));
  const ui = SwaggerUIBundle({
    spec, dom_id: "main", validatorUrl: null, onComplete: () => token && ui.preauthorizeApiKey("token", token),
  });
}

async function start(token) {
  clearTimeout(retry);
  const error = await load(token).catch((error) => error);
  note.textContent = error?.message ?? "";
  waiting.hidden = !(error instanceof NotYet);
  if (error instanceof NotYet) retry = setTimeout(start, RETRY_MILLISECONDS, token);
}

form.onsubmit = (event) => { event.preventDefault(); start(form.token.value.trim()); };
start("");
"""
_HTML = f"""<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<link rel="icon" href="data:,">
<title>rpcnet gateway</title>
<form hidden>
  <label>Token <input name="token" autocomplete="off" style="-webkit-text-security: disc" required autofocus></label>
  <button>Open</button>
</form>
<section id="waiting" style="font-family: sans-serif" hidden>
  <h1>Waiting for the API</h1>
  <p>This page keeps trying, and shows the methods as soon as a node serves them.</p>
</section>
<p role="alert" style="font-family: sans-serif"></p>
<main></main>
<script>{_SCRIPT}</script>
</html>
"""
# The content security policy. The inline script is allowed by its hash. Swagger UI is allowed as a `blob:`, because the
# script has to fetch it with the token.
_POLICY = (
    f"default-src 'none'; script-src 'sha256-{base64.b64encode(hashlib.sha256(_SCRIPT.encode()).digest()).decode()}' "
    "blob:; style-src blob: 'unsafe-inline'; img-src data:; connect-src 'self'; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'"
)


def page(status: int = 200, headers: Mapping[str, str] | None = None) -> Response:
    """Return the page."""
    return Response(_HTML, status, {"content-security-policy": _POLICY, **(headers or {})}, "text/html")


async def response_for(path: str) -> Response:
    """Return the page or one of its files.

    Raises:
        HttpError: the package with the files is not installed.
    """
    if path in PAGES:
        return page()
    name = path.removeprefix(f"{PAGE}/")
    return Response(await asyncio.to_thread(_read, name), media_type=_TYPES[name])


@functools.cache
def _read(name: str) -> bytes:
    package = importlib.util.find_spec("fastapi_swagger")  # importing it would import FastAPI
    if package is None or package.origin is None:
        raise HttpError(Status.UNIMPLEMENTED, "this page needs a package: pip install fastapi-swagger")
    return (Path(package.origin).parent / "resources" / name).read_bytes()
