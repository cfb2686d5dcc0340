"""Which repair is the smallest."""

from typing import cast

import pytest

from drkit.cluster.k3s import DatastoreType
from drkit.cluster.kube.api import KubeApi
from drkit.cluster.nodes.ssh import SshNode
from drkit.common.errors import PreflightFailed, UsageError
from drkit.config.sections import ClusterConfig
from drkit.restore.repair.examine import ClusterIsLost, ClusterState, diagnose
from drkit.steps.plan_contents import Role
from drkit.steps.repair import Damage, ExaminedNode, NodeCondition, Repair
from drkit.target.machines import connect_examined

ETCD = DatastoreType.EMBEDDED_ETCD


def repair_of(servers: str, agents: str = "", *, chosen: str = "", datastore: DatastoreType = ETCD) -> Repair | None:
    """Each word is the condition of a node. The API server works if a k3s server is ready."""
    nodes = [
        ExaminedNode(
            name=f"{role}-{number}", role=cast("Role", role), condition=NodeCondition(word), address=f"{role}{number}"
        )
        for role, words in (("server", servers), ("agent", agents))
        for number, word in enumerate(words.split(), start=1)
    ]
    api = cast("KubeApi", object()) if "ready" in servers else None

    return diagnose(ClusterState(nodes=tuple(nodes), api=api), chosen.split(), datastore)


@pytest.mark.parametrize(
    ("servers", "agents", "damage", "lost"),
    [
        ("ready", "ready lost", Damage.NODES, ["agent-2"]),
        ("ready ready lost", "", Damage.NODES, ["server-3"]),
        ("running lost lost", "running", Damage.QUORUM, ["server-2", "server-3"]),
        ("lost", "running lost", Damage.DATASTORE, ["server-1", "agent-2"]),
        ("running", "running lost", Damage.DATASTORE, []),
        ("stopped", "running lost", Damage.STOPPED, []),
    ],
)
def test_smallest_repair(servers: str, agents: str, damage: Damage, lost: list[str]) -> None:
    repair = repair_of(servers, agents)

    assert repair is not None
    assert (repair.damage, [node.name for node in repair.lost]) == (damage, lost)


def test_healthy_cluster_needs_none() -> None:
    assert repair_of("ready", "ready") is None


def test_node_that_runs_is_replaced_only_by_name() -> None:
    with pytest.raises(PreflightFailed, match="may still have its data"):
        repair_of("ready", "running")

    repair = repair_of("ready", "running lost", chosen="agent-1")
    assert repair is not None
    assert [node.name for node in repair.lost] == ["agent-1"]

    with pytest.raises(UsageError, match="expected one of server-1"):
        repair_of("ready", chosen="typo")


def test_datastore_that_others_share_is_never_replaced() -> None:
    with pytest.raises(PreflightFailed, match="no working datastore"):
        repair_of("running running running")
    with pytest.raises(PreflightFailed, match="no working datastore"):
        repair_of("running", datastore=DatastoreType.POSTGRESQL)


def test_cluster_without_any_node_is_lost() -> None:
    with pytest.raises(ClusterIsLost):
        repair_of("lost", "lost")


@pytest.mark.parametrize("chosen", [(), ("old-name",)])
def test_renamed_machine_is_never_fenced(chosen: tuple[str, ...]) -> None:
    old = ExaminedNode(name="old-name", role="server", condition=NodeCondition.RUNNING, address="10.0.0.2")
    state = ClusterState(
        nodes=(old, old.replace(name="new-name", condition=NodeCondition.READY)), api=cast("KubeApi", object())
    )

    with pytest.raises(PreflightFailed, match="new-name now has its address") as refusal:
        diagnose(state, chosen, ETCD)

    assert "new-name node-role.kubernetes.io/etcd- && kubectl delete" in refusal.value.hint, "it keeps its member"


def test_replaced_node_is_not_confused_with_the_machine_that_has_its_name() -> None:
    cluster = ClusterConfig.model_validate({"agents": [{"name": "two", "address": "192.0.2.4"}]})
    replaced = ExaminedNode(name="two", role="agent", condition=NodeCondition.LOST, address="192.0.2.3")

    with connect_examined(cluster, replaced) as connection:  # it is lazy, and sends nothing
        assert isinstance(connection, SshNode)
        assert connection._address == "192.0.2.3"
