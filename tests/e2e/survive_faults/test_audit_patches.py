"""The patches and commands that the audit suggests, applied to a real API server without nodes.

The CloudNativePG definitions come from the lab's stand-in, or from the release in ``DRKIT_LAB_CNPG_MANIFEST``.
"""

from __future__ import annotations

import copy
import os
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from drkit.availability.audit.report import format_fix
from drkit.availability.audit.rules.base import AuditFinding
from drkit.cluster.declared_patches import APPLIED, UNCHANGED, apply_declared_patches, check_patches
from drkit.cluster.kube.api import Object, Resource, list_if_served
from drkit.cluster.kube.object_diff import REMOVED, diff_objects
from drkit.cluster.views.cluster import ALL_VIEWS
from drkit_lab import cnpg
from drkit_lab.releases import MANIFEST_VARIABLE
from tests.support.audit.cluster_changes import Case, deployment
from tests.support.audit.findings import broken_cluster, rule_findings
from tests.support.audit.fix_simulator import KINDS, reschedule
from tests.support.audit.patches import load_guide_patches
from tests.support.audit.reference_cluster import Objects, SampleCluster, snapshot
from tests.support.audit.rule_violations import CASES
from tests.support.lab.planes import Plane, plane

# Building the control plane needs the same tools as the lab.
pytestmark = [pytest.mark.release, pytest.mark.timeout(1800)]

_SERVER_MANAGED_FIELDS: Final = ("uid", "resourceVersion", "generation", "creationTimestamp", "managedFields")


def findings_with_patches(case: Case) -> list[AuditFinding]:
    return [finding for finding in rule_findings(broken_cluster(case), case.rule) if finding.fix.patch_kind == "apply"]


PATCH_CASES: Final = [case for case in CASES if findings_with_patches(case)]
COMMAND_RULES: Final = {
    "disruption-budget-idle": "poddisruptionbudgets.policy",
    "server-takes-workloads": "nodes",
}
"""Rules whose commands alone resolve the finding, mapped to the kind that they change."""


_OPEN_SCHEMA: Final = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}


def open_definition(group: str, kind: str) -> Object:
    """Return a minimal definition of a kind that k3s or an add-on brings, enough to store its objects."""
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{kind.lower()}s.{group}"},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": f"{kind.lower()}s", "singular": kind.lower()},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": _OPEN_SCHEMA}],
        },
    }


@pytest.fixture(scope="module")
def cluster() -> Iterator[Plane]:
    """Run a control plane with the definitions of CloudNativePG, HelmChartConfig and Plan."""
    manifest_path = os.environ.get(MANIFEST_VARIABLE)
    text = (Path(manifest_path) if manifest_path else Path(cnpg.__file__).with_name("crds.yaml")).read_text(
        encoding="utf-8"
    )
    kinds = [obj for obj in yaml.safe_load_all(text) if obj and obj["kind"] == "CustomResourceDefinition"]
    with plane() as cluster:
        cluster.make(
            [*kinds, open_definition("helm.cattle.io", "HelmChartConfig"), open_definition("upgrade.cattle.io", "Plan")]
        )
        cluster.kubectl("wait", "--for=condition=Established", "crd", "--all")
        yield cluster


def reset_objects(cluster: Plane, state: SampleCluster) -> None:
    """Replace the cluster's patchable objects with those in ``state``."""
    cluster.kubectl("delete", ",".join(KINDS.values()), "--all", "--all-namespaces")
    create_objects(cluster, [obj for kind in KINDS.values() for obj in state.objects(kind)])


def create_objects(cluster: Plane, objects: list[Object]) -> None:
    """Apply objects and their namespaces as a field manager other than drkit."""
    desired = copy.deepcopy(objects)
    for obj in desired:
        obj.pop("status", None)
        obj["metadata"].pop("uid", None)
    names = {obj["metadata"].get("namespace", "default") for obj in desired}
    cluster.make([{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}} for name in sorted(names)])
    cluster.make(desired)


def qualified_kind(resource: Resource) -> str:
    return f"{resource.plural}.{resource.group}".removesuffix(".")


def list_kind(cluster: Plane, kind: str) -> tuple[Object, ...]:
    resource = next(view.resource for view in ALL_VIEWS if qualified_kind(view.resource) == kind)
    return tuple(list_if_served(cluster.api, resource.path))


def list_patchable_objects(cluster: Plane) -> dict[str, tuple[Object, ...]]:
    return {kind: list_kind(cluster, kind) for kind in KINDS.values()}


