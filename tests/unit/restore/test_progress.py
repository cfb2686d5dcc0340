"""What a restore tells the user while it runs, and how the history names it."""

from __future__ import annotations

import pytest

from drkit.restore.listing import describe_selection
from drkit.steps.base import Step, StepCall
from drkit.steps.progress import RestoreProgress
from tests.support.builders import NOON
from tests.support.clocks import ManualClock
from tests.support.hetzner.old_cluster import RecordingReporter


class Load(Step):
    action = "load"
    title = "load the dump"

    @property
    def subject(self) -> str:
        return self.source

    def run(self, call: StepCall) -> None:
        """Do nothing."""


def test_resumed_restore_counts_on_and_names_what_it_waits_for() -> None:
    earlier, shop, wiki = (Load(source=name) for name in ("earlier", "shop", "wiki"))
    reporter = RecordingReporter()
    clock = ManualClock(NOON)
    progress = RestoreProgress([earlier, shop, wiki], {earlier.id}, reporter, clock)

    assert progress.start(shop) == "step 2 of 3: load the dump (shop)"
    progress.start(wiki)
    progress.finish(shop)
    for _ in range(50):
        clock.advance(seconds=1)
        progress.remind([wiki])
    progress.finish(wiki)

    assert reporter.notes == [
        "waiting for step 3 of 3: load the dump (wiki)",
        "loading the data: done after 50.0 s (3 of 3 steps)",
    ]


@pytest.mark.parametrize(
    ("only", "paths", "name"),
    [
        ([], [], "everything"),
        (["manifests/wiki", "volumes/wiki/", "volumes/wiki/pages", "database/wiki/"], [], "wiki"),
        (["volumes/wiki/pages"], ["a.png"], "a.png in wiki/pages"),
    ],
)
def test_selection_has_the_name_that_a_user_would_type(only: list[str], paths: list[str], name: str) -> None:
    assert describe_selection(only, paths) == name
