"""Building a drill's cluster snapshot from Kubernetes objects."""

from __future__ import annotations

from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from drkit.availability.drill.choose_targets import resolve_scenario
from drkit.availability.drill.scenario_model import Scenario
from drkit.availability.drill.snapshot import find_primary
from drkit.cluster.views.cluster import ALL_VIEWS
from drkit.cluster.views.nodes import NodeTaint, NodeView
from tests.support.cluster_views import snapshot_of

READY = {"conditions": [{"type": "Ready", "status": "True"}]}


def _node(name: str, address: str, *roles: str, **spec: Any) -> dict[str, Any]:
    return {
        "metadata": {"name": name, "labels": {f"node-role.kubernetes.io/{role}": "true" for role in roles}},
        "spec": spec,
        "status": {
            **READY,
            "addresses": [
                {"type": "Hostname", "address": name},
                {"type": "ExternalIP", "address": "198.51.100.7"},
                {"type": "InternalIP", "address": address},
            ],
        },
    }


def _pod(name: str, node: str, labels: dict[str, str], **metadata: Any) -> dict[str, Any]:
    return {
        "metadata": {"namespace": "postgres", "name": name, "labels": labels, **metadata},
        "spec": {"nodeName": node},
        "status": {**READY, "phase": "Running"},
    }


def test_nodes_have_roles_status_and_internal_address_first() -> None:
    worker = _node("w1", "10.0.0.3", unschedulable=True, podCIDR="10.42.1.0/24")
    worker["status"]["conditions"] = [{"type": "Ready", "status": "Unknown"}]
    server = _node("mgr", "10.0.0.2", "control-plane", "etcd", podCIDRs=["10.42.0.0/24"])
    snapshot = snapshot_of({"Node": [worker, server]})
    assert [(node.name, node.ips, node.pod_ranges) for node in snapshot.nodes] == [
        ("mgr", ("10.0.0.2", "198.51.100.7"), ("10.42.0.0/24",)),
        ("w1", ("10.0.0.3", "198.51.100.7"), ("10.42.1.0/24",)),
    ]
    assert [(node.is_etcd_member, node.ready, node.cordoned) for node in snapshot.nodes] == [
        (True, True, False),
        (False, False, True),
    ]
    assert [node.is_server for node in snapshot.nodes] == [True, False]
    assert snapshot.api == ("10.0.0.2:6443",)


def test_postgres_instances_exclude_pooler_job_and_terminating_pods() -> None:
    labels = {"cnpg.io/cluster": "main-db"}
    pods = [
        _pod("main-db-2", "w2", labels),
        _pod("main-db-1", "w1", labels),
        _pod("main-db-1-initdb", "w1", labels, ownerReferences=[{"kind": "Job"}]),
        _pod("main-db-pooler-a", "w1", {**labels, "cnpg.io/poolerName": "main-db-pooler"}),
        _pod(
            "main-db-pooler-b", "w2", {"cnpg.io/poolerName": "main-db-pooler"}, deletionTimestamp="2026-11-22T00:00:00Z"
        ),
    ]
    cluster = {
        "metadata": {"namespace": "postgres", "name": "main-db"},
        "spec": {"instances": 2},
        "status": {"currentPrimary": "main-db-1", "targetPrimary": "main-db-1", "readyInstances": 2},
    }
    pooler = {"metadata": {"namespace": "postgres", "name": "main-db-pooler"}, "spec": {"cluster": {"name": "main-db"}}}
    service = {
        "metadata": {"namespace": "postgres", "name": "main-db-rw"},
        "spec": {"clusterIP": "10.43.0.9", "ports": [{"port": 5432}]},
    }
    headless = {"metadata": {"namespace": "postgres", "name": "headless"}, "spec": {"clusterIP": "None"}}

    snapshot = snapshot_of({"Pod": pods, "Cluster": [cluster], "Pooler": [pooler], "Service": [service, headless]})
    (database,) = snapshot.databases
    assert snapshot.instances(database) == ["main-db-1", "main-db-2"]
    assert [(found.name, found.role) for found in snapshot.poolers_of(database)] == [("main-db-pooler", "rw")]
    assert {found.name: found.cluster_ports for found in snapshot.services} == {"headless": [], "main-db-rw": [5432]}

    primary = find_primary("", None, snapshot)
    assert (primary.name, primary.node, primary.labels) == ("main-db-1", "w1", labels)

    fault = {"fault": "delete-pod", "on": {"pod": "pooler", "which": "all"}}
    scenario = Scenario.model_validate({"title": "t", "probes": [{"kind": "tcp", "address": "a:1"}], "faults": [fault]})
    (injection,) = resolve_scenario("mine", scenario, snapshot).injections
    assert injection.target == "postgres/main-db-pooler-a"


