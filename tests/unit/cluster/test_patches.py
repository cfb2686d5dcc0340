"""Tests for declared patches: drift detection, applying and field ownership."""

from __future__ import annotations

import json
from collections.abc import Iterator
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import yaml
from pydantic import TypeAdapter

from drkit.availability.audit.collect_snapshot import with_patches
from drkit.availability.audit.snapshot import PATCHES
from drkit.cluster.declared_patches import (
    APPLIED,
    CONFLICT,
    DRIFTED,
    FORBIDDEN,
    REFUSED,
    UNCHANGED,
    apply_declared_patches,
    check_patches,
    compute_drift,
    revert_warning,
    select_drifted,
)
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.client import HttpApi, connect
from drkit.common.errors import ConfigurationError, RestoreFailed
from drkit.common.values import to_document
from drkit.config import loader
from drkit.config.patch_section import Patch
from drkit.sources.objects.restore.steps import reapply_patches, try_patches
from tests.support.audit.patches import HEAD, deployment, live_object, load_guide_patches
from tests.support.audit.reference_cluster import hardened
from tests.support.kube.api_field_ownership import FieldOwnership
from tests.support.kube.api_server import DEPLOYMENTS, MemoryApi, memory_api, resource

BUDGETS = resource("poddisruptionbudgets", "PodDisruptionBudget", "policy")
CHART_CONFIGS = resource("helmchartconfigs", "HelmChartConfig", "helm.cattle.io")
POOLERS = resource("poolers", "Pooler", "postgresql.cnpg.io")
GOOD = (
    "- {apiVersion: apps/v1, kind: Deployment, metadata: {namespace: a, name: b},"
    " spec: {replicas: 0x3, paused: null}}\n"
)


def patches(*declared: dict[str, Any]) -> list[Any]:
    """Parse patches as the configuration does."""
    return TypeAdapter(list[Patch]).validate_python(declared)


def replicas_patch(replicas: int = 3, name: str = "coredns", **overrides: Any) -> dict[str, Any]:
    """Return a patch that sets the replicas of a Deployment."""
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"namespace": "kube-system", "name": name},
        "spec": {"replicas": replicas},
        **overrides,
    }


BUDGET = {
    "apiVersion": "policy/v1",
    "kind": "PodDisruptionBudget",
    "metadata": {"namespace": "kube-system", "name": "coredns"},
    "spec": {"maxUnavailable": 1, "selector": {"matchLabels": {"k8s-app": "kube-dns"}}},
}


@pytest.fixture
def api_server() -> Iterator[MemoryApi]:
    """Yield an API server that has CoreDNS and tracks field ownership."""
    with memory_api() as server:
        server.resources += [BUDGETS, CHART_CONFIGS, POOLERS]
        server.fields = FieldOwnership()
        for kind in (BUDGETS, CHART_CONFIGS, POOLERS):
            server.objects[kind.path] = []
        server.add(DEPLOYMENTS, deployment("kube-system", "coredns"))
        yield server


@pytest.fixture
def api(api_server: MemoryApi) -> HttpApi:
    return connect(api_server.access)


def set_field_manager(api_server: MemoryApi, manager: str, name: str = "coredns") -> None:
    """Make ``manager`` the owner of all fields of a Deployment."""
    assert api_server.fields is not None
    live = live_object(api_server, DEPLOYMENTS, name)
    api_server.fields.set((DEPLOYMENTS.path, live["metadata"]["namespace"], name), manager, live)


def test_drift_is_detected_and_fixed(api_server: MemoryApi, api: HttpApi) -> None:
    declared = patches(replicas_patch())
    before = deepcopy(api_server.objects)

    (found,) = check_patches(api, declared)
    assert (found.state, found.subject, found.fields) == (DRIFTED, "Deployment kube-system/coredns", ("spec.replicas",))
    assert api_server.objects == before

    (applied,) = apply_declared_patches(api, declared)
    assert (applied.state, applied.fields) == (APPLIED, ("spec.replicas",))
    assert live_object(api_server, DEPLOYMENTS, "coredns")["spec"]["replicas"] == 3
    assert (
        live_object(api_server, DEPLOYMENTS, "coredns")["spec"]["template"]["spec"]["containers"][0]["image"]
        == "coredns:1"
    )

    assert [result.state for result in (*check_patches(api, declared), *apply_declared_patches(api, declared))] == [
        UNCHANGED,
        UNCHANGED,
    ]
    json.dumps(to_document(applied))


