"""Tests for removing and recreating a CloudNativePG Cluster whose volumes are lost."""

from __future__ import annotations

import copy
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.cluster.cnpg import volume_bytes
from drkit.common.values import Ref
from drkit.sources.postgres.details import DumpDetails, DumpVersions
from drkit.sources.postgres.restore import cnpg_recreate, cnpg_spec
from drkit.sources.postgres.restore.cnpg_recreate import (
    ClusterDependents,
    build_record,
    find_dependents,
    plan_removal,
    recorded_replacement,
)
from drkit.sources.postgres.restore.cnpg_spec import (
    ReplacementCluster,
    build_replacement,
    find_incompatibilities,
    finishing_patch,
)
from tests.support.kube.merge_patch import apply_merge_patch
from tests.support.restore.cnpg_objects import ID, OWNER, Object, cluster, make_object, secret

CLUSTER = Ref("postgres", "main-db")


def finished(recreated: ReplacementCluster) -> Object:
    return apply_merge_patch(copy.deepcopy(recreated.cluster), finishing_patch(recreated.cluster) or {})


def initdb(recreated: ReplacementCluster) -> Object:
    (method,) = recreated.cluster["spec"]["bootstrap"]
    assert method == "initdb"
    return dict(recreated.cluster["spec"]["bootstrap"]["initdb"])


def test_new_cluster_keeps_owner_and_secret_and_skips_init_sql() -> None:
    options = {
        "database": "shop",
        "owner": "keeper",
        "secret": {"name": "mine"},
        "dataChecksums": True,
        "postInitSQL": ["create role \"x\" password 'secret'"],
    }

    recreated = build_replacement(cluster({"bootstrap": {"initdb": options}}), [], {}, ID)

    assert initdb(recreated) == {
        "database": "shop",
        "owner": "keeper",
        "secret": {"name": "mine"},
        "dataChecksums": True,
    }
    assert (recreated.database, recreated.owner) == ("shop", "keeper")
    assert recreated.warnings == ("one-time bootstrap steps are not run again (postInitSQL)",)


def test_owner_and_database_default_to_the_app_secret() -> None:
    secrets = [secret("main-db-app", username="docfast", dbname="papers", password="p")]
    recreated = build_replacement(cluster(), secrets, {}, ID)
    assert initdb(recreated) == {"database": "papers", "owner": "docfast", "secret": {"name": "main-db-app"}}
    assert initdb(build_replacement(cluster(), [], {}, ID))["owner"] == "app"


@pytest.mark.parametrize("method", ["recovery", "pg_basebackup"])
def test_other_data_sources_are_set_aside_until_the_data_is_loaded(method: str) -> None:
    spec = {
        "bootstrap": {method: {"source": "old", "database": "shop", "owner": "keeper", "secret": {"name": "s"}}},
        "externalClusters": [{"name": "old"}],
        "replica": {"enabled": True, "source": "old"},
    }
    recreated = build_replacement(cluster(spec), [], {}, ID)
    assert initdb(recreated) == {"database": "shop", "owner": "keeper", "secret": {"name": "s"}}
    assert not {"externalClusters", "replica"} & recreated.cluster["spec"].keys()
    assert [warning.partition(";")[0] for warning in recreated.warnings] == ["no longer a replica of another cluster"]
    final = finished(recreated)["spec"]
    assert (final["bootstrap"], final["externalClusters"]) == (spec["bootstrap"], spec["externalClusters"])


def test_encoding_and_locale_come_from_the_descriptor() -> None:
    details: dict[str, Any] = {
        "encoding": "UTF8",
        "properties": {"collate": "de_DE.utf8", "ctype": "de_DE.utf8", "provider": "icu", "locale": "de"},
    }
    spec = {"bootstrap": {"initdb": {"database": "shop", "encoding": "LATIN1", "walSegmentSize": 32}}}

    recreated = initdb(
        build_replacement(cluster(spec), [], {"shop": DumpDetails.model_validate(details), "other": DumpDetails()}, ID)
    )

    assert recreated["encoding"] == "UTF8"
    assert (recreated["localeCollate"], recreated["localeProvider"], recreated["icuLocale"]) == (
        "de_DE.utf8",
        "icu",
        "de",
    )
    assert recreated["walSegmentSize"] == 32


