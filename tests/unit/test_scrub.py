"""Removing objects of the old machines from a restored datastore."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.cluster.api import connect
from drkit.cluster.volumes import Volume
from drkit.errors import RestoreFailed
from drkit.restore import holds
from drkit.restore.etcd import cluster, scrub
from drkit.restore.etcd.scrub import Asked, select
from drkit.restore.operations import perform
from tests.contract.api_server import NAMESPACES, MemoryApi, memory_api

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.kube import Object, Resource

OLD, NEW = "2026-03-01T10:00:00Z", "2026-03-01T12:00:00Z"
ASKED = Asked("restore-1", datetime(2026, 3, 1, 11, tzinfo=UTC))
DEPLOYMENTS, REPLICA_SETS, STATEFUL_SETS, _, CRON_JOBS, JOBS = scrub.WORKLOADS


def made(kind: Resource, name: str, namespace: str = "app", *, at: str = OLD, **more: Any) -> Object:
    metadata: Object = {"name": name, "uid": f"uid-{name}", "creationTimestamp": at, **more.pop("metadata", {})}
    if kind.namespaced:
        metadata["namespace"] = namespace
    return {"apiVersion": kind.api_version, "kind": kind.kind, "metadata": metadata, **more}


def listed(*objects: Object) -> dict[Resource, list[Object]]:
    return {
        kind: [item for item in objects if (item["kind"], item["apiVersion"]) == (kind.kind, kind.api_version)]
        for kind in scrub.KINDS
    }


def local_volume(name: str, claim: str) -> Object:
    """Return a local-path PersistentVolume."""
    spec = {
        "hostPath": {"path": f"/var/lib/rancher/k3s/storage/{name}"},
        "claimRef": {"namespace": "app", "name": claim},
        "capacity": {"storage": "1Gi"},
    }
    return made(scrub.VOLUMES, name, spec=spec, metadata={"finalizers": ["kubernetes.io/pv-protection"]})


def claim_of(name: str, volume: str) -> Object:
    metadata = {
        "finalizers": ["kubernetes.io/pvc-protection"],
        "annotations": {"pv.kubernetes.io/bind-completed": "yes", "volume.kubernetes.io/selected-node": "w1"},
    }
    spec = {"volumeName": volume, "storageClassName": "local-path", "accessModes": ["ReadWriteOnce"]}
    return made(scrub.CLAIMS, name, spec=spec, metadata=metadata, status={"capacity": {"storage": "1Gi"}})


def owned(kind: str, name: str) -> Object:
    """Return metadata with a controller owner reference."""
    return {"ownerReferences": [{"apiVersion": "apps/v1", "kind": kind, "name": name, "controller": True}]}


USES = {"spec": {"containers": [{"env": [{"name": "URL", "value": "postgres://db-rw.app/x"}]}]}}
OBJECTS = [
    made(scrub.NODES, "srv1", metadata={"finalizers": ["wrangler.cattle.io/managed-etcd-controller"]}),
    made(scrub.NODES, "new1", at=NEW),
    made(scrub.SECRETS, "srv1.node-password.k3s", "kube-system"),
    made(scrub.SECRETS, "new1.node-password.k3s", "kube-system", at=NEW),
    made(scrub.SECRETS, "mine"),
    made(scrub.LEASES, "srv1", "kube-node-lease", spec={"renewTime": "2026-03-01T10:59:00.000000Z"}),
    made(scrub.LEASES, "k3s", "kube-system", spec={"renewTime": "2026-03-01T12:00:01.123456Z"}),
    made(scrub.ATTACHMENTS, "csi-1", metadata={"finalizers": ["external-attacher/csi"]}),
    made(scrub.CSI_NODES, "srv1"),
    made(scrub.PODS, "web-abc-1", spec={"nodeName": "w1"}, metadata=owned("ReplicaSet", "web-abc")),
    made(scrub.PODS, "web-abc-2", spec={}, metadata=owned("ReplicaSet", "web-abc")),
    made(scrub.PODS, "by-hand", spec={"nodeName": "w1"}),
    made(scrub.PODS, "waiting", spec={}),
    made(scrub.PODS, "of-now", spec={"nodeName": "new1"}, at=NEW),
    made(scrub.CLUSTERS, "db", spec={}),
    made(DEPLOYMENTS, "web", spec={"replicas": 2, "template": USES}),
    made(REPLICA_SETS, "web-abc", spec={"replicas": 2, "template": USES}, metadata=owned("Deployment", "web")),
    made(DEPLOYMENTS, "static", spec={"replicas": 3}),
    made(CRON_JOBS, "nightly", spec={"suspend": False}),
    local_volume("pv-1", "files"),
    claim_of("files", "pv-1"),
    local_volume("pv-db", "db-1"),
    claim_of("db-1", "pv-db"),
    made(scrub.VOLUMES, "network", spec={"csi": {}, "claimRef": {"namespace": "app", "name": "far"}}),
    made(scrub.CLAIMS, "far", spec={"volumeName": "network"}),
]
LEFT = Asked("restore-1", ASKED.sealed, frozenset({("app", "db-1")}))


def done(*objects: Object, asked: Asked = LEFT) -> list[tuple[str, str]]:
    """Return the verb and object of each planned operation, in order."""
    return [(operation.verb, operation.about) for operation in select(listed(*objects), asked).operations]


def test_what_is_of_the_old_machines_goes() -> None:
    found = {about for verb, about in done(*OBJECTS) if verb == "delete"}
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


def test_the_restore_is_noted_first_and_workloads_sleep_before_anything_goes() -> None:
    """If k3s starts after a crash halfway through, these workloads must not run."""
    found = done(*OBJECTS)
    assert found[:4] == [
        ("apply", "ConfigMap kube-system/drkit-restore"),
        ("patch", "Deployment app/web"),
        ("patch", "CronJob app/nightly"),
        ("patch", "ReplicaSet app/web-abc"),
    ]
    assert ("patch", "Deployment app/static") not in found


def test_who_mounts_a_volume_that_is_filled_sleeps() -> None:
    mounts = {"spec": {"volumes": [{"name": "f", "persistentVolumeClaim": {"claimName": "files"}}]}}
    workload = made(DEPLOYMENTS, "media", spec={"replicas": 1, "template": mounts})
    request = Asked("restore-1", ASKED.sealed, LEFT.claims, filled=frozenset({("app", "files")}))
    assert ("patch", "Deployment app/media") in done(*OBJECTS, workload, asked=request)
    assert ("patch", "Deployment app/media") not in done(*OBJECTS, workload)
    assert ("patch", "Deployment app/static") not in done(*OBJECTS, workload, asked=request)


def test_finalizers_do_not_hold_the_old_ones() -> None:
    found = done(*OBJECTS)
    assert found.index(("patch", "Node srv1")) == found.index(("delete", "Node srv1")) - 1
    assert ("patch", "CSINode srv1") not in found


def test_what_is_lost_is_said() -> None:
    selected = select(listed(*OBJECTS), LEFT)
    assert selected.lost == (Volume("app", "files", "1Gi", "local-path", ()),)
    assert selected.said == ("Pod app/by-hand was lost with node w1 and has no controller: apply it again",)
    everything = select(listed(*OBJECTS), ASKED)
    assert [volume.claim for volume in everything.lost] == ["db-1", "files"]


def test_what_waits_for_an_old_node_is_said() -> None:
    pod = {"spec": {"nodeSelector": {"kubernetes.io/hostname": "w1"}}}
    bound = made(DEPLOYMENTS, "bound", spec={"template": pod})
    request = Asked("restore-1", ASKED.sealed, nodes=frozenset({"new1"}))
    (warning,) = select(listed(bound), request).said
    assert warning.startswith("Deployment app/bound is pinned to the missing node w1")
    assert not select(listed(bound), Asked("restore-1", ASKED.sealed, nodes=frozenset({"w1"}))).said


def test_a_lost_claim_is_made_anew() -> None:
    operations = select(listed(*OBJECTS), LEFT).operations
    recorded = json.loads((operations[0].content or {})["data"]["claims"])
    assert list(recorded) == ["app/files"]
    recreate = next(operation for operation in operations if operation.verb == "apply" and operation.about.startswith("PersistentVolumeClaim"))
    assert recreate.content == recorded["app/files"]
    assert recorded["app/files"]["spec"] == {"storageClassName": "local-path", "accessModes": ["ReadWriteOnce"]}
    assert "annotations" not in recorded["app/files"]["metadata"]


def test_a_claim_that_was_never_bound_forgets_its_node() -> None:
    claim = made(scrub.CLAIMS, "new", spec={}, metadata={"annotations": {"volume.kubernetes.io/selected-node": "w1"}})
    assert ("patch", "PersistentVolumeClaim app/new") in done(claim)


def test_what_was_being_deleted_goes_at_once() -> None:
    node = made(scrub.NODES, "srv1", metadata={"deletionTimestamp": OLD, "finalizers": ["a.example/f"]})
    job = {**owned("Job", "nightly-1"), "deletionTimestamp": OLD, "finalizers": ["batch.kubernetes.io/job-tracking"]}
    pod = made(scrub.PODS, "nightly-1-abc", spec={"nodeName": "w1"}, metadata=job)
    unmanaged = made(scrub.PODS, "by-hand", spec={"nodeName": "w1"}, metadata={"deletionTimestamp": OLD})
    claim = claim_of("files", "pv-1")
    claim["metadata"]["deletionTimestamp"] = OLD
    selected = select(listed(node, pod, unmanaged, claim, local_volume("pv-1", "files")), LEFT)
    found = [(operation.verb, operation.about) for operation in selected.operations]
    for about in ("Node srv1", "Pod app/nightly-1-abc", "PersistentVolumeClaim app/files"):
        assert found.index(("patch", about)) == found.index(("delete", about)) - 1
    assert ("delete", "Pod app/by-hand") in found
    assert ("apply", "PersistentVolumeClaim app/files") not in found
    assert (selected.lost, selected.said) == ((), ())


def test_an_earlier_restores_note_is_replaced() -> None:
    note = made(scrub.CONFIG_MAPS, "drkit-restore", "kube-system", data={"restore": "another", "claims": "{}"})
    (operation,) = select(listed(note), LEFT).operations
    assert (operation.content or {})["data"]["restore"] == "restore-1"


@pytest.fixture
def memory() -> Iterator[MemoryApi]:
    """Yield an in-memory API server that contains ``OBJECTS``."""
    with memory_api() as api:
        api.resources = [
            type(kind)(kind.group, kind.version, kind.plural, kind.kind, kind.namespaced, frozenset({"list"}))
            for kind in scrub.KINDS
            if kind is not scrub.POOLERS
        ]
        for kind, objects in listed(*json.loads(json.dumps(OBJECTS))).items():
            api.objects[kind.path] = objects
        yield api


def state(memory: MemoryApi) -> dict[str, Any]:
    """Return all objects by path and name, without their UIDs."""
    return {
        f"{path} {item['metadata']['name']}": {**item, "metadata": {**item["metadata"], "uid": ""}}
        for path, objects in memory.objects.items()
        for item in objects
    }


def test_scrubbing_ends_where_it_began_to_be_needless(memory: MemoryApi) -> None:
    api = connect(memory.access)
    assert cluster.restore_of(api) == ""
    assert [volume.claim for volume in cluster.scrub(api, LEFT).lost] == ["files"]
    assert cluster.restore_of(api) == "restore-1"
    after, request_count = state(memory), len(memory.requests)
    assert cluster.scrub(api, LEFT).operations == ()
    assert state(memory) == after
    assert not [request for request in memory.requests[request_count:] if not request.startswith("GET")]
    assert "/api/v1/persistentvolumeclaims files" in after


@given(st.integers(1, 30))
def test_a_scrub_that_was_cut_short_goes_on(requests: int) -> None:
    final_states = []
    for stop_after in (None, requests):
        with memory_api() as memory:
            memory.resources = [
                type(kind)(kind.group, kind.version, kind.plural, kind.kind, kind.namespaced, frozenset({"list"}))
                for kind in scrub.KINDS
            ]
            for kind, objects in listed(*json.loads(json.dumps(OBJECTS))).items():
                memory.objects[kind.path] = objects
            api = connect(memory.access)
            if stop_after is not None:
                for operation in select(listed(*json.loads(json.dumps(OBJECTS))), LEFT).operations[:stop_after]:
                    perform(api, operation)
            cluster.scrub(api, LEFT)
            final_states.append(state(memory))
    assert final_states[0] == final_states[1]


def test_releasing_gives_back_what_was_held(memory: MemoryApi) -> None:
    api = connect(memory.access)
    cluster.scrub(api, LEFT)
    (web,) = [item for item in memory.objects[DEPLOYMENTS.path] if item["metadata"]["name"] == "web"]
    assert (web["spec"]["replicas"], holds.ANNOTATION in web["metadata"]["annotations"]) == (0, True)
    (replica_set,) = memory.objects[REPLICA_SETS.path]
    replica_set["metadata"]["annotations"] = dict(web["metadata"]["annotations"])  # as the Deployment controller does
    assert cluster.release(api) == ["Deployment app/web", "CronJob app/nightly"]
    assert (web["spec"]["replicas"], web["metadata"].get("annotations")) == (2, None)
    assert not replica_set["metadata"]["annotations"]
    assert memory.objects[CRON_JOBS.path][0]["spec"] == {"suspend": False}
    assert cluster.release(api) == []


def test_a_cluster_that_k3s_began_anew_is_not_taken_for_the_restored_one(memory: MemoryApi) -> None:
    """In a restored cluster, ``kube-system`` is older than the backup."""
    api = connect(memory.access)
    with pytest.raises(RestoreFailed, match="started a new cluster"):
        cluster.see_restored(api, ASKED.sealed)
    memory.resources.append(NAMESPACES)
    memory.objects[NAMESPACES.path] = [made(NAMESPACES, "kube-system", at=NEW)]
    with pytest.raises(RestoreFailed, match="started a new cluster"):
        cluster.see_restored(api, ASKED.sealed)
    memory.objects[NAMESPACES.path] = [made(NAMESPACES, "kube-system")]
    cluster.see_restored(api, ASKED.sealed)


def test_what_comes_back_each_time_is_said(memory: MemoryApi) -> None:

    def recreate(_: str) -> None:
        if not memory.objects[scrub.CSI_NODES.path]:
            memory.add(scrub.CSI_NODES, made(scrub.CSI_NODES, "srv1"))

    memory.on_request = recreate
    with pytest.raises(RestoreFailed, match="CSINode srv1"):
        cluster.scrub(connect(memory.access), LEFT)


def test_labels_and_readiness(memory: MemoryApi) -> None:
    """A node without a pod network counts as ready if the network is applied later."""
    api = connect(memory.access)
    cluster.set_labels(api, "new1", {"node-role.kubernetes.io/worker": "true"})
    node = memory.objects[scrub.NODES.path][1]
    assert node["metadata"]["labels"] == {"node-role.kubernetes.io/worker": "true"}
    with pytest.raises(RestoreFailed, match=r"node \S+ not found"):
        cluster.set_labels(api, "nobody", {"a": "b"})
    with pytest.raises(RestoreFailed, match="new1, nobody"):
        cluster.wait_ready(api, ["new1", "nobody"], 0, pause=lambda _: None)
    message = "container runtime network not ready: NetworkReady=false reason:NetworkPluginNotReady message:..."
    node["status"] = {"conditions": [{"type": "Ready", "status": "False", "message": message}]}
    cluster.wait_ready(api, ["new1"], 0, network=False, pause=lambda _: None)
    with pytest.raises(RestoreFailed, match="new1"):
        cluster.wait_ready(api, ["new1"], 0, pause=lambda _: None)
    node["status"] = {"conditions": [{"type": "Ready", "status": "True"}]}
    cluster.wait_ready(api, ["new1"], 0, pause=lambda _: None)
