"""Pausing a reconciler, and telling drkit's pause from the user's."""

from __future__ import annotations

import pytest

from drkit.cluster.gitops.pauses import (
    PAUSED_ANNOTATION,
    Pause,
    is_paused_by_user,
    pausing_patch,
    read_pause,
    resuming_patch,
    with_live_pause,
    with_pause,
    without_pause,
)
from drkit.cluster.kube.api import Object
from tests.support.kube.gitops_objects import application, application_set, helm_release, with_metadata

PAUSE = Pause(namespaces=("shop",))


@pytest.mark.parametrize(
    "obj",
    [
        helm_release("shop/shop"),
        helm_release("shop/shop", suspend=False),
        with_metadata(application("argocd/shop", []), annotations={"argocd.argoproj.io/skip-reconcile": "false"}),
        application_set("argocd/all", []),
        application_set(
            "argocd/all", [], preservedFields={"annotations": ["a"]}, syncPolicy={"applicationsSync": "sync"}
        ),
    ],
)
def test_resuming_gives_the_original_even_after_two_pauses(obj: Object) -> None:
    paused = with_pause(with_pause(obj, PAUSE), Pause(hold="Git has moved on"))

    pause = read_pause(paused)
    assert pause
    assert pause.hold == "Git has moved on"
    assert without_pause(paused) == obj


def test_pause_of_the_user_is_not_taken_over_and_survives_a_restore() -> None:
    suspended = helm_release("shop/shop", suspend=True)

    assert is_paused_by_user(without_pause(with_pause(suspended, PAUSE)))
    assert with_live_pause(helm_release("shop/shop"), suspended) == suspended


def test_record_that_flux_resume_has_left_is_no_pause() -> None:
    resumed = with_pause(helm_release("shop/shop"), PAUSE)
    resumed["spec"]["suspend"] = False

    assert read_pause(resumed) is None
    assert without_pause(resumed) == helm_release("shop/shop", suspend=False)


@pytest.mark.parametrize("automated", [{}, {"enabled": True}])
def test_pause_of_an_application_also_stops_what_argo_cd_has_queued(automated: Object) -> None:
    original = application("argocd/shop", [], syncPolicy={"automated": automated})

    patch = pausing_patch({**original, "operation": {"sync": {}}}, PAUSE)
    assert patch["operation"] is None
    assert patch["spec"] == {"syncPolicy": {"automated": {"enabled": False}}}

    # The CRD of an older Argo CD does not have that field.
    with_older_crd = with_metadata(original, **patch["metadata"])
    for live in (with_older_crd, {**with_older_crd, "spec": {**original["spec"], **patch["spec"]}}):
        assert with_live_pause(original, live) == live
        assert without_pause(live) == original


def test_forged_record_cannot_change_other_fields() -> None:
    record = Pause(previous={"serviceAccountName": "admin"}).model_dump_json()
    forged = with_metadata(helm_release("shop/shop", suspend=True), annotations={PAUSED_ANNOTATION: record})
    assert resuming_patch(forged)["spec"] == {"suspend": None}


@pytest.mark.parametrize("forged", ["", "{", "[]", '{"namespaces": 1}', '{"previous": []}'])
def test_forged_annotation_does_not_stop_a_restore(forged: str) -> None:
    """A reconciler with a malformed record counts as paused by its owner, and is left alone."""
    obj = with_metadata(helm_release("shop/shop", suspend=True), annotations={PAUSED_ANNOTATION: forged})

    assert is_paused_by_user(obj)