def test_patches_applied_by_another_process_need_no_change(api_server: MemoryApi, api: HttpApi) -> None:
    declared = patches(replicas_patch(), {**BUDGET, "create": True})
    check_patches(api, declared)
    assert [result.state for result in apply_declared_patches(connect(api_server.access), declared)] == [
        APPLIED,
        APPLIED,
    ]
    assert [result.state for result in apply_declared_patches(api, declared)] == [UNCHANGED, UNCHANGED]


def test_forced_overwrite_is_detected_as_drift(api_server: MemoryApi, api: HttpApi) -> None:
    """k3s overwrites the objects that it deploys in this way."""
    declared = patches(replicas_patch(take_over=True))
    apply_declared_patches(api, declared)
    connect(api_server.access).apply(
        f"{DEPLOYMENTS.path.removesuffix('/deployments')}/namespaces/kube-system/deployments/coredns",
        deployment("kube-system", "coredns"),
        dry_run=False,
        manager="deploy@k3s-mgr",
    )
    (found,) = check_patches(api, declared)
    assert (found.state, found.owners) == (DRIFTED, "deploy@k3s-mgr: .spec.replicas")
    assert apply_declared_patches(api, declared)[0].state == APPLIED
    assert live_object(api_server, DEPLOYMENTS, "coredns")["spec"]["replicas"] == 3


def test_fields_of_other_managers_conflict_without_take_over(api_server: MemoryApi, api: HttpApi) -> None:
    set_field_manager(api_server, "kubectl-scale")
    for found in (
        *check_patches(api, patches(replicas_patch())),
        *apply_declared_patches(api, patches(replicas_patch())),
    ):
        assert (found.state, found.owners) == (CONFLICT, "kubectl-scale: .spec.replicas")
        assert found.fields == ("spec.replicas",)
    assert live_object(api_server, DEPLOYMENTS, "coredns")["spec"]["replicas"] == 1


def test_fields_applied_by_a_restore_do_not_conflict(api_server: MemoryApi, api: HttpApi) -> None:
    set_field_manager(api_server, "drkit")
    assert apply_declared_patches(api, patches(replicas_patch()))[0].state == APPLIED


def test_failover_settings_of_missing_objects_do_not_stop_a_restore(api: HttpApi) -> None:
    declared = patches(replicas_patch(name="absent"), replicas_patch() | {"kind": "Unheard"}, replicas_patch())
    assert try_patches(api, declared) == [
        "Deployment kube-system/absent: object not found",
        "the cluster does not serve Unheard in apps/v1",
    ]
    assert check_patches(api, declared[2:])[0].state == UNCHANGED


def test_restore_takes_over_fields_and_fails_on_missing_objects(api_server: MemoryApi, api: HttpApi) -> None:
    set_field_manager(api_server, "deploy@k3s-mgr")
    assert reapply_patches(api, patches(replicas_patch())) == ["Deployment kube-system/coredns"]
    with pytest.raises(RestoreFailed, match=r"patches\[1\]: Deployment kube-system/absent: object not found"):
        reapply_patches(api, patches(replicas_patch(), replicas_patch(name="absent")))


def test_missing_object_is_created_only_with_create(api_server: MemoryApi, api: HttpApi) -> None:
    assert [(result.state, result.reason) for result in apply_declared_patches(api, patches(BUDGET))] == [
        (REFUSED, "object not found")
    ]
    (found,) = check_patches(api, patches({**BUDGET, "create": True}))
    assert found.state == DRIFTED
    assert found.change is not None
    assert found.change.change == "added"
    assert apply_declared_patches(api, patches({**BUDGET, "create": True}))[0].state == APPLIED
    assert "create" not in live_object(api_server, BUDGETS, "coredns")


