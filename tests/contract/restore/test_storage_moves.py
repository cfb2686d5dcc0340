"""Adapting storage to new machines, and waiting for it, on a real API server."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from drkit.cluster.kube.resources import STORAGE_CLASSES
from drkit.common.errors import RestoreFailed
from drkit.sources.objects.restore.storage_moves import StorageMoves, move_restored_storage
from drkit.sources.volumes import storage_waits
from drkit.sources.volumes.storage_waits import awaiting_storage
from tests.support.hetzner.old_cluster import RecordingReporter
from tests.support.k3s import hosts
from tests.support.kube.gate_objects import mounts, workload
from tests.support.lab.planes import Plane, plane
from tests.support.restore.step_runner import ETCD, MACHINE, StepRunner, make_config, make_plan
from tests.support.waiting import until

pytestmark = pytest.mark.hours

NFS_PROVISIONER = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: nfs, namespace: default}
spec:
  replicas: 0
  selector: {matchLabels: {app: nfs}}
  template:
    metadata: {labels: {app: nfs}}
    spec:
      containers: [{name: nfs, image: nfs, env: [{name: NFS_SERVER, value: 10.0.0.2}]}]
      volumes: [{name: root, nfs: {server: 10.0.0.2, path: /srv/nfs}}]
"""
LONGHORN_DEFINITION = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: nodes.longhorn.io}
spec:
  group: longhorn.io
  scope: Namespaced
  names: {kind: Node, plural: nodes}
  versions: [{name: v1beta2, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
"""
LONGHORN = """
apiVersion: longhorn.io/v1beta2
kind: Node
metadata: {name: old, namespace: default, finalizers: [longhorn.io]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: longhorn-webhook-validator}
webhooks:
  - name: validator.longhorn.io
    admissionReviewVersions: [v1]
    sideEffects: None
    clientConfig: {url: "https://127.0.0.1:1"}
    rules: [{apiGroups: [longhorn.io], apiVersions: [v1beta2], resources: [nodes], operations: [UPDATE, DELETE]}]
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Plane]:
    with plane() as running:
        yield running


def test_interrupted_move_of_an_nfs_server_continues(cluster: Plane, monkeypatch: pytest.MonkeyPatch) -> None:
    volume, _ = hosts.nfs_storage("default/media", server="10.0.0.2", path="/srv/nfs/media")
    on_nas, _ = hosts.nfs_storage("default/nas", server="10.0.0.20", path="/media")
    cluster.make([volume, on_nas, hosts.storage_class("nfs", "nfs.csi.k8s.io", server="10.0.0.2")])
    cluster.kubectl("apply", "--filename=-", stdin=NFS_PROVISIONER)

    # The new address was that of another server.
    moves = StorageMoves(restore_id="restore-1", nfs_servers={"10.0.0.2": "10.0.0.3", "10.0.0.3": "10.0.0.4"})
    apply = type(cluster.api).apply

    def die_before_the_volume(api: Any, path: str, *arguments: Any, **options: Any) -> Any:
        if path.endswith("/media"):
            raise KeyboardInterrupt
        return apply(api, path, *arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(type(cluster.api), "apply", die_before_the_volume)
        with pytest.raises(KeyboardInterrupt):
            move_restored_storage(cluster.api, moves)
    move_restored_storage(cluster.api, moves)

    volumes = cluster.objects("/api/v1/persistentvolumes")
    assert [found["spec"]["nfs"]["server"] for found in volumes] == ["10.0.0.3", "10.0.0.20"]
    assert cluster.api.get(f"{STORAGE_CLASSES.path}/nfs")["parameters"] == {"server": "10.0.0.3"}
    assert str(cluster.api.get("/apis/apps/v1/namespaces/default/deployments/nfs")["spec"]).count("10.0.0.3") == 2
    assert "drkit-recreate" not in str(cluster.objects("/api/v1/configmaps"))


@pytest.mark.parametrize(("variable", "expected"), [("NFS_SERVER", "10.0.0.3"), ("ALLOWED_CLIENT", "10.0.0.2")])
def test_provisioner_that_mounts_its_share_through_a_claim_gets_the_new_address(variable: str, expected: str) -> None:
    container = {"name": "nfs", "env": [{"name": variable, "value": "10.0.0.2"}]}
    provisioner = workload("default/nfs", containers=[container], **mounts("root"))

    moved = StorageMoves(restore_id="restore-1", nfs_servers={"10.0.0.2": "10.0.0.3"}).adapt(provisioner)

    assert moved is not None
    assert moved["spec"]["template"]["spec"]["containers"][0]["env"] == [{"name": variable, "value": expected}]


def test_records_of_longhorn_are_removed_while_its_webhook_is_down(cluster: Plane) -> None:
    cluster.kubectl("apply", "--filename=-", stdin=LONGHORN_DEFINITION)
    until(lambda: "nodes" in cluster.kubectl("api-resources", "--api-group=longhorn.io"))
    cluster.kubectl("apply", "--filename=-", stdin=LONGHORN)

    move_restored_storage(cluster.api, StorageMoves(restore_id="restore-1", resets_longhorn=True))

    assert cluster.objects("/apis/longhorn.io/v1beta2/nodes") == []


def test_wait_names_its_reason_and_the_offer_works(cluster: Plane, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(storage_waits, "REPORT_SECONDS", 0.05)
    storage_class, _, claim = hosts.csi_storage("default/data", class_name="san", driver="san.example.org")
    del claim["spec"]["volumeName"]
    cluster.make([storage_class, claim])

    uid = cluster.api.get("/api/v1/namespaces/default/persistentvolumeclaims/data")["metadata"]["uid"]
    event = {"metadata": {"name": "failed"}, "involvedObject": {"namespace": "default", "uid": uid}}
    cluster.api.create("/api/v1/namespaces/default/events", {**event, "type": "Warning", "message": "no route to SAN"})

    reporter = RecordingReporter()
    context = StepRunner(make_plan(mode=ETCD).replace(machines=(MACHINE,))).context
    context.reporter = reporter
    context.topology = {"storage_classes": {"san": storage_class, "local": {"provisioner": "rancher.io/local-path"}}}

    def time_out() -> None:
        until(lambda: "volume of the class san for default/data: no route to SAN" in str(reporter.notes))
        raise RestoreFailed("timed out")

    with pytest.raises(RestoreFailed) as failure, awaiting_storage(cluster.api, context, "default", bool):
        time_out()
    assert "targets.new.storage_classes: {san: local}; then continue with --resume" in failure.value.hint

    context.config = make_config(targets={"new": {"storage_classes": {"san": "local"}}})
    with awaiting_storage(cluster.api, context, "default", bool):
        assert cluster.api.get(f"{STORAGE_CLASSES.path}/san")["provisioner"] == "rancher.io/local-path"
