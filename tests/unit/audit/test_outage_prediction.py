"""Reading failover settings, and predicting outage windows that match formulas and measurements."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.audit import outage_model
from drkit.audit.outage_model import (
    DRAINED,
    NODE_DOWN,
    NODE_ISOLATED,
    POD_DELETED,
    TARGET_REMOVED,
    FailureCase,
    ProbeTarget,
)
from drkit.audit.predict import failure_for_injection, predict_outage, predict_probes, target_for_probe
from drkit.audit.settings import read_settings
from drkit.audit.settings.kubernetes_timing import read_eviction
from drkit.audit.settings.timing_model import OVERRIDE_KEYS, TimingValue, apply_overrides
from drkit.common.errors import UsageError
from drkit.drill.resolved_scenario import CONTROL_PROBE, Drill, Injection, Probe
from drkit.drill.verdict import PARTS
from drkit_lab.balancer_checks import to_health_checks
from drkit_lab.routing_config import INGRESS_SERVICES, HaproxyState
from tests.support.audit.reference_cluster import Objects, node, pods, snapshot, workload

PAGE = ProbeTarget("http", workload="docfast/docfast", port=443)
WRITE = ProbeTarget("sql-write", database="postgres/main-db", route="rw")


def async_replication(by_kind: Objects) -> None:
    """Use asynchronous replication, as the measured cluster did."""
    del by_kind["clusters.postgresql.cnpg.io"][0]["spec"]["postgresql"]["synchronous"]


def bounds(prediction: outage_model.OutagePrediction) -> tuple[float, float]:
    """Return the shortest and longest predicted outage."""
    return prediction.seconds - prediction.error, prediction.seconds + prediction.error


def test_settings_record_their_origin() -> None:
    settings = read_settings(snapshot())
    assert (settings.version, settings.servers, settings.agents) == ("v1.34.4+k3s1", ("k3s-mgr",), ("k3s-w1", "k3s-w2"))
    assert (settings.loss.grace.value, settings.loss.grace.origin) == (
        50,
        "default of node-monitor-grace-period since Kubernetes 1.32",
    )
    app = next(item for item in settings.workloads if item.name == "docfast")
    assert (app.nodes, app.eviction.value) == (("k3s-w1", "k3s-w2"), 10)
    assert app.eviction.origin == "tolerations of Deployment docfast/docfast"
    assert app.readiness is not None
    assert (app.readiness.period.value, app.readiness.failures.value) == (5, 2)
    web = next(check for check in settings.checks if check.port == 443)
    assert (web.targets, web.interval.value, web.timeout.value, web.retries.value) == (("k3s-w1", "k3s-w2"), 15, 10, 3)
    assert web.interval.origin == "health check of k3s-lb, port 443"
    database, pooler = settings.databases[0], settings.poolers[0]
    assert (database.primary, database.synchronous) == ("k3s-w2", "preferred")
    assert (pooler.login_retry.value, pooler.login_retry.origin) == (15, "PgBouncer's default of server_login_retry")
    assert settings.dns_ttl is not None
    assert (settings.dns_ttl.value, settings.dns_ttl.origin) == (300, "A record docfast.example")
    assert settings.as_json()["loss"]["grace"]["value"] == 50


def test_first_matching_toleration_sets_the_eviction_delay() -> None:
    default, forever = TimingValue(300, "default"), {"operator": "Exists"}
    ten = {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "tolerationSeconds": 10}
    assert read_eviction({"tolerations": [ten, forever]}, "a", default).value == 10
    assert read_eviction({"tolerations": [forever, ten]}, "a", default).value == math.inf
    assert read_eviction({"tolerations": [{"key": "gpu", "operator": "Exists"}]}, "a", default) == default


def test_k3s_settings_are_read_from_server_arguments() -> None:
    args = '["server","--kube-controller-manager-arg","node-monitor-grace-period=16s",'
    args += '"--kube-controller-manager-arg=node-monitor-period=2s"]'

    def tuned(by_kind: Objects) -> None:
        by_kind["nodes"][0] = node("k3s-mgr", "10.0.0.2", server=True, args=args)

    found = read_settings(snapshot(tuned)).loss
    assert (found.grace.value, found.period.value) == (16, 2)
    assert found.grace.origin == "kube-controller-manager-arg of k3s-mgr: node-monitor-grace-period=16s"

    def invalid_annotation(by_kind: Objects) -> None:
        by_kind["nodes"][0] = node("k3s-mgr", "10.0.0.2", server=True, args="not JSON")

    file_args = {"k3s-mgr": ("server", "--kube-controller-manager-arg=node-monitor-grace-period=20s")}
    assert read_settings(snapshot(invalid_annotation, k3s_args=file_args)).loss.grace.value == 20


def test_default_grace_period_is_40_seconds_before_kubernetes_1_32() -> None:

    def old(by_kind: Objects) -> None:
        for item in by_kind["nodes"]:
            item["status"]["nodeInfo"]["kubeletVersion"] = "v1.31.5+k3s1"

    assert read_settings(snapshot(old)).loss.grace.value == 40


@pytest.mark.parametrize(
    ("overrides", "low", "high"),
    [("", 40, 55), ("node.grace=40s", 30, 45), ("node.grace=16s", 10, 25), ("node.grace=10s", 0, 15)],
)
def test_node_loss_detection_bounds_follow_the_grace_period(overrides: str, low: float, high: float) -> None:
    duration = outage_model.node_timeout(apply_overrides(read_settings(snapshot()), overrides).loss)
    assert (duration.low, duration.high) == (low, high)


@given(
    fault=st.floats(0, 100),
    check_offset=st.floats(0, 5, exclude_max=True),
    renewals=st.floats(0, 10, exclude_max=True),
    grace=st.integers(6, 120),
)
def test_detection_formula_matches_simulated_node_controller(
    fault: float, check_offset: float, renewals: float, grace: int
) -> None:
    loss = apply_overrides(read_settings(snapshot()), f"node.grace={grace}s").loss
    last = renewals + 10 * math.floor((fault + 200 - renewals) / 10) - 200
    seen = check_offset + 5 * math.ceil((last - check_offset) / 5)
    noticed = next(at for k in range(1000) if (at := seen + 5 * k) >= max(seen + grace, fault))
    duration = outage_model.node_timeout(loss)
    assert duration.low - 1e-6 <= noticed - fault <= duration.high + 1e-6


@pytest.mark.parametrize(
    ("overrides", "high", "low"),
    [("", 55, 40), ("lb.interval=3s,lb.timeout=1s", 10, 7), ("lb.interval=3s", 12, 9)],
)
def test_unresponsive_target_is_dropped_after_consecutive_failed_checks(
    overrides: str, high: float, low: float
) -> None:
    """The timeout of a check is capped at its interval."""
    duration = outage_model.unresponsive_target_time(apply_overrides(read_settings(snapshot()), overrides).checks[0])
    assert (duration.low, duration.high) == (low, high)


def test_http_fails_until_load_balancer_and_endpoints_drop_the_node() -> None:
    """Half of the requests fail at the load balancer, half of the rest at the Service, then a third at DNS."""
    outage = predict_outage(read_settings(snapshot()), PAGE, FailureCase(NODE_DOWN, "k3s-w1"))
    assert bounds(outage) == (40, 57)
    assert (outage.share, outage.lasting) == (0.833, False)
    assert outage.parts == (("detection", 47.5), ("endpoint removal", 1.0))
    quick = predict_outage(
        apply_overrides(read_settings(snapshot()), "node.grace=10s"), PAGE, FailureCase(NODE_DOWN, "k3s-w1")
    )
    assert bounds(quick) == (40, 55)
    assert quick.parts == (("detection", 7.5), ("endpoint removal", 1.0), ("load balancer check", 39.0))


def test_outage_ends_when_the_node_returns() -> None:
    outage = predict_outage(read_settings(snapshot()), PAGE, FailureCase(NODE_DOWN, "k3s-w1", duration=10))
    assert bounds(outage) == (15, 50)
    assert outage.parts == (("detection", 32.5),)
    partitioned = predict_outage(read_settings(snapshot()), WRITE, FailureCase(NODE_ISOLATED, "k3s-w1", duration=5))
    assert bounds(partitioned) == (5, 7)


def test_tuning_only_the_load_balancer_does_not_shorten_the_outage() -> None:
    tuned = apply_overrides(read_settings(snapshot()), "lb.interval=3s,lb.timeout=1s")
    assert bounds(predict_outage(tuned, PAGE, FailureCase(NODE_DOWN, "k3s-w1"))) == (40, 57)
    both = apply_overrides(read_settings(snapshot()), "lb.interval=3s,lb.timeout=1s,node.grace=10s")
    assert predict_outage(both, PAGE, FailureCase(NODE_DOWN, "k3s-w1")).seconds < 15


def coredns_on_workers(by_kind: Objects) -> None:
    by_kind["pods"] = [
        pod
        for pod in by_kind["pods"]
        if pod["metadata"]["labels"].get("app") != "coredns" or pod["spec"]["nodeName"] != "k3s-mgr"
    ]


def test_losing_a_dedicated_control_plane_does_not_affect_http() -> None:
    outage = predict_outage(read_settings(snapshot(coredns_on_workers)), PAGE, FailureCase(NODE_DOWN, "k3s-mgr"))
    assert (outage.seconds, outage.error, outage.parts) == (0, 0, ())


@pytest.mark.parametrize("target", [PAGE, dataclasses.replace(WRITE, route="pooler")])
def test_losing_the_only_control_plane_with_coredns_may_cause_an_outage(target: ProbeTarget) -> None:
    """No controller is left to remove the dead CoreDNS pod from its Service."""
    outage = predict_outage(
        read_settings(snapshot(async_replication)), target, FailureCase(NODE_DOWN, "k3s-mgr", duration=90)
    )
    assert (*bounds(outage), outage.share, outage.lasting) == (0, 130, 0.333, True)
    assert (
        predict_outage(read_settings(snapshot(async_replication)), WRITE, FailureCase(NODE_DOWN, "k3s-mgr")).seconds
        == 0
    )
    isolated = predict_outage(read_settings(snapshot(async_replication)), target, FailureCase(NODE_ISOLATED, "k3s-mgr"))
    assert isolated.share != 0.333


def test_losing_one_of_three_servers_may_affect_http_through_dns() -> None:
    """Measured: 59 to 70 s of failed lookups, although no application pod ran on that server."""

    def three(by_kind: Objects) -> None:
        names = ("k3s-mgr", "k3s-w1", "k3s-w2")
        by_kind["nodes"] = [node(name, f"10.0.0.{n}", server=True, etcd=True) for n, name in enumerate(names, 1)]

    outage = predict_outage(read_settings(snapshot(three)), PAGE, FailureCase(NODE_DOWN, "k3s-mgr", duration=120))
    assert (outage.lasting, outage.share) == (False, 0.333)
    assert bounds(outage) == (0, 74.4)


@pytest.mark.parametrize(
    ("failure", "low", "high", "share"),
    [
        (FailureCase(POD_DELETED, pod_owner="docfast/docfast"), 0, 2, 0.5),
        (FailureCase(DRAINED, "k3s-w1"), 0, 2, 0.5),
        (FailureCase(TARGET_REMOVED, "k3s-w1"), 0, 1, 0.5),
    ],
)
def test_planned_disruptions_barely_affect_http(failure: FailureCase, low: float, high: float, share: float) -> None:
    outage = predict_outage(read_settings(snapshot()), PAGE, failure)
    assert (*bounds(outage), outage.share) == (low, high, share)


def single_app_pod(by_kind: Objects) -> None:
    app = workload("Deployment", "docfast", "docfast", 1)
    by_kind["deployments.apps"][0] = app
    by_kind["pods"] = [*pods(app, "k3s-w1"), *by_kind["pods"][2:]]


def test_single_pod_is_down_until_it_is_rescheduled() -> None:
    outage = predict_outage(
        read_settings(snapshot(single_app_pod)), PAGE, FailureCase(NODE_DOWN, "k3s-w1", duration=120)
    )
    assert bounds(outage) == (40 + 10 + 1, 55 + 10 + 15 + 5)
    # Drill verdicts count toleration, startup and readiness as rescheduling.
    assert dict(outage.parts)["rescheduling"] == 10 + 8 + 2.5
    default = apply_overrides(read_settings(snapshot(single_app_pod)), "toleration=300s")
    waits = predict_outage(default, PAGE, FailureCase(NODE_DOWN, "k3s-w1", duration=120))
    assert waits.lasting
    assert waits.seconds > 120


def test_isolated_node_drops_traffic_until_it_is_reconnected() -> None:
    """The node still passes its health checks, but the requests that it forwards are lost."""
    outage = predict_outage(read_settings(snapshot()), PAGE, FailureCase(NODE_ISOLATED, "k3s-w1", duration=90))
    assert outage.lasting
    assert outage.seconds >= 90


@pytest.mark.parametrize(("grace", "measured"), [("10s", 19.4), ("50s", 29.0)])
def test_write_prediction_covers_measurements(grace: str, measured: float) -> None:
    """Measured with CloudNativePG 1.25.1 on Kubernetes 1.34.4."""
    settings = apply_overrides(read_settings(snapshot(async_replication)), f"node.grace={grace}")
    low, high = bounds(predict_outage(settings, WRITE, FailureCase(NODE_DOWN, "k3s-w2")))
    assert low <= measured <= high


def operator_leader_on(node_name: str) -> Callable[[Objects], None]:
    """Use asynchronous replication and place the operator's leader on this node."""

    def change(by_kind: Objects) -> None:
        async_replication(by_kind)
        leader = f"cnpg-controller-manager-{node_name}{('k3s-w1', 'k3s-w2').index(node_name)}"
        by_kind["leases.coordination.k8s.io"] = [
            {
                "apiVersion": "coordination.k8s.io/v1",
                "kind": "Lease",
                "metadata": {"name": "db9c8771.cnpg.io", "namespace": "cnpg-system"},
                "spec": {"holderIdentity": f"{leader}_0b0e9f", "leaseDurationSeconds": 15},
            }
        ]

    return change


