"""Manifests that k3s deploys automatically."""

from __future__ import annotations

import json

import pytest

from tests.support.k3s.nodes import Node, until

# The first fixture builds Kubernetes if the cache is empty.
pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(1800)]


def test_manifests_are_deployed_unless_skipped(server: Node) -> None:
    """Manifests are deployed at any depth and after each change; a .skip file applies in every directory."""

    def manifest(value: str) -> str:
        return json.dumps(
            {
                "apiVersion": "v1",
                "kind": "ConfigMap",
                "metadata": {"name": "from-file", "namespace": "default"},
                "data": {"key": value},
            }
        )

    def has_value(value: str) -> bool:
        result = server.kubectl("get", "configmap/from-file", "--output=jsonpath={.data.key}")
        return result.succeeded and result.output == value

    directory = "/var/lib/rancher/k3s/server/manifests"
    server.write(f"{directory}/elsewhere/skipped.yaml.skip", "")
    server.write(f"{directory}/skipped.yaml", manifest("one").replace("from-file", "skipped"))
    server.write(f"{directory}/sub/from-file.yaml", manifest("one"))
    until(lambda: has_value("one"), what="the deployed manifest")
    server.write(f"{directory}/sub/from-file.yaml", manifest("two"))
    until(lambda: has_value("two"), what="the changed manifest")
    assert not server.kubectl("get", "configmap/skipped").succeeded
    assert server.get("addons.k3s.cattle.io", "--namespace=kube-system", "from-file")["spec"]["checksum"]


def test_restart_reverts_changes_to_packaged_objects(server: Node) -> None:
    """This happens even though the manifest is unchanged."""

    def period() -> str:
        path = "--output=jsonpath={.spec.template.spec.containers[0].readinessProbe.periodSeconds}"
        return server.kubectl("get", "deployment/coredns", "--namespace=kube-system", path).output

    packaged = period()
    probe = {"name": "coredns", "readinessProbe": {"periodSeconds": 7}}
    change = json.dumps({"spec": {"template": {"spec": {"containers": [probe]}}}})
    assert server.kubectl("patch", "deployment/coredns", "--namespace=kube-system", f"--patch={change}").succeeded
    assert period() == "7" != packaged
    server.run("systemctl", "restart", "k3s")
    until(lambda: period() == packaged, what="CoreDNS as packaged")
