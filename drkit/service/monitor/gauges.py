"""The status as Prometheus gauges. Each is declared where its value is read.

Names follow the Prometheus conventions. Timestamps are exported instead of ages, because an age in a text file would
not advance (https://prometheus.io/docs/practices/instrumentation/#timestamps-not-time-since).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime

from drkit import __version__
from drkit.availability.drill.verdict import EXIT_CODES
from drkit.common.text_format import printable
from drkit.common.values import Value
from drkit.restore.engine.rehearsal_record import Outcome
from drkit.service.monitor.job_events import REHEARSAL
from drkit.service.status.facts import DrillFacts, JobFacts, RestoreFacts, VaultFacts
from drkit.service.status.findings import topic_of
from drkit.service.status.model import VERDICT_BY_SEVERITY, VERDICTS, AssessedSource, ClusterStatus
from drkit.vault.points.applications import uncovered_volumes
from drkit.vault.points.archive_names import point_time
from drkit.vault.points.descriptor import FAILED, OK, PARTIAL, RESTORED

_MAX_LABEL_LENGTH = 200


class MetricSample(Value):
    """One value of a gauge."""

    name: str
    labels: dict[str, str]
    value: float
    help: str


@dataclass(frozen=True)
class _Gauges:
    """A collection of samples, and the labels that each new one gets."""

    labels: dict[str, str]
    samples: dict[tuple[str, ...], MetricSample] = field(default_factory=dict)
    """By name and label values: shortened labels can collide, and a duplicate would invalidate the scrape."""

    def labelled(self, **labels: str) -> _Gauges:
        """Return a view of the same collection that adds further labels."""
        added = {name: printable(value)[:_MAX_LABEL_LENGTH] for name, value in labels.items()}
        return _Gauges(self.labels | added, self.samples)

    def set(self, name: str, value: float | datetime | None, help_text: str) -> None:
        """Add a sample of ``drkit_NAME``, unless its value is None. A time becomes seconds since 1970."""
        if value is not None:
            number = value.timestamp() if isinstance(value, datetime) else float(value)
            sample = MetricSample(name=f"drkit_{name}", labels=self.labels, value=number, help=help_text)
            self.samples.setdefault((name, *self.labels.values()), sample)

    def set_state(self, name: str, label: str, states: Iterable[str], current: str, help_text: str) -> None:
        """Add a sample for each state: 1 for the current one, and 0 for the others."""
        for state in states:
            self.labelled(**{label: state}).set(name, state == current, help_text)


def build_samples(status: ClusterStatus) -> list[MetricSample]:
    """Return all samples. Each has the label ``cluster``."""
    gauges = _Gauges({"cluster": status.cluster})
    _set_summary(gauges, status)
    _set_rehearsal(gauges, status)
    if any(vault.reachable for vault in status.vaults):  # otherwise 0 would claim that there are no points
        _set_points(gauges, status)

    for vault in status.vaults:
        _set_vault(gauges.labelled(vault=vault.name), vault)
    for source in status.sources:
        # An unknown source looks overdue, but may have a newer backup in a vault that is unreachable.
        if not source.removed and not source.unknown:
            _set_source(gauges.labelled(source=source.source, kind=source.kind, vault=source.vault), source)

    for stream in status.continuous:
        wal = gauges.labelled(source=stream.source)
        wal.set("wal_healthy", not stream.problem, "Whether the archived WAL is current and intact.")
        wal.set("wal_lag_seconds", stream.lag_seconds, "Age of the newest recoverable state at collection.")

    for restore in status.restores:
        _set_restore(gauges.labelled(target=restore.target), restore)
    for restore in status.full_restores:
        _set_rto(gauges.labelled(target=restore.target), restore)
    for drill in status.drills:
        _set_drill(gauges.labelled(scenario=drill.scenario), drill)
    for job in status.jobs:
        _set_job(gauges.labelled(job_name=job.name, kind=job.kind), job)  # Prometheus reserves the label job

    return list(gauges.samples.values())


def _set_summary(gauges: _Gauges, status: ClusterStatus) -> None:
    gauges.labelled(version=__version__).set("build_info", 1, "Version of drkit; always 1.")
    gauges.set("collected_timestamp_seconds", status.at, "When these metrics were collected.")

    gauges.set_state("status", "verdict", VERDICTS, status.verdict, "1 for the current status.")
    for severity, verdict in VERDICT_BY_SEVERITY.items():
        count = sum(finding.severity is severity for finding in status.findings)
        gauges.labelled(severity=verdict).set("findings", count, "Number of status findings by severity.")
    gauges.set(
        "uncovered_volumes", len(uncovered_volumes(status.applications)), "Number of volumes that are not backed up."
    )

    if status.recovery is not None:
        works = not any(finding.is_failure for finding in status.recovery.findings)
        gauges.set("recovery_key_ok", works, "Whether the recovery key is stored, and would get all current keys.")


def _set_rehearsal(gauges: _Gauges, status: ClusterStatus) -> None:
    risks = sum(finding.is_failure and topic_of(finding) == REHEARSAL for finding in status.findings)
    gauges.set("rehearsal_risks", risks, "Number of risks from a rehearsal that has failed or is overdue.")

    record = status.rehearsal
    if record is None:
        return

    gauges.set("rehearsal_timestamp_seconds", record.started, "Start of the last rehearsal or real rebuild.")
    outcomes = (Outcome.PASSED, Outcome.NOT_JUDGED, Outcome.FAILED)
    for application in record.applications:
        judged = gauges.labelled(application=application.name)
        judged.set_state("rehearsal_outcome", "outcome", outcomes, application.outcome, "1 for the last outcome.")


def _set_points(gauges: _Gauges, status: ClusterStatus) -> None:
    points = status.recovery_points
    gauges.set("points", len(points), "Number of backups in all vaults.")
    gauges.set("points_incomplete", sum(not point.complete for point in points), "Points with a missing source.")

    if points:
        newest = points[0]
        gauges.set("point_newest_timestamp_seconds", newest.created, "Start of the newest backup.")
        gauges.set("point_newest_complete", newest.complete, "Whether the newest backup is complete.")

    for name, last in (("any", status.verified), (RESTORED, status.verified_by_a_restore)):
        level = gauges.labelled(level=name)
        level.set("verification_timestamp_seconds", last.at if last else 0, "Last verification; 0 if never.")
        if last:
            level.set("point_verified_timestamp_seconds", last.created, "Start of the newest verified backup.")
    gauges.set("verification_age_limit_seconds", status.verification_age_limit, "Maximum age of a deep verification.")


def _set_vault(gauges: _Gauges, vault: VaultFacts) -> None:
    gauges.set("vault_up", vault.reachable or vault.busy, "Whether the vault is reachable, even if locked.")

    if vault.reachable:
        gauges.set("vault_points", vault.points, "Backups whose descriptor is in the vault.")
        gauges.set("vault_shrunk_sources", vault.shrunk_sources, "Sources with a loss that the user has not accepted.")
        gauges.set("vault_unsealed_archives", vault.unsealed, "Archives of runs that never sealed a point.")


def _set_source(gauges: _Gauges, source: AssessedSource) -> None:
    # Use the time in the point's id. The age is rounded, so now minus age would differ between runs.
    created = point_time(source.point or "")
    gauges.set("source_last_success_timestamp_seconds", created or 0, "Start of the newest complete backup; 0 if none.")
    gauges.set("source_age_limit_seconds", source.age_limit, "Maximum age of a backup, based on the schedule.")
    gauges.set(
        "source_recovery_points",
        source.recovery_points,
        "Number of complete backups of the source.",
    )
    gauges.set("source_read_timestamp_seconds", source.read_at or 0, "Last deep verification; 0 if never.")
    gauges.set("source_verified_timestamp_seconds", source.verified_at or 0, "Last test restore; 0 if only read.")
    gauges.set("source_duration_seconds", source.seconds, "Duration of the newest complete backup.")

    if source.point is not None:
        gauges.set("source_size_bytes", source.size, "Original size of the newest complete backup.")
        gauges.set("source_added_bytes", source.added, "Bytes that the newest backup added; estimated for small ones.")

    if source.result:
        gauges.set_state("source_result", "result", (OK, PARTIAL, FAILED), source.result, "1 for the last result.")


def _set_restore(gauges: _Gauges, restore: RestoreFacts) -> None:
    gauges.set("restore_timestamp_seconds", restore.started, "Start of the last restore.")
    gauges.set("restore_success", restore.finished, "Whether the last restore finished and all fingerprints matched.")


def _set_rto(gauges: _Gauges, restore: RestoreFacts) -> None:
    gauges.set("restore_rto_seconds", restore.seconds, "Measured RTO, including verification.")
    gauges.set("restore_rpo_seconds", restore.rpo_seconds, "Measured RPO: age of the oldest backup used.")


def _set_drill(gauges: _Gauges, drill: DrillFacts) -> None:
    gauges.set("drill_timestamp_seconds", drill.started, "Start of the scenario's last drill.")
    gauges.set_state("drill_outcome", "outcome", EXIT_CODES, drill.outcome, "1 for the verdict of the last drill.")
    gauges.set("drill_lost_writes", drill.lost_writes, "Writes that were acknowledged and are missing.")

    for name, window in drill.windows.items():
        probe = gauges.labelled(probe=name)
        probe.set("drill_window_seconds", window, "How long the probe was allowed to fail.")
        probe.set("drill_outage_seconds", drill.outages[name], "Sum of the probe's outages.")


def _set_job(gauges: _Gauges, job: JobFacts) -> None:
    gauges.set("job_failing", job.failing, "Whether the job's last run failed.")
    gauges.set("job_last_exit_code", job.exit_code, "Exit code of the job's last run.")
    gauges.set("job_last_start_timestamp_seconds", job.started, "Start of the job's last run.")
    gauges.set("job_last_end_timestamp_seconds", job.ended, "End of the job's last run.")
    gauges.set("job_last_success_timestamp_seconds", job.succeeded or 0, "End of the last successful run; 0 if none.")
    gauges.set("job_next_due_timestamp_seconds", job.due, "When the job's next run is due.")