def test_failover_time_depends_on_the_operator_leader_node() -> None:
    """A newly elected leader checks the primary at once; a surviving one waits for the node controller."""
    colocated = predict_outage(
        read_settings(snapshot(operator_leader_on("k3s-w2"))), WRITE, FailureCase(NODE_DOWN, "k3s-w2")
    )
    other_node_outage = predict_outage(
        read_settings(snapshot(operator_leader_on("k3s-w1"))), WRITE, FailureCase(NODE_DOWN, "k3s-w2")
    )
    assert bounds(colocated)[1] < 31
    assert bounds(other_node_outage)[0] > 40


def test_synchronous_commits_wait_until_node_loss_is_detected() -> None:
    for lost in ("k3s-w1", "k3s-w2"):
        outage = predict_outage(read_settings(snapshot()), WRITE, FailureCase(NODE_DOWN, lost))
        assert bounds(outage)[0] >= 40
    reading = predict_outage(
        read_settings(snapshot()),
        ProbeTarget("sql-read", database="postgres/main-db"),
        FailureCase(NODE_DOWN, "k3s-w1"),
    )
    assert reading.seconds == 0


def test_lost_pooler_and_its_reconnect_delay_extend_the_outage() -> None:
    pooled = ProbeTarget("sql-write", database="postgres/main-db", route="pooler")
    settings = read_settings(snapshot(operator_leader_on("k3s-w2")))
    direct, indirect = (
        predict_outage(settings, target, FailureCase(NODE_DOWN, "k3s-w2")) for target in (WRITE, pooled)
    )
    assert bounds(indirect)[0] >= 40
    assert indirect.seconds > direct.seconds
    tuned = apply_overrides(settings, "pooler.login-retry=1s,pooler.connect-timeout=3s,node.grace=10s")
    assert predict_outage(tuned, pooled, FailureCase(NODE_DOWN, "k3s-w2")).seconds < indirect.seconds


