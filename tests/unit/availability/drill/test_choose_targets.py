"""Resolving a scenario's fault targets and probe addresses on a given cluster."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.availability.drill.choose_targets import resolve_scenario
from drkit.availability.drill.resolved_scenario import Drill, Injection, ProbeOptions
from drkit.availability.drill.scenario_files import find_scenarios, load_scenarios
from drkit.availability.drill.scenario_model import Scenario
from drkit.availability.drill.snapshot import ClusterSnapshot
from drkit.common.errors import PreflightFailed
from drkit.common.values import from_document, to_document
from tests.support.cluster_views import make_node, make_pod, make_postgres
from tests.support.drill.sample_clusters import reference, three_servers

SHIPPED = {entry.name: scenario for entry, scenario in load_scenarios(find_scenarios(None))}
MULTI_SERVER_SCENARIOS = {"one-server-down", "one-server-unreachable-for-client"}
WORKER = make_node("w1", (), ("10.0.0.9",), pod_cidrs=("10.42.9.0/24",))
TWO_PAGES = ("page/docfast.example", "page/staging.docfast.example")


def _scenario(*faults: dict[str, Any], probes: tuple[dict[str, Any], ...] = ({"kind": "http"},)) -> Scenario:
    return Scenario.model_validate({"title": "t", "probes": list(probes), "faults": list(faults)})


def _injections(snapshot: ClusterSnapshot, *faults: dict[str, Any]) -> list[tuple[str, str, float]]:
    return [
        (injection.fault, injection.target, injection.after)
        for injection in resolve_scenario("mine", _scenario(*faults), snapshot).injections
    ]


def _preflight_error(snapshot: ClusterSnapshot, scenario: Scenario) -> PreflightFailed:
    with pytest.raises(PreflightFailed) as refused:
        resolve_scenario("mine", scenario, snapshot)
    assert refused.value.exit_code == 16
    return refused.value


@pytest.mark.parametrize(
    ("name", "hits"),
    [
        ("api-unreachable-for-client", [("block-client", "k3s-w2")]),
        ("backup-while-failing-over", [("delete-pod", "postgres/main-db-1")]),
        ("balancer-target-removed", [("detach", "k3s-w2")]),
        ("control-plane-down", [("power-off", "k3s-mgr")]),
        ("coredns-gone", [("delete-pod", f"kube-system/coredns-k3s-w{number}") for number in (1, 2)]),
        ("database-disk-full", [("fill-disk", "k3s-w1")]),
        ("etcd-member-killed", [("kill-process", "k3s-mgr")]),
        ("k3s-restarted", [("restart-service", "k3s-mgr")]),
        ("k3s-upgraded", [("upgrade-k3s", name) for name in ("k3s-mgr", "k3s-w1", "k3s-w2")]),
        ("node-isolated", [("isolate", "k3s-w1")]),
        ("node-isolated-from-api", [("isolate-from-api", "k3s-w2")]),
        ("pgbouncer-killed", [("delete-pod", "postgres/pooler-k3s-w1")]),
        ("primary-pod-killed", [("delete-pod", "postgres/main-db-1")]),
        ("rolling-drain", [("drain", "k3s-w2"), ("drain", "k3s-w1")]),
        ("two-failovers-in-a-row", [("delete-pod", f"postgres/main-db-{number}") for number in (1, 2)]),
        ("worker-down", [("power-off", "k3s-w2")]),
        ("worker-with-primary-down", [("power-off", "k3s-w1")]),
    ],
)
def test_shipped_scenario_selects_expected_targets_on_reference_cluster(name: str, hits: list[tuple[str, str]]) -> None:
    drill = resolve_scenario(name, SHIPPED[name], reference())
    assert [(injection.fault, injection.target) for injection in drill.injections] == hits
    assert (drill.scenario, drill.title) == (name, SHIPPED[name].title)
    assert all(probe.options.model_dump() for probe in drill.probes)
    assert from_document(Drill, to_document(drill)) == drill


def test_every_shipped_scenario_fits_some_cluster() -> None:
    fits = []
    for name, scenario in SHIPPED.items():
        for snapshot in (reference(), three_servers(WORKER)):
            try:
                fits.append(resolve_scenario(name, scenario, snapshot).scenario)
            except PreflightFailed:
                continue
    assert set(fits) == set(SHIPPED)
    assert {name for name in SHIPPED if fits.count(name) == 1} >= MULTI_SERVER_SCENARIOS


def test_api_probes_target_the_surviving_servers() -> None:
    drill = resolve_scenario("one-server-down", SHIPPED["one-server-down"], three_servers())
    assert [injection.target for injection in drill.injections] == ["s1"]
    apis = [probe for probe in drill.probes if probe.kind == "kube-api"]
    assert [probe.name for probe in apis] == ["kube-api/10.0.0.3:6443", "kube-api/10.0.0.4:6443"]
    assert apis[0].options.model_dump() == {"server": "https://10.0.0.3:6443"}
    assert apis[0].where == "https://10.0.0.3:6443/readyz"


def test_blocked_client_is_probed_through_its_own_proxy() -> None:
    """The probe takes the same route as the kubelet on the affected node."""
    scenario = SHIPPED["one-server-unreachable-for-client"]
    drill = resolve_scenario("mine", scenario, three_servers(WORKER))
    (blocked,) = drill.injections
    assert (blocked.target, blocked.options) == (
        "w1",
        {"each_server": [["10.0.0.2:6443"], ["10.0.0.3:6443"], ["10.0.0.4:6443"]]},
    )
    probe = drill.probes[0]
    assert (probe.name, probe.where) == ("kube-api/by w1", "https://127.0.0.1:6444/readyz on w1")
    assert probe.options.model_dump() == {"server": "https://127.0.0.1:6444", "via": "affected"}
    assert "there is one" in _preflight_error(reference(), scenario).message


def test_client_probe_requires_exactly_one_affected_worker() -> None:
    client = {"kind": "kube-api", "at": "client"}
    for fault in (
        {"fault": "power-off", "on": {"node": "control-plane"}},
        {"fault": "drain", "on": {"node": "worker", "which": "each"}},
    ):
        message = _preflight_error(reference(), _scenario(fault, probes=(client,))).message
        assert "needs a scenario that targets one node, a worker" in message


def test_three_server_scenario_is_refused_on_single_server() -> None:
    refused = _preflight_error(reference(), SHIPPED["one-server-down"])
    assert "expected at least 3 nodes that are a control plane node; there is one: k3s-mgr" in refused.message
    assert "drkit drill list" in refused.hint


def test_probes_get_names_and_addresses() -> None:
    probes = (
        {"kind": "http", "window": 15},
        {"kind": "http", "url": "https://other.example/", "address": "198.51.100.7:443", "name": "balancer"},
        {"kind": "tcp", "address": "198.51.100.7:443"},
        {"kind": "sql-write"},
        {"kind": "sql-read", "through": "replicas"},
        {"kind": "sql-read", "through": "service"},
        {"kind": "kube-api"},
        {"kind": "dns"},
    )

    drill = resolve_scenario(
        "mine", _scenario({"fault": "drain", "on": {"node": "worker"}}, probes=probes), reference()
    )

    by_name = {probe.name: probe for probe in drill.probes}
    assert list(by_name) == [
        *TWO_PAGES,
        "balancer",
        "tcp/198.51.100.7:443",
        "sql-write/main-db-pooler",
        "sql-read/main-db-ro",
        "sql-read/main-db-rw",
        "kube-api/10.0.0.2:6443",
        "dns/kubernetes.default.svc.cluster.local",
    ]
    assert [by_name[name].window for name in TWO_PAGES] == [15.0, 15.0]
    assert by_name["balancer"].options.model_dump() == {"url": "https://other.example/", "address": "198.51.100.7:443"}
    assert by_name["sql-write/main-db-pooler"].where == "postgres/main-db-pooler:5432/drkit_drill"
    assert by_name["sql-write/main-db-pooler"].options.model_dump() == {
        "cluster": "postgres/main-db",
        "service": "postgres/main-db-pooler",
        "address": "10.43.0.21:5432",
        "database": "drkit_drill",
        "via": "unaffected",
    }
    assert by_name["sql-read/main-db-ro"].options.database == "drkit_drill"
    assert by_name["dns/kubernetes.default.svc.cluster.local"].options.address == "10.43.0.10:53"


def test_probe_names_are_unique() -> None:
    health = ("https://docfast.example/health", "https://docfast.example/login")
    probes = ({"kind": "http"}, {"kind": "sql-write", "every": 1}, {"kind": "sql-write", "session": False})
    scenario = _scenario({"fault": "drain", "on": {"node": "worker"}}, probes=probes)
    drill = resolve_scenario("mine", scenario, replace(reference(), health=health))
    assert [probe.name for probe in drill.probes] == [
        "page/docfast.example/health",
        "page/docfast.example/login",
        "sql-write/main-db-pooler #1",
        "sql-write/main-db-pooler #2",
    ]


def test_each_runs_sequentially_and_all_runs_at_once() -> None:
    drain = {"fault": "drain", "on": {"node": "worker", "which": "each"}, "after": 5, "duration": 60}
    delete = {"fault": "delete-pod", "on": {"pod": "coredns", "which": "all"}, "after": 7}
    assert _injections(reference(), drain, delete) == [
        ("drain", "k3s-w2", 5.0),
        ("drain", "k3s-w1", 65.0),
        ("delete-pod", "kube-system/coredns-k3s-w1", 7.0),
        ("delete-pod", "kube-system/coredns-k3s-w2", 0.0),
    ]


def test_injection_options_include_peers_and_api_servers() -> None:
    worker = {"node": "worker"}
    faults = (
        {"fault": "isolate", "on": worker},
        {"fault": "isolate-from-api", "on": worker},
        {"fault": "block-client", "on": worker},
    )
    isolated, partitioned, blocked = resolve_scenario("mine", _scenario(*faults), reference()).injections
    peers = ["10.0.0.2", "10.42.0.0/24", "10.0.0.3", "10.42.1.0/24"]
    assert isolated == Injection(fault="isolate", target="k3s-w2", after=0.0, duration=60.0, options={"peers": peers})
    assert partitioned.options == {"servers": ["10.0.0.2:6443"]}
    assert blocked.options == {"each_server": [["10.0.0.2:6443"]]}


@pytest.mark.parametrize(
    ("selector", "message"),
    [
        ({"node": "worker", "name": "k3s-w9"}, "called k3s-w9 can be targeted; there are 2: k3s-w2, k3s-w1"),
        ({"node": "worker", "name": "k3s-mgr"}, "no node that is a worker"),
        ({"node": "with-primary", "cluster": "postgres/other"}, "called postgres/other; available: postgres/main-db"),
    ],
)
def test_unmatched_selector_is_refused_with_alternatives(selector: dict[str, Any], message: str) -> None:
    assert message in _preflight_error(reference(), _scenario({"fault": "drain", "on": selector})).message


def test_unready_or_cordoned_node_is_skipped() -> None:
    mgr, first, second = reference().nodes
    snapshot = replace(reference(), nodes=(mgr, first.replace(cordoned=True), second.replace(conditions=())))
    message = _preflight_error(snapshot, _scenario({"fault": "drain", "on": {"node": "worker"}})).message
    assert "k3s-w2 is not ready, k3s-w1 is already cordoned" in message
    assert _injections(snapshot, {"fault": "power-off", "on": {"node": "worker"}}) == [("power-off", "k3s-w1", 0.0)]


@pytest.mark.parametrize(
    ("targets", "message"), [(None, "not behind a known load balancer"), (("x",), "not a target of the")]
)
def test_only_load_balancer_targets_can_be_detached(targets: tuple[str, ...] | None, message: str) -> None:
    scenario = _scenario({"fault": "detach", "on": {"node": "worker"}})
    assert message in _preflight_error(replace(reference(), targets=targets), scenario).message


def test_isolation_blocks_every_api_address() -> None:
    """An agent that joined through the public address would otherwise keep using it."""
    snapshot = reference()
    server = snapshot.nodes[0].replace(addresses=make_node("", ips=("10.0.0.2", "198.51.100.7")).addresses)
    scenario = _scenario({"fault": "isolate-from-api", "on": {"node": "worker"}})
    (partitioned,) = resolve_scenario(
        "mine", scenario, replace(snapshot, nodes=(server, *snapshot.nodes[1:]))
    ).injections
    assert partitioned.options == {"servers": ["10.0.0.2:6443", "198.51.100.7:6443"]}


def test_server_cannot_be_isolated_from_its_own_api() -> None:
    scenario = _scenario({"fault": "isolate-from-api", "on": {"node": "any"}})
    assert "s1 serves the API itself" in _preflight_error(three_servers(), scenario).message


def test_worker_scenario_is_refused_if_primary_runs_on_server() -> None:
    refused = _preflight_error(three_servers(), SHIPPED["worker-with-primary-down"])
    assert "postgres/main-db-1 runs on s1, a control plane node" in refused.message
    assert "with-primary" in refused.hint


def test_cluster_without_primary_is_refused() -> None:
    snapshot = replace(reference(), postgres=(make_postgres("postgres", "main-db", ""),))
    scenario = _scenario({"fault": "delete-pod", "on": {"pod": "primary"}})
    assert "postgres/main-db has no primary now" in _preflight_error(snapshot, scenario).message


def test_scenario_must_name_one_of_several_postgres_clusters() -> None:
    other = make_postgres("shop", "orders", "orders-1")
    base = reference()
    snapshot = replace(
        base,
        postgres=(*base.postgres, other),
        pods=(*base.pods, make_pod("shop", "orders-1", "k3s-w2", labels={"cnpg.io/cluster": "orders"})),
    )
    scenario = _scenario({"fault": "delete-pod", "on": {"pod": "primary"}})
    assert "there are postgres/main-db, shop/orders" in _preflight_error(snapshot, scenario).message
    chosen = {"fault": "delete-pod", "on": {"pod": "primary", "cluster": "shop/orders"}}
    assert _injections(snapshot, chosen) == [("delete-pod", "shop/orders-1", 0.0)]


def test_ready_pods_are_selected_by_labels_and_namespace() -> None:
    pods = tuple(
        make_pod("docfast", f"app-{number}", ready=number > 1, labels={"app": "docfast"}) for number in (1, 2, 3)
    )
    snapshot = replace(reference(), pods=(make_pod("other", "app-0", labels={"app": "docfast"}), *pods))
    selector = {"pod": "any", "labels": {"app": "docfast"}, "namespace": "docfast"}
    assert _injections(snapshot, {"fault": "delete-pod", "on": selector}) == [("delete-pod", "docfast/app-2", 0.0)]
    message = _preflight_error(
        snapshot, _scenario({"fault": "delete-pod", "on": {**selector, "of_at_least": 3}})
    ).message
    assert "at least 3 ready pods: any labelled app=docfast in docfast; docfast/app-1 is not ready" in message


@pytest.mark.parametrize(
    ("probe", "without", "message"),
    [
        ({"kind": "http"}, {"health": ()}, "no URL is configured"),
        ({"kind": "http"}, {"health": ("https://u:p@docfast.example/",)}, "no password"),
        ({"kind": "sql-write"}, {"postgres": ()}, "no CloudNativePG cluster"),
        ({"kind": "sql-write", "through": "pooler"}, {"poolers": ()}, "has no pooler"),
        ({"kind": "sql-write", "through": "service"}, {"services": ()}, "no service postgres/main-db-rw"),
        ({"kind": "dns"}, {"services": ()}, "no DNS service"),
        (
            {"kind": "kube-api"},
            {"kubeconfig_server": "", "nodes": reference().nodes[1:]},
            "no API server to probe (kubeconfig)",
        ),
        (
            {"kind": "kube-api", "at": "unaffected"},
            {"nodes": reference().nodes[1:]},
            "no API server to probe (unaffected)",
        ),
    ],
)
def test_unresolvable_probe_is_refused(probe: dict[str, Any], without: dict[str, Any], message: str) -> None:
    """A drill never runs with fewer probes than its scenario lists."""
    scenario = _scenario({"fault": "power-off", "on": {"node": "any"}}, probes=(probe,))
    refused = _preflight_error(replace(reference(), **without), scenario).message
    assert message in refused
    assert "u:p" not in refused


def test_all_resolution_errors_are_reported_together() -> None:
    faults = ({"fault": "detach", "on": {"node": "worker"}}, {"fault": "delete-pod", "on": {"pod": "coredns"}})
    snapshot = replace(reference(), targets=None, pods=(), health=())
    lines = _preflight_error(snapshot, _scenario(*faults)).message.splitlines()
    assert [line.split(":")[1].strip() for line in lines] == [
        "faults.0 (detach)",
        "faults.1 (delete-pod)",
        "probe http",
    ]
    assert all(line.startswith("mine: ") for line in lines)


def _shuffled(snapshot: ClusterSnapshot, random: Any) -> ClusterSnapshot:
    def shuffle(items: tuple[Any, ...]) -> tuple[Any, ...]:
        copy = list(items)
        random.shuffle(copy)
        return tuple(copy)

    return replace(
        snapshot,
        nodes=shuffle(snapshot.nodes),
        services=shuffle(snapshot.services),
        targets=shuffle(snapshot.targets or ()),
    )


@given(st.sampled_from(sorted(set(SHIPPED) - MULTI_SERVER_SCENARIOS)), st.randoms(use_true_random=False))
def test_selection_does_not_depend_on_listing_order(name: str, random: Any) -> None:
    expected = resolve_scenario(name, SHIPPED[name], reference())
    assert resolve_scenario(name, SHIPPED[name], _shuffled(reference(), random)) == expected


def test_member_of_an_external_etcd_is_chosen_only_if_it_runs_and_only_for_faults_of_its_process() -> None:
    hosts = (make_node("e2", ready=True), make_node("e1", ready=False))
    snapshot = ClusterSnapshot(nodes=(WORKER,), external_etcd=hosts, health=("http://shop.example/",))
    kill = {"fault": "kill-process", "on": {"node": "etcd"}, "duration": "5s", "options": {"process": "etcd"}}
    assert _injections(snapshot, kill) == [("kill-process", "e2", 0)]
    assert snapshot.etcd_members == list(hosts)  # the quorum is counted among these
    power_off = _scenario({"fault": "power-off", "on": {"node": "etcd"}, "duration": "5s"})
    assert "only kill-process" in _preflight_error(snapshot, power_off).message


def test_probe_options_are_stored_as_texts() -> None:
    stored = '{"service":"mail/smtp","address":"192.0.2.7:25","proxy_protocol":"True"}'
    options = ProbeOptions.model_validate_json(stored)

    assert options.proxy_protocol is True
    assert options.model_dump_json() == stored
