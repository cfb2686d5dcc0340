"""What was stored on a lost node."""

from typing import Any

from drkit.cluster.kube.client import connect
from drkit.cluster.kube.resources import PODS
from drkit.common.values import Ref
from drkit.restore.repair.lost_data import StorageObjects, find_lost_data
from drkit.restore.repair.way import _mounted_host_paths
from drkit.steps.repair import DataDirectory, ExaminedNode, LostData, NodeAccess, NodeCondition
from tests.support.kube.api_server import memory_api

LOST = ExaminedNode(name="w1", hostname="w1", role="agent", condition=NodeCondition.LOST, address="")


def lost_data(node_by_claim: dict[str, str], labels: dict[str, str]) -> LostData:
    """Return what is lost with w1. A claim without a node has a network volume."""
    claims: list[dict[str, Any]] = []
    volumes: list[dict[str, Any]] = []

    for name, node in node_by_claim.items():
        on_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}
        affinity = {"nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}}} if node else {}
        volumes.append({"metadata": {"name": name}, "spec": affinity})
        claims.append({"metadata": {"namespace": "shop", "name": name, "labels": labels}, "spec": {"volumeName": name}})

    return find_lost_data(StorageObjects(claims=claims, volumes=volumes), (), [LOST])


def test_only_local_volumes_of_that_node_are_lost() -> None:
    data = lost_data({"here": "w1", "elsewhere": "w2", "network": ""}, {})

    assert [claim["metadata"]["name"] for claim in data.claims] == ["here"]
    assert data.without_backup == ("shop/here",)


def test_postgresql_with_a_surviving_instance_loses_nothing() -> None:
    data = lost_data({"db-1": "w1", "db-2": "w2"}, {"cnpg.io/cluster": "db"})

    assert data == LostData(instance_claims=(Ref("shop", "db-1"),))


def test_postgresql_without_a_surviving_instance_is_created_again() -> None:
    data = lost_data({"db-1": "w1"}, {"cnpg.io/cluster": "db"})

    assert (data.clusters, data.instance_claims) == ((Ref("shop", "db"),), ())


def test_host_path_that_is_newer_than_the_backup_is_named() -> None:
    directory = DataDirectory(node=LOST.name, claim=Ref("shop", "hostpath_mnt_files"), path="/mnt/files")
    data = find_lost_data(StorageObjects(claims=[], volumes=[]), (), [LOST], [directory])

    assert data.without_backup == ("shop/hostpath_mnt_files",)


def test_host_path_of_a_reinstalled_node_is_known_from_its_pod() -> None:
    spec = {
        "nodeName": "w1",
        "containers": [{"name": "web", "volumeMounts": [{"name": "files", "mountPath": "/files"}]}],
        "volumes": [{"name": "files", "hostPath": {"path": "/mnt/files"}}],
    }

    with memory_api() as server:
        server.resources.append(PODS)
        server.add(PODS, {"metadata": {"namespace": "shop", "name": "web"}, "spec": spec})
        found = _mounted_host_paths(connect(server.access), [LOST.replace(access=NodeAccess.BLANK)])

    assert found == [DataDirectory(node="w1", claim=Ref("shop", "hostpath_mnt_files"), path="/mnt/files")]
