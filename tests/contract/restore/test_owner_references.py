"""Objects that an operator generated are left to the operator, or restored with their owner references."""

from __future__ import annotations

import copy
from typing import cast

import pytest

from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.kube.client import connect
from drkit.common.values import Ref
from drkit.sources.postgres.restore.cnpg_recreate import remove_old_cluster
from tests.support.kube.api_server import MemoryApi, resource
from tests.support.kube.cluster_site import ClusterSite
from tests.support.restore.owned_objects import (
    BACKUPS,
    BUNDLES,
    CERTIFICATES,
    CLUSTERS,
    EXTERNAL,
    INGRESSES,
    SEALED,
    SECRETS,
    add,
    restoring,
    site,
)
from tests.support.restore.step_runner import RESTORE_ID

__all__ = ["site"]


def metadata_of(api: MemoryApi, kind: Resource) -> Object:
    """Return the metadata of the newest object of a kind."""
    return cast("Object", api.objects[kind.path][-1]["metadata"])


@pytest.mark.parametrize("kind", [CERTIFICATES, SEALED, EXTERNAL, BUNDLES], ids=lambda kind: kind.kind)
def test_generated_secret_refers_to_its_restored_owner(site: ClusterSite, kind: Resource) -> None:
    """The reference keeps all its fields and gets the owner's new UID; a second run changes nothing."""
    reference = {**add(site.api, kind, "web"), "blockOwnerDeletion": True}
    add(site.api, SECRETS, "web", reference)
    with restoring(site) as work:
        work.run("apply")
        expected = [{**reference, "uid": metadata_of(site.api, kind)["uid"]}]
        assert metadata_of(site.api, SECRETS).get("ownerReferences") == expected != [reference]
        before = copy.deepcopy(site.api.objects)
        work.run("apply")
        assert work.run("objects").equal
        assert site.api.objects == before
        assert work.texts("warning") == []


def test_plain_references_of_any_kind_are_restored(site: ClusterSite) -> None:
    """Some operators mark their objects with references that are not controller references."""
    references = [{**add(site.api, kind, "web"), "controller": False} for kind in (SEALED, EXTERNAL)]
    add(site.api, INGRESSES, "web", *references)
    with restoring(site) as work:
        work.run("apply")
    owner_uids = [reference["uid"] for reference in metadata_of(site.api, INGRESSES).get("ownerReferences", [])]
    assert owner_uids == [metadata_of(site.api, kind)["uid"] for kind in (SEALED, EXTERNAL)]


@pytest.mark.parametrize("mode", ["manifests", "etcd", "partial"])
def test_pooler_secret_belongs_to_the_new_cluster_after_the_load(site: ClusterSite, mode: str) -> None:
    """CloudNativePG integrates a pooler only if the Cluster owns its Secret, and must not do so during the load."""
    add(site.api, SECRETS, "db-pooler", add(site.api, CLUSTERS, "db"))
    with restoring(site, mode) as work:
        if mode == "etcd":
            remove_old_cluster(connect(site.api.access), Ref("shop", "db"), {}, RESTORE_ID)
        else:
            site.api.objects.clear()
            work.run("apply")
        assert "ownerReferences" not in metadata_of(site.api, SECRETS)
        reference = add(site.api, CLUSTERS, "db", uid="new")
        for _ in range(2):
            work.run("owners")
            assert metadata_of(site.api, SECRETS)["ownerReferences"] == [reference]
            assert not metadata_of(site.api, SECRETS).get("annotations")


def test_owner_that_an_operator_generates_is_found_later_or_reported(site: ClusterSite) -> None:
    """cert-manager generates the Certificate of an Ingress; until then the Secret gets no dangling reference."""
    add(site.api, SECRETS, "tls", add(site.api, CERTIFICATES, "tls", add(site.api, INGRESSES, "web")))
    with restoring(site) as work:
        work.run("apply")
        work.run("objects")
        assert "ownerReferences" not in metadata_of(site.api, SECRETS)
        assert "Secret shop/tls (Certificate tls not found)" in "".join(work.texts("warning"))
        reference = add(site.api, CERTIFICATES, "tls", uid="new")
        work.run("objects")
        assert metadata_of(site.api, SECRETS)["ownerReferences"] == [reference]