def test_api_survives_a_server_loss_only_with_three_servers() -> None:
    single_outage = predict_outage(
        read_settings(snapshot()), ProbeTarget("kube-api"), FailureCase(NODE_DOWN, "k3s-mgr", duration=60)
    )
    assert single_outage.lasting
    assert single_outage.seconds > 60

    def three(by_kind: Objects) -> None:
        by_kind["nodes"] = [node(f"s{n}", f"10.0.0.{n}", server=True, etcd=True) for n in (1, 2, 3)]

    settings = read_settings(snapshot(three))
    another = predict_outage(settings, ProbeTarget("kube-api", server="s2"), FailureCase(NODE_DOWN, "s1", duration=60))
    assert not another.lasting
    assert bounds(another) == (0, 12)
    assert predict_outage(
        settings, ProbeTarget("kube-api", server="s1"), FailureCase(NODE_DOWN, "s1", duration=60)
    ).lasting

    def two(by_kind: Objects) -> None:
        by_kind["nodes"] = [node(f"s{n}", f"10.0.0.{n}", server=True, etcd=True) for n in (1, 2)]

    assert predict_outage(
        read_settings(snapshot(two)), ProbeTarget("kube-api", server="s2"), FailureCase(NODE_DOWN, "s1")
    ).lasting


