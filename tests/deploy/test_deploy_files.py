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
from urllib.parse import urlsplit

import httpx
import kubernetes_validate
import pytest
import yaml

from _pki import Files, root
from rpcnet._core.partition.partition import stable_time
from rpcnet.cli._serving import _LEFT_WITH_LOSS
from rpcnet.cli.app import app
from rpcnet.config import NodeConfig
from rpcnet.ext.prometheus._metrics import COMMON, NODE

pytestmark = pytest.mark.quick

DEPLOY = Path(__file__).resolve().parent.parent.parent / "deploy"
MANIFESTS = {
    f"{file.stem} {found['kind']}": found
    for file in sorted((DEPLOY / "kubernetes").glob("*.yaml"))
    for found in yaml.safe_load_all(file.read_text(encoding="utf-8"))
}
WORKLOADS = [MANIFESTS["statefulset StatefulSet"], MANIFESTS["deployment Deployment"]]
"""Those of the members."""
PODS = {name: found["spec"]["template"] for name, found in MANIFESTS.items() if "template" in found.get("spec", {})}
COMPOSE = yaml.safe_load((DEPLOY / "compose.yml").read_text(encoding="utf-8"))
COMPOSED = {name: service for name, service in COMPOSE["services"].items() if name != "store"}
"""The services that run rpcnet."""
UNIT = dict(re.findall(r"^(\w+)=(.*)", (DEPLOY / "systemd" / "rpcnet.service").read_text("utf-8"), re.MULTILINE))


@pytest.mark.medium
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
    assert [set(re.findall(r"(\w+)=", matchers)) <= labels[name] for name, matchers in used] == [True] * 4
    if shutil.which("promtool"):
        rules = [{"record": f"query{number}", "expr": query} for number, query in enumerate(queries)]
        (tmp_path / "rules.yml").write_text(yaml.safe_dump({"groups": [{"name": "scaling", "rules": rules}]}))
        subprocess.run(["promtool", "check", "rules", tmp_path / "rules.yml"], check=True)


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("kubectl") is None, reason="needs kubectl")
@pytest.mark.parametrize("file", ["deployment.yaml", "statefulset.yaml"])
def test_the_patch_for_cert_manager_mounts_a_certificate_that_covers_the_pods(file: str, tmp_path: Path) -> None:
    folder = DEPLOY / "kubernetes"
    command = f"kubectl patch --local -f {file} --patch-file cert-manager/members.patch.yaml -o json".split()
    patched = json.loads(subprocess.check_output(command, cwd=folder, env=os.environ | {"KUBECONFIG": os.devnull}))
    kubernetes_validate.validate(patched, "1.30", strict=True)
    *_, certificate = yaml.safe_load_all((folder / "cert-manager" / "certificate.yaml").read_text(encoding="utf-8"))
    pod = patched["spec"]["template"]["spec"]
    [volume] = [each["projected"] for each in pod["volumes"] if "projected" in each]
    assert {"secret": {"name": certificate["spec"]["secretName"]}} in volume["sources"]
    assert "RPCNET_SECRET" not in {each["name"] for each in pod["containers"][0]["env"]}
    authority = root(kind="p256")
    leaf = authority.leaf(uris=certificate["spec"]["uris"], kind="p256")
    files = Files(tmp_path).write(ca=authority.pem, leaf=leaf, mode=volume["defaultMode"])
    files.security().check_name(f"{patched['metadata']['name']}-0")


def test_the_workloads_keep_their_released_names() -> None:
    """After a renaming, `kubectl apply` would leave the old pods running behind the same Service."""
    assert {MANIFESTS[name]["metadata"]["name"] for name in PODS} == {"rpcnet", "rpcnet-gateway", "rpcnet-relay"}


def test_a_rollout_is_slow_enough_for_the_voters_to_follow() -> None:
    config, most = NodeConfig(), MANIFESTS["autoscaling ScaledObject"]["spec"]["maxReplicaCount"]
    overlap = stable_time(config.partition, config.detector.pause_tolerance, most + 1)
    assert all(workload["spec"]["minReadySeconds"] > overlap for workload in WORKLOADS)


def longest_stop(arguments: list[str]) -> float:
    """Return the seconds from SIGTERM to the end of a command; docs/operations.md explains them."""
    if "--drain-timeout" not in arguments:
        return 0
    return float(arguments[arguments.index("--drain-timeout") + 1]) + 20


def test_every_stop_timeout_is_longer_than_the_longest_stop() -> None:
    for pod in PODS.values():
        [container] = pod["spec"]["containers"]
        delay = container["lifecycle"]["preStop"]["sleep"]["seconds"] if "lifecycle" in container else 0
        assert pod["spec"].get("terminationGracePeriodSeconds", 30) > delay + longest_stop(container["args"])
    for service in COMPOSED.values():
        assert float(service["stop_grace_period"].removesuffix("s")) > longest_stop(service["command"])
    assert int(UNIT["TimeoutStopSec"]) > longest_stop(UNIT["ExecStart"].split())


def test_systemd_waits_as_long_for_a_start_as_kubernetes() -> None:
    for workload in WORKLOADS:
        probe = workload["spec"]["template"]["spec"]["containers"][0]["startupProbe"]
        assert int(UNIT["TimeoutStartSec"]) == probe["periodSeconds"] * probe["failureThreshold"]


def test_systemd_leaves_the_workers_to_the_node_and_never_gives_up() -> None:
    assert (UNIT["KillMode"], UNIT["OOMPolicy"], UNIT["StartLimitIntervalSec"]) == ("mixed", "continue", "0")


def test_systemd_does_not_undo_a_leave() -> None:
    assert (UNIT["Restart"], UNIT["RestartPreventExitStatus"]) == ("on-failure", str(_LEFT_WITH_LOSS))