def test_conflict_with_the_operator_is_retried(site: ClusterSite, monkeypatch: pytest.MonkeyPatch) -> None:
    """The operator may change the Secret at the same moment."""
    monkeypatch.setattr("drkit.sources.objects.restore.steps._OWNERS_SECONDS", 30.0)
    add(site.api, SECRETS, "db-pooler", add(site.api, CLUSTERS, "db"))
    with restoring(site) as work:
        work.run("apply")
        reference = add(site.api, CLUSTERS, "db", uid="new")
        site.api.fail("secrets/db-pooler", status=409)
        work.run("owners")
    assert metadata_of(site.api, SECRETS)["ownerReferences"] == [reference]


def test_current_controller_is_kept(site: ClusterSite) -> None:
    """A Secret that another operator has taken over since the backup gets no second controller."""
    add(site.api, SECRETS, "web", add(site.api, SEALED, "web"))
    with restoring(site, "partial") as work:
        current = add(site.api, EXTERNAL, "web", uid="new")
        add(site.api, SECRETS, "web", current)
        work.run("owners")
    assert metadata_of(site.api, SECRETS)["ownerReferences"] == [current]


def test_owner_that_is_being_deleted_gets_no_dependents(site: ClusterSite) -> None:
    """The garbage collector would delete the restored Secret with it."""
    add(site.api, SECRETS, "web", add(site.api, SEALED, "web"))
    with restoring(site, "partial") as work:
        add(site.api, SECRETS, "web")
        metadata_of(site.api, SEALED)["deletionTimestamp"] = "2026-03-01T12:00:00Z"
        work.run("owners")
    assert "ownerReferences" not in metadata_of(site.api, SECRETS)


def test_renamed_object_belongs_only_to_renamed_owners(site: ClusterSite) -> None:
    """A cluster-scoped owner did not generate the renamed object and might prune it."""
    add(site.api, SECRETS, "web", add(site.api, SEALED, "web"), {**add(site.api, BUNDLES, "ca"), "controller": False})
    with restoring(site, namespaces=(("shop", "store"),)) as work:
        work.run("apply")
    secret = metadata_of(site.api, SECRETS)
    owner = metadata_of(site.api, SEALED)
    assert secret["namespace"] == owner["namespace"] == "store"
    assert [reference["uid"] for reference in secret.get("ownerReferences", [])] == [owner["uid"]]


def test_copy_does_not_wait_for_an_owner_that_is_left_out(site: ClusterSite) -> None:
    add(site.api, SECRETS, "web", add(site.api, SEALED, "web"), {**add(site.api, BUNDLES, "ca"), "controller": False})
    with restoring(site, "partial", only=("manifests/shop",), namespaces=(("shop", "copy"),)) as work:
        work.run("apply")
        work.run("owners")
        changed, left_out = work.texts("warning")
    assert changed.startswith("changed in the clone: Secret shop/web: its owner (SealedSecret, Bundle) is not cloned")
    assert left_out.startswith("not cloned: SealedSecret shop/web: ")
    secret = metadata_of(site.api, SECRETS)
    assert (secret["namespace"], metadata_of(site.api, SEALED)["namespace"]) == ("copy", "shop")
    assert "ownerReferences" not in secret


def test_records_of_an_operators_work_are_left_to_the_operator(site: ClusterSite) -> None:
    """Without its status a finished Backup would run again, and a Certificate would ignore its next private key."""
    add(site.api, BACKUPS, "nightly-20260301")
    site.api.objects[BACKUPS.path][0]["status"] = {"phase": "completed"}
    add(site.api, SECRETS, "tls-x7k2p", add(site.api, CERTIFICATES, "tls"))
    metadata_of(site.api, SECRETS)["labels"] = {"cert-manager.io/next-private-key": "true"}
    with restoring(site) as work:
        work.run("apply")
    assert [len(site.api.objects.get(kind.path, [])) for kind in (BACKUPS, SECRETS, CERTIFICATES)] == [0, 0, 1]


@pytest.mark.parametrize("name", ["Database", "Publication", "Subscription", "ScheduledBackup"])
def test_objects_that_act_on_databases_are_applied_after_the_load(site: ClusterSite, name: str) -> None:
    """CloudNativePG would create schemas and publications that collide with the dump's, or back up empty databases."""
    kind = resource(f"{name.lower()}s", name, "postgresql.cnpg.io")
    site.api.resources.append(kind)
    add(site.api, kind, "shop")
    with restoring(site) as work:
        work.run("apply")
        assert not site.api.objects.get(kind.path)
        assert work.run("objects").equal
        assert metadata_of(site.api, kind)["name"] == "shop"
        assert work.texts("warning") == []