def test_chart_values_become_a_helm_chart_config(api_server: MemoryApi, api: HttpApi) -> None:
    apply_declared_patches(api, patches({"chart": "traefik", "values": {"deployment": {"replicas": 2}}}))
    chart_config = live_object(api_server, CHART_CONFIGS, "traefik")
    assert chart_config["metadata"]["namespace"] == "kube-system"
    assert yaml.safe_load(chart_config["spec"]["valuesContent"]) == {"deployment": {"replicas": 2}}


def test_chart_values_are_compared_by_field_with_secrets_hidden() -> None:

    def config(text: str) -> Object:
        return {"metadata": {"name": "traefik"}, "spec": {"valuesContent": text}}

    assert compute_drift(CHART_CONFIGS, config("a: {b: 1}"), config("a:\n  b: 1\n")) is None
    drift = compute_drift(
        CHART_CONFIGS, config("a: {b: 1, password: x}\nc: 2026-01-01"), config("a: {b: 2, password: y}")
    )
    assert drift is not None
    assert [(field.path, field.after) for field in drift.fields] == [
        ("spec.valuesContent.a.b", "<hidden>"),
        ("spec.valuesContent.a.password", "<hidden>"),
        ("spec.valuesContent.c", ""),
    ]
    assert compute_drift(CHART_CONFIGS, config("a: ["), config("a: [[")) is not None


def test_rejected_patch_does_not_block_others(api_server: MemoryApi, api: HttpApi) -> None:
    api_server.fail("deployments/absent", status=403)
    results = apply_declared_patches(api, patches(replicas_patch(name="absent"), replicas_patch()))
    assert [result.state for result in results] == [REFUSED, APPLIED]
    assert select_drifted(results) == results[:1]


@pytest.mark.parametrize(("verb", "refused"), [("patch", "fieldManager=drkit-patches"), ("get", "/deployments/")])
def test_read_only_account_leaves_drift_unknown(
    api_server: MemoryApi, api: HttpApi, tmp_path: Path, verb: str, refused: str
) -> None:
    status = {"kind": "Status", "message": f"deployments.apps is forbidden: User x cannot {verb} resource", "code": 403}
    api_server.fail(refused, times=9, status=403, body=json.dumps(status).encode())
    assert [result.state for result in check_patches(api, patches(replicas_patch()))] == [FORBIDDEN]
    file = tmp_path / "drkit.yaml"
    file.write_text(f"{HEAD}{GOOD.replace('a,', 'kube-system,').replace(': b', ': coredns')}", encoding="utf-8")
    snapshot = with_patches(hardened(), api, loader.load_config(file))
    assert "needs the verb patch" in snapshot.unknown[PATCHES]
    api_server.faults.clear()
    assert with_patches(hardened(), api, loader.load_config(file)).patches[0].state == DRIFTED


def test_unknown_kind_or_missing_namespace_stops_all_patches(api_server: MemoryApi, api: HttpApi) -> None:
    unknown_kind = {**replicas_patch(), "kind": "Unheard"}
    with pytest.raises(ConfigurationError, match=r"patches\[1\]: the cluster does not serve Unheard in apps/v1"):
        apply_declared_patches(api, patches(replicas_patch(), unknown_kind))
    with pytest.raises(ConfigurationError, match=r"patches\[0\]: Deployment x: expected metadata.namespace"):
        apply_declared_patches(api, patches({**replicas_patch(), "metadata": {"name": "x"}}))
    assert live_object(api_server, DEPLOYMENTS, "coredns")["spec"]["replicas"] == 1


