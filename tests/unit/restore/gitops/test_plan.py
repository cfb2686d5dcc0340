"""Where the steps for Flux and Argo CD stand in a rebuild."""

from __future__ import annotations

from typing import Any

import pytest

from drkit.restore.gitops.rebuild_steps import PrepareReconcilers
from drkit.steps.base import RestorePlan
from tests.support.builders import NOON, source
from tests.support.kube.gitops_objects import OLD_COMMIT
from tests.support.restore.planning import actions, make_backup, reference_plan, reference_sources, resolve_restore


def plan_with_flux(mode: str, **options: Any) -> RestorePlan:
    applied = {"reconciler": "Kustomization flux/apps", "revision": f"main@sha1:{OLD_COMMIT}"}
    export = source("manifests", details={"gitops": [applied]}, vault="cluster")
    return resolve_restore(make_backup([*reference_sources(), export]), mode, **options)


@pytest.mark.parametrize("mode", ["etcd", "manifests"])
@pytest.mark.parametrize("options", [{}, {"at": NOON}, {"point": "abc123"}, {"take": (("datastore", "abc123"),)}])
def test_rebuild_names_the_revision_and_pauses_for_an_earlier_time(mode: str, options: dict[str, Any]) -> None:
    plan = plan_with_flux(mode, **options)

    (prepare,) = plan.steps_of(PrepareReconcilers)
    assert prepare.holds_all == bool(options)
    assert f"main@sha1:{OLD_COMMIT[:12]} (Kustomization flux/apps)" in str(plan.risks)

    (fence,) = (step for step in plan.steps if step.action == "fence")
    assert prepare.id in fence.needs  # and no workload starts before the fence


def test_cluster_without_gitops_gets_no_step() -> None:
    assert "pause-gitops" not in actions(reference_plan())


def test_rehearsal_pauses_for_good() -> None:
    planned = actions(plan_with_flux("manifests", expires=NOON))

    assert "pause-gitops" in planned
    assert "resume-gitops" not in planned
