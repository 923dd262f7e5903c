"""Builds the gateway's OpenAPI 3.1 document, which has one ``POST /Service/method`` for each exposed method.

The gateway has no classes of the services. So the nodes supply the JSON schemas of all values, in ``method.json``, and
this file arranges them. An :class:`_Operation` describes one method, and copies the schemas that this method refers to
into the document's ``components``.

A class is called ``Service.Class`` in results and ``Service.Class-Input`` in arguments. During an upgrade it may have
several versions, which get numbers.

Excluded fields only appear in ``Service.Class-Input``, without their defaults. A protobuf message has one schema for
both directions. The schema of a stream describes one item, and ``x-itemSchema`` repeats it; for events, it also allows
a whole event, because tools that validate responses see those. An array without a declared shape has up to four levels.

The server URL is ``.``, so that the document works behind a proxy that strips a prefix. A mounted gateway uses its ASGI
``root_path`` instead.
"""

from __future__ import annotations

import hashlib
import re
from collections import Counter
from collections.abc import Sequence

from rpcnet._core.schemas.schema import FieldSchema
from rpcnet._json.requests import is_json_in_query
from rpcnet._json.schemas import Schema, adopt, choice_schema, key_of, object_schema, reference
from rpcnet._json.styles import Style

from ._errors import HTTP_STATUS, code_of, to_json_bytes
from ._methods import Method
from ._requests import BYTES, JSON, JSON_LINES, request_type
from ._responses import EVENTS, response_type

_BINARY: Schema = {BYTES: {"schema": {"type": "string", "format": "binary"}}}
_TEXT: Schema = {"text/*": {"schema": {"type": "string"}}}
_EVENT: Schema = {
    "type": "object",
    "description": "A whole event, for tools that do not parse its data.",
    "properties": {"event": {"type": "string"}, "data": {"type": "string"}},
    "required": ["data"],
}
_TIMEOUT: Schema = {
    "name": "Connect-Timeout-Ms",
    "in": "header",
    "description": "The deadline of the call, in milliseconds from now.",
    "schema": {"type": "integer", "minimum": 1, "maximum": 9_999_999_999},
}


def openapi_document(
    methods: Sequence[Method], root_path: str, headers: Sequence[str], *, has_token: bool, token_header: str | None
) -> Schema:
    """Return the OpenAPI document. Its version is a hash, which changes when the methods do.

    Args:
        methods: the exposed methods.
        root_path: where the gateway is mounted.
        headers: the request headers that become metadata.
        has_token: whether requests need a token.
        token_header: the header for the token, if that is not ``Authorization``.
    """
    schemas = {"Error": _error({"type": "object"}), "ErrorCode": choice_schema(map(code_of, HTTP_STATUS))}
    # The header parameters that every method takes.
    shared = [_TIMEOUT, *({"name": name, "in": "header", "schema": {"type": "string"}} for name in headers)]
    # The methods of one version of a service share their `JsonService`, whose schemas need only be copied once.
    copied: dict[int, dict[str, str]] = {id(method.service): {} for method in methods}
    paths = {
        f"/{method.description.service}/{method.description.name}": {
            "post": _Operation(method, schemas, copied[id(method.service)]).describe(shared)
        }
        for method in methods
    }
    schemas = _with_titles(schemas)
    docs = {method.description.service: method.service.doc for method in methods}
    tags = [{"name": name, **({"description": doc} if doc else {})} for name, doc in docs.items()]
    document: Schema = {
        "openapi": "3.1.0",
        "info": {
            "title": "rpcnet gateway",
            "version": hashlib.sha256(to_json_bytes([paths, schemas])).hexdigest()[:12],
        },
        # A proxy may have stripped a prefix, so the server is relative to the document's own address.
        "servers": [{"url": root_path or "."}],
        "tags": tags,
        "paths": paths,
        "components": {"schemas": schemas},
    }

    # There are up to two credentials. The gateway's own token is required. The user's `Authorization`, which is passed
    # on to handlers, is optional. OpenAPI expresses that as `choices`: alternative sets, of which a request needs one.
    bearer = {"type": "http", "scheme": "bearer"}
    token_scheme = bearer if token_header is None else {"type": "apiKey", "in": "header", "name": token_header}
    required_schemes = {"token": token_scheme} if has_token else {}
    all_schemes = required_schemes
    choices = [required_schemes]
    if "authorization" in headers:  # OpenAPI ignores a parameter with this name, so it becomes a security scheme.
        all_schemes = {**required_schemes, "user": bearer}
        choices = [all_schemes, required_schemes]
    if all_schemes:
        document["components"]["securitySchemes"] = all_schemes
        document["security"] = [{name: [] for name in choice} for choice in choices]
    return document