def test_loss_of_the_only_control_plane_is_never_detected() -> None:
    outage = predict_outage(
        read_settings(snapshot()), ProbeTarget("dns"), FailureCase(NODE_DOWN, "k3s-mgr", duration=90)
    )
    assert outage.lasting
    assert (outage.seconds > 90, outage.share) == (True, 0.333)


def test_controller_failover_delays_detection_by_its_lease() -> None:

    def three(by_kind: Objects) -> None:
        by_kind["nodes"] += [node(f"k3s-s{n}", f"10.0.0.{n}", server=True, etcd=True) for n in (5, 6)]

    duration = outage_model.node_detection_time(read_settings(snapshot(three)), "k3s-mgr")
    assert duration is not None
    assert (duration.low, duration.high) == (40, 17.4 + 55)


def test_third_of_dns_queries_fail_until_node_loss_is_detected() -> None:
    outage = predict_outage(read_settings(snapshot()), ProbeTarget("dns"), FailureCase(NODE_DOWN, "k3s-w1"))
    assert (*bounds(outage), outage.share) == (40, 57, 0.333)


def test_stand_in_operator_is_predicted_with_patroni_timings() -> None:

    def stand_in(by_kind: Objects) -> None:
        by_kind["deployments.apps"][2]["metadata"] |= {"name": "cnpg-stand-in", "labels": {}}

    settings = read_settings(snapshot(stand_in))
    assert settings.operator is not None
    assert settings.operator.stand_in
    low, high = bounds(predict_outage(settings, WRITE, FailureCase(NODE_DOWN, "k3s-w2")))
    assert low >= 15
    assert high <= 35


