"""Which objects a refill creates."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from drkit.cluster.gitops.reconcilers import ObjectKey
from drkit.cluster.kube.api import Object
from drkit.cluster.views.base import api_resource
from drkit.common.values import Ref
from drkit.restore.refill.inventory import ObjectInventory
from drkit.restore.refill.missing_objects import MissingObjects
from drkit.steps.plan_contents import PendingData
from tests.support.kube.gitops_objects import application, kustomization, with_metadata
from tests.support.kube.refill_objects import (
    claim,
    controller,
    deployment,
    helm_installed,
    manifest,
    namespace,
    owned_by,
    sealing_key,
    secret,
)

SHOP = [namespace("shop"), deployment("shop/db"), claim("shop/data"), secret("shop/key")]


def restored(only_old: Sequence[Object], both: Sequence[Object] = (), **pending: Any) -> set[str]:
    new = [namespace("kube-system"), *both]
    old = ObjectInventory([*only_old, *new])
    kinds = {key: api_resource(obj["apiVersion"], f"{key.kind.lower()}s", key.kind) for key, obj in old.by_key.items()}
    return set(map(str, MissingObjects(old, ObjectInventory(new), kinds, PendingData(**pending)).restored))


def names(objects: Sequence[Object]) -> set[str]:
    return {str(ObjectKey.of(obj)) for obj in objects}


@pytest.mark.parametrize("reconciler", [kustomization("git/shop", SHOP), application("git/shop", SHOP)])
def test_objects_from_git_are_restored_only_for_their_data(reconciler: Object) -> None:
    assert restored(SHOP) == names(SHOP)
    assert restored(SHOP, [reconciler]) == set()
    assert restored(SHOP, [reconciler], claims=[Ref("shop", "data")]) == names([namespace("shop"), claim("shop/data")])
    assert restored(SHOP, [reconciler], workloads=[Ref("shop", "db")]) == names(SHOP)


def test_helm_release_is_restored_unless_the_cluster_or_k3s_has_it() -> None:
    release = helm_installed("shop/shop", deployment("shop/web"), secret("shop/key"), revision=7)
    chart = manifest("helm.cattle.io/v1", "HelmChart", "kube-system/shop", spec={"targetNamespace": "shop"})

    assert restored(release) == names(release)
    assert restored(release, helm_installed("shop/shop")) == set()
    assert restored(release, [chart]) == {"Secret shop/key"}


def test_release_of_a_late_flux_gets_only_its_secrets() -> None:
    labels = {"helm.toolkit.fluxcd.io/name": "shop", "helm.toolkit.fluxcd.io/namespace": "shop"}
    marked = [with_metadata(obj, labels=labels) for obj in (deployment("shop/web"), secret("shop/key"))]
    assert restored(helm_installed("shop/shop", *marked)) == {"Secret shop/key"}


def test_nothing_of_the_old_machines_comes_back() -> None:
    webhook = {"clientConfig": {"service": {"namespace": "storage", "name": "hook"}}}
    old = [
        deployment("kube-system/cloud-controller", {"secret": {"secretName": "token"}}),
        secret("kube-system/token"),
        manifest("storage.k8s.io/v1", "StorageClass", "cloud", provisioner="csi.example.org"),
        manifest("cilium.io/v2", "CiliumIdentity", "4711"),
        manifest("longhorn.io/v1beta2", "Replica", "storage/on-old-disk"),
        manifest("v1", "Service", "storage/hook"),
        manifest("admissionregistration.k8s.io/v1", "MutatingWebhookConfiguration", "hook", webhooks=[webhook]),
        sealing_key("old"),
    ]
    driver = [namespace("storage"), *controller("storage/driver", "create", "persistentvolumes")]
    assert restored(old, driver) == names([sealing_key("old")])


def test_dependents_follow_their_owner() -> None:
    owner = manifest("example.org/v1", "Database", "shop/db")
    objects = [owned_by(deployment("shop/db"), owner), owned_by(secret("shop/db"), owner)]
    git = kustomization("git/shop", [owner])
    with_dump = [Ref("shop", "db")]

    assert restored([owner, *objects], [git]) == set()
    assert restored([owner, *objects], [git], workloads=with_dump) == names([owner, *objects])
    assert restored(objects, [git, owner], workloads=with_dump) == {"Secret shop/db"}


def test_only_a_static_volume_comes_with_its_claim() -> None:
    static = manifest("v1", "PersistentVolume", "disk", spec={"claimRef": {"namespace": "shop", "name": "data"}})
    provisioned = with_metadata(static, annotations={"pv.kubernetes.io/provisioned-by": "csi.example.org"})
    data = claim("shop/data")

    assert restored([static, data]) == names([static, data])
    assert restored([provisioned, data]) == names([data])
    assert restored([static], [data | {"status": {"phase": "Bound"}}]) == set()
