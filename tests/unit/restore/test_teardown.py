"""Removal of expired rehearsals."""

from __future__ import annotations

from drkit.common.progress import PlainReporter
from drkit.config.model import Config
from drkit.restore.rehearsal.removal import stop_expired_rehearsals
from tests.support.builders import NOON
from tests.support.restore.step_runner import make_plan, write_journal


def test_failed_removal_is_reported_for_target_with_special_characters() -> None:
    """Journals are stored under a slug of the target's name."""
    target = "spare.example, Nürnberg"
    write_journal(make_plan(target=target, expires=NOON))
    vault = {"url": "vault", "passphrase": {"env": "UNSET_VARIABLE"}}
    without_token = {target: {"provider": "hetzner"}, "other": {"provider": "hetzner"}}
    config = Config.model_validate({"vaults": {"cluster": vault}, "targets": without_token})
    found = stop_expired_rehearsals(config, "", NOON, PlainReporter())
    assert (set(found.failed), set(found.skipped)) == ({target}, {"other"})
