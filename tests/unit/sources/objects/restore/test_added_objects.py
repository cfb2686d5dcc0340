"""Which objects count as added since a backup, and which of them an undo deletes."""

from __future__ import annotations

from typing import Any

import pytest

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, Resource
from drkit.common.values import Ref
from drkit.sources.objects.restore.added_objects import find_added, object_name
from drkit.sources.objects.restore.cluster_managed import helm_release
from drkit.sources.objects.restore.confirm_changes import last_writer

DELETED = ""


def make(api_version: str, kind: str, name: str, spec: Object | None = None, **metadata: Any) -> Object:
    metadata = {"name": name, "namespace": "shop", "uid": f"{kind}/{name}", **metadata}
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec or {}}


def owned_by(owner: Object) -> list[Object]:
    return [{"apiVersion": owner["apiVersion"], "kind": owner["kind"], "uid": owner["metadata"]["uid"]}]


def revision(release: str, number: int) -> Object:
    secret = make("v1", "Secret", f"sh.helm.release.v1.{release}.v{number}", labels={"name": release})
    return {**secret, "type": "helm.sh/release.v1"}


def kind_of(obj: Object) -> Resource:
    kind = obj["kind"]
    return Resource(fields.api_group(obj), "v1", f"{kind.lower()}s", kind, namespaced=True, verbs=frozenset({"create"}))


def decide(*added: Object, backup: tuple[Object, ...] = ()) -> dict[str, str]:
    """Return the reason to keep each added object, by its name."""
    live = [(kind_of(obj), obj) for obj in (*backup, *added)]
    names = {object_name(kind_of(obj), obj) for obj in backup}

    found = find_added(live, names, {helm_release(obj) for obj in backup}, {Ref("shop", "webhook")})
    return {fields.name(item.obj): item.reason_to_keep for item in found}


def test_what_controllers_and_drkit_create_is_not_added() -> None:
    web = make("apps/v1", "Deployment", "web")
    generated = [
        make("apps/v1", "ReplicaSet", "web-1", ownerReferences=owned_by(web)),
        make("v1", "ConfigMap", "kube-root-ca.crt"),
        make("v1", "ServiceAccount", "default"),
        make("v1", "Secret", "tls", annotations={"cert-manager.io/certificate-name": "web"}),
        make("coordination.k8s.io/v1", "Lease", "leader"),
        make("rbac.authorization.k8s.io/v1", "RoleBinding", "drkit-database-access"),
    ]
    assert decide(web, *generated) == {"web": DELETED}


@pytest.mark.parametrize(
    "obj",
    [
        make("v1", "PersistentVolumeClaim", "it"),
        make("postgresql.cnpg.io/v1", "Cluster", "it"),
        make("example.org/v1", "Deployment", "it"),
        make("apps/v1", "StatefulSet", "it", {"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"}}),
        make("v1", "Service", "it", finalizers=["service.kubernetes.io/load-balancer-cleanup"]),
        make("v1", "Secret", "it", generateName="key-"),
    ],
)
def test_object_that_is_more_than_its_manifest_is_kept(obj: Object) -> None:
    assert decide(obj)["it"] != DELETED


def test_owner_is_kept_if_a_claim_or_a_restored_object_would_go_with_it() -> None:
    job = make("batch/v1", "Job", "job")
    pod = make("v1", "Pod", "pod", ownerReferences=owned_by(job))
    claim = make("v1", "PersistentVolumeClaim", "data", ownerReferences=owned_by(pod))
    assert decide(job, pod, claim) == {"job": "PersistentVolumeClaim data would be deleted with it"}

    adopted = make("v1", "Secret", "old", ownerReferences=owned_by(job))
    assert decide(job, backup=(adopted,)) == {"job": "Secret old would be deleted with it"}


def test_kept_object_keeps_what_it_refers_to() -> None:
    cluster = make("postgresql.cnpg.io/v1", "Cluster", "db", {"bootstrap": {"initdb": {"secret": {"name": "login"}}}})
    decisions = decide(cluster, make("v1", "Secret", "login"), make("v1", "Secret", "other"))
    assert (decisions["login"], decisions["other"]) == ("Cluster shop/db refers to it", DELETED)


def test_backend_of_a_webhook_is_kept_with_all_that_it_needs() -> None:
    rbac = "rbac.authorization.k8s.io/v1"
    template = {"metadata": {"labels": {"app": "policy"}}, "spec": {"serviceAccountName": "account"}}
    grant = {"subjects": [{"kind": "ServiceAccount", "name": "account"}], "roleRef": {"kind": "Role", "name": "role"}}

    decisions = decide(
        make("v1", "Service", "webhook", {"selector": {"app": "policy"}}),
        make("apps/v1", "Deployment", "backend", {"template": template}),
        make("v1", "ServiceAccount", "account"),
        {**make(rbac, "RoleBinding", "binding"), **grant},
        make(rbac, "Role", "role"),
        make("apps/v1", "Deployment", "other"),
    )

    assert {name for name, reason in decisions.items() if reason == DELETED} == {"other"}


def test_later_helm_revisions_go_unless_the_release_is_new_and_keeps_data() -> None:
    def claim(release: str) -> Object:
        return make("v1", "PersistentVolumeClaim", release, annotations={"meta.helm.sh/release-name": release})

    installer = make("helm.toolkit.fluxcd.io/v2", "HelmRelease", "flux")
    releases = [revision("old", 2), revision("new", 1), revision("flux", 1), revision("stateless", 1)]
    decisions = decide(*releases, claim("old"), claim("new"), installer, backup=(revision("old", 1),))

    deleted = {name for name, reason in decisions.items() if reason == DELETED}
    assert deleted == {"sh.helm.release.v1.old.v2", "sh.helm.release.v1.stateless.v1"}


def test_field_is_attributed_to_its_manager_rather_than_to_the_last_writer() -> None:
    managers = [
        {"manager": "flux", "time": "1", "fieldsV1": {"f:data": {"f:app.ini": {}}}},
        {"manager": "labeler", "time": "2", "fieldsV1": {"f:metadata": {}}},
        {"manager": "drkit", "time": "3", "fieldsV1": {"f:data": {"f:app.ini": {}}}},
    ]
    live = {"metadata": {"managedFields": managers}}
    assert (last_writer(live, 'data["app.ini"]'), last_writer(live, "data.removed")) == ("flux", "labeler")