@pytest.mark.parametrize("failure", outage_model.FAILURES)
@pytest.mark.parametrize("kind", ["http", "tcp", "dns", "kube-api", "sql-read", "sql-write"])
@pytest.mark.parametrize("route", [outage_model.POOLER, outage_model.RW, outage_model.RO, outage_model.R])
def test_prediction_parts_add_up_for_every_probe_and_failure(kind: str, route: str, failure: str) -> None:
    target = ProbeTarget(kind, workload="docfast/docfast", port=443, database="postgres/main-db", route=route)
    for node_name in ("k3s-mgr", "k3s-w1", "k3s-w2"):
        owner = "docfast/docfast" if kind in {"http", "tcp"} else "postgres/main-db"
        outage = predict_outage(
            read_settings(snapshot()), target, FailureCase(failure, node_name, owner if failure == POD_DELETED else "")
        )
        assert outage.seconds == pytest.approx(sum(seconds for _, seconds in outage.parts))
        assert {name for name, _ in outage.parts} <= set(PARTS)
        assert all(seconds > 0 for _, seconds in outage.parts)
        assert 0 <= outage.error <= outage.seconds + 1e-9
        assert set(outage.as_json()) == {"seconds", "error", "parts"}


def make_probe(kind: str, **options: str) -> Probe:
    return Probe(kind, kind, "", 0.2, 2.0, 15.0, options=options)


