"""The pydantic models and typed dicts of published packages, with generated and realistic objects."""

from __future__ import annotations

import contextlib
import importlib
import json
import pkgutil
import random
import typing
from typing import Any

import pydantic
from typing_extensions import is_typeddict

from rpcnet._types.iterables import with_lists

MODULES = {
    "openai": ["openai.types", "openai.types.chat", "openai.types.responses"],
    "anthropic": ["anthropic.types"],
    "google-genai": ["google.genai.types"],
    "mcp": ["mcp.types"],
    "langchain-core": [
        f"langchain_core.{name}" for name in ("agents", "documents", "messages", "outputs", "prompt_values", "prompts")
    ],
    "geojson-pydantic": ["geojson_pydantic"],
    "fhir.resources": ["fhir.resources"],
    "sqlmodel": ["harness.sql_models"],
}
_TEXTS = {
    "date-time": "2030-01-02T03:04:05Z",
    "date": "2030-01-02",
    "time": "03:04:05",
    "duration": "PT1H",
    "uri": "https://example.com/a",
    **dict.fromkeys(("base64", "base64url"), "AAEC"),
}


def classes_of(package: str, rng: random.Random, most_modules: int | None = None) -> list[Any]:
    """Return the public models and typed dicts of a package, in random order."""
    names = MODULES[package]
    if package == "fhir.resources":  # it has a module for each resource
        inside = pkgutil.iter_modules(importlib.import_module(package).__path__, f"{package}.")
        names = sorted(one.name for one in inside if not one.ispkg)
        names = rng.sample(names, len(names))[:most_modules]
    modules = map(importlib.import_module, names)
    values = [getattr(module, name, None) for module in modules for name in dir(module) if not name.startswith("_")]
    classes = dict.fromkeys(one for one in values if isinstance(one, type) and typing.get_origin(one) is None)
    own = [one for one in classes if not one.__module__.startswith("pydantic.")]
    found = [one for one in own if is_typeddict(one) or issubclass(one, pydantic.BaseModel)]
    return rng.sample(found, len(found))


def examples_of(cls: Any, rng: random.Random, count: int) -> list[tuple[Any, Any]] | None:
    """Return JSON data with the objects that pydantic reads back equal; None if it has no JSON schema for the class."""
    try:
        adapter = pydantic.TypeAdapter(cls)
        schema = adapter.json_schema()
    except Exception:  # noqa: BLE001 - the classes have their own code
        return None
    found = []
    for attempt in range(4 * count):
        with contextlib.suppress(Exception):  # validators demand more than the schema says
            data = _generated(schema, schema.get("$defs", {}), rng, 0.8**attempt * 0.7)
            value = with_lists(adapter.validate_json(json.dumps(data)))
            text = adapter.dump_json(value, by_alias=True, exclude_unset=True, warnings=False)
            if with_lists(adapter.validate_json(text)) == value:
                found.append((data, value))
        if len(found) == count:
            break
    return found


def _generated(schema: Any, named: dict[str, Any], rng: random.Random, share: float) -> Any:
    """Return data for a JSON schema, with a share of the optional properties that falls with the depth."""
    schema = schema if isinstance(schema, dict) else {}
    if "$ref" in schema:
        return _generated(named[schema["$ref"].rpartition("/")[2]], named, rng, share)
    if "const" in schema or "enum" in schema:
        return rng.choice(schema.get("enum") or [schema["const"]])
    if members := schema.get("anyOf") or schema.get("oneOf"):
        return _generated(rng.choice(members), named, rng, share)
    if schema.get("type") == "object":
        properties = dict(schema.get("properties", {}))
        if others := schema.get("additionalProperties"):
            properties["added_later"] = others
        chosen = [name for name in properties if name in schema.get("required", ()) or rng.random() < share]
        return {name: _generated(properties[name], named, rng, share * 0.7) for name in chosen}
    if schema.get("type") == "array":
        items = schema.get("prefixItems") or [schema.get("items")] * max(schema.get("minItems", 0), rng.randrange(3))
        return [_generated(item, named, rng, share) for item in items]
    text = _TEXTS.get(schema.get("format"), "text")
    values = {
        "null": None,
        "boolean": rng.random() < share,
        "integer": rng.randint(1, 9),
        "number": 0.5,
        "string": text,
    }
    return values.get(schema.get("type"), {"id": "a"})


