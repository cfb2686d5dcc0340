"""Removal of expired rehearsals."""

from __future__ import annotations

from drkit.clock import to_text
from drkit.config.model import Config
from drkit.observe.progress import PlainReporter
from drkit.points.names import slug
from drkit.restore.engine import journal
from drkit.restore.engine.plan import Plan, Step
from drkit.restore.reap import reap_all
from drkit.restore.rebuild_plan import MAKE
from tests.unit.builders import NOON


def test_a_rehearsal_that_cannot_be_removed_is_a_failure_whatever_its_target_is_called() -> None:
    """Journals are stored under a slug of the target's name."""
    target = "spare.example, Nürnberg"
    step = Step("server k3s-1", MAKE, "make it", (), {"expires": to_text(NOON)})
    journal.begin(slug(target), "20260301t110000z-abc123", Plan(target, (step,), ()).as_json())
    vault = {"url": "vault", "passphrase": {"env": "NOT_ASKED_FOR"}}
    without_token = {target: {"provider": "hetzner"}, "other": {"provider": "hetzner"}}
    config = Config.model_validate({"vaults": {"cluster": vault}, "clusters": without_token})
    found = reap_all(config, NOON, PlainReporter())
    assert (set(found.failed), set(found.quiet)) == ({target}, {"other"})
