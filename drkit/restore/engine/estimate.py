"""When each application would serve again, and which data has to pass through this machine.

The times of the steps are those of the cluster's last rehearsal or rebuild, if this machine has its record.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from drkit.common.errors import DrkitError
from drkit.common.text_format import format_age, format_size, format_table, printable
from drkit.common.values import Timestamp, Value
from drkit.config.sections import source_matches
from drkit.restore.engine.open_backups import Backups
from drkit.restore.engine.step_times import DEFAULT_BYTES_PER_SECOND, StepTimes
from drkit.steps.base import RestorePlan, Step, sort_steps
from drkit.steps.recovered_points import RECOVERED
from drkit.vault.borg import BorgVault
from drkit.vault.copies.copied_vault import CopiedVault
from drkit.vault.points.applications import Application, DataItem, is_among
from drkit.vault.points.descriptor import SourceEntry

_log = logging.getLogger(__name__)

_SECONDS_PER_MINUTE = 60
_EXAMPLE_LINE_MBITS = 20
_BYTES_PER_MBIT = 125_000
_MIN_SHOWN_BYTES = 100e6
"""Less data than this takes under a minute on such a line, so only ``--json`` names it."""


class ApplicationEstimate(Value):
    """An application with the bytes that it has or uses, and the seconds from the start until it serves."""

    name: str
    size: int
    seconds: int


class RelayedData(Value):
    """The bytes that pass through the machine that runs drkit, for one reason."""

    reason: str
    size: int


class RestoreEstimate(Value):
    """The forecast for a plan. Its times leave out the line of this machine, and a recovery from the WAL."""

    applications: tuple[ApplicationEstimate, ...] = ()
    """The first to serve comes first."""
    seconds: int = 0
    """Until the restore ends."""
    measured: Timestamp | None = None
    """The start of the rehearsal or rebuild that has measured the steps. None if they have the default times."""
    assumes_rate: bool = False
    """A large load has the default rate, because no load of its kind was measured."""
    relayed: tuple[RelayedData, ...] = ()


def estimate_restore(backups: Backups, plan: RestorePlan) -> RestoreEstimate:
    """Return the estimate for a plan that has not started, or an empty one if what it needs cannot be read."""
    try:
        return _estimate(backups, plan)
    except DrkitError as error:  # no reason to refuse a restore
        _log.info("giving no estimate: %s", error.message)
        return RestoreEstimate()


def _estimate(backups: Backups, plan: RestorePlan) -> RestoreEstimate:
    from drkit.restore.engine.rehearsal_record import read_rehearsals  # noqa: PLC0415 - slow to import

    # A point that has only databases has no inventory.
    points = [backups.catalog.find(point_id) for point_id in sorted({planned.point for planned in plan.sources})]
    inventories = [backups.descriptor(point).applications for point in reversed(points)]
    applications = next(filter(None, inventories), ())

    record = next((record for record in read_rehearsals(plan.cluster) if record.step_times.seconds), None)
    estimate = estimate_times(plan, applications, record.step_times if record else StepTimes())

    return estimate.replace(measured=record.started if record else None, relayed=_find_relayed(backups, plan))


def estimate_times(plan: RestorePlan, applications: Sequence[Application], times: StepTimes) -> RestoreEstimate:
    """Return when each application serves: after its background loads, and after all steps that need none of those."""
    ends = times.simulate(plan)
    last_end = max(ends.values(), default=0.0)

    needed_loads = _needed_background_loads(plan)
    first_start = max((end for step_id, end in ends.items() if not needed_loads[step_id]), default=0.0)
    if plan.request.powers_off_after_loading:
        first_start = last_end

    # The step that lets the pods of a volume start is the one that needs no other volume.
    ready_at = dict.fromkeys(plan.background, 0.0)
    for step in plan.steps:
        for load in ready_at.keys() & {step.id, *step.needs}:
            if step.id == load or len(needed_loads[step.id]) == 1:
                ready_at[load] = max(ready_at[load], ends[step.id])

    sizes = plan.load_sizes
    loads = [step for step in plan.steps if step.loads_source]

    estimates = []
    for application in applications:
        items = [item for item in application.all_data if item.source]
        own = [step.id for step in loads if any(_belongs_to(step.source, item) for item in items)]
        if own or plan.is_new_cluster:
            seconds = max([first_start, *(ready_at.get(load, 0.0) for load in own)])
            size = sum(sizes.get(load, 0) for load in own)
            estimates.append(ApplicationEstimate(name=application.name, size=size, seconds=round(seconds)))

    estimates.sort(key=lambda estimate: (estimate.seconds, estimate.size, estimate.name))
    return RestoreEstimate(
        applications=tuple(estimates), seconds=round(last_end), assumes_rate=times.assumes_rate(plan)
    )


def _belongs_to(source: str, item: DataItem) -> bool:
    return is_among(source, item.parts) or source_matches(source, item.source)


def _needed_background_loads(plan: RestorePlan) -> Mapping[str, set[str]]:
    """Return for each step the background loads that it is, or that it needs directly or through other steps."""
    needed: dict[str, set[str]] = {}
    for step in sort_steps(plan.steps):
        needed[step.id] = {step.id}.intersection(plan.background).union(*(needed[need] for need in step.needs))

    return needed


def _find_relayed(backups: Backups, plan: RestorePlan) -> tuple[RelayedData, ...]:
    sources = backups.archives(backups.planned(plan))

    sizes = Counter[str]()
    for step in plan.steps:
        source = sources.get(step.source) if step.loads_source else None
        if source and (reason := _reason_to_relay(backups, plan, step, source)):
            sizes[reason] += source.size

    return tuple(RelayedData(reason=reason, size=size) for reason, size in sizes.most_common())


def _reason_to_relay(backups: Backups, plan: RestorePlan, step: Step, source: SourceEntry) -> str:
    """Return why no node can read a source itself, as ``sources/volumes/direct_reads.py`` will find. Else empty."""
    is_replaced = any(recovery.replaces(source.name, backups.config) for recovery in plan.recovery_steps)
    if is_replaced or source.vault == RECOVERED:
        return "a recovery from the WAL"

    vault: object = backups.vaults.get(source.vault)
    if isinstance(vault, CopiedVault):
        vault = vault.vault_with(source.archive)

    if not isinstance(vault, BorgVault):
        return "a locked copy"
    if not vault.repository.is_open_to_nodes:
        return "a vault that the nodes cannot log in to"
    if step.loads_from_here:
        return "a database with a connection string"

    has_new_nodes = plan.machines or plan.survey.refill
    return "" if has_new_nodes else "nodes that are not new"


def format_estimate(estimate: RestoreEstimate, *, with_table: bool = True) -> Iterator[str]:
    """Yield the time with its basis, a table of the applications, and a line if much data passes through here."""
    if estimate.applications:
        yield f"estimated time: {_format_minutes(estimate.seconds)}, {_describe_basis(estimate)}"

    if estimate.applications and with_table:
        rows = [
            [printable(application.name), format_size(application.size), _format_minutes(application.seconds)]
            for application in estimate.applications
        ]
        yield from format_table(["APPLICATION", "DATA", "SERVES AFTER"], rows)

    size = sum(data.size for data in estimate.relayed)
    if size >= _MIN_SHOWN_BYTES:
        reasons = ", ".join(data.reason for data in estimate.relayed)
        on_line = _format_minutes(size / (_EXAMPLE_LINE_MBITS * _BYTES_PER_MBIT))
        yield (
            f"{format_size(size)} pass through this machine ({reasons}):"
            f" add {on_line} on a line of {_EXAMPLE_LINE_MBITS} Mbit/s"
        )


def _describe_basis(estimate: RestoreEstimate) -> str:
    assumed_rate = f"{format_size(DEFAULT_BYTES_PER_SECOND)}/s for each load"
    if estimate.measured is None:
        return f"from default times and {assumed_rate}; a rehearsal measures yours"

    basis = f"from the times of the rehearsal or rebuild of {estimate.measured:%Y-%m-%d}"
    return f"{basis}, and an assumed {assumed_rate}" if estimate.assumes_rate else basis


def _format_minutes(seconds: float) -> str:
    return format_age(math.ceil(seconds / _SECONDS_PER_MINUTE) * _SECONDS_PER_MINUTE)
