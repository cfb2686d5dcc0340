"""What the options of a restore still mean when it is resumed."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

from drkit.cluster import health_urls
from drkit.common.errors import TargetNotEmpty
from drkit.common.progress import PlainReporter
from drkit.restore import run
from drkit.restore.cutover.fencing import Fence
from drkit.restore.engine.attempt import Attempt
from drkit.steps.base import RestorePlan
from drkit.steps.request import RestoreRequest
from drkit.steps.restore_summaries import journal_paths
from tests.support.restore.step_runner import ETCD, make_backups, make_config, make_plan, write_journal


@pytest.fixture
def execute(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Replace the vaults, the planner and the execution of the plan."""
    monkeypatch.setattr(run, "open_backups", lambda *_: make_backups())
    monkeypatch.setattr(run, "plan_restore", lambda _, request, *_survey_and_way: make_plan().replace(request=request))
    monkeypatch.setattr(Attempt, "execute", mock := Mock())
    return mock


def _resume(plan: RestorePlan, **options: Any) -> list[str]:
    """Resume a plan, and return what the user had to confirm."""
    write_journal(plan)
    site = Mock(config=make_config(targets={"new": {"servers": ["s1"]}}))
    asked = list[str]()
    run.resume(site, RestoreRequest(target="new", **options), asked.append, PlainReporter())
    return asked


@pytest.mark.usefixtures("execute")
@pytest.mark.parametrize("option", ["replace_servers", "switch_off", "old_is_dead"])
def test_only_a_new_takeover_is_checked_and_confirmed(option: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health_urls, "probe_health_urls", lambda urls: [] if urls == () else ["the new cluster"])
    plan = make_plan(Fence(), mode=ETCD)
    assert not _resume(plan.replace(request=plan.request.replace(**{option: True})))
    assert "powers off the old machines" in _resume(plan, switch_off=True)[0]


def test_refused_recovery_does_not_hide_an_interrupted_restore(execute: Mock) -> None:
    earlier = write_journal(make_plan(), restore_id="20260101t120000z-abc123")
    execute.side_effect = TargetNotEmpty("s1 belongs to another restore")
    with pytest.raises(TargetNotEmpty):
        _resume(make_plan().replace(is_provisional=True))
    assert journal_paths("new") == [earlier.path]
