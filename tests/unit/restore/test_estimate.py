"""The order in which volumes load, and the time that the plan gives each application."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from drkit.restore.engine.estimate import RelayedData, RestoreEstimate, estimate_times, format_estimate
from drkit.restore.engine.step_times import StepTimes
from drkit.steps.base import RestorePlan
from drkit.steps.plan_contents import PlannedSource
from drkit.steps.request import RestoreRequest
from drkit.vault.points.applications import Application, DataItem, Protection
from tests.support.builders import NOON, source
from tests.support.restore.planning import MAIN, REFERENCE, config, make_backup, plan_restore, reference_sources

GB = 10**9
HOUR = 3600
AN_HOUR_OF_DATA = 54 * GB
"""At the default rate."""
DATABASE = f"database/{MAIN}/docfast"


def plan_with(volumes: Mapping[str, int], database: int = 0, **options: Any) -> RestorePlan:
    entries = [source(f"volumes/{claim}", size=size, details={"bytes": size}) for claim, size in volumes.items()]
    backup = make_backup([*reference_sources(), *entries])
    plan = plan_restore(config(**REFERENCE), backup, RestoreRequest(target="new-cluster", **options))

    sizes = {DATABASE: database} | {entry.name: entry.size for entry in entries}
    return plan.replace(sources=tuple(PlannedSource(name, "", 0, size) for name, size in sizes.items()))


def seconds_until_served(plan: RestorePlan, times: StepTimes | None = None) -> dict[str, int]:
    items: dict[str, list[DataItem]] = {}
    for planned in plan.sources:
        _kind, namespace, *_ = planned.source.split("/")
        item = DataItem(type="claim", name="", protection=Protection.FILES, source=planned.source)
        items.setdefault(namespace, []).append(item)

    applications = [Application(name=name, data=tuple(data)) for name, data in items.items()]
    estimate = estimate_times(plan, applications, times or StepTimes())
    return {application.name: application.seconds for application in estimate.applications}


def test_smallest_volumes_load_first_and_the_largest_gets_a_slot_at_once() -> None:
    small = {f"site-{number}/data": (9 - number) * GB for number in range(1, 7)}
    plan = plan_with({"photos/originals": 100 * GB, **small})

    namespaces = [step_id.removeprefix("load-volume ").partition("/")[0] for step_id in plan.background]
    assert namespaces == ["site-6", "site-5", "site-4", "site-3", "photos", "site-2", "site-1"]


def test_small_application_does_not_wait_for_a_large_volume() -> None:
    seconds = seconds_until_served(plan_with({"photos/data": AN_HOUR_OF_DATA, "wiki/data": 1000}))

    assert list(seconds) == ["postgres", "wiki", "photos"]
    assert seconds["wiki"] < HOUR / 6
    assert HOUR < seconds["photos"] < HOUR + seconds["wiki"]


def test_sixth_large_volume_waits_for_a_slot() -> None:
    seconds = seconds_until_served(plan_with({f"site-{number}/data": AN_HOUR_OF_DATA for number in range(6)}))

    assert sorted(value // HOUR for value in seconds.values()) == [0, 1, 1, 1, 1, 1, 2]


def test_every_application_waits_for_a_database_and_for_the_old_cluster() -> None:
    volumes = {"photos/data": AN_HOUR_OF_DATA, "wiki/data": 1000}

    assert seconds_until_served(plan_with(volumes, database=2 * AN_HOUR_OF_DATA))["wiki"] > 2 * HOUR
    assert seconds_until_served(plan_with(volumes, switch_off=True))["wiki"] > HOUR


def test_only_a_large_load_measures_a_rate() -> None:
    plan = plan_with({"photos/data": 100 * GB, "wiki/data": 1000})
    durations = {step.id: 1.0 for step in plan.steps}

    times = StepTimes.measure(plan, durations | {"load-volume photos/data": 1000, "load-volume wiki/data": 5})
    assert times.bytes_per_second == {"load-volume": 100e6}

    seconds = seconds_until_served(plan_with({"photos/data": 200 * GB, "wiki/data": 1000}), times)
    assert seconds["wiki"] < 60
    assert 2000 < seconds["photos"] < 2060


def test_estimate_says_which_of_its_times_were_measured() -> None:
    plan = plan_with({"photos/data": AN_HOUR_OF_DATA})
    applications = [Application(name="photos")]

    def basis(times: StepTimes, measured: datetime | None) -> str:
        headline, *_ = format_estimate(estimate_times(plan, applications, times).replace(measured=measured))
        return headline

    assert basis(StepTimes(), None).endswith(
        "from default times and 15.0 MB/s for each load; a rehearsal measures yours"
    )
    assert basis(StepTimes(), NOON).endswith(f"of {NOON.date()}, and an assumed 15.0 MB/s for each load")
    assert basis(StepTimes(bytes_per_second={"load-volume": 1e8}), NOON).endswith(f"rebuild of {NOON.date()}")


def test_much_data_that_passes_through_this_machine_gets_one_line() -> None:
    copied = RelayedData(reason="a locked copy", size=8 * GB)
    recovered = RelayedData(reason="a recovery from the WAL", size=GB)

    assert list(format_estimate(RestoreEstimate(relayed=(copied, recovered)))) == [
        "9.0 GB pass through this machine (a locked copy, a recovery from the WAL): add 1 h on a line of 20 Mbit/s"
    ]
    assert not list(format_estimate(RestoreEstimate(relayed=(copied.replace(size=9_000_000),))))
