"""The timing rules read the right settings, and compute what Kubernetes does with them."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.availability.audit.node_loss_timing import (
    UNREACHABLE_TAINT,
    detection_range,
    eviction_delay,
    grace_period,
    monitor_period,
)
from drkit.cluster.views.workloads import DeploymentView, Toleration
from drkit_lab.balancer_checks import to_health_checks
from drkit_lab.routing_config import INGRESS_SERVICES, HaproxyState
from tests.support.audit.cluster_changes import kubelet_version, server_args, set_nodes
from tests.support.audit.reference_cluster import hardened, node, snapshot


def test_first_matching_toleration_sets_the_eviction_delay() -> None:
    def delay(*tolerations: Toleration) -> float:
        return eviction_delay(snapshot(), DeploymentView(tolerations=tolerations)).seconds

    forever = Toleration(operator="Exists")
    ten = forever.replace(key=UNREACHABLE_TAINT, toleration_seconds=10)
    assert (delay(ten, forever), delay(forever, ten), delay(forever.replace(key="gpu"))) == (10, math.inf, 300)


def test_k3s_settings_are_read_from_server_arguments() -> None:
    option = "--kube-controller-manager-arg"
    tuned = snapshot(server_args([option, "node-monitor-grace-period=16s", f"{option}=node-monitor-period=2s"]))
    assert grace_period(tuned) == (16, "kube-controller-manager-arg of k3s-mgr: node-monitor-grace-period=16s")
    assert monitor_period(tuned) == 2
    invalid_annotation = set_nodes(node("k3s-mgr", "10.0.0.2", server=True, args="not JSON"))
    from_files = {"k3s-mgr": ("server", f"{option}=node-monitor-grace-period=20s")}
    assert grace_period(snapshot(invalid_annotation, configured_args=from_files)).seconds == 20


def test_default_grace_period_is_40_seconds_before_kubernetes_1_32() -> None:
    assert grace_period(snapshot(kubelet_version("k3s-mgr", "v1.31.9+k3s1"))).seconds == 40


@pytest.mark.parametrize(("grace", "low", "high"), [(None, 40, 55), (40, 30, 45), (16, 10, 25), (10, 0, 15)])
def test_node_loss_detection_bounds_follow_the_grace_period(grace: float | None, low: float, high: float) -> None:
    assert detection_range(snapshot(), grace) == (low, high)


@given(
    fault=st.floats(0, 100),
    check_offset=st.floats(0, 5, exclude_max=True),
    renewals=st.floats(0, 10, exclude_max=True),
    grace=st.integers(6, 120),
)
def test_detection_formula_matches_simulated_node_controller(
    fault: float, check_offset: float, renewals: float, grace: int
) -> None:
    last = renewals + 10 * math.floor((fault + 200 - renewals) / 10) - 200
    seen = check_offset + 5 * math.ceil((last - check_offset) / 5)
    noticed = next(at for k in range(1000) if (at := seen + 5 * k) >= max(seen + grace, fault))
    low, high = detection_range(snapshot(), grace)
    assert low - 1e-6 <= noticed - fault <= high + 1e-6


def test_unresponsive_target_is_dropped_after_consecutive_failed_checks() -> None:
    assert [cluster.balancer_checks[0].seconds_to_fail for cluster in (snapshot(), hardened())] == [55, 10]


def test_lab_load_balancer_is_read_without_a_provider() -> None:
    checks = to_health_checks(HaproxyState(INGRESS_SERVICES, {"k3s-w1": "10.0.0.3", "k3s-w2": "10.0.0.4"}), "lb")
    assert [(check.port, check.seconds_to_fail) for check in checks] == [(80, 55), (443, 55)]