def test_wal_archive_gets_a_new_server_name() -> None:
    """The old cluster's backups must never be overwritten."""
    spec = {
        "backup": {"barmanObjectStore": {"destinationPath": "s3://x", "serverName": "old"}, "retentionPolicy": "7d"},
        "plugins": [
            {"name": "barman-cloud.cloudnative-pg.io", "isWALArchiver": True, "parameters": {"barmanObjectName": "o"}},
            {"name": "other"},
        ],
    }
    first = build_replacement(cluster(spec), [], {}, ID).cluster
    assert first["spec"]["backup"]["barmanObjectStore"]["serverName"] == f"old-drkit-{ID}"
    assert first["spec"]["backup"]["retentionPolicy"] == "7d"
    assert first["spec"]["plugins"][0]["parameters"] == {"barmanObjectName": "o", "serverName": f"main-db-drkit-{ID}"}
    assert first["spec"]["plugins"][1] == {"name": "other"}
    second = build_replacement(first, [], {}, "later").cluster
    assert second["spec"]["backup"]["barmanObjectStore"]["serverName"] == "old-drkit-later"


def test_hibernation_and_fencing_are_removed() -> None:
    """They would make the restore wait forever."""
    annotations = {"cnpg.io/hibernation": "on", "cnpg.io/fencedInstances": '["*"]', "mine": "kept"}
    recreated = build_replacement(cluster(annotations=annotations, finalizers=["x"]), [], {}, ID)
    assert finished(recreated)["metadata"]["annotations"] == {"mine": "kept"}
    assert "finalizers" not in recreated.cluster["metadata"]
    assert len(recreated.warnings) == 2


_names = st.text("abc-", min_size=1, max_size=6)
_json = st.recursive(st.none() | st.booleans() | st.integers(0, 9) | _names, lambda inner: st.lists(inner, max_size=2))
_specs = st.fixed_dictionaries(
    {"storage": st.fixed_dictionaries({"size": _names})},
    optional={
        "instances": st.integers(1, 3),
        "bootstrap": st.dictionaries(
            st.sampled_from(["initdb", "recovery", "pg_basebackup", "odd"]),
            st.none() | st.dictionaries(st.sampled_from(["database", "owner", "secret", "import", "encoding"]), _json),
        ),
        "externalClusters": _json,
        "replica": _json,
        "backup": _json | st.fixed_dictionaries({"barmanObjectStore": st.dictionaries(_names, _json)}),
        "plugins": _json | st.lists(st.fixed_dictionaries({"isWALArchiver": st.booleans(), "parameters": _json})),
        "affinity": _json,
        "postgresql": _json,
    },
)
_metadata = st.dictionaries(st.sampled_from(["annotations", "labels", "finalizers", "ownerReferences"]), _json)


@given(_specs, _metadata)
def test_recreating_any_cluster_is_idempotent_and_keeps_other_settings(spec: Object, metadata: Object) -> None:
    before = cluster(spec, **metadata)
    untouched = copy.deepcopy(before)

    recreated = build_replacement(before, [], {}, ID)

    assert before == untouched
    assert recreated.cluster.keys() == {"apiVersion", "kind", "metadata", "spec"}
    assert (
        not {"uid", "resourceVersion", "generation", "managedFields", "ownerReferences"}
        & recreated.cluster["metadata"].keys()
    )
    assert initdb(recreated).keys() >= {"database", "owner", "secret"}
    for key in ("storage", "instances", "affinity", "postgresql"):
        assert recreated.cluster["spec"].get(key) == before["spec"].get(key)
    assert not {"externalClusters", "replica"} & recreated.cluster["spec"].keys()

    second = build_replacement(recreated.cluster, [], {}, ID)
    assert second.cluster == recreated.cluster
    assert recorded_replacement(build_record(CLUSTER, recreated, ID), ID) == recreated
    assert recorded_replacement(build_record(CLUSTER, recreated, ID), "another") is None
    json.dumps(recreated.cluster)


@pytest.mark.parametrize(
    ("image", "expected"),
    [
        ("ghcr.io/cloudnative-pg/postgresql:17.2-1", 17),
        ("lab/postgresql:17.11", 17),
        ("registry:5000/postgresql:16@sha256:99", 16),
        ("registry:5000/postgresql", None),
        ("postgresql:latest", None),
        (None, None),
    ],
)
def test_major_version_comes_from_image_tag_or_catalog(image: str | None, expected: int | None) -> None:
    assert cnpg_spec.postgres_major(cluster({"imageName": image})) == expected
    assert cnpg_spec.postgres_major(cluster({"imageName": image, "imageCatalogRef": {"major": 15}})) == 15