def test_drill_gets_a_prediction_for_each_probe() -> None:
    settings = read_settings(snapshot())
    page = make_probe("http", url="https://docfast.example/health", address="127.0.0.1:8443")
    write = make_probe("sql-write", cluster="postgres/main-db", service="postgres/main-db-pooler")
    assert target_for_probe(settings, page) == PAGE
    assert target_for_probe(settings, write) == ProbeTarget("sql-write", database="postgres/main-db", route="pooler")
    for service, route in (("rw", "rw"), ("ro", "ro"), ("r", "r")):
        read = make_probe("sql-read", cluster="postgres/main-db", service=f"postgres/main-db-{service}")
        assert target_for_probe(settings, read).route == route
    assert target_for_probe(settings, make_probe("kube-api", server="https://10.0.0.2:6443")).server == "k3s-mgr"
    assert target_for_probe(settings, make_probe("tcp", address="192.0.2.9:443")).port == 443
    drill = Drill(
        scenario="worker-down",
        title="",
        probes=(page, write, CONTROL_PROBE),
        injections=(Injection("power-off", "k3s-w1", 5.0, 60.0),),
        steady_seconds=5.0,
        needed=5,
        settle_seconds=300.0,
    )
    assert set(predict_probes(settings, drill)) == {"http", "sql-write"}
    timing = outage_model.ProbeSampling(0.2, 5)
    assert (
        predict_probes(settings, drill)["http"]
        == predict_outage(settings, PAGE, FailureCase(NODE_DOWN, "k3s-w1"), timing).as_json()
    )
    unknown = dataclasses.replace(drill, injections=(Injection("slow-network", "k3s-w1", 5.0, 60.0),))
    assert predict_probes(settings, unknown) == {}
    deleted = Injection("delete-pod", "docfast/docfast-6f9c-x2", 5.0, 60.0)
    assert failure_for_injection(settings, deleted) == FailureCase(
        POD_DELETED, pod_owner="docfast/docfast", duration=60.0
    )


def test_what_if_rejects_invalid_settings() -> None:
    settings = read_settings(snapshot())
    for override in (
        "lb.intervall=3s",
        "lb.interval=soon",
        "lb.interval",
        "lb.interval=1s",
        "node.grace=0s",
        "cnpg.lease=3s",
    ):
        with pytest.raises(UsageError):
            apply_overrides(settings, override)
    assert apply_overrides(settings, "") == settings


@pytest.mark.parametrize("key", sorted(set(OVERRIDE_KEYS) - {"cnpg.lease"}))
def test_every_what_if_key_has_an_effect(key: str) -> None:
    changed = apply_overrides(read_settings(snapshot()), f"{key}=7s")
    assert f"--what-if {key}=7s" in str(changed)


def test_lab_load_balancer_is_read_without_provider_topology() -> None:
    listed = to_health_checks(HaproxyState(INGRESS_SERVICES, {"k3s-w1": "10.0.0.3", "k3s-w2": "10.0.0.4"}), "lb")
    settings = read_settings(snapshot(change_project=lambda project: project["load_balancers"].clear()), listed)
    assert [check.port for check in settings.checks] == [80, 443]
    assert bounds(predict_outage(settings, PAGE, FailureCase(NODE_DOWN, "k3s-w1"))) == (40, 57)
