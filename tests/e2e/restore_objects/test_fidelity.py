"""Objects that are hard to restore make one round trip between two real API servers, and are compared raw."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace

import pytest

from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import Object
from drkit.sources.objects.restore.apply import ObjectsRefused, apply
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

PAUSED = "/apis/apps/v1/namespaces/kube-public/deployments/paused"
INGRESSES = "/apis/networking.k8s.io/v1/namespaces/shop/ingresses"
ADMINS = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/cluster-admin"


def add_workloads(old_cluster: Plane) -> None:
    duplicates = {
        **CONTAINER,
        "env": [{"name": "A", "value": value} for value in "12"],
        "ports": [{"containerPort": 80}] * 2,
    }
    web = create(
        old_cluster, DEPLOYMENTS, "twice", spec=deployment("twice", containers=[duplicates], imagePullSecrets=[{}, {}])
    )
    create(old_cluster, f"{SHOP}/configmaps", "of-deployment", owned_by(web), data={"a": "b"})
    create(old_cluster, f"{SHOP}/configmaps", "many-keys", data={f"key-{number:070}": "x" for number in range(12_000)})
    create(old_cluster, f"{SHOP}/pods", "root", spec={"containers": [CONTAINER]})

    classes = "/apis/scheduling.k8s.io/v1/priorityclasses"
    create(old_cluster, classes, "removed", value=5)
    account = {"annotations": {"kubernetes.io/service-account.name": "default"}}
    create(
        old_cluster,
        f"{SHOP}/secrets",
        "token",
        account,
        type="kubernetes.io/service-account-token",
        data={"own": "YQ=="},
    )
    until(lambda: "token" in old_cluster.api.get(f"{SHOP}/secrets/token")["data"], every=0.2)
    create(old_cluster, f"{SHOP}/pods", "urgent", spec={"containers": [CONTAINER], "priorityClassName": "removed"})
    old_cluster.api.delete(f"{classes}/removed")

    old_cluster.api.patch(
        ADMINS, {"subjects": [*old_cluster.api.get(ADMINS)["subjects"], {"kind": "User", "name": "ada"}]}
    )

    create(old_cluster, f"{SHOP}/configmaps", "leaving", {"finalizers": ["example.com/wait"]})
    old_cluster.api.delete(f"{SHOP}/configmaps/leaving")


def add_unrepeated_dependents(old_cluster: Plane) -> None:
    create(old_cluster, PAUSED.rpartition("/")[0], "paused", spec=deployment("paused"))
    await_field(old_cluster, PAUSED, "status.replicas", 1)
    old_cluster.api.patch(PAUSED, {"spec": {"paused": True}})
    old_cluster.kubectl("-n", "kube-public", "create", "cronjob", "rare", "--image=a", "--schedule=0 0 29 2 *")
    old_cluster.kubectl("-n", "kube-public", "create", "job", "manual", "--from=cronjob/rare")


def add_addresses(old_cluster: Plane) -> None:
    shared = [
        {"name": name.lower(), "protocol": name, "port": port, "nodePort": 30003}
        for port, name in enumerate(("TCP", "UDP"), 1)
    ]
    create(old_cluster, SERVICES, "shared", spec={"type": "NodePort", "ports": shared[:1]})
    old_cluster.api.patch(f"{SERVICES}/shared", {"spec": {"ports": shared}})

    create(old_cluster, SERVICES, "chosen", spec={"clusterIP": "10.43.0.53", "ports": PORTS})
    fixed_addresses = {
        "clusterIP": "10.43.0.54",
        "ports": [{"port": 80, "nodePort": 30001}],
        "healthCheckNodePort": 30002,
    }
    create(
        old_cluster,
        SERVICES,
        "taken",
        spec={"type": "LoadBalancer", "externalTrafficPolicy": "Local", **fixed_addresses},
    )
    create(old_cluster, SERVICES, "assigned", spec={"type": "NodePort", "ports": PORTS})

    label = {"labels": {"endpoints.kubernetes.io/managed-by": "endpoint-controller"}}
    create(
        old_cluster,
        f"{SHOP}/endpoints",
        "chosen",
        label,
        subsets=[{"addresses": [{"ip": "192.0.2.7"}], "ports": PORTS}],
    )

    backend = {"defaultBackend": {"service": {"name": "chosen", "port": {"number": 80}}}}
    create(old_cluster, INGRESSES, "classless", spec=backend)
    create(old_cluster, INGRESSES, "two-classes", {"annotations": {"kubernetes.io/ingress.class": "a"}}, spec=backend)
    old_cluster.api.patch(f"{INGRESSES}/two-classes", {"spec": {"ingressClassName": "b"}})


def add_custom_resources(old_cluster: Plane) -> Object:
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": ANY_OBJECT}}
    with_status = {**version, "subresources": {"status": {}}}
    for kind, served in (("License", with_status), ("Note", version), ("Relic", version)):
        plural = f"{kind.lower()}s"
        spec = {"group": "example.com", "scope": "Namespaced", "names": {"kind": kind, "plural": plural}}
        create(old_cluster, DEFINITIONS, f"{plural}.example.com", spec={**spec, "versions": [served]})
        old_cluster.kubectl("wait", "--for=condition=Established", f"crd/{plural}.example.com")
        create(
            old_cluster,
            f"{CUSTOM}/{plural}",
            "a",
            apiVersion="example.com/v1",
            kind=kind,
            spec={"a": None},
            status={"id": 7},
        )

    owner = old_cluster.api.patch(f"{CUSTOM}/licenses/a/status", {"status": {"id": 8}})
    create(old_cluster, DEPLOYMENTS, "of-operator", owned_by(owner), spec=deployment("of-operator"))

    stricter = {**with_status, "schema": {"openAPIV3Schema": {**ANY_OBJECT, "required": ["seats"]}}}
    old_cluster.api.patch(f"{DEFINITIONS}/licenses.example.com", {"spec": {"versions": [stricter]}})

    webhook = {"conversionReviewVersions": ["v1"], "clientConfig": {"url": "https://127.0.0.1:1"}}
    versions = [version, {**version, "name": "v2", "storage": False}]
    conversion = {"strategy": "Webhook", "webhook": webhook}
    old_cluster.api.patch(
        f"{DEFINITIONS}/relics.example.com", {"spec": {"versions": versions, "conversion": conversion}}
    )
    return owner


def add_volume(old_cluster: Plane, name: str, claim: str, metadata: Object | None = None) -> None:
    size = {"storage": "5Gi"}
    modes = {"accessModes": ["ReadWriteOnce"]}
    provisioned = {"annotations": {"pv.kubernetes.io/provisioned-by": "csi.hetzner.cloud"}}
    source = {"driver": "csi.hetzner.cloud", "volumeHandle": name}
    create(old_cluster, VOLUMES, name, provisioned, spec={**modes, "capacity": size, "csi": source})
    create(old_cluster, CLAIMS, claim, metadata, spec={**modes, "resources": {"requests": size}, "volumeName": name})
    await_field(old_cluster, f"{CLAIMS}/{claim}", "status.phase", "Bound")


def add_later_policies(old_cluster: Plane) -> None:
    old_cluster.api.patch(SHOP, {"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}})
    create(
        old_cluster, f"{SHOP}/resourcequotas", "small", spec={"hard": {"count/deployments.apps": "1", "services": "1"}}
    )

    limits = [{"type": "PersistentVolumeClaim", "max": {"storage": "1Gi"}}, {"type": "Container", "max": {"cpu": "1"}}]
    for namespace in ("shop", "default"):
        create(old_cluster, f"/api/v1/namespaces/{namespace}/limitranges", "small", spec={"limits": limits})
    create(old_cluster, DEPLOYMENTS.replace("shop", "default"), "defaulted", spec=deployment("defaulted"))

    default = {
        "annotations": {f"{kind}class.kubernetes.io/is-default-class": "true" for kind in ("storage", "ingress")}
    }
    create(old_cluster, "/apis/storage.k8s.io/v1/storageclasses", "new", default, provisioner="example.com/a")
    create(
        old_cluster, "/apis/networking.k8s.io/v1/ingressclasses", "new", default, spec={"controller": "example.com/a"}
    )


@pytest.fixture(scope="module")
def old_cluster() -> Iterator[Plane]:
    with plane() as cluster:
        create(cluster, "/api/v1/namespaces", "shop")
        until(lambda: cluster.objects(f"{SHOP}/serviceaccounts"), every=0.2)
        add_workloads(cluster)
        add_unrepeated_dependents(cluster)
        add_addresses(cluster)
        add_volume(cluster, "released", "photos")
        cluster.api.delete(f"{CLAIMS}/photos")
        await_field(cluster, f"{VOLUMES}/released", "status.phase", "Released")
        add_volume(cluster, "current", "photos")
        add_volume(cluster, "owned", "owned", owned_by(add_custom_resources(cluster)))
        add_later_policies(cluster)
        yield cluster


@pytest.fixture(scope="module")
def exported(old_cluster: Plane) -> Exported:
    return old_cluster.export()


@pytest.fixture(scope="module")
def new_cluster(old_cluster: Plane, exported: Exported) -> Iterator[Plane]:
    with plane() as cluster, spool_objects(exported.restorable) as objects:
        create(
            cluster, SERVICES.replace("shop", "default"), "first", spec=old_cluster.api.get(f"{SERVICES}/taken")["spec"]
        )
        apply(cluster.api, objects)
        until(lambda: "token" in cluster.api.get(f"{SHOP}/secrets/token")["data"], every=0.2)
        yield cluster


@pytest.mark.parametrize(
    ("path", "field"),
    [
        (f"{DEPLOYMENTS}/twice", "spec"),
        (f"{DEPLOYMENTS}/of-operator", "spec"),
        (f"{SHOP}/configmaps/of-deployment", "data"),
        (f"{SHOP}/configmaps/many-keys", "data"),
        (f"{SHOP}/pods/root", "spec"),
        (SHOP, "metadata.labels"),
        (f"{SHOP}/secrets/token", "data.own"),
        (f"{SHOP}/limitranges/small", "spec"),
        (f"{SHOP}/resourcequotas/small", "spec"),
        (ADMINS, "subjects"),
        (PAUSED, "status.replicas"),
        (f"{SERVICES}/shared", "spec"),
        (f"{SERVICES}/chosen", "spec"),
        (f"{SERVICES}/assigned", "spec"),
        (f"{SHOP}/endpoints/chosen", "subsets"),
        (f"{INGRESSES}/classless", "spec"),
        (f"{INGRESSES}/two-classes", "spec"),
        (f"{CUSTOM}/licenses/a", "status"),
        (f"{DEFINITIONS}/licenses.example.com", "spec"),
        (f"{CUSTOM}/notes/a", "status"),
        (f"{CUSTOM}/relics/a", "spec"),
        (f"{VOLUMES}/released", "status.phase"),
        (f"{VOLUMES}/current", "spec.csi"),
        (f"{CLAIMS}/photos", "spec.volumeName"),
        (f"{CLAIMS}/photos", "status.phase"),
        (f"{CLAIMS}/owned", "status.phase"),
    ],
)
def test_field_is_restored(old_cluster: Plane, new_cluster: Plane, path: str, field: str) -> None:
    expected = fields.at(old_cluster.api.get(path), *field.split("."))
    assert expected
    await_field(new_cluster, path, field, expected)


def test_token_is_issued_by_the_new_cluster(old_cluster: Plane, new_cluster: Plane) -> None:
    assert (
        len({cluster.api.get(f"{SHOP}/secrets/token")["data"]["token"] for cluster in (old_cluster, new_cluster)}) == 2
    )


def test_pods_of_workloads_get_default_resources(new_cluster: Plane) -> None:
    pods = "/api/v1/namespaces/default/pods"
    until(lambda: new_cluster.objects(pods), every=0.2)
    (pod,) = new_cluster.objects(pods)
    assert pod["spec"]["containers"][0]["resources"]["limits"] == {"cpu": "1"}


def test_comparison_reports_exactly_the_unrestorable_fields(exported: Exported, new_cluster: Plane) -> None:
    with spool_objects(exported.restorable) as objects:
        apply(new_cluster.api, objects)  # as --resume does
        comparison = verify_objects(new_cluster.api, objects)

    assert comparison.complete
    omitted = [name for kind in comparison.kinds for name in kind.omitted]
    assert [re.sub(r"\(pods .* violates PodSecurity.*", "(Pod Security)", name) for name in omitted] == [
        "shop/leaving (it was being deleted)",
        "the pods of shop/of-operator (Pod Security)",
        "the pods of shop/twice (Pod Security)",
        "kube-public/manual (a manual run of a CronJob that had not finished)",
    ]
    assert {
        change.name: {field.path for field in change.fields} for kind in comparison.kinds for change in kind.different
    } == {
        "urgent": {"spec.priority", "spec.priorityClassName"},
        "taken": {"spec.clusterIP", "spec.clusterIPs[0]", "spec.ports[0].nodePort", "spec.healthCheckNodePort"},
    }


@pytest.mark.slow
def test_pod_security_is_not_lifted_for_controllers(exported: Exported, new_cluster: Plane) -> None:
    kind, pod = next(item for item in exported.restorable if fields.name(item[1]) == "root")
    namespace = select_objects(exported.restorable, [parse_selector("manifests/-/Namespace/shop")])
    late_pod = {**pod, "metadata": {"name": "late", "namespace": "shop"}}
    with (
        spool_objects([*namespace, (kind, late_pod)]) as objects,
        pytest.raises(ObjectsRefused, match="violates PodSecurity"),
    ):
        apply(new_cluster.api, objects)
    assert {fields.name(obj) for obj in new_cluster.objects(f"{SHOP}/pods")} == {"root", "urgent"}


def test_bindings_in_a_living_cluster_are_never_changed(exported: Exported, new_cluster: Plane) -> None:
    await_field(new_cluster, f"{CLAIMS}/photos", "status.phase", "Bound")

    def rebind(obj: Object) -> Object:
        if obj["kind"] == "PersistentVolume":
            obj["spec"]["claimRef"]["name"] = "other"
        return restorable.unbind_claim(obj)

    with spool_objects(exported.restorable) as objects:
        entries = [entry for entry in objects.entries if entry.name in {"current", "photos"}]
        apply(new_cluster.api, replace(objects, entries=entries), rebind, in_use=True)
    assert new_cluster.api.get(f"{VOLUMES}/current")["spec"]["claimRef"]["name"] == "photos"
    assert new_cluster.api.get(f"{CLAIMS}/photos")["spec"]["volumeName"] == "current"
