"""Start the shop with two worker processes and a gateway on this machine, until Ctrl-C."""

from __future__ import annotations

import argparse
import functools
import os
import secrets
import sysconfig
import tempfile
import time
from pathlib import Path

import jwt

from examples.launcher import Launcher, launch

INSTRUMENT = str(Path(sysconfig.get_path("scripts"), "opentelemetry-instrument"))
NODE = ("run", "examples.shop.app:services", "--workers", "2", "--config", str(Path(__file__).with_name("rpcnet.toml")))
GATEWAY = (
    *("gateway", "--expose", "Billing", "--access-log", "--log-metadata", "x-request-id"),
    *("--forward-header", "authorization", "--forward-header", "x-request-id"),
    *("--client-middleware", "examples.shop.glue:gateway_middleware"),
)


def traced(service: str) -> tuple[str, ...]:
    """Return OpenTelemetry's command. Without "--", it would take --config for one of its own options."""
    return INSTRUMENT, "--service_name", service, "--"


def set_defaults(directory: str) -> None:
    """Set the environment variables that a deployment would set."""
    defaults = {
        "SHOP_JWT_KEY": secrets.token_urlsafe(32),
        "SHOP_DATABASE_URL": f"sqlite+aiosqlite:///{directory}/shop.db?timeout=60",
        "OTEL_TRACES_EXPORTER": "otlp" if "OTEL_EXPORTER_OTLP_ENDPOINT" in os.environ else "none",
        "OTEL_METRICS_EXPORTER": "none",
        "OTEL_LOGS_EXPORTER": "none",
        "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf",
    }
    for name, value in defaults.items():
        os.environ.setdefault(name, value)


async def example(launcher: Launcher, port: int) -> None:
    """Start everything; return when the gateway has ended."""
    node = await launcher.serve("rpcnet", *NODE, "--bind", "127.0.0.1:0", under=traced("shop"))
    addresses = ("--seed", node.address, "--bind", f"127.0.0.1:{port}")
    gateway = await launcher.serve("rpcnet", *GATEWAY, *addresses, under=traced("gateway"))
    key = jwt.Key.load(os.environ["SHOP_JWT_KEY"], "HS256")
    token = jwt.encode({"sub": "demo", "exp": int(time.time()) + 3600}, key)
    print(f"TOKEN={token}", flush=True)
    await gateway.ended.wait()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=8000, help="port for HTTP (%(default)s)")
    with tempfile.TemporaryDirectory() as temporary:
        set_defaults(temporary)
        launch(functools.partial(example, port=parser.parse_args().port))
