"""What a restore tells the user while it runs, and how the history names it."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from drkit.common.progress import NullTask, PlainReporter, TransferMeter
from drkit.restore.engine.listing import describe_selection
from drkit.steps.base import Step, StepCall
from drkit.steps.progress import DataProgress, RestoreProgress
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


def test_time_left_follows_the_recent_rate_of_a_continued_transfer() -> None:
    clock = ManualClock(NOON)
    meter = TransferMeter(clock)
    done = 5 * 10**9

    meter.update(done, 10**10)
    assert meter.describe() == "5.0 GB of 10.0 GB"

    for rate in [50_000_000] * 60 + [10_000_000] * 40:
        clock.advance(seconds=1)
        done += rate
        meter.update(done, 10**10)
    assert meter.describe() == "8.4 GB of 10.0 GB, 10.0 MB/s, 2 min 40 s left"


def test_loads_are_added_up(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("drkit.common.progress._LINE_EVERY_SECONDS", -1)
    shop, wiki, queued = (Load(source=name) for name in ("shop", "wiki", "queued"))
    clock = ManualClock(NOON)

    with ExitStack() as stack:
        progress = DataProgress({shop.id: 4000, wiki.id: 1000, queued.id: 3000}, PlainReporter(), clock, stack)
        progress.show(running=[shop.id, wiki.id], done=[])

        clock.advance(seconds=10)
        progress.counting(shop, NullTask()).update(2000)
        progress.show(running=[shop.id], done=[wiki.id])

    assert capsys.readouterr().err == "all data: 3.0 kB of 8.0 kB\n"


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