def state_after_rollout(cluster: Plane, before: SampleCluster, patched: list[AuditFinding]) -> SampleCluster:
    """Return the cluster state after the pods of the patched workloads are recreated."""
    after = replace(copy.deepcopy(before), listed={**copy.deepcopy(before.listed), **list_patchable_objects(cluster)})
    for finding in patched:
        namespace, name = (finding.fix.patch["metadata"][key] for key in ("namespace", "name"))
        for obj in after.objects(KINDS[finding.fix.patch["kind"]]):
            if (obj["metadata"]["namespace"], obj["metadata"]["name"]) == (namespace, name):
                reschedule(after, {**obj, "kind": finding.fix.patch["kind"]})  # list items have no kind field
    return replace(after)


def paste_into_shell(cluster: Plane, line: str) -> None:
    env = {"PATH": f"{cluster.running.programs}:{os.environ['PATH']}", "KUBECONFIG": str(cluster.running.kubeconfig)}
    env["HOME"] = str(cluster.running.kubeconfig.parent)  # kubectl keeps a cache there
    argv = ["bash", "-euo", "pipefail", "-c", line.removeprefix("$ ")]
    result = subprocess.run(argv, env=env, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, f"{line}\n{result.stderr}"


def removed_fields(
    cluster: Plane, before: dict[str, tuple[Object, ...]], after: dict[str, tuple[Object, ...]]
) -> set[str]:

    def declared(kinds: dict[str, tuple[Object, ...]]) -> list[tuple[Any, Object]]:
        return [
            (resource, {**obj, "status": None, "metadata": _strip_server_fields(obj["metadata"])})
            for resource in cluster.api.discover().resources
            for obj in kinds.get(qualified_kind(resource), ())
        ]

    changes = diff_objects(declared(before), declared(after))
    removed_objects = {f"{change.kind} {change.name}" for change in changes if change.change == REMOVED}
    return removed_objects | {field.path for change in changes for field in change.fields if field.change == REMOVED}


def _strip_server_fields(metadata: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in metadata.items() if key not in _SERVER_MANAGED_FIELDS}


@pytest.mark.parametrize("case", [case for case in CASES if case.rule in COMMAND_RULES], ids=lambda case: case.rule)
def test_suggested_commands_resolve_the_finding(cluster: Plane, case: Case) -> None:
    faulty = broken_cluster(case)
    kind = COMMAND_RULES[case.rule]
    create_objects(cluster, list(faulty.objects(kind)))
    for finding in rule_findings(faulty, case.rule):
        for line in finding.fix.commands:
            paste_into_shell(cluster, line)
    fixed = replace(faulty, listed={**faulty.listed, kind: list_kind(cluster, kind)})
    assert rule_findings(fixed, case.rule) == ()


@pytest.mark.parametrize("case", PATCH_CASES, ids=lambda case: case.rule)
def test_suggested_patch_resolves_the_finding_and_removes_nothing_else(cluster: Plane, case: Case) -> None:
    faulty = broken_cluster(case)
    reset_objects(cluster, faulty)
    before = list_patchable_objects(cluster)
    for finding in findings_with_patches(case):
        paste_into_shell(cluster, format_fix(finding.fix)[0])
    # minAvailable and maxUnavailable are mutually exclusive, so setting one removes the other.
    assert removed_fields(cluster, before, list_patchable_objects(cluster)) <= {"spec.minAvailable"}
    assert rule_findings(state_after_rollout(cluster, faulty, findings_with_patches(case)), case.rule) == ()


def _use_readme_container_name(objects: Objects) -> None:
    """Rename the container, because patches merge containers by name."""
    deployment("docfast")(objects)["spec"]["template"]["spec"]["containers"][0]["name"] = "docfast"


def test_guide_patches_apply_to_the_reference_cluster(cluster: Plane, tmp_path: Path) -> None:
    reference = snapshot(_use_readme_container_name)
    reset_objects(cluster, reference)
    declared = load_guide_patches(tmp_path)
    assert {result.state for result in apply_declared_patches(cluster.api, declared)} <= {APPLIED, UNCHANGED}
    assert [(result.state, result.reason) for result in check_patches(cluster.api, declared)] == [
        (UNCHANGED, "")
    ] * len(declared)
    patched = replace(reference, listed={**reference.listed, **list_patchable_objects(cluster)})
    assert rule_findings(patched, "no-spread") == ()