def test_cluster_in_failover_has_no_primary() -> None:
    status = {"currentPrimary": "main-db-1", "targetPrimary": "pending"}
    cluster = {"metadata": {"namespace": "postgres", "name": "main-db"}, "status": status}
    assert snapshot_of({"Cluster": [cluster]}).postgres[0].primary == ""


def test_api_addresses_come_from_endpoint_slices() -> None:
    slices = [
        {
            "metadata": {"namespace": "default", "labels": {"kubernetes.io/service-name": "kubernetes"}},
            "ports": [{"port": 7443}],
            "endpoints": [{"addresses": ["10.0.0.3", "fd00::2"]}],
        },
        {
            "metadata": {"namespace": "default", "labels": {"kubernetes.io/service-name": "other"}},
            "ports": [{"port": 80}],
            "endpoints": [{"addresses": ["10.42.0.3"]}],
        },
    ]
    assert snapshot_of({"EndpointSlice": slices}).api == ("10.0.0.3:7443", "[fd00::2]:7443")


_JSON: st.SearchStrategy[Any] = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=5),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(
                ["metadata", "name", "labels", "spec", "status", "conditions", "addresses", "ports", "endpoints"]
            ),
            inner,
            max_size=4,
        )
    ),
    max_leaves=12,
)


@given(st.dictionaries(st.sampled_from(["metadata", "spec", "status", "ports", "endpoints"]), _JSON))
def test_malformed_objects_are_tolerated(malformed: dict[str, Any]) -> None:
    snapshot = snapshot_of({view.resource.kind: [malformed] for view in ALL_VIEWS})
    assert (snapshot.api, snapshot.routes()) == ((), [])


def test_ports_come_from_the_arguments_of_k3s() -> None:
    metadata = {
        "name": "s1",
        "labels": {"node-role.kubernetes.io/control-plane": "true"},
        "annotations": {"k3s.io/node-args": '["server","--https-listen-port","7443","--lb-server-port","7444"]'},
    }
    node = {"metadata": metadata, "status": {"addresses": [{"type": "InternalIP", "address": "10.0.0.2"}]}}
    cluster = snapshot_of({"Node": [node]})
    assert (cluster.api, cluster.nodes[0].client_port) == (("10.0.0.2:7443",), 7444)


def test_a_malformed_value_costs_only_itself() -> None:
    document = _node("w1", "10.0.0.3", unschedulable=[], taints=[7, {"key": "a", "timeAdded": "never"}])
    document["metadata"]["labels"] = {"odd": None, "zone": "fsn1"}
    node = NodeView.of(document)
    assert (node.ready, node.cordoned, node.labels, node.taints) == (
        True,
        False,
        {"zone": "fsn1"},
        (NodeTaint(key="a"),),
    )


def test_an_absent_field_is_not_filled_from_another_place() -> None:
    node = NodeView.of({"metadata": {"name": "w1"}, "labels": {"node-role.kubernetes.io/etcd": "true"}, **READY})
    assert (node.name, node.ready, node.is_etcd_member) == ("w1", False, False)
