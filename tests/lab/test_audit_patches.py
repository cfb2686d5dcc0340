"""The patches and commands that the audit suggests, applied to a real API server without nodes.

The CloudNativePG definitions come from the lab's stand-in, or from the release in ``DRKIT_LAB_CNPG_MANIFEST``.
"""

from __future__ import annotations

import base64
import copy
import os
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import pytest
import yaml

from drkit.config.patches import ObjectPatch
from drkit.lab import cnpg
from drkit.lab.workload.real import MANIFEST_VARIABLE
from drkit.manifests.diff import REMOVED, compare
from drkit.posture import collect, harden
from drkit.posture.drift import APPLIED, KEPT
from drkit.posture.report.words import ways
from drkit.posture.snapshot import kind_of
from tests.lab.planes import Plane, plane
from tests.unit.posture_cases import CASES
from tests.unit.posture_changes import config_map, deployment, put
from tests.unit.posture_cluster import NOW, hardened, snapshot
from tests.unit.posture_mending import KINDS, rescheduled
from tests.unit.test_harden import readmes
from tests.unit.test_posture_fixes import broken, found

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.kube import Object
    from drkit.posture.rules.rule import Finding
    from drkit.posture.snapshot import Snapshot
    from tests.unit.posture_changes import Case
    from tests.unit.posture_cluster import Objects

# Building the control plane needs the same tools as the lab.
pytestmark = [pytest.mark.lab, pytest.mark.timeout(1800), pytest.mark.xdist_group("control-plane")]

_OF_THE_API: Final = ("uid", "resourceVersion", "generation", "creationTimestamp", "managedFields")


def patches(case: Case) -> list[Finding]:
    return [finding for finding in found(broken(case), case.rule) if finding.fix.by == "apply"]


PATCHED: Final = [case for case in CASES if patches(case)]
TYPED: Final = {
    "disruption-budget-idle": "poddisruptionbudgets.policy",
    "secret-in-configmap": "configmaps",
    "server-takes-workloads": "nodes",
}
"""Rules whose commands alone resolve the finding, mapped to the kind that they change."""


_ANYTHING: Final = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
CHARTS: Final = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "helmchartconfigs.helm.cattle.io"},
    "spec": {
        "group": "helm.cattle.io",
        "scope": "Namespaced",
        "names": {"kind": "HelmChartConfig", "plural": "helmchartconfigs", "singular": "helmchartconfig"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": _ANYTHING}],
    },
}
"""A minimal version of k3s's definition, enough to store chart values."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Plane]:
    """Run a control plane with the CloudNativePG and HelmChartConfig definitions."""
    manifest_path = os.environ.get(MANIFEST_VARIABLE)
    text = (Path(manifest_path) if manifest_path else Path(cnpg.__file__).with_name("crds.yaml")).read_text(encoding="utf-8")
    kinds = [obj for obj in yaml.safe_load_all(text) if obj and obj["kind"] == "CustomResourceDefinition"]
    with plane() as cluster:
        cluster.make([*kinds, CHARTS])
        cluster.kubectl("wait", "--for=condition=Established", "crd", "--all")
        yield cluster


def fill(cluster: Plane, seen: Snapshot) -> None:
    """Replace the cluster's patchable objects with those in ``state``."""
    cluster.kubectl("delete", ",".join(KINDS.values()), "--all", "--all-namespaces")
    make(cluster, [obj for kind in KINDS.values() for obj in seen.of(kind)])


def make(cluster: Plane, objects: list[Object]) -> None:
    """Apply objects and their namespaces as a field manager other than drkit."""
    desired = copy.deepcopy(objects)
    for obj in desired:
        obj.pop("status", None)
        obj["metadata"].pop("uid", None)
    names = {obj["metadata"].get("namespace", "default") for obj in desired}
    cluster.make([{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}} for name in sorted(names)])
    cluster.make(desired)


def listed(cluster: Plane) -> dict[str, tuple[Object, ...]]:
    now = collect.objects(cluster.api, NOW)
    return {kind: now.of(kind) for kind in KINDS.values()}


def audited(cluster: Plane, before: Snapshot, patched: list[Finding]) -> Snapshot:
    """Return the cluster state after the pods of the patched workloads are recreated."""
    after = replace(copy.deepcopy(before), listed={**copy.deepcopy(before.listed), **listed(cluster)})
    for finding in patched:
        namespace, name = (finding.fix.patch["metadata"][key] for key in ("namespace", "name"))
        for obj in after.of(KINDS[finding.fix.patch["kind"]]):
            if (obj["metadata"]["namespace"], obj["metadata"]["name"]) == (namespace, name):
                rescheduled(after, {**obj, "kind": finding.fix.patch["kind"]})  # list items have no kind field
    return after