def test_server_managed_fields_are_not_drift() -> None:
    live = deployment("shop", "x")
    after = {**deepcopy(live), "status": {"replicas": 9}}
    after["metadata"] |= {"generation": 4, "managedFields": [], "resourceVersion": "7"}
    assert compute_drift(DEPLOYMENTS, live, after) is None
    after["spec"]["replicas"] = 2
    drift = compute_drift(DEPLOYMENTS, live, after)
    assert drift is not None
    assert [(field.path, field.before, field.after) for field in drift.fields] == [("spec.replicas", "1", "2")]


def test_controller_that_would_revert_a_patch_is_named() -> None:
    owned = {"metadata": {"ownerReferences": [{"kind": "Pooler", "name": "main-db-pooler", "controller": True}]}}
    assert revert_warning(owned).startswith("Pooler main-db-pooler controls this object")
    helm_managed = {"metadata": {"annotations": {"meta.helm.sh/release-name": "traefik"}}}
    assert "{chart: traefik}" in revert_warning(helm_managed)
    assert revert_warning(deployment("shop", "x")) == ""


def test_patch_errors_name_line_and_column(tmp_path: Path) -> None:
    file = tmp_path / "drkit.yaml"
    file.write_text(f"{HEAD}{GOOD}", encoding="utf-8")
    (patch,) = loader.load_config(file).patches
    assert patch.desired_object == {  # type: ignore[union-attr]
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"namespace": "a", "name": "b"},
        "spec": {"replicas": 3, "paused": None},
    }

    wrong = "- kind: Deployment\n  metadata: {}\n  take_over: 7\n- chart: traefik\n  value: {}\n"
    file.write_text(f"{HEAD}{GOOD}{wrong}", encoding="utf-8")
    with pytest.raises(ConfigurationError) as refused:
        loader.load_config(file)
    message = refused.value.message
    assert f"{file}:9:3: patches.2.value: unknown key" in message
    assert f"{file}:5:3: patches.1.apiVersion: missing" in message
    assert f"{file}:6:3: patches.1.metadata.name: missing" in message
    assert f"{file}:7:3: patches.1.take_over: expected" in message

    file.write_text(f"{HEAD}{GOOD}{GOOD.replace('v1,', 'v1beta1,')}", encoding="utf-8")
    with pytest.raises(ConfigurationError, match=f"{file}:3:1: patches: expected one patch for each object; 0 and 1"):
        loader.load_config(file)


def test_guide_patches_apply_cleanly(api_server: MemoryApi, api: HttpApi, tmp_path: Path) -> None:
    declared = load_guide_patches(tmp_path)
    api_server.add(DEPLOYMENTS, deployment("cnpg-system", "cnpg-controller-manager"), deployment("docfast", "docfast"))
    pooler = {"namespace": "postgres", "name": "main-db-pooler"}
    api_server.add(POOLERS, {"apiVersion": "postgresql.cnpg.io/v1", "kind": "Pooler", "metadata": pooler, "spec": {}})
    for name in ("coredns", "cnpg-controller-manager"):
        set_field_manager(api_server, "deploy@k3s-mgr", name)
    assert {result.state for result in check_patches(api, declared)} == {DRIFTED}
    assert {result.state for result in apply_declared_patches(api, declared)} == {APPLIED}
    assert {result.state for result in check_patches(api, declared)} == {UNCHANGED}
    pod = live_object(api_server, DEPLOYMENTS, "docfast")["spec"]["template"]["spec"]
    assert pod["containers"][0]["image"] == "docfast:1"
    assert pod["containers"][0]["readinessProbe"] == {"periodSeconds": 5, "failureThreshold": 2}
    assert {toleration["tolerationSeconds"] for toleration in pod["tolerations"]} == {10}


def test_revision_annotation_is_not_drift() -> None:
    """The Deployment controller updates the annotation right after a patch."""
    before = deployment("b", "a")
    counted = deployment("b", "a")
    counted["metadata"]["annotations"] = {"deployment.kubernetes.io/revision": "2"}
    assert compute_drift(DEPLOYMENTS, before, counted) is None
    assert compute_drift(DEPLOYMENTS, counted, before) is None
