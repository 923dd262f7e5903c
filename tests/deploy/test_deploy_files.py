"""What lies in deploy/ is valid, agrees with itself, and its commands run."""

from __future__ import annotations

import os
import re
import resource
import secrets
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import typer
import yaml

from rpcnet.cli.app import app

pytestmark = pytest.mark.quick

DEPLOY = Path(__file__).resolve().parent.parent.parent / "deploy"
MANIFESTS = {
    f"{file.stem} {found['kind']}": found
    for file in sorted((DEPLOY / "kubernetes").glob("*.yaml"))
    for found in yaml.safe_load_all(file.read_text(encoding="utf-8"))
}
WORKLOADS = [found for found in MANIFESTS.values() if found["kind"] in ("StatefulSet", "Deployment")]
COMPOSED = yaml.safe_load((DEPLOY / "compose.yml").read_text(encoding="utf-8"))["services"]["node"]


@pytest.mark.parametrize("name", MANIFESTS)
@pytest.mark.parametrize("version", ["1.30", "1.37"])
def test_a_manifest_fits_the_schemas_of_kubernetes(name: str, version: str) -> None:
    kubernetes_validate.validate(MANIFESTS[name], version, strict=True)


def drain_timeout(arguments: list[str]) -> float:
    return float(arguments[arguments.index("--drain-timeout") + 1])


def test_whoever_ends_a_node_waits_longer_than_it_drains() -> None:
    for workload in WORKLOADS:
        pod = workload["spec"]["template"]["spec"]
        assert pod["terminationGracePeriodSeconds"] > drain_timeout(pod["containers"][0]["args"])
    assert float(COMPOSED["stop_grace_period"].removesuffix("s")) > drain_timeout(COMPOSED["command"])
    unit = (DEPLOY / "systemd" / "rpcnet.service").read_text(encoding="utf-8")
    stop, drain = re.search(r"TimeoutStopSec=(\d+)", unit), re.search(r"--drain-timeout (\d+)", unit)
    assert stop is not None
    assert drain is not None
    assert int(stop[1]) > int(drain[1])


def test_all_manifests_mean_the_same_pods_and_port() -> None:
    for workload in WORKLOADS:
        template: dict[str, Any] = workload["spec"]["template"]
        labels, container = template["metadata"]["labels"], template["spec"]["containers"][0]
        selectors = [workload["spec"]["selector"]["matchLabels"], MANIFESTS["network Service"]["spec"]["selector"]]
        selectors.append(MANIFESTS["network NetworkPolicy"]["spec"]["podSelector"]["matchLabels"])
        selectors.append(MANIFESTS["network PodDisruptionBudget"]["spec"]["selector"]["matchLabels"])
        assert selectors == [labels] * 4
        environment = {each["name"]: each.get("value") for each in container["env"]}
        port, metrics = ({"port": each["containerPort"], "protocol": each["protocol"]} for each in container["ports"])
        rules = MANIFESTS["network NetworkPolicy"]["spec"]["ingress"]
        assert [rule["ports"] for rule in rules] == [[port], [metrics]]
        assert environment["RPCNET_METRICS"] == f"0.0.0.0:{metrics['port']}"
        assert environment["RPCNET_SEEDS"] == f"dns://{MANIFESTS['network Service']['metadata']['name']}:{port['port']}"


def test_the_options_of_the_commands_exist() -> None:
    containers = [each["spec"]["template"]["spec"]["containers"][0] for each in WORKLOADS]
    probes = [each[f"{kind}Probe"]["exec"]["command"][1:] for each in containers for kind in ("readiness", "liveness")]
    commands = [COMPOSED["command"], *(each["args"] for each in containers), *probes]
    for name, *arguments in commands:
        command = typer.main.get_command(app).commands[name]  # type: ignore[attr-defined]
        known = {option for parameter in command.params for option in parameter.opts}
        assert {argument for argument in arguments if argument.startswith("--")} <= known


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")
def test_systemd_understands_the_unit(tmp_path: Path) -> None:
    unit = (DEPLOY / "systemd" / "rpcnet.service").read_text(encoding="utf-8")
    (tmp_path / "rpcnet.service").write_text(unit.replace("/opt/rpcnet/bin/rpcnet", sys.executable), encoding="utf-8")
    command = ["systemd-analyze", "verify", "--man=no", str(tmp_path / "rpcnet.service")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert "rpcnet.service" not in done.stderr, done.stderr


def test_the_image_and_the_systemd_instructions_require_the_native_engine() -> None:
    build_stage = (DEPLOY / "Dockerfile").read_text(encoding="utf-8").partition(" AS build\n")[2]
    assert "ARG RPCNET_BUILD_ENGINE=required" in build_stage.partition("pip install")[0]
    context = (DEPLOY / "Dockerfile.dockerignore").read_text(encoding="utf-8").split()
    assert {"!engine", "!hatch_build.py", "engine/target"} <= set(context)
    page = (DEPLOY.parent / "docs" / "production.md").read_text(encoding="utf-8")
    assert "RPCNET_BUILD_ENGINE=required /opt/rpcnet/bin/pip install" in page


def cpus(quantity: str) -> float:
    return float(quantity.removesuffix("m")) / (1000 if quantity.endswith("m") else 1)


@pytest.mark.slow
@pytest.mark.untraced
def test_the_probes_tell_a_node_that_is_ready_from_one_that_is_not_there() -> None:
    probe = WORKLOADS[0]["spec"]["template"]["spec"]["containers"][0]["readinessProbe"]["exec"]["command"]
    path = f"{Path(sys.executable).parent}:/usr/bin:/bin"
    environment = {**os.environ, "PATH": path, "RPCNET_SECRET": secrets.token_urlsafe(32), "RPCNET_BIND": "127.0.0.1:0"}
    with subprocess.Popen(["rpcnet", "agent"], env=environment, stdout=subprocess.PIPE, text=True) as node:
        assert node.stdout is not None
        try:
            address = node.stdout.readline().split()[-1]
            here = [{"127.0.0.1:7946": address, "8": "60"}.get(part, part) for part in probe]
            before = resource.getrusage(resource.RUSAGE_CHILDREN)
            assert subprocess.run(here, env=environment, check=False).returncode == 0
            after = resource.getrusage(resource.RUSAGE_CHILDREN)
        finally:
            node.terminate()
            node.stdout.read()
    cpu_time = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    for workload in WORKLOADS:  # a node that is busy leaves its probes only what the container has requested
        container = workload["spec"]["template"]["spec"]["containers"][0]
        available = cpus(container["resources"]["requests"]["cpu"])
        for kind in ("readiness", "liveness"):
            assert cpu_time / available < container[f"{kind}Probe"]["timeoutSeconds"]
    nobody = [{"127.0.0.1:7946": address, "8": "1"}.get(part, part) for part in probe]
    assert subprocess.run(nobody, env=environment, check=False, capture_output=True).returncode != 0
