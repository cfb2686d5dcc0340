"""Removing objects of the old machines from a restored datastore."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pytest

from drkit.cluster.kube.api import Object, Resource, perform_operation
from drkit.cluster.kube.client import connect
from drkit.cluster.kube.resources import (
    ATTACHMENTS,
    CLAIMS,
    CONFIG_MAPS,
    CSI_NODES,
    LEASES,
    NODES,
    PODS,
    SECRETS,
    VOLUMES,
    WORKLOADS,
)
from drkit.cluster.kube.restore_record import query_restore_id
from drkit.common.errors import RestoreFailed
from drkit.common.values import Ref
from drkit.restore.rebuild import cluster_api, stale_objects
from drkit.restore.rebuild.lost_claims import LostClaim
from drkit.restore.rebuild.stale_objects import CleanupRequest, plan_cleanup
from drkit.target.ready_nodes import wait_for_nodes
from tests.support.kube.api_server import NAMESPACES, MemoryApi, memory_api

OLD = "2026-03-01T10:00:00Z"
NEW = "2026-03-01T12:00:00Z"
REQUEST = CleanupRequest("restore-1", datetime(2026, 3, 1, 11, tzinfo=UTC))
DEPLOYMENTS, REPLICA_SETS, STATEFUL_SETS, _, CRON_JOBS, JOBS = WORKLOADS


def make_object(kind: Resource, name: str, namespace: str = "app", *, at: str = OLD, **extra: Any) -> Object:
    metadata: Object = {"name": name, "uid": f"uid-{name}", "creationTimestamp": at, **extra.pop("metadata", {})}
    if kind.namespaced:
        metadata["namespace"] = namespace
    return {"apiVersion": kind.api_version, "kind": kind.kind, "metadata": metadata, **extra}


def by_kind(*objects: Object) -> dict[Resource, list[Object]]:
    return {
        kind: [item for item in objects if (item["kind"], item["apiVersion"]) == (kind.kind, kind.api_version)]
        for kind in stale_objects.CLEANUP_KINDS
    }


def local_volume(name: str, claim: str) -> Object:
    """Return a local-path PersistentVolume."""
    spec = {
        "hostPath": {"path": f"/var/lib/rancher/k3s/storage/{name}"},
        "claimRef": {"namespace": "app", "name": claim},
        "capacity": {"storage": "1Gi"},
    }
    metadata = {
        "finalizers": ["kubernetes.io/pv-protection"],
        "annotations": {"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"},
    }
    return make_object(VOLUMES, name, spec=spec, metadata=metadata)


def bound_claim(name: str, volume: str) -> Object:
    metadata = {
        "finalizers": ["kubernetes.io/pvc-protection"],
        "annotations": {"pv.kubernetes.io/bind-completed": "yes", "volume.kubernetes.io/selected-node": "w1"},
    }
    spec = {"volumeName": volume, "storageClassName": "local-path", "accessModes": ["ReadWriteOnce"]}
    return make_object(CLAIMS, name, spec=spec, metadata=metadata, status={"capacity": {"storage": "1Gi"}})


def owned_by(kind: str, name: str) -> Object:
    """Return metadata with a controller owner reference."""
    return {"ownerReferences": [{"apiVersion": "apps/v1", "kind": kind, "name": name, "controller": True}]}


OBJECTS = [
    make_object(NODES, "srv1", metadata={"finalizers": ["wrangler.cattle.io/managed-etcd-controller"]}),
    make_object(NODES, "new1", at=NEW),
    make_object(SECRETS, "srv1.node-password.k3s", "kube-system"),
    make_object(SECRETS, "new1.node-password.k3s", "kube-system", at=NEW),
    make_object(SECRETS, "mine"),
    make_object(LEASES, "srv1", "kube-node-lease", spec={"renewTime": "2026-03-01T10:59:00.000000Z"}),
    make_object(LEASES, "k3s", "kube-system", spec={"renewTime": "2026-03-01T12:00:01.123456Z"}),
    make_object(ATTACHMENTS, "csi-1", metadata={"finalizers": ["external-attacher/csi"]}),
    make_object(CSI_NODES, "srv1"),
    make_object(PODS, "web-abc-1", spec={"nodeName": "w1"}, metadata=owned_by("ReplicaSet", "web-abc")),
    make_object(PODS, "web-abc-2", spec={}, metadata=owned_by("ReplicaSet", "web-abc")),
    make_object(PODS, "by-hand", spec={"nodeName": "w1"}),
    make_object(PODS, "waiting", spec={}),
    make_object(PODS, "of-now", spec={"nodeName": "new1"}, at=NEW),
    make_object(DEPLOYMENTS, "web", spec={"replicas": 2}),
    make_object(REPLICA_SETS, "web-abc", spec={"replicas": 2}, metadata=owned_by("Deployment", "web")),
    make_object(DEPLOYMENTS, "static", spec={"replicas": 3}),
    make_object(CRON_JOBS, "nightly", spec={"suspend": False}),
    local_volume("pv-1", "files"),
    bound_claim("files", "pv-1"),
    local_volume("pv-db", "db-1"),
    bound_claim("db-1", "pv-db"),
    make_object(VOLUMES, "network", spec={"csi": {}, "claimRef": {"namespace": "app", "name": "far"}}),
    make_object(CLAIMS, "far", spec={"volumeName": "network"}),
]
SKIP_DB_CLAIM = CleanupRequest("restore-1", REQUEST.backup_time, frozenset({Ref("app", "db-1")}))


def planned_operations(*objects: Object, request: CleanupRequest = SKIP_DB_CLAIM) -> list[tuple[str, str]]:
    """Return the verb and object of each planned operation, in order."""
    return [
        (operation.verb, operation.description) for operation in plan_cleanup(by_kind(*objects), request).operations
    ]


def test_objects_of_old_machines_are_deleted() -> None:
    found = {subject for verb, subject in planned_operations(*OBJECTS) if verb == "delete"}
    assert found == {
        "Node srv1",
        "Secret kube-system/srv1.node-password.k3s",
        "Lease kube-node-lease/srv1",
        "VolumeAttachment csi-1",
        "CSINode srv1",
        "Pod app/web-abc-1",
        "Pod app/web-abc-2",
        "Pod app/by-hand",
        "PersistentVolumeClaim app/files",
        "PersistentVolume pv-1",
    }


def test_restore_is_recorded_first_and_no_workload_is_edited() -> None:
    first, *others = planned_operations(*OBJECTS)

    assert first == ("apply", "ConfigMap kube-system/drkit-restore")
    assert not [subject for _, subject in others if subject.startswith(("Deployment", "ReplicaSet", "CronJob"))]


def test_finalizers_are_removed_after_the_deletion() -> None:
    operations = planned_operations(*OBJECTS)
    assert operations.index(("patch", "Node srv1")) == operations.index(("delete", "Node srv1")) + 1
    assert ("patch", "CSINode srv1") not in operations


def test_lost_volumes_and_unmanaged_pods_are_reported() -> None:
    selected = plan_cleanup(by_kind(*OBJECTS), SKIP_DB_CLAIM)
    assert selected.lost == (LostClaim("app", "files", "1Gi", "local-path", ()),)
    assert selected.warnings == ("Pod app/by-hand was lost with node w1 and has no controller: apply it again",)
    everything = plan_cleanup(by_kind(*OBJECTS), REQUEST)
    assert [volume.claim for volume in everything.lost] == ["db-1", "files"]


def test_lost_claim_is_recorded_and_recreated_unbound() -> None:
    operations = plan_cleanup(by_kind(*OBJECTS), SKIP_DB_CLAIM).operations
    _, record, recreate = (operation for operation in operations if operation.verb == "apply")
    assert record.content
    assert recreate.content
    assert plan_cleanup(by_kind(record.content), SKIP_DB_CLAIM).operations[-1] == recreate  # after a crash

    half_deleted = bound_claim("files", "pv-1")
    half_deleted["metadata"]["deletionTimestamp"] = OLD
    objects = by_kind(record.content, half_deleted, local_volume("pv-1", "files"))
    assert plan_cleanup(objects, SKIP_DB_CLAIM).operations[-1] == recreate

    assert recreate.content["spec"] == {"storageClassName": "local-path", "accessModes": ["ReadWriteOnce"]}
    assert "annotations" not in recreate.content["metadata"]


def test_unbound_claim_loses_its_selected_node() -> None:
    claim = make_object(CLAIMS, "new", spec={}, metadata={"annotations": {"volume.kubernetes.io/selected-node": "w1"}})
    assert ("patch", "PersistentVolumeClaim app/new") in planned_operations(claim)


def test_terminating_objects_are_deleted_but_not_reported_or_recreated() -> None:
    node = make_object(NODES, "srv1", metadata={"deletionTimestamp": OLD, "finalizers": ["a.example/f"]})
    job = {**owned_by("Job", "nightly-1"), "deletionTimestamp": OLD, "finalizers": ["batch.kubernetes.io/job-tracking"]}
    pod = make_object(PODS, "nightly-1-abc", spec={"nodeName": "w1"}, metadata=job)
    unmanaged = make_object(PODS, "by-hand", spec={"nodeName": "w1"}, metadata={"deletionTimestamp": OLD})
    claim = bound_claim("files", "pv-1")
    claim["metadata"]["deletionTimestamp"] = OLD
    selected = plan_cleanup(by_kind(node, pod, unmanaged, claim, local_volume("pv-1", "files")), SKIP_DB_CLAIM)
    found = [(operation.verb, operation.description) for operation in selected.operations]
    for subject in ("Node srv1", "Pod app/nightly-1-abc", "PersistentVolumeClaim app/files"):
        assert found.index(("patch", subject)) == found.index(("delete", subject)) + 1
    assert ("delete", "Pod app/by-hand") in found
    assert ("apply", "PersistentVolumeClaim app/files") not in found
    assert (selected.lost, selected.warnings) == ((), ())


def test_marker_of_an_earlier_restore_is_replaced() -> None:
    note = make_object(CONFIG_MAPS, "drkit-restore", "kube-system", data={"restore": "another", "claims": "{}"})
    (operation,) = plan_cleanup(by_kind(note), SKIP_DB_CLAIM).operations
    assert (operation.content or {})["data"]["restore"] == "restore-1"


@pytest.fixture
def api_server() -> Iterator[MemoryApi]:
    """Yield an in-memory API server that contains ``OBJECTS``."""
    with memory_api() as api:
        api.resources = [replace(kind, verbs=frozenset({"list"})) for kind in stale_objects.CLEANUP_KINDS]
        for kind, objects in by_kind(*json.loads(json.dumps(OBJECTS))).items():
            api.objects[kind.path] = objects
        yield api


def state(api_server: MemoryApi) -> dict[str, Any]:
    """Return all objects by path and name, without their UIDs."""
    return {
        f"{path} {item['metadata']['name']}": {**item, "metadata": {**item["metadata"], "uid": ""}}
        for path, objects in api_server.objects.items()
        for item in objects
    }


def test_cleanup_is_idempotent(api_server: MemoryApi) -> None:
    api = connect(api_server.access)
    assert query_restore_id(api) == ""
    assert [volume.claim for volume in cluster_api.remove_stale_objects(api, SKIP_DB_CLAIM).lost] == ["files"]
    assert query_restore_id(api) == "restore-1"
    after = state(api_server)
    request_count = len(api_server.requests)
    assert cluster_api.remove_stale_objects(api, SKIP_DB_CLAIM).operations == ()
    assert state(api_server) == after
    assert not [request for request in api_server.requests[request_count:] if not request.startswith("GET")]
    assert "/api/v1/persistentvolumeclaims files" in after


def test_interrupted_cleanup_reaches_the_same_state() -> None:
    operations = plan_cleanup(by_kind(*json.loads(json.dumps(OBJECTS))), SKIP_DB_CLAIM).operations
    assert operations
    final_states = []
    for stop_after in range(len(operations) + 1):
        with memory_api() as api_server:
            api_server.resources = [replace(kind, verbs=frozenset({"list"})) for kind in stale_objects.CLEANUP_KINDS]
            for kind, objects in by_kind(*json.loads(json.dumps(OBJECTS))).items():
                api_server.objects[kind.path] = objects
            api = connect(api_server.access)
            for operation in operations[:stop_after]:
                perform_operation(api, operation)
            cluster_api.remove_stale_objects(api, SKIP_DB_CLAIM)
            final_states.append(state(api_server))
        assert final_states[-1] == final_states[0], f"after {stop_after} operations"


def test_freshly_initialized_cluster_is_not_mistaken_for_the_restored_one(api_server: MemoryApi) -> None:
    """In a restored cluster, ``kube-system`` is older than the backup."""
    api = connect(api_server.access)
    with pytest.raises(RestoreFailed, match="started a new cluster"):
        cluster_api.require_restored_datastore(api, REQUEST.backup_time)
    api_server.resources.append(NAMESPACES)
    api_server.objects[NAMESPACES.path] = [make_object(NAMESPACES, "kube-system", at=NEW)]
    with pytest.raises(RestoreFailed, match="started a new cluster"):
        cluster_api.require_restored_datastore(api, REQUEST.backup_time)
    api_server.objects[NAMESPACES.path] = [make_object(NAMESPACES, "kube-system")]
    cluster_api.require_restored_datastore(api, REQUEST.backup_time)


def test_reappearing_object_is_an_error_instead_of_an_endless_loop(api_server: MemoryApi) -> None:

    def recreate(_: str) -> None:
        if not api_server.objects[CSI_NODES.path]:
            api_server.add(CSI_NODES, make_object(CSI_NODES, "srv1"))

    api_server.on_request = recreate
    with pytest.raises(RestoreFailed, match="CSINode srv1"):
        cluster_api.remove_stale_objects(connect(api_server.access), SKIP_DB_CLAIM)


def test_setting_node_labels_and_waiting_for_readiness(api_server: MemoryApi) -> None:
    """A node without a pod network counts as ready if the network is applied later."""
    api = connect(api_server.access)
    cluster_api.set_labels(api, "new1", {"node-role.kubernetes.io/worker": "true"})
    node = api_server.objects[NODES.path][1]
    assert node["metadata"]["labels"] == {"node-role.kubernetes.io/worker": "true"}

    with pytest.raises(RestoreFailed, match=r"node \S+ not found"):
        cluster_api.set_labels(api, "unknown", {"a": "b"})
    with pytest.raises(RestoreFailed, match="new1, unknown"):
        wait_for_nodes(api, ["new1", "unknown"], 0)

    message = "container runtime network not ready: NetworkReady=false reason:NetworkPluginNotReady message:..."
    node["status"] = {"conditions": [{"type": "Ready", "status": "False", "message": message}]}
    wait_for_nodes(api, ["new1"], 0, network=False)
    with pytest.raises(RestoreFailed, match="new1"):
        wait_for_nodes(api, ["new1"], 0)

    node["status"] = {"conditions": [{"type": "Ready", "status": "True"}]}
    wait_for_nodes(api, ["new1"], 0)


def test_network_volume_stays_bound_unless_it_is_replaced() -> None:
    volume = local_volume("pv", "files")
    volume["spec"] = {"csi": {"driver": "csi.hetzner.cloud"}, "claimRef": volume["spec"]["claimRef"]}
    objects = by_kind(volume, bound_claim("files", "pv"))
    assert not plan_cleanup(objects, REQUEST).lost
    *_, deleted, _finalizer, created = plan_cleanup(
        objects, replace(REQUEST, replaced_volumes=frozenset({"pv"}))
    ).operations
    assert (deleted.verb, deleted.description) == ("delete", "PersistentVolume pv")
    assert created.content is not None
    assert "volumeName" not in created.content["spec"]


def test_lease_of_a_primary_is_deleted_even_if_its_clock_was_ahead() -> None:
    lease = make_object(LEASES, "db", spec={"holderIdentity": "db-1", "renewTime": NEW})
    assert ("delete", "Lease app/db") in planned_operations(lease)


def test_static_volume_stays_bound_if_a_new_node_can_hold_it() -> None:
    volume = local_volume("pv", "files")
    del volume["metadata"]["annotations"]
    objects = by_kind(volume, bound_claim("files", "pv"))
    assert not plan_cleanup(objects, REQUEST).lost

    host = {"key": "kubernetes.io/hostname", "operator": "In", "values": ["w1"]}
    volume["spec"]["nodeAffinity"] = {"required": {"nodeSelectorTerms": [{"matchExpressions": [host]}]}}
    assert not plan_cleanup(objects, replace(REQUEST, nodes=frozenset({"w1"}))).lost

    renamed = plan_cleanup(objects, replace(REQUEST, nodes=frozenset({"new1"})))
    assert renamed.lost
    assert renamed.warnings == ("PersistentVolume pv was on the missing node w1: create it again for a new node",)

    request = replace(REQUEST, nodes=frozenset({"new1"}), successors={"w1": "new1"})
    *before, moved, claim = plan_cleanup(objects, request).operations
    assert '"values": ["new1"]' in json.dumps(moved.content)
    records = [operation.content or {} for operation in before if operation.verb == "apply"]
    assert plan_cleanup(by_kind(*records), request).operations == (moved, claim)  # after a crash


def test_large_claims_fit_into_their_records() -> None:
    claims = [bound_claim(name, name) for name in "abcdefgh"]
    for claim in claims:
        claim["metadata"]["annotations"]["note"] = "\1" * 250_000
    operations = plan_cleanup(by_kind(*claims, *(local_volume(name, name) for name in "abcdefgh")), REQUEST).operations
    assert max(len(json.dumps(item.content)) for item in operations if "/configmaps/" in item.path) < 2**20


def test_claim_whose_record_is_refused_is_kept_and_named(api_server: MemoryApi) -> None:
    api_server.fail("configmaps/drkit-restore-", status=422, times=100, body=b'{"message": "too long"}')
    cleanup = cluster_api.remove_stale_objects(connect(api_server.access), SKIP_DB_CLAIM)
    assert cleanup.refused == {"PersistentVolumeClaim app/files": "too long"}
    assert "/api/v1/persistentvolumeclaims files" in state(api_server)
    assert "/api/v1/nodes srv1" not in state(api_server)
