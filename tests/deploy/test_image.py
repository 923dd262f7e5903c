"""The Dockerfile builds as it is, on stand-ins for its base images."""

from __future__ import annotations

import json
import secrets

import pytest
from _sandbox import sandbox

pytestmark = pytest.mark.release


@pytest.fixture(scope="module")
def in_image(images, tmp_path_factory):
    with sandbox(tmp_path_factory.mktemp("image"), images) as box:
        container = box.run("buildah from --pull-never rpcnet")
        command = ["buildah", "run", "--hostname=localhost", container]  # without a network, a node needs this name
        yield lambda script: box.run([*command, "sh", "-ec", script])


def test_the_image_has_the_native_engine_but_no_compiler(in_image):
    assert "QUIC engine: native" in in_image("rpcnet --version")
    assert in_image("command -v cargo cc || true") == ""


def test_the_image_can_load_the_driver_for_postgresql(in_image):
    assert in_image("python -c 'import psycopg; print(psycopg.pq.__impl__)'") == "binary"


def test_its_user_is_not_root_and_owns_its_home_and_cache(in_image):
    assert in_image("id -u; stat -c %u ~ ~/.cache").split() == ["10001"] * 3


def test_the_health_check_fails_until_the_default_command_runs(in_image, images, tmp_path):
    with sandbox(tmp_path, images) as box:
        settings = json.loads(box.run("buildah inspect --type image rpcnet"))["Docker"]["config"]
    check, node = " ".join(settings["Healthcheck"]["Test"][1:]), " ".join(settings["Entrypoint"] + settings["Cmd"])
    script = f"""
        export RPCNET_SECRET={secrets.token_hex(32)}
        if {check}; then exit 1; fi
        {node} & node=$!
        for _ in $(seq 60); do {check} 2>/dev/null && break; sleep 1; done
        {check}; kill $node; wait $node
    """
    assert in_image(script).endswith("stopped")
