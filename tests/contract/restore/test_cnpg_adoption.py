"""Starting a CloudNativePG cluster on its old volume. The API is in memory, and the primary is a real PostgreSQL.

A stand-in for the operator starts the primary only if it would adopt a claim by the rule of ``getOrphanPVCs``.
"""

from __future__ import annotations

import pytest

from drkit.cluster.cnpg import barman_archive
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.resources import CLAIMS, PODS, VOLUMES
from drkit.cluster.workloads.claims import find_network_volumes
from drkit.common.errors import RestoreFailed
from drkit.common.values import Ref
from drkit.sources.postgres.restore import cnpg_adoption
from drkit.sources.postgres.restore.cnpg_adoption import AdoptVolumes, DumpedState
from drkit_lab.postgres import LabPostgres
from tests.support.kube.api_server import MemoryApi
from tests.support.kube.cluster_site import ClusterSite
from tests.support.restore.owned_objects import CLUSTERS, add, restoring, site

__all__ = ["site"]


def instance_storage(number: int, role: str, owner: Object, source: Object | None = None) -> tuple[Object, Object]:
    """Return the claim and the volume of an instance, as the operator and the provisioner leave them."""
    metadata = {
        "namespace": "shop",
        "name": f"db-{number}",
        "uid": f"claim-{number}",
        "labels": {"cnpg.io/cluster": "db", "cnpg.io/instanceRole": role},
        "annotations": {"cnpg.io/nodeSerial": str(number)},
        "ownerReferences": [owner],
    }
    claim = {"metadata": metadata, "spec": {"volumeName": f"pv-{number}"}, "status": {"phase": "Bound"}}

    reference = {key: metadata[key] for key in ("namespace", "name", "uid")}
    spec = {"claimRef": reference, **(source or {"csi": {"driver": "csi.hetzner.cloud", "volumeHandle": str(number)}})}
    provisioned = {"pv.kubernetes.io/provisioned-by": "csi.hetzner.cloud"}
    volume = {
        "metadata": {"name": f"pv-{number}", "annotations": provisioned},
        "spec": spec,
        "status": {"phase": "Bound"},
    }

    return (
        {"apiVersion": "v1", "kind": CLAIMS.kind, **claim},
        {"apiVersion": "v1", "kind": VOLUMES.kind, **volume},
    )


def operate(api: MemoryApi) -> None:
    for cluster in api.objects.get(CLUSTERS.path, []):
        if "status" in cluster:
            continue

        (claim,) = api.objects[CLAIMS.path]
        assert not claim["metadata"].get("ownerReferences")
        assert fields.labels(claim)["cnpg.io/cluster"] == "db"
        name = f"db-{claim['metadata']['annotations']['cnpg.io/nodeSerial']}"

        cluster["status"] = {"currentPrimary": name, "targetPrimary": name, "instanceNames": [name]}
        metadata = {"namespace": "shop", "name": name, "uid": name, "labels": {"cnpg.io/cluster": "db"}}
        container = {"name": "postgres", "ready": True, "containerID": "containerd://1"}
        api.objects[PODS.path] = [{"metadata": metadata, "status": {"containerStatuses": [container]}}]


def test_primary_starts_on_its_old_volume_unless_that_is_behind_the_dumps(
    site: ClusterSite, postgres: LabPostgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner = add(site.api, CLUSTERS, "db")
    site.api.objects[CLUSTERS.path][0]["spec"] = {"instances": 2}
    for claim, volume in (instance_storage(1, "replica", owner), instance_storage(2, "primary", owner)):
        site.api.put(CLAIMS, claim)
        site.api.put(VOLUMES, volume)

    monkeypatch.setattr(cnpg_adoption, "maintenance_session", lambda _: postgres.dsn("postgres").connect())
    with postgres.dsn("postgres").connect() as session:
        ((system, xmin),) = session.execute("select system_identifier::text, txid_current() from pg_control_system()")
    dumped = DumpedState(system=system, xmin=xmin)

    def adoption(**dumps: DumpedState) -> AdoptVolumes:
        return AdoptVolumes(cluster=Ref("shop", "db"), volumes={"db-2": "pv-2"}, dumps=dumps)

    with restoring(site) as work:
        work.run("apply")
        site.api.on_request = lambda _: operate(site.api)
        work.run(adoption(postgres=dumped, dropped=dumped))

        (volume,) = site.api.objects[VOLUMES.path]
        assert volume["spec"]["claimRef"] == {"namespace": "shop", "name": "db-2"}
        assert volume["spec"]["csi"]["volumeHandle"] == "2"
        assert any("database dropped of shop/db was dropped" in text for text in work.texts("warning"))

        with pytest.raises(RestoreFailed, match="is older than the dump of postgres"):
            work.run(adoption(postgres=dumped.replace(xmin=xmin + 10**9)), is_retry=True)
        with pytest.raises(RestoreFailed, match="has another PostgreSQL server"):
            work.run(adoption(postgres=dumped.replace(system="1")), is_retry=True)


def test_primary_counts_only_if_none_of_its_volumes_is_on_a_node() -> None:
    def primaries(*storage: tuple[Object, Object]) -> list[bool]:
        claims, volumes = zip(*storage, strict=True)
        return [volume.has_primary for volume in find_network_volumes(volumes, claims)]

    on_network = (instance_storage(1, "replica", {}), instance_storage(2, "primary", {}))
    assert primaries(*on_network) == [False, True]
    assert primaries(*on_network, instance_storage(3, "primary", {}, {"hostPath": {"path": "/wal"}})) == [False, False]


def test_barman_archive_is_found_built_in_and_as_a_plugin() -> None:
    def archive(**spec: object) -> str:
        return barman_archive({"metadata": {"name": "db"}, "spec": spec})

    plugin = {"name": "barman-cloud.cloudnative-pg.io", "parameters": {"barmanObjectName": "store"}}
    assert archive(backup={"barmanObjectStore": {"destinationPath": "s3://wal"}}) == "s3://wal, server db"
    assert archive(plugins=[plugin]) == "ObjectStore store, server db"
    assert archive(plugins=[{**plugin, "enabled": False}], backup={"volumeSnapshot": {}}) == ""
