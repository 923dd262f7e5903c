"""The manifests on a real API server under the "restricted" standard, with its controllers, kube-proxy and CoreDNS.

_kubelet.py runs the image as their pods.
"""

from __future__ import annotations

import collections
import json
import secrets
import sys

import pytest
from _builds import DEPLOY, HERE
from _sandbox import ADDRESS, require, sandbox, wait_for

pytestmark = pytest.mark.release

SECRET, TOKEN, ADMIN = (secrets.token_hex(32) for _ in range(3))
KUBECONFIG = f"""
apiVersion: v1
kind: Config
current-context: lab
contexts: [{{name: lab, context: {{cluster: lab, user: admin}}}}]
users: [{{name: admin, user: {{token: "{ADMIN}"}}}}]
clusters: [{{name: lab, cluster: {{server: "https://{ADDRESS}:6443", insecure-skip-tls-verify: true}}}}]
"""
COREFILE = """
cluster.local {
    kubernetes cluster.local {
        kubeconfig config
        ttl 30
    }
    cache 30
}
. {
    template ANY ANY {
        rcode NXDOMAIN
    }
}
"""
"""The cache also keeps the answer that a name does not exist."""
API_SERVER = f"""
    kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir . --advertise-address {ADDRESS}
    --token-auth-file tokens --service-account-key-file key --service-account-signing-key-file key
    --service-account-issuer https://lab --service-cluster-ip-range 10.78.0.0/24
"""
CONTROLLERS = """
    kube-controller-manager --kubeconfig config --leader-elect=false --secure-port 0
    --controllers deployment,replicaset,statefulset,endpointslice,serviceaccount
"""
PROXY = """
    kube-proxy --kubeconfig config --hostname-override lab --proxy-mode iptables
    --conntrack-max-per-core 0 --oom-score-adj 0
"""
"""With these zeros, it changes nothing outside its network namespace."""


def start_control_plane(box):
    (box.folder / "config").write_text(KUBECONFIG)
    (box.folder / "Corefile").write_text(COREFILE)
    (box.folder / "tokens").write_text(f"{ADMIN},admin,1,system:masters\n")
    box.run(f"ip link add pods address 02:00:00:00:00:01 type bridge; ip address add {ADDRESS}/24 dev pods")
    box.run("ip link set pods up; ip route add 10.78.0.0/24 dev pods; openssl genrsa -out key 2048")
    box.start("etcd", ["etcd", "--unsafe-no-fsync"])
    box.start("api", API_SERVER.split())
    until(box, lambda: box.attempt("kubectl get --raw /readyz").returncode == 0, "the API server")
    box.start("kubelet", [sys.executable, HERE / "_kubelet.py", ADDRESS, ADMIN])
    box.start("controllers", CONTROLLERS.split())
    box.start("proxy", PROXY.split())
    box.start("dns", ["coredns"])
    until(box, lambda: "CoreDNS-" in box.log("dns"), "DNS")
    until(box, lambda: box.attempt("kubectl get node lab").returncode == 0, "the node")


def until(box, condition, what):
    """Wait for a condition, but fail as soon as a pod or a part of Kubernetes has failed."""

    def is_met():
        assert not any(each.poll() for each in box.started), f"a program has failed: see the logs in {box.folder}"
        if (box.folder / "kubelet.log").exists():
            assert "failed " not in box.log("kubelet"), f"a pod has failed: see the logs in {box.folder}"
        return condition()

    return wait_for(is_met, what, seconds=600)


def wait_for_rollout(box, name):
    command = ["kubectl", "rollout", "status", name, "--timeout=10s"]
    until(box, lambda: box.attempt(command).returncode == 0, f"the rollout of {name}")


def apply(box, name, changes=()):
    text = (DEPLOY / "kubernetes" / f"{name}.yaml").read_text()
    for old, new in changes:
        assert old in text
        text = text.replace(old, new)
    box.run("kubectl apply --validate=strict --warnings-as-errors -f -", stdin=text)


@pytest.fixture(scope="module", params=["statefulset", "deployment"])
def workload(request):
    require("etcd", "coredns", "kubectl", "kube-apiserver", "kube-controller-manager", "kube-proxy")
    require("bwrap", "curl", "iptables", "openssl", "pgrep")
    return request.param