_PATIENT = {
    "resourceType": "Patient",
    "id": "example",
    "active": True,
    "name": [{"use": "official", "family": "Example", "given": ["A", "B"]}],
    "birthDate": "1974-12-25",
    "_birthDate": {"extension": [{"url": "https://example.com/time", "valueDateTime": "1974-12-25T14:35:45-05:00"}]},
    "photo": [{"contentType": "image/gif", "data": "R0lGODlh"}],
}
_OBSERVATION = {
    "resourceType": "Observation",
    "status": "final",
    "code": {"coding": [{"system": "http://loinc.org", "code": "29463-7"}]},
    "effectiveDateTime": "2030-01",
    "valueQuantity": {"value": 72.4, "unit": "kg"},
}
_TEXT = {"type": "text", "text": "Hello"}
_CALL = {"name": "weather", "arguments": "{}"}
DOCUMENTS: dict[str, dict[str, Any]] = {
    "openai": {
        "openai.types.responses:Response": {
            "id": "resp_1",
            "object": "response",
            "created_at": 1900000000,
            "model": "model",
            "billing": {"payer": "developer"},
            "parallel_tool_calls": True,
            "tool_choice": "auto",
            "tools": [],
            "text": {"format": {"type": "json_schema", "name": "answer", "schema": {"type": "object"}}},
            "output": [
                {
                    "type": "message",
                    "id": "msg_1",
                    "role": "assistant",
                    "status": "completed",
                    "content": [{"type": "output_text", "text": "Hello", "annotations": [], "added_later": [1]}],
                },
                {"type": "function_call", "call_id": "call_1", **_CALL},
            ],
        },
        "openai.types.chat:ChatCompletionMessageParam": {
            "role": "assistant",
            "content": [_TEXT],
            "tool_calls": [{"id": "call_1", "type": "function", "function": _CALL}],
        },
    },
    "anthropic": {
        "anthropic.types:Message": {
            "id": "msg_1",
            "type": "message",
            "role": "assistant",
            "model": "model",
            "content": [_TEXT, {"type": "tool_use", "id": "use_1", "name": "weather", "input": {"days": 2}}],
            "usage": {"input_tokens": 3, "output_tokens": 5, "added_later": 1},
        },
        "anthropic.types:MessageParam": {
            "role": "user",
            "content": [
                _TEXT,
                {"type": "image", "source": {"type": "base64", "media_type": "image/gif", "data": "R0lG"}},
            ],
        },
    },
    "google-genai": {
        "google.genai.types:GenerateContentResponse": {
            "candidates": [
                {
                    "content": {"role": "model", "parts": [{"text": "Hello", "thoughtSignature": "_-8A"}]},
                    "finishReason": "STOP",
                }
            ],
            "usageMetadata": {"totalTokenCount": 8},
        },
    },
    "mcp": {
        "mcp.types:CallToolRequest": {
            "method": "tools/call",
            "params": {"name": "weather", "_meta": {"progressToken": 1, "trace": "a"}},
        }
    },
    "langchain-core": {
        "langchain_core.messages:AIMessage": {
            "id": "run_1",
            "content": [_TEXT],
            "tool_calls": [{"name": "weather", "args": {"days": 2}, "id": "call_1"}],
        }
    },
    "geojson-pydantic": {
        "geojson_pydantic:FeatureCollection": {
            "type": "FeatureCollection",
            "bbox": [0, 0, 2, 2],
            "features": [
                {
                    "type": "Feature",
                    "properties": {"name": "Road"},
                    "geometry": {"type": "LineString", "coordinates": [[0.5, 1], [2, 2, 30]]},
                }
            ],
        },
    },
    "fhir.resources": {
        "fhir.resources.patient:Patient": _PATIENT,
        "fhir.resources.observation:Observation": _OBSERVATION,
        "fhir.resources.bundle:Bundle": {
            "resourceType": "Bundle",
            "type": "collection",
            "entry": [{"resource": _PATIENT}, {"resource": _OBSERVATION}] * 5,
        },
    },
}
"""Made-up documents in the formats of the packages, by the names of their classes."""


def documents_of(package: str) -> list[tuple[Any, Any, Any]]:
    """Return the annotation, the JSON data and the object of each realistic document."""
    found = []
    for name, data in DOCUMENTS.get(package, {}).items():
        adapter = pydantic.TypeAdapter(annotation := pkgutil.resolve_name(name))
        found.append((annotation, data, with_lists(adapter.validate_json(json.dumps(data)))))
    return found