def _error(detail: Schema) -> Schema:
    """Return the schema of an error response whose ``details`` have the given schema."""
    details = {"type": "array", "items": detail}
    properties = {"code": reference("ErrorCode"), "message": {"type": "string"}, "details": details}
    return object_schema(properties, ["code", "message"], is_input=False)


def _with_titles(schemas: dict[str, Schema]) -> dict[str, Schema]:
    """Give each schema a unique title, because client generators name their types after the titles.

    The title of ``Shop.Order`` is ``Order``. If another service has such a class too, it is ``ShopOrder``. If that is
    taken as well, it is ``ShopOrder2``.
    """

    def word(name: str) -> str:
        """Return a name in the form in which titles are compared: without case and punctuation."""
        return re.sub(r"[^a-z0-9]", "", name.lower())

    class_names = {key: key.partition(".")[2] or key for key in schemas}
    counts = Counter(map(word, class_names.values()))
    taken = set[str]()
    titled = {}
    for key in sorted(schemas):
        is_class_name_unique = counts[word(class_names[key])] == 1
        title = wanted = re.sub(r"[.-]", "", class_names[key] if is_class_name_unique else key)
        number = 1
        while word(title) in taken:
            number += 1
            title = f"{wanted}{number}"
        taken.add(word(title))
        titled[key] = {**schemas[key], "title": title}
    return titled


