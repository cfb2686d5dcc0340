"""The lab's cluster: its pods resolve the lab's hosts, and its kubeconfig works."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from drkit_lab.image_recipes import NODE_PYTHON
from tests.support.lab.lab_commands import COLD_START_SECONDS, kubectl

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(COLD_START_SECONDS)]

Lab = dict[str, Any]

NAMESPACE = "test-cluster"
HOST_PATHS = {"usr": "/usr", "lib": "/usr/lib", "lib64": "/usr/lib64", "opt": "/opt"}
"""The node's own programs, so that a pod has Python without an image of its own."""


def pod(node: str) -> dict[str, Any]:
    """Return a pod for ``node`` that can run Python."""
    volumes = [{"name": name, "hostPath": {"path": path}} for name, path in HOST_PATHS.items()]
    mounts = [{"name": name, "mountPath": f"/{name}", "readOnly": True} for name in HOST_PATHS]

    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": f"on-{node}", "namespace": NAMESPACE},
        "spec": {
            "nodeName": node,
            "terminationGracePeriodSeconds": 0,
            "containers": [
                {
                    "name": "python",
                    "image": "docker.io/drkit-lab/pause:1",
                    "imagePullPolicy": "Never",
                    "command": ["/usr/bin/sleep", "infinity"],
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
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}}
    items = [namespace, *(pod(node) for node in nodes)]
    result = kubectl(lab, "apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))
    assert result.status == 0, result.err
    ready = kubectl(lab, "wait", "-n", NAMESPACE, "--for=condition=Ready", "pod", "--all", "--timeout=60s")
    assert ready.status == 0, kubectl(lab, "describe", "pods", "-n", NAMESPACE).out
    yield [f"on-{node}" for node in nodes]
    kubectl(lab, "delete", "namespace", NAMESPACE, "--wait=true")


def test_pods_resolve_lab_hosts_outside_the_cluster(lab: Lab, pods: list[str]) -> None:
    box = f"box.{lab['dns']['zone']}"
    script = f"import socket; print(socket.gethostbyname({box!r}))"
    result = kubectl(lab, "exec", "-n", NAMESPACE, pods[0], "--", NODE_PYTHON, "-c", script)
    assert result.out.strip() == lab["box"]["address"], result.err


def test_the_kubeconfig_works_from_this_machine(lab: Lab) -> None:
    with open(lab["kubeconfig"], encoding="utf-8") as file:  # noqa: PTH123 - a path in a JSON document
        text = file.read()
    assert f"server: https://{lab['nodes'][0]['address']}:6443" in text
    result = kubectl(lab, "--kubeconfig=/dev/stdin", "get", "--raw=/readyz", stdin=text)
    assert result.out == "ok", result.err