@pytest.mark.parametrize("name", ["rpcnet.service", "rpcnet@.service"])
def test_under_systemd_libraries_can_load_code_from_the_home(name: str) -> None:
    unit = (DEPLOY / "systemd" / name).read_text("utf-8")
    home = re.search(r"\bHOME=(\S+)", unit)[1]
    assert f"ExecPaths=-{home}" in unit.splitlines()


def test_members_have_folders_for_models_and_temporary_files() -> None:
    assert f"HOME=%C/{UNIT['CacheDirectory']}" in UNIT["Environment"].split()
    for workload in WORKLOADS:
        pod = workload["spec"]["template"]["spec"]
        empty = {volume["name"] for volume in pod["volumes"] if "emptyDir" in volume}
        mounts = pod["containers"][0]["volumeMounts"]
        assert {mount["mountPath"] for mount in mounts if mount["name"] in empty} == {"/tmp", "/app/.cache"}


def test_the_gateway_has_a_folder_for_temporary_files() -> None:
    pod = PODS["gateway Deployment"]["spec"]
    assert pod["containers"][0]["volumeMounts"] == [{"name": "tmp", "mountPath": "/tmp"}]
    assert pod["volumes"] == [{"name": "tmp", "emptyDir": {}}]


@pytest.mark.parametrize("name", PODS)
def test_a_pod_has_what_the_restricted_standard_demands(name: str) -> None:
    pod = PODS[name]["spec"]
    assert pod["securityContext"]["runAsNonRoot"] is True
    assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    for container in pod["containers"]:
        assert container["securityContext"]["allowPrivilegeEscalation"] is False
        assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}


@pytest.mark.parametrize("name", ["gateway", "relay"])
def test_a_client_passes_the_network_policy_and_its_service_finds_it(name: str) -> None:
    pod, service = PODS[f"{name} Deployment"], MANIFESTS[f"{name} Service"]["spec"]
    labels, [container] = pod["metadata"]["labels"].items(), pod["spec"]["containers"]
    members, clients = MANIFESTS["network NetworkPolicy"]["spec"]["ingress"][0]["from"]
    assert clients["podSelector"]["matchLabels"].items() <= labels
    assert not members["podSelector"]["matchLabels"].items() <= labels  # or DNS would name it as a seed
    assert service["selector"].items() <= labels
    assert container["args"][container["args"].index("--bind") + 1] == f"0.0.0.0:{service['ports'][0]['port']}"


def test_the_image_has_the_extras_that_the_files_need() -> None:
    [extras] = re.findall(r"'\.\[(.*)\]'", (DEPLOY / "Dockerfile").read_text(encoding="utf-8"))
    assert set(extras.split(",")) >= {"cli", "dns", "gateway", "postgresql", "prometheus"}


def test_composed_nodes_use_a_database_that_outlives_its_container() -> None:
    node, store = COMPOSED["node"], COMPOSE["services"]["store"]
    url, user = urlsplit(node["environment"]["RPCNET_STORE"]), store["environment"]["POSTGRES_USER"]
    assert (url.scheme, url.netloc, url.path) == ("postgresql", f"{user}@store", f"/{user}")
    assert node["depends_on"]["store"]["condition"] == "service_healthy"
    [(volume, directory)] = [mount.split(":") for mount in store["volumes"]]
    assert volume in COMPOSE["volumes"]
    # Before version 18, the image keeps its data in an anonymous volume below this directory.
    assert directory == "/var/lib/postgresql"
    assert int(store["image"].removeprefix("postgres:")) >= 18
    assert "ports" not in store


def test_the_composed_gateway_does_not_get_the_password_of_the_store() -> None:
    assert "PGPASSWORD" in COMPOSED["node"]["environment"].keys() - COMPOSED["gateway"]["environment"].keys()


def test_members_get_their_store_from_an_optional_secret_and_may_connect_to_it() -> None:
    instructions = (DEPLOY / "kubernetes" / "store.yaml").read_text(encoding="utf-8")
    [(secret, key)] = re.findall(r"create secret generic (\S+) --from-file=(\w+)=", instructions)
    policy = MANIFESTS["store NetworkPolicy"]["spec"]
    assert policy["egress"] == [{"ports": [{"port": 5432, "protocol": "TCP"}]}]
    for workload in WORKLOADS:
        pod = workload["spec"]["template"]
        [variable] = [
            variable for variable in pod["spec"]["containers"][0]["env"] if variable["name"] == "RPCNET_STORE"
        ]
        assert variable["valueFrom"] == {"secretKeyRef": {"name": secret, "key": key, "optional": True}}
        assert policy["podSelector"]["matchLabels"] == pod["metadata"]["labels"]


def test_the_file_that_the_manual_suggests_under_systemd_is_in_the_state_directory() -> None:
    page = (DEPLOY.parent / "docs" / "production.md").read_text(encoding="utf-8")
    [path] = re.findall(r"`RPCNET_STORE=(/\S+)`", page)
    assert Path(path).parent == Path("/var/lib", UNIT["StateDirectory"])


@pytest.mark.parametrize("name", ["Dockerfile", "systemd/rpcnet.service", "systemd/rpcnet@.service"])
def test_no_container_or_machine_gets_a_store_of_its_own_by_default(name: str) -> None:
    lines = (DEPLOY / name).read_text(encoding="utf-8").splitlines()
    assert [line for line in lines if re.search("RPCNET_STORE|--store", line) and not line.startswith("#")] == []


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
    commands = [pod["spec"]["containers"][0]["args"] for pod in PODS.values()]
    commands += [*(service["command"] for service in COMPOSED.values()), UNIT["ExecStart"].split()[1:]]
    for name, *arguments in commands:
        command = app.commands[name]  # type: ignore[attr-defined]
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