class _Operation:
    """Describes one method, and adds the classes and enums that it uses to ``schemas``."""

    def __init__(self, method: Method, schemas: dict[str, Schema], copied: dict[str, str]) -> None:
        self._method = method
        self._description = method.description
        self._json = method.json
        self._schemas = schemas
        self._copied = copied
        """The key in the document of each schema of the service that has been copied there; see ``adopt``."""
        # `json.aliases` maps each alias to the name of its parameter, and one parameter may have several aliases. In
        # the dict comprehension below, the last entry for a name wins. So the order is reversed, for the first to win.
        aliases = reversed(method.json.aliases.items()) if method.style is Style.FASTAPI else ()
        self._keys = {parameter.name: parameter.name for parameter in method.description.parameters}
        """The key of each parameter in a request: its first alias in FastAPI's style, and otherwise its name."""
        self._keys |= {name: alias for alias, name in aliases}

    def describe(self, shared: list[Schema]) -> Schema:
        """Return the method's OpenAPI operation. ``shared`` has the header parameters that all methods take."""
        method = self._description
        # If the method takes a stream, that stream is the body, and the other arguments are in the query.
        query = [] if method.requests is None else list(map(self._query_parameter, method.parameters))
        return {
            "operationId": f"{method.service}_{method.name}",
            "tags": [method.service],
            "summary": self._method.signature,
            **({"description": self._json.doc} if self._json.doc else {}),
            "parameters": [*query, *shared],
            "requestBody": self._request(),
            "responses": {
                "200": self._response(),
                "default": {"description": "An error.", "content": {JSON: {"schema": self._error()}}},
            },
        }

    def _adopted(self, schema: Schema) -> Schema:
        """Copy the named schemas that a schema refers to into the document, and return it with updated references."""
        service = self._description.service
        return adopt(
            target=self._schemas,
            source=self._method.service.schemas,
            root=schema,
            name_of=lambda name: key_of(f"{service}.{name}"),
            copied=self._copied,
        )

    def _request(self) -> Schema:
        """Describe the body of a request: the arguments, a stream of bytes, or a stream of JSON lines.

        JSON lines are also listed as bytes, because a generator that knows no streams would send just one item.
        """
        if self._description.requests is None:
            return {"required": True, "content": {JSON: {"schema": self._arguments()}}}
        if request_type(self._description) == BYTES:
            return {"content": _BINARY}
        content = {JSON_LINES: self._items(self._json.requests), **_BINARY}
        return {"description": "One JSON value per line, with either content type.", "content": content}

    def _response(self) -> Schema:
        """Describe a successful response: a stream of bytes, one result, or a stream of server-sent events.

        OpenAPI 3.1 cannot describe the items of a stream. So events are described in three ways, for different tools:

        1. The schema of the stream's content type is the schema of one item.
        2. That schema also allows a whole event, such as the final ``end``, because some tools check whole events.
        3. The body is also listed as plain text, because a generator that knows no streams would parse the whole body
           as one item.
        """
        content_type = response_type(self._description)
        if content_type == BYTES:
            return {"description": "The bytes.", "content": _BINARY}
        if content_type == JSON:
            return {"description": "The result.", "content": {JSON: {"schema": self._adopted(self._json.result)}}}
        text = "One server-sent event per result, with JSON as its data. The last event is called end or error."
        item = self._adopted(self._json.result)
        events = {"schema": {"anyOf": [item, _EVENT]}, "x-itemSchema": item}
        return {"description": text, "content": {**_TEXT, EVENTS: events}}

    def _items(self, item: Schema) -> Schema:
        """Describe a stream, given the schema of one item."""
        schema = self._adopted(item)
        return {"schema": schema, "x-itemSchema": schema}

    def _error(self) -> Schema:
        """Describe the error responses of the method, including the errors that it declares."""
        details = [self._detail(name, fields) for name, fields in self._json.errors.items()]
        if not details:
            return reference("Error")
        return _error(details[0] if len(details) == 1 else {"anyOf": details})

    def _detail(self, name: str, fields: Schema) -> Schema:
        """Describe one declared error, as it appears in the ``details`` of an error response."""
        # The Connect protocol requires the fields in base64 as `value`, and allows a readable copy as `debug`.
        full_name = f"{self._description.service}.{name}"
        properties = {"type": choice_schema([full_name]), "value": {"type": "string"}, "debug": self._adopted(fields)}
        detail = object_schema(properties, list(properties), is_input=False)
        # Add `detail` to the document as `Service.Error-Detail`, and return a reference to it. `adopt` copies the
        # schemas of `source` that `root` refers to. So `detail` gets a temporary name, and `root` refers to that name.
        return adopt(
            target=self._schemas,
            source={"detail": detail},
            root=reference("detail"),
            name_of=lambda _: key_of(f"{full_name}-Detail"),
        )

    def _query_parameter(self, field: FieldSchema) -> Schema:
        """Describe an argument in the query. A complex value is written there as JSON."""
        schema = self._adopted(self._json.parameters[field.name])
        form = {"content": {JSON: {"schema": schema}}} if is_json_in_query(field.type) else {"schema": schema}
        notes = {"description": schema["description"]} if "description" in schema else {}
        return {"name": self._keys[field.name], "in": "query", "required": field.required, **notes, **form}

    def _arguments(self) -> Schema:
        """Return the schema of the body."""
        parameters = self._description.parameters
        keys = self._keys
        properties = {keys[field.name]: self._adopted(self._json.parameters[field.name]) for field in parameters}
        return object_schema(properties, [keys[field.name] for field in parameters if field.required], is_input=True)