@pytest.mark.parametrize(
    ("size", "expected"),
    [("10Gi", 10 * 1024**3), ("1G", 10**9), ("500M", 500_000_000), ("1.5Ki", 1536), ("7", 7), ("much", None)],
)
def test_volume_size_is_parsed_as_a_kubernetes_quantity(size: str, expected: int | None) -> None:
    assert volume_bytes(cluster({"storage": {"size": size}})) == expected


def test_newer_dump_and_too_small_volume_are_reported() -> None:
    details = DumpDetails(versions=DumpVersions(postgresql="18.1"), disk_bytes=20 * 1024**3)
    small = DumpDetails(versions=DumpVersions(postgresql="17.2"))
    messages = find_incompatibilities(cluster(), {"shop": details, "small": small})
    assert messages == [
        "it runs PostgreSQL 17, the dump of shop is from 18",
        f"its volumes have {10 * 1024**3} bytes, its databases need {20 * 1024**3}",
    ]
    assert find_incompatibilities(cluster(), {"small": small}) == []


def cluster_objects() -> ClusterDependents:
    """Return the cluster's objects, selected from among those of similar clusters."""
    other = {**OWNER, "name": "main-db-2"}
    label = {"cnpg.io/cluster": "main-db"}
    spec = {
        "superuserSecret": {"name": "root"},
        "certificates": {"serverCASecret": "authority"},
        "backup": {"barmanObjectStore": {"s3Credentials": {"accessKeyId": {"name": "keys", "key": "id"}}}},
        "managed": {"roles": [{"name": "reader", "passwordSecret": {"name": "reader-login"}}]},
    }

    secret_names = ["main-db-app", "root", "authority", "keys", "reader-login"]
    secrets = [secret(name, OWNER) for name in secret_names]
    secrets += [secret("odd", OWNER, {"kind": "Other", "name": "x"}), secret("main-db-2-app", other), secret("plain")]

    pods = [make_object("main-db-1", labels={**label, "cnpg.io/podRole": "instance"}), make_object("main-db-2-1")]
    pods += [
        make_object("pooler-x", labels={**label, "cnpg.io/podRole": "pooler"}),
        make_object("job", ownerReferences=[OWNER]),
    ]

    claims = [
        make_object("main-db-1", labels=label, finalizers=["kubernetes.io/pvc-protection"]),
        make_object("main-db-2-1"),
    ]
    volumes = [
        make_object(f"pvc-{claim}", spec={"claimRef": {"namespace": namespace, "name": claim}})
        for namespace, claim in (("postgres", "main-db-1"), ("postgres", "main-db-2-1"), ("other", "main-db-1"))
    ]
    for volume in volumes:
        del volume["metadata"]["namespace"]

    return find_dependents(CLUSTER, cluster(spec), secrets, pods, claims, volumes)


def names(objects: Any) -> list[str]:
    return [obj["metadata"]["name"] for obj in objects]


def test_cluster_objects_are_found_by_owner_label_and_name() -> None:
    found = cluster_objects()
    assert names(found.secrets) == ["main-db-app", "root", "authority", "keys", "reader-login", "odd"]
    assert names(found.pods) == ["main-db-1", "job"]
    assert names(found.claims) == ["main-db-1"]
    assert names(found.volumes) == ["pvc-main-db-1"]
    assert cnpg_recreate.find_cluster_claims(CLUSTER, found.claims) == {("postgres", "main-db-1")}


def test_secrets_are_orphaned_before_anything_is_deleted() -> None:
    recreated = build_replacement(cluster(), [], {}, ID)
    planned = plan_removal(CLUSTER, cluster(), cluster_objects(), recreated, ID)

    assert [(operation.verb, operation.path.rsplit("/", 2)[1]) for operation in planned] == [
        *[("patch", "secrets")] * 6,
        ("apply", "configmaps"),
        ("delete", "clusters"),
        *[("delete", "pods")] * 2,
        ("delete", "persistentvolumes"),
        ("delete", "persistentvolumeclaims"),
        ("patch", "persistentvolumeclaims"),
    ]

    former = {"drkit.dev/former-owners": json.dumps([OWNER])}
    assert [operation.content for operation in planned[4:6]] == [
        {"metadata": {"annotations": former, "ownerReferences": None}},
        {"metadata": {"annotations": former, "ownerReferences": [{"kind": "Other", "name": "x"}]}},
    ]
    assert all(operation.uid for operation in planned if operation.verb == "delete")


def test_unowned_secret_is_not_patched() -> None:
    free = ClusterDependents([secret("main-db-app")], [], [], [])
    planned = plan_removal(CLUSTER, None, free, build_replacement(cluster(), [], {}, ID), ID)
    assert [operation.verb for operation in planned] == ["apply"]
