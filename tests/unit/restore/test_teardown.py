"""Removal of expired rehearsals."""

from __future__ import annotations

from drkit.common.clock import format_timestamp
from drkit.common.config.model import Config
from drkit.common.progress import PlainReporter
from drkit.restore.plan.cluster_plan import PROVISION
from drkit.restore.request import RestoreRequest
from drkit.restore.teardown import reap_all
from drkit.steps import restore_journal as journal
from drkit.steps.step_graph import RestorePlan, Step
from drkit.vault.points.archive_names import slug
from tests.support.builders import NOON


def test_failed_removal_is_reported_for_target_with_special_characters() -> None:
    """Journals are stored under a slug of the target's name."""
    target = "spare.example, Nürnberg"
    step = Step("server k3s-1", PROVISION, "make it")
    journal.create_journal(
        slug(target),
        "20260301t110000z-abc123",
        RestorePlan(target, (step,), (), request=RestoreRequest(expires=format_timestamp(NOON))).as_json(),
    )
    vault = {"url": "vault", "passphrase": {"env": "UNSET_VARIABLE"}}
    without_token = {target: {"provider": "hetzner"}, "other": {"provider": "hetzner"}}
    config = Config.model_validate({"vaults": {"cluster": vault}, "targets": without_token})
    found = reap_all(config, NOON, PlainReporter())
    assert (set(found.failed), set(found.skipped)) == ({target}, {"other"})
