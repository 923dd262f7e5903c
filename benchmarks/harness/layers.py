"""The layers of a deployed call, which rpcnet and gRPC get alike: a timeout, a token and traces."""

from __future__ import annotations

import asyncio
import secrets
from pathlib import Path
from typing import Any

import attrs
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.trace.sampling import ParentBasedTraceIdRatio

from harness.ordinary_calls import Arguments

TIMEOUT = 10.0
SAMPLED = 0.01
HEADER = "authorization"


def make_token(directory: Path) -> None:
    """Write a new token for the programs that start from now on."""
    (directory / "token").write_text(f"Bearer {secrets.token_urlsafe()}", encoding="ascii")


@attrs.frozen(kw_only=True)
class Layers:
    """What a variant such as ``asyncio,timeout,token,traces`` asks for."""

    style: str
    """``asyncio``, ``trio`` or ``blocking``, on both sides."""
    timeout: float | None
    token: str | None
    """The client adds it to each call, and the server checks it."""
    looks_up: bool
    """Whether that check awaits asyncio."""
    has_traces: bool
    has_hooks: bool
    """Whether rpcnet handles the token in hooks instead of middleware."""

    @classmethod
    def of(cls, arguments: Arguments) -> Layers:
        """Return the layers of a program."""
        style, *names = arguments.variant.split(",")
        return cls(
            style=style,
            timeout=TIMEOUT if "timeout" in names else None,
            token=(arguments.directory / "token").read_text(encoding="ascii") if "token" in names else None,
            looks_up="lookup" in names,
            has_traces="traces" in names,
            has_hooks="hooks" in names,
        )

    async def look_up(self) -> str | None:
        """Return the token after one iteration of the event loop, the least that a query to a database takes."""
        return await asyncio.sleep(0, self.token)


class _Discard(SpanExporter):
    def export(self, _spans: Any) -> SpanExportResult:
        return SpanExportResult.SUCCESS


def tracer_provider() -> TracerProvider:
    """Return a provider that samples and batches spans as in production, and then discards them."""
    provider = TracerProvider(ParentBasedTraceIdRatio(SAMPLED))
    provider.add_span_processor(BatchSpanProcessor(_Discard()))
    return provider
