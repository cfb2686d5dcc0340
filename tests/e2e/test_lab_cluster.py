"""The lab's cluster: running pods, networking between nodes, and DNS."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from tests.support.lab.lab_commands import COLD_START_SECONDS, kubectl
from tests.support.waiting import until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from docker import DockerClient


pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

Lab = dict[str, Any]

NAMESPACE = "test-cluster"
PORT = 8000
HOST_PATHS = {"usr": "/usr", "lib": "/usr/lib", "lib64": "/usr/lib64"}
"""The node's own programs, so that a pod has Python without an image of its own."""

FETCH_SCRIPT = f"""
import sys, urllib.request
for name in sys.argv[1:]:
    page = urllib.request.urlopen(f"http://{{name}}.pods.{NAMESPACE}:{PORT}/etc/hostname", timeout=5)
    print(page.read().decode().strip())
"""


def pod(node: str) -> dict[str, Any]:
    """Return a pod for ``node`` that serves its own files and can run Python."""
    volumes = [{"name": name, "hostPath": {"path": path}} for name, path in HOST_PATHS.items()]
    mounts = [{"name": name, "mountPath": f"/{name}", "readOnly": True} for name in HOST_PATHS]
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": f"on-{node}", "namespace": NAMESPACE, "labels": {"app": "pods"}},
        "spec": {
            "nodeName": node,
            "hostname": f"on-{node}",
            "subdomain": "pods",
            "terminationGracePeriodSeconds": 0,
            "containers": [
                {
                    "name": "python",
                    "image": "localhost/drkit-lab/pause:1",
                    "imagePullPolicy": "Never",
                    "command": ["/usr/bin/python3", "-m", "http.server", "--directory=/", str(PORT)],
                    "volumeMounts": mounts,
                }
            ],
            "volumes": volumes,
        },
    }


@pytest.fixture
def pods(lab: Lab) -> Iterator[list[str]]:
    """Run one pod on each node, in a temporary namespace."""
    nodes = [node["name"] for node in lab["nodes"]]
    service = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "pods", "namespace": NAMESPACE},
        "spec": {"clusterIP": "None", "selector": {"app": "pods"}, "ports": [{"port": PORT}]},
    }
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}}
    items = [namespace, service, *(pod(node) for node in nodes)]
    result = kubectl(lab, "apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))
    assert result.status == 0, result.err
    ready = kubectl(lab, "wait", "-n", NAMESPACE, "--for=condition=Ready", "pod", "--all", "--timeout=60s")
    assert ready.status == 0, kubectl(lab, "describe", "pods", "-n", NAMESPACE).out
    yield [f"on-{node}" for node in nodes]
    kubectl(lab, "delete", "namespace", NAMESPACE, "--wait=true")


def test_pods_reach_each_other_by_name_across_nodes(lab: Lab, pods: list[str]) -> None:

    def fetch_hostnames(name: str) -> list[str]:
        result = kubectl(lab, "exec", "-n", NAMESPACE, name, "--", "/usr/bin/python3", "-c", FETCH_SCRIPT, *pods)
        return result.out.split()

    # DNS learns of a pod only after it is ready, and negative answers are cached for 30 s.
    until(lambda: all(fetch_hostnames(name) == pods for name in pods), 90, 2)


def test_pods_resolve_lab_hosts_outside_the_cluster(lab: Lab, pods: list[str]) -> None:
    box = f"box.{lab['dns']['zone']}"
    script = f"import socket; print(socket.gethostbyname({box!r}))"
    result = kubectl(lab, "exec", "-n", NAMESPACE, pods[0], "--", "/usr/bin/python3", "-c", script)
    assert result.out.strip() == lab["box"]["address"], result.err


def test_the_kubeconfig_works_from_this_machine(lab: Lab) -> None:
    with open(lab["kubeconfig"], encoding="utf-8") as file:  # noqa: PTH123 - a path in a JSON document
        text = file.read()
    assert f"server: https://{lab['nodes'][0]['address']}:6443" in text
    result = kubectl(lab, "--kubeconfig=/dev/stdin", "get", "--raw=/readyz", stdin=text)
    assert result.out == "ok", result.err


def test_node_runs_its_pods_again_after_a_power_cut(lab: Lab, pods: list[str], docker_engine: DockerClient) -> None:
    container = docker_engine.containers.get(lab["nodes"][1]["container"])
    container.kill()
    container.start()

    def reaches_all_pods() -> bool:
        result = kubectl(lab, "exec", "-n", NAMESPACE, pods[1], "--", "/usr/bin/python3", "-c", FETCH_SCRIPT, *pods)
        return result.out.split() == pods

    until(reaches_all_pods)
