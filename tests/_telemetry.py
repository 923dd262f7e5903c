"""A collector for OTLP over HTTP and for Sentry's envelopes, on loopback."""

import gzip
import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import attrs
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

KINDS = {1: "internal", 2: "server", 3: "client"}


@attrs.frozen
class Span:
    service: str
    kind: str
    name: str
    trace: str
    id: str
    parent: str
    links: list[str]


@attrs.define
class Collected:
    environment: dict[str, str] = attrs.Factory(dict)
    """Makes a process send everything here."""
    spans: list[Span] = attrs.Factory(list)
    events: list[dict] = attrs.Factory(list)
    bodies: list[bytes] = attrs.Factory(list)
    changed: threading.Condition = attrs.Factory(threading.Condition)

    def tree(self, trace, parent="", depth=0):
        """Return the descendants of a span as indented lines, with siblings sorted by name."""
        lines = []
        children = [span for span in self.spans if (span.trace, span.parent) == (trace, parent)]
        for span in sorted(children, key=lambda span: span.name):
            lines += [f"{'  ' * depth}{span.service} {span.kind} {span.name}", *self.tree(trace, span.id, depth + 1)]
        return lines


def _spans(body):
    for group in ExportTraceServiceRequest.FromString(body).resource_spans:
        service = next(each.value.string_value for each in group.resource.attributes if each.key == "service.name")
        for span in (span for scope in group.scope_spans for span in scope.spans):
            ids = span.trace_id.hex(), span.span_id.hex(), span.parent_span_id.hex()
            name = span.name.partition(" /")[0]  # without the file of a database
            yield Span(service, KINDS[span.kind], name, *ids, [link.span_id.hex() for link in span.links])


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        collected, body = self.server.collected, self.rfile.read(int(self.headers["Content-Length"]))
        if self.headers.get("Content-Encoding") == "gzip":
            body = gzip.decompress(body)
        with collected.changed:
            collected.bodies.append(body)
            if self.path == "/v1/traces":
                collected.spans += _spans(body)
            elif json.loads(body.splitlines()[1])["type"] == "event":
                collected.events.append(json.loads(body.splitlines()[2]))
            collected.changed.notify_all()
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *arguments):
        pass


@contextmanager
def collecting():
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        address = f"127.0.0.1:{server.server_port}"
        server.collected = Collected(
            {
                "SENTRY_DSN": f"http://key@{address}/1",
                "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{address}",
                "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf",
                "OTEL_METRICS_EXPORTER": "none",
                "OTEL_LOGS_EXPORTER": "none",
            }
        )
        thread = threading.Thread(target=server.serve_forever, args=[0.05])
        thread.start()
        try:
            yield server.collected
        finally:
            server.shutdown()
            thread.join()
