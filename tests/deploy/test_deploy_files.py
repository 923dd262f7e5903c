"""The files in deploy/ are valid and consistent, and their commands run."""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import httpx
import kubernetes_validate
import pytest
import typer
import yaml

from rpcnet.cli.app import app
from rpcnet.ext.prometheus._metrics import COMMON, NODE

pytestmark = pytest.mark.quick

DEPLOY = Path(__file__).resolve().parent.parent.parent / "deploy"
MANIFESTS = {
    f"{file.stem} {found['kind']}": found
    for file in sorted((DEPLOY / "kubernetes").glob("*.yaml"))
    for found in yaml.safe_load_all(file.read_text(encoding="utf-8"))
}
WORKLOADS = [found for found in MANIFESTS.values() if found["kind"] in ("StatefulSet", "Deployment")]
COMPOSED = yaml.safe_load((DEPLOY / "compose.yml").read_text(encoding="utf-8"))["services"]["node"]


@pytest.mark.parametrize("name", [name for name in MANIFESTS if name != "autoscaling ScaledObject"])  # KEDA's own
@pytest.mark.parametrize("version", ["1.30", "1.37"])
def test_a_manifest_matches_the_schemas_of_kubernetes(name: str, version: str) -> None:
    kubernetes_validate.validate(MANIFESTS[name], version, strict=True)


def test_the_autoscaler_names_the_deployment_and_metrics_that_exist(tmp_path: Path) -> None:
    scaled = MANIFESTS["autoscaling ScaledObject"]["spec"]
    queries = [trigger["metadata"]["query"] for trigger in scaled["triggers"]]
    assert scaled["scaleTargetRef"]["name"] == MANIFESTS["deployment Deployment"]["metadata"]["name"]
    labels = {metric.name: set(metric.labels) for metric in (*COMMON, *NODE)}
    used = re.findall(r"(rpcnet_\w+)\{(.*?)\}", " ".join(queries))
    assert [set(re.findall(r"(\w+)=", matchers)) <= labels[name] for name, matchers in used] == [True] * 3
    if shutil.which("promtool"):
        rules = [{"record": f"query{number}", "expr": query} for number, query in enumerate(queries)]
        (tmp_path / "rules.yml").write_text(yaml.safe_dump({"groups": [{"name": "scaling", "rules": rules}]}))
        subprocess.run(["promtool", "check", "rules", tmp_path / "rules.yml"], check=True)


def drain_timeout(arguments: list[str]) -> float:
    return float(arguments[arguments.index("--drain-timeout") + 1])


def test_every_stop_timeout_is_longer_than_the_drain_timeout() -> None:
    for workload in WORKLOADS:
        pod = workload["spec"]["template"]["spec"]
        assert pod["terminationGracePeriodSeconds"] > drain_timeout(pod["containers"][0]["args"])
    assert float(COMPOSED["stop_grace_period"].removesuffix("s")) > drain_timeout(COMPOSED["command"])
    unit = (DEPLOY / "systemd" / "rpcnet.service").read_text(encoding="utf-8")
    stop, drain = re.search(r"TimeoutStopSec=(\d+)", unit), re.search(r"--drain-timeout (\d+)", unit)
    assert stop is not None
    assert drain is not None
    assert int(stop[1]) > int(drain[1])


def test_systemd_waits_as_long_for_a_start_as_kubernetes() -> None:
    unit = (DEPLOY / "systemd" / "rpcnet.service").read_text(encoding="utf-8")
    for workload in WORKLOADS:
        probe = workload["spec"]["template"]["spec"]["containers"][0]["startupProbe"]
        assert f"\nTimeoutStartSec={probe['periodSeconds'] * probe['failureThreshold']}\n" in unit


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
    commands = [COMPOSED["command"], *(each["args"] for each in containers)]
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


@pytest.mark.slow
@pytest.mark.untraced
def test_the_probes_find_a_node_that_is_ready() -> None:
    command = [sys.executable, "-m", "rpcnet", "agent", "--json"]
    environment = {"RPCNET_SECRET": secrets.token_urlsafe(32), "RPCNET_BIND": "127.0.0.1:0"}
    environment |= {"RPCNET_METRICS": "127.0.0.1:0"}
    with subprocess.Popen(command, env=os.environ | environment, stdout=subprocess.PIPE, text=True) as node:
        try:
            url = json.loads(node.stdout.readline())["metrics"].removesuffix("/metrics")
            for workload in WORKLOADS:
                container = workload["spec"]["template"]["spec"]["containers"][0]
                for kind, answer in [("startup", "ready\n"), ("readiness", "ready\n"), ("liveness", "live\n")]:
                    probe = container[f"{kind}Probe"]["httpGet"]
                    assert probe["port"] == container["ports"][1]["name"]
                    assert httpx.get(url + probe["path"], timeout=60).raise_for_status().text == answer
        finally:
            node.terminate()
            node.stdout.read()