@pytest.fixture(scope="module")
def cluster(workload, request, tmp_path_factory):
    """Follow the manual, with a service that has workers. Everything starts at once."""
    folder = tmp_path_factory.mktemp(workload)
    variables = {"KUBECONFIG": str(folder / "config"), "KUBECACHEDIR": str(folder / "cache"), "RPCNET_SECRET": SECRET}
    with sandbox(folder, request.getfixturevalue("images") | variables) as box:
        start_control_plane(box)
        standard = "pod-security.kubernetes.io"
        box.run(f"kubectl label namespace default {standard}/enforce=restricted {standard}/warn=restricted")
        box.run(f"kubectl create secret generic rpcnet --from-literal=secret={SECRET}")
        box.run(f"kubectl create secret generic rpcnet-gateway --from-literal=token={TOKEN}")
        apply(box, "network")
        apply(box, "relay")
        apply(box, "gateway", [("Shop", "Jobs")])
        apply(box, workload, [("rpcnet:latest", "jobs:1"), ("[agent,", '[run, "jobs:Jobs", --workers, "2",')])
        wait_for_rollout(box, f"{workload}/rpcnet")
        wait_for_rollout(box, "deployment/rpcnet-gateway")
        wait_for_rollout(box, "deployment/rpcnet-relay")
        until(box, lambda: len(members(box)) == 3, "one cluster of three members")
        until(box, lambda: box.attempt(["curl", "-fm", "10", f"{gateway(box)}/readyz"]).returncode == 0, "the Service")
        yield box


def address_of(box, service):
    return box.run(f"kubectl get service {service} -o jsonpath={{.spec.clusterIP}}:{{.spec.ports[0].port}}")


def gateway(box):
    return f"http://{address_of(box, 'rpcnet-gateway')}"


def pods(box, app):
    return json.loads(box.run(f"kubectl get pods -l app={app} -o json"))["items"]


def members(box):
    """Return the names of the members that are alive, as a command sees them through the relay."""
    node = f"ws://{address_of(box, 'rpcnet-relay')}"
    table = box.attempt([sys.executable, "-m", "rpcnet", "members", "--node", node]).stdout
    return {line.split()[0] for line in table.splitlines() if "alive" in line.split()}


def post(box, method, *options):
    url = f"{gateway(box)}/Jobs/{method}"
    return box.run(["curl", "-sS", *options, "-H", f"Authorization: Bearer {TOKEN}", url, "--json", "{}"])


def call(box, method):
    return json.loads(post(box, method))


def test_the_standard_is_enforced(cluster):
    assert "violates PodSecurity" in cluster.attempt("kubectl run plain --image rpcnet --dry-run=server").stderr


def test_the_gateway_demands_its_token(cluster):
    answer = cluster.run(["curl", "-sS", f"{gateway(cluster)}/Jobs/pid", "--json", "{}"])
    assert json.loads(answer)["code"] == "unauthenticated"


def test_handlers_can_write_models_and_temporary_files(cluster):
    assert call(cluster, "write_files") == ["/app/.cache/models", "/tmp"]


def test_the_gateway_has_a_folder_for_downloads_over_http_1_0(cluster):
    assert post(cluster, "download", "--http1.0", "-H", "Accept: */*") == "data"


def test_the_node_reaps_orphans(cluster):
    assert call(cluster, "leave_orphan") is True


def test_no_request_fails_while_the_members_and_the_gateways_are_replaced(cluster, workload):
    traffic = cluster.start("traffic", [sys.executable, HERE / "_traffic.py", gateway(cluster), TOKEN])
    until(cluster, lambda: cluster.log("traffic"), "the first answer")
    cluster.run(f"kubectl set image {workload}/rpcnet rpcnet=jobs:2")
    wait_for_rollout(cluster, f"{workload}/rpcnet")
    cluster.run("kubectl rollout restart deployment/rpcnet-gateway")
    wait_for_rollout(cluster, "deployment/rpcnet-gateway")
    until(cluster, lambda: cluster.log("kubelet").count("stopped ") == 5, "the end of the old pods")
    traffic.stdin.close()
    assert traffic.wait(300) == 0

    outcomes = collections.Counter(cluster.log("traffic").splitlines())
    print(outcomes)
    assert outcomes.keys() == {'200 "1"', '200 "2"'}
    assert call(cluster, "version") == "2"
    assert [line.split()[2] for line in cluster.log("kubelet").splitlines()] == ["0"] * 5
    names = {pod["metadata"]["name"] for pod in pods(cluster, "rpcnet")}
    until(cluster, lambda: members(cluster) == names, "a cluster of the new pods")