def type_in(cluster: Plane, line: str) -> None:
    env = {"PATH": f"{cluster.running.programs}:{os.environ['PATH']}", "KUBECONFIG": str(cluster.running.kubeconfig)}
    env["HOME"] = str(cluster.running.kubeconfig.parent)  # kubectl keeps a cache there
    argv = ["bash", "-euo", "pipefail", "-c", line.removeprefix("$ ")]
    result = subprocess.run(argv, env=env, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, f"{line}\n{result.stderr}"


def lost(cluster: Plane, before: dict[str, tuple[Object, ...]], after: dict[str, tuple[Object, ...]]) -> set[str]:

    def declared(kinds: dict[str, tuple[Object, ...]]) -> list[tuple[Any, Object]]:
        return [
            (resource, {**obj, "status": None, "metadata": _without(obj["metadata"])})
            for resource in cluster.api.discover().resources
            for obj in kinds.get(kind_of(resource), ())
        ]

    changes = compare(declared(before), declared(after))
    removed_objects = {f"{change.kind} {change.name}" for change in changes if change.change == REMOVED}
    return removed_objects | {field.path for change in changes for field in change.fields if field.change == REMOVED}


def _without(metadata: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in metadata.items() if key not in _OF_THE_API}


@pytest.mark.parametrize("case", [case for case in CASES if case.rule in TYPED], ids=lambda case: case.rule)
def test_the_commands_that_are_shown_end_the_finding(cluster: Plane, case: Case) -> None:
    faulty, kind = broken(case), TYPED[case.rule]
    make(cluster, list(faulty.of(kind)))
    for finding in found(faulty, case.rule):
        for line in finding.fix.commands:
            type_in(cluster, line)
    fixed = replace(faulty, listed={**faulty.listed, kind: collect.objects(cluster.api, NOW).of(kind)})
    assert found(fixed, case.rule) == ()


def test_a_secret_arrives_as_it_was(cluster: Plane) -> None:
    value = "HOST=db\nAPI_KEY=0123456789abcdef\n\n"
    exposed = config_map("exposed", **{"app.env": value})
    make(cluster, [exposed])
    (finding,) = found(hardened(put("configmaps", exposed)), "secret-in-configmap")
    for line in finding.fix.commands:
        type_in(cluster, line)
    secret = cluster.api.get("/api/v1/namespaces/docfast/secrets/exposed-app.env")
    assert base64.b64decode(secret["data"]["app.env"]).decode() == value


@pytest.mark.parametrize("case", PATCHED, ids=lambda case: case.rule)
def test_the_line_that_is_shown_ends_the_finding(cluster: Plane, case: Case) -> None:
    faulty = broken(case)
    fill(cluster, faulty)
    before = listed(cluster)
    for finding in patches(case):
        type_in(cluster, ways(finding.fix)[0])
    # minAvailable and maxUnavailable are mutually exclusive, so setting one removes the other.
    assert lost(cluster, before, listed(cluster)) <= {"spec.minAvailable"}
    assert found(audited(cluster, faulty, patches(case)), case.rule) == ()


@pytest.mark.parametrize("case", PATCHED, ids=lambda case: case.rule)
def test_a_patch_that_is_declared_is_kept(cluster: Plane, case: Case) -> None:
    faulty = broken(case)
    fill(cluster, faulty)
    declared = [
        ObjectPatch.model_validate({**finding.fix.patch, "take_over": True, "create": case.rule == "no-disruption-budget"})
        for finding in patches(case)
    ]
    assert [(result.state, result.why) for result in harden.apply(cluster.api, declared)] == [(APPLIED, "")] * len(declared)
    assert [(result.state, result.why) for result in harden.look(cluster.api, declared)] == [(KEPT, "")] * len(declared)
    assert found(audited(cluster, faulty, patches(case)), case.rule) == ()


def _called_as_there(listed: Objects) -> None:
    """Rename the container, because patches merge containers by name."""
    deployment("docfast")(listed)["spec"]["template"]["spec"]["containers"][0]["name"] = "docfast"


def test_the_readmes_patches_are_kept(cluster: Plane, tmp_path: Path) -> None:
    reference = snapshot(_called_as_there)
    fill(cluster, reference)
    declared = readmes(tmp_path)
    assert {result.state for result in harden.apply(cluster.api, declared)} <= {APPLIED, KEPT}
    assert [(result.state, result.why) for result in harden.look(cluster.api, declared)] == [(KEPT, "")] * len(declared)
    patched = replace(reference, listed={**reference.listed, **listed(cluster)})
    assert found(patched, "no-spread") == ()
