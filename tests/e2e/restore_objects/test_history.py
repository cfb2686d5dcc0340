"""Objects whose meaning depends on what happened to them in the old cluster, on two real API servers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import pytest

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, get_if_exists
from drkit.common.errors import KubeRefused
from drkit.sources.objects.restore.apply import apply
from drkit.sources.objects.restore.isolation import RehearsalFilter
from drkit.sources.objects.restore.namespace_clone import CloneFilter
from drkit.sources.objects.restore.rename_namespaces import rename_in_objects
from drkit.sources.objects.restore.selection import parse_selector, select_objects, spool_objects
from drkit.sources.objects.restore.verification import verify_objects
from tests.support.kube.live_objects import (
    ANY_OBJECT,
    CLAIMS,
    CONTAINER,
    CUSTOM,
    DEFINITIONS,
    DEPLOYMENTS,
    PORTS,
    SERVICES,
    SHOP,
    VOLUMES,
    await_field,
    create,
    deployment,
    owned_by,
)
from tests.support.kube.manifest_export import Exported
from tests.support.lab.planes import Plane, plane
from tests.support.waiting import until

pytestmark = [pytest.mark.hours, pytest.mark.timeout(1800)]

JOBS = "/apis/batch/v1/namespaces/shop/jobs"
STATEFUL_SETS = "/apis/apps/v1/namespaces/shop/statefulsets"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/shop/leases"
SNAPSHOTS = "/apis/snapshot.storage.k8s.io/v1/namespaces/shop/volumesnapshots"
CONTENTS = "/apis/snapshot.storage.k8s.io/v1/volumesnapshotcontents"
CHECKPOINTS = "/apis/autoscaling.k8s.io/v1/namespaces/shop/checkpoints"
POLICIES = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies"
BINDINGS = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings"
DISCOVERY_BINDING = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/system:discovery"
JOB: Object = {"template": {"spec": {"containers": [CONTAINER], "restartPolicy": "Never"}}, "backoffLimit": 0}
HOLDER = {"holderIdentity": "a", "renewTime": "2026-01-01T00:00:00.000000Z"}


def pods_of(cluster: Plane, job: str, namespace: str = "shop") -> list[Object]:
    pods = cluster.objects(f"/api/v1/namespaces/{namespace}/pods")
    return [pod for pod in pods if fields.labels(pod).get("job-name") == job]


def await_condition(cluster: Plane, path: str, name: str, status: str = "True") -> None:
    def conditions() -> dict[str, str]:
        return {item["type"]: item["status"] for item in fields.items(cluster.api.get(path), "status", "conditions")}

    until(lambda: conditions().get(name) == status, every=0.2)


def add_jobs(cluster: Plane) -> None:
    for name, phase, completions in (("done", "Succeeded", 1), ("failed", "Failed", 1), ("half", "Succeeded", 2)):
        create(cluster, JOBS, name, spec={**JOB, "completions": completions})
        await_field(cluster, f"{JOBS}/{name}", "status.active", 1)
        cluster.api.patch(f"{SHOP}/pods/{fields.name(pods_of(cluster, name)[0])}/status", {"status": {"phase": phase}})
    await_condition(cluster, f"{JOBS}/done", "Complete")
    await_condition(cluster, f"{JOBS}/failed", "Failed")
    await_field(cluster, f"{JOBS}/half", "status.succeeded", 1)


def add_workloads(cluster: Plane) -> None:
    create(cluster, f"{SHOP}/serviceaccounts", "removed")
    for path in (DEPLOYMENTS, STATEFUL_SETS):
        for name, pod in (("orphan", {"serviceAccountName": "removed"}), ("stuck", {})):
            create(cluster, path, name, spec=deployment(f"{name}-{path[-4:]}", **pod))
            await_field(cluster, f"{path}/{name}", "status.replicas", 1)
        changed = cluster.api.patch(f"{path}/stuck", {"spec": {"template": {"spec": {"hostname": "broken"}}}})
        await_field(cluster, f"{path}/stuck", "status.observedGeneration", changed["metadata"]["generation"])
    cluster.api.delete(f"{SHOP}/serviceaccounts/removed")

    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    scratch = {"name": "scratch", "ephemeral": {"volumeClaimTemplate": {"spec": claim}}}
    driver = create(cluster, f"{SHOP}/pods", "driver", spec={"containers": [CONTAINER], "volumes": [scratch]})
    until(lambda: get_if_exists(cluster.api, f"{CLAIMS}/driver-scratch"), every=0.2)
    create(cluster, CLAIMS, "of-pod", owned_by(driver), spec=claim)
    create(cluster, SERVICES, "of-pod", owned_by(driver), spec={"ports": PORTS})
    create(cluster, f"{SHOP}/configmaps", "of-pod", owned_by(driver), binaryData={"a": "/w=="})


def add_credentials_and_locks(cluster: Plane) -> None:
    account = {"annotations": {"kubernetes.io/service-account.name": "default"}}
    create(cluster, f"{SHOP}/secrets", "frozen", account, type="kubernetes.io/service-account-token")
    until(lambda: cluster.api.get(f"{SHOP}/secrets/frozen").get("data"), every=0.2)
    cluster.api.patch(f"{SHOP}/secrets/frozen", {"immutable": True})
    revoked = {"annotations": {"rbac.authorization.kubernetes.io/autoupdate": "false"}}
    cluster.api.patch(DISCOVERY_BINDING, {"metadata": revoked, "subjects": None})
    create(cluster, LEASES, "elected", spec=HOLDER)
    metadata = {"namespace": "shop", "name": "declared", "annotations": {"a": "b"}}
    cluster.make([{"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata}])
    cluster.api.patch(f"{LEASES}/declared", {"spec": HOLDER})


def add_custom_resource(cluster: Plane, path: str, kind: str, spec: Object, status: Object) -> Object:
    group = path.split("/")[2]
    plural = path.rpartition("/")[2]
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": ANY_OBJECT}}
    definition = {
        "group": group,
        "scope": "Namespaced" if "/namespaces/" in path else "Cluster",
        "names": {"kind": kind, "plural": plural},
        "versions": [{**version, "subresources": {"status": {}}}],
    }
    approval = {"annotations": {"api-approved.kubernetes.io": "unapproved"}}
    create(cluster, DEFINITIONS, f"{plural}.{group}", approval, spec=definition)
    await_condition(cluster, f"{DEFINITIONS}/{plural}.{group}", "Established")
    create(cluster, path, "a", apiVersion=f"{group}/v1", kind=kind, spec=spec)
    return cluster.api.patch(f"{path}/a/status", {"status": status})


def add_changed_definitions(cluster: Plane) -> None:
    for kind, status in (("Alpha", {}), ("Omega", {"id": 1})):
        add_custom_resource(cluster, f"{CUSTOM}/{kind.lower()}s", kind, {"replicas": -1}, status)
    owner = owned_by(cluster.api.get(f"{CUSTOM}/omegas/a"))
    create(cluster, f"{SHOP}/pods", "of-operator", owner, spec={"containers": [CONTAINER]})
    omega = cluster.api.get(f"{DEFINITIONS}/omegas.example.com")["spec"]
    scale = {"scale": {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas"}}
    omega["versions"][0]["subresources"] |= scale
    cluster.api.patch(f"{DEFINITIONS}/omegas.example.com", {"spec": omega})
    cluster.api.patch(f"{DEFINITIONS}/alphas.example.com", {"spec": {"names": {"shortNames": ["omega"]}}})
    names = {"kind": "Omega", "plural": "betas"}
    create(cluster, DEFINITIONS, "betas.example.com", spec={**omega, "names": names})
    for plural in ("alphas", "betas"):
        await_condition(cluster, f"{DEFINITIONS}/{plural}.example.com", "NamesAccepted", "False")


def add_storage(cluster: Plane) -> None:
    source = {"source": {"persistentVolumeClaimName": "data"}}
    bound = {"boundVolumeSnapshotContentName": "a"}
    snapshot = add_custom_resource(cluster, SNAPSHOTS, "VolumeSnapshot", source, bound)
    reference = {key: snapshot["metadata"][key] for key in ("namespace", "name", "uid")}
    content = {"source": {"volumeHandle": "7"}, "volumeSnapshotRef": reference}
    add_custom_resource(cluster, CONTENTS, "VolumeSnapshotContent", content, {"snapshotHandle": "monday"})
    add_custom_resource(cluster, CHECKPOINTS, "Checkpoint", {}, {"samples": 9})
    size = {"storage": "1Gi"}
    spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": "removed"}
    provisioned = {"annotations": {"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"}}
    create(cluster, VOLUMES, "lost", provisioned, spec={**spec, "capacity": size, "hostPath": {"path": "/a"}})
    create(cluster, CLAIMS, "data", spec={**spec, "resources": {"requests": size}})
    await_field(cluster, f"{CLAIMS}/data", "status.phase", "Bound")


@pytest.fixture(scope="module")
def exported() -> Exported:
    with plane() as cluster:
        create(cluster, "/api/v1/namespaces", "shop")
        until(lambda: cluster.objects(f"{SHOP}/serviceaccounts"), every=0.2)
        for add in (add_jobs, add_workloads, add_credentials_and_locks, add_changed_definitions, add_storage):
            add(cluster)
        return cluster.export()


@pytest.fixture(scope="module")
def new_cluster(exported: Exported) -> Iterator[Plane]:
    with plane() as cluster, spool_objects(exported.restorable) as objects:
        apply(cluster.api, objects)
        yield cluster


@pytest.mark.parametrize(
    ("path", "field", "expected"),
    [
        (f"{JOBS}/done", "status.succeeded", 1),
        (f"{JOBS}/done", "spec.suspend", False),
        (f"{JOBS}/failed", "status.failed", 1),
        (f"{SERVICES}/of-pod", "spec.type", "ClusterIP"),
        (f"{SHOP}/configmaps/of-pod", "binaryData.a", "/w=="),
        (f"{SHOP}/secrets/frozen", "data.namespace", "c2hvcA=="),
        (f"{LEASES}/declared", "metadata.annotations.a", "b"),
        (f"{CLAIMS}/of-pod", "status.phase", "Pending"),
        (DISCOVERY_BINDING, "subjects", None),
        (f"{CUSTOM}/alphas/a", "status", {}),
        (f"{CUSTOM}/omegas/a", "spec.replicas", -1),
        (f"{CHECKPOINTS}/a", "status.samples", 9),
        (f"{SNAPSHOTS}/a", "spec.source", {"volumeSnapshotContentName": "a"}),
        (f"{CONTENTS}/a", "spec.source", {"snapshotHandle": "monday"}),
        (f"{CONTENTS}/a", "spec.volumeSnapshotRef", {"namespace": "shop", "name": "a"}),
    ],
)
def test_field_is_restored(new_cluster: Plane, path: str, field: str, expected: object) -> None:
    until(lambda: fields.at(new_cluster.api.get(path), *field.split(".")) == expected, every=0.2)


def test_comparison_names_what_the_controllers_cannot_recreate(exported: Exported, new_cluster: Plane) -> None:
    expected = {
        ("apiextensions.k8s.io/customresourcedefinitions", "betas.example.com"),
        ("apps/deployments", "the pods of shop/orphan"),
        ("apps/deployments", "the earlier revision of shop/stuck"),
        ("apps/statefulsets", "the pods of shop/orphan"),
        ("apps/statefulsets", "the earlier revision of shop/stuck"),
        ("core/pods", "shop/of-operator"),
        ("batch/jobs", "the progress of shop/half"),
        ("core/persistentvolumeclaims", "the volume of shop/data"),
    }
    with spool_objects(exported.restorable) as objects:
        assert not apply(new_cluster.api, objects).replaced  # as --resume does

        def omitted() -> dict[tuple[str, str], str]:
            kinds = verify_objects(new_cluster.api, objects).kinds
            return {(kind.kind, text.partition(" (")[0]): text for kind in kinds for text in kind.omitted}

        until(lambda: omitted().keys() >= expected, every=0.5)
        assert omitted().keys() == expected
        assert 'serviceaccount "removed" not found' in omitted()["apps/statefulsets", "the pods of shop/orphan"]
        comparison = verify_objects(new_cluster.api, objects)
    assert comparison.complete
    different = [(change.name, change.fields[0].path) for kind in comparison.kinds for change in kind.different]
    assert different == [("frozen", "immutable"), ("alphas.example.com", "spec.names.shortNames[0]")]


def require_finished(cluster: Plane, namespace: str) -> None:
    until(lambda: pods_of(cluster, "half", namespace), every=0.2)
    assert fields.has_condition(cluster.api.get(f"{JOBS.replace('shop', namespace)}/done"), "Complete")
    assert not pods_of(cluster, "done", namespace) + pods_of(cluster, "failed", namespace)


def test_finished_job_does_not_run_again(new_cluster: Plane) -> None:
    require_finished(new_cluster, "shop")


def test_copy_gets_no_snapshot_and_runs_no_finished_job(exported: Exported, new_cluster: Plane) -> None:
    selectors = [
        parse_selector(f"manifests/{name}") for name in ("-/Namespace/shop", "shop/Job", "shop/VolumeSnapshot")
    ]
    selected = list(select_objects(exported.restorable, selectors))
    done = next(obj for _, obj in selected if fields.name(obj) == "done")
    del done["status"]["conditions"][:-1]  # as Kubernetes 1.30 recorded it
    names = {"shop": "copy"}
    with spool_objects(rename_in_objects(CloneFilter(names)(selected), names)) as objects:
        apply(new_cluster.api, objects, in_use=True)
    require_finished(new_cluster, "copy")
    assert not new_cluster.objects(SNAPSHOTS.replace("shop", "copy"))
    snapshots = [obj for obj in exported.raw if obj["kind"].startswith("VolumeSnapshot")]
    assert [RehearsalFilter()(obj) for obj in snapshots] == [None, None]


def test_running_job_and_held_lease_are_left_alone(exported: Exported, new_cluster: Plane) -> None:
    new_cluster.api.delete(f"{JOBS}/failed")
    create(new_cluster, JOBS, "failed", spec={**JOB, "completions": 1})
    new_cluster.api.patch(f"{LEASES}/declared", {"spec": {"holderIdentity": "new"}})
    with spool_objects(exported.restorable) as objects:
        apply(new_cluster.api, objects, in_use=True)
    await_field(new_cluster, f"{JOBS}/failed", "status.active", 1)
    assert new_cluster.api.get(f"{LEASES}/declared")["spec"]["holderIdentity"] == "new"
    assert get_if_exists(new_cluster.api, f"{LEASES}/elected") is None


@contextmanager
def denying_updates(cluster: Plane, name: str) -> Iterator[None]:
    rule = {"apiGroups": ["apps"], "apiVersions": ["*"], "operations": ["UPDATE"], "resources": ["deployments"]}
    validation = {"expression": f"object.metadata.name != '{name}'", "message": "too old"}
    create(cluster, POLICIES, name, spec={"matchConstraints": {"resourceRules": [rule]}, "validations": [validation]})
    create(cluster, BINDINGS, name, spec={"policyName": name, "validationActions": ["Deny"]})

    def is_denied() -> bool:
        try:
            cluster.api.patch(f"{DEPLOYMENTS}/{name}", {"metadata": {"labels": {"probe": "a"}}})
        except KubeRefused:
            return True
        return False

    until(is_denied, every=0.2)
    yield
    cluster.api.delete(f"{BINDINGS}/{name}")


def test_younger_policy_waits_for_the_workloads(new_cluster: Plane) -> None:
    create(new_cluster, DEPLOYMENTS, "denied", spec=deployment("denied"))
    with denying_updates(new_cluster, "denied"):
        backup = new_cluster.export()

    with spool_objects(backup.restorable) as objects:
        policies = replace(objects, entries=[entry for entry in objects.entries if "Admission" in entry.kind.kind])
        apply(new_cluster.api, policies, defer_limits=True)
        assert not new_cluster.objects(BINDINGS)
        apply(new_cluster.api, policies)
    assert new_cluster.objects(BINDINGS)
