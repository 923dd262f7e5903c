"""One version of a method that the gateway exposes: how it is called, and how its values become JSON.

The gateway has no code of the services. It builds a :class:`Method` from the description that a node gives of the
method. During an upgrade, nodes may give different descriptions, and each of these is one *version*.

There are two ways in which a result becomes JSON:

* Usually, the node serializes results and errors as JSON, and the gateway passes that text on as a ``JsonText``. Models
  such as pydantic's can hide fields and secrets, and only a process that has their classes knows what to hide.
* If the client has middleware that sees results, the node's JSON is parsed into plain data for that middleware. The
  gateway then serializes this data again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

import rpcnet
from rpcnet._asyncio.views import passed
from rpcnet._clients.stubs import RemoteMethod
from rpcnet._clients.targets import Target
from rpcnet._core.balancing.versions import Limit
from rpcnet._core.calls.bodies import encode_metadata
from rpcnet._core.schemas.schema import MethodSchema
from rpcnet._json.gateway_codec import JSON_FIELDS, JsonText, json_contract
from rpcnet._json.requests import RequestReader
from rpcnet._json.services import JsonService
from rpcnet._json.styles import Style
from rpcnet._json.text import json_text
from rpcnet._json.values import Values, is_large
from rpcnet._util.json_budget import JsonBudget
from rpcnet.services import Shape

from ._errors import declared_error


class Method:
    """One version of an exposed method.

    Args:
        cluster: the client that makes the calls.
        description: the method's schema, from reflection.
        data: the same schema as plain data.
        service: the node's description of how the service's values look as JSON.
        style: which conventions the JSON follows, rpcnet's or FastAPI's.
    """

    def __init__(
        self,
        cluster: rpcnet.ClusterClient,
        description: MethodSchema,
        data: Mapping[str, Any],
        service: JsonService,
        style: Style,
    ) -> None:
        self.description = description
        self.shape = Shape(description.shape)
        self.style = style
        self.service = service
        self.json = self.service.methods[description.name]
        """The JSON schemas of the method's parameters, result and errors."""
        self.values = Values(description, for_programs=True, classes=service.classes)

        # The functions that turn the parts of a request into arguments.
        shows_arguments = bool(cluster._caller.middleware)  # noqa: SLF001 - a part of the same package
        reader = RequestReader(description, self.values, self.json, parses=shows_arguments)
        self.signature = reader.signature
        self.arguments_from_body = reader.from_body
        self.arguments_from_query = reader.from_query
        self.item_from_line = reader.from_line

        # Create the stub, whose calls ask for the results as JSON text.
        # With `parses`, a result is plain data for the client's middleware, instead of a `JsonText`.
        # `as_json` names the parameters whose JSON the node reads itself.
        parses = cluster._caller.shows_results  # noqa: SLF001 - a part of the same package
        self._contract = json_contract(
            data, description, style, self.json.as_json, values=self.values, parses=parses, key=self.json.key
        )
        self._without_metadata: Any = getattr(cluster.stub(self._contract), description.name)
        """The method of the stub, which sends no metadata."""
        client: rpcnet.ClusterClient = passed(cluster)
        self._compatibility = client._caller._compatibility  # noqa: SLF001 - a part of the same package

    def function(self, metadata: Mapping[str, str], excluded: Sequence[rpcnet.NodeInfo] = ()) -> Callable[..., Any]:
        """Return a function that calls the method with this metadata, on any compatible worker but the excluded ones.

        It is derived from the one stub, because creating a stub would slow down every request with a trace context.
        """
        if not metadata and not excluded:
            return cast("Callable[..., Any]", self._without_metadata)
        # The gateway runs in asyncio, but stubs belong to Trio. So the gateway usually gets their methods in a wrapper,
        # which `passed` removes.
        method: RemoteMethod = passed(self._without_metadata)
        target = method.target
        if metadata:
            target = target.changed(metadata=encode_metadata(metadata, method.config.max_metadata_bytes))
        if excluded:
            target = self._without_workers(target, excluded)
        if method is self._without_metadata:  # There was no wrapper, as in an asyncio service.
            return RemoteMethod.of(method.caller, target, method.config)
        # The new method needs a wrapper too. The old wrapper is a partial, which has the bridge from asyncio to Trio.
        bridge = self._without_metadata.args[0]
        return method.for_asyncio(bridge, target)

    def _without_workers(self, target: Target, excluded: Sequence[rpcnet.NodeInfo]) -> Target:
        """Return a target whose calls avoid some workers, and are balanced and retried among the rest as usual.

        The client already keeps calls away from the workers that are incompatible with their contract. So the target
        gets a contract identifier of its own, and the client is told that these workers are incompatible with it.
        """
        processes = [(node.id, node.boot_id) for node in excluded]
        contracted = (target.name, f"{target.schema} without {processes}")
        if contracted not in self._compatibility.known:
            limit = Limit(-1, None, "it has described another version of the method")  # -1 means no call at all.
            node_ids = frozenset(node.id for node in excluded)
            for node in excluded:
                self._compatibility.learn(contracted, node, node.boot_id, limit, here=node_ids)
        return target.changed(contracted=contracted)

    def is_large(self, result: object) -> bool:
        """Return whether :meth:`result_json` should run in a thread, so that other requests go on."""
        return type(result) is not JsonText and is_large(result)

    def result_json(self, result: object) -> bytes:
        """Return a result, or an item of a stream, as JSON on one line."""
        if type(result) is JsonText:
            return result.text
        with JsonBudget(self.description.full_name):
            return json_text(result, self.style)  # The result was parsed from JSON, and is plain data.

    def explained(self, error: rpcnet.ApplicationError) -> Exception:
        """Convert an error that the method declares into the error for the HTTP client, with its fields as JSON."""
        fields = vars(error).get(JSON_FIELDS)
        if fields is None:  # The error comes from middleware of the client, and not from the node.
            declared = self.description.errors[type(error).__name__].fields
            with JsonBudget(self.description.full_name):
                fields = {field.name: self.values.to_json(getattr(error, field.name), field.type) for field in declared}
        return declared_error(error, self.description.service, fields)
