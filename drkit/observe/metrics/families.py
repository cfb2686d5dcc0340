"""Metric definitions, and their samples for a status assessment.

Names follow the Prometheus conventions. All metrics are gauges. Timestamps are exported instead of ages, because an age
in a text file would not advance (https://prometheus.io/docs/practices/instrumentation/#timestamps-not-time-since).
"""

from __future__ import annotations

from typing import NamedTuple


class Family(NamedTuple):
    """A metric definition. Every sample also has ``cluster`` as its first label."""

    name: str
    help: str
    labels: tuple[str, ...] = ()


_JOB = ("job_name", "kind")
"""The label ``job`` is reserved: Prometheus and the Pushgateway set it."""
_SOURCE = ("source", "kind", "vault")
_PROBE = ("scenario", "probe")

FAMILIES: dict[str, Family] = {
    family.name: family
    for family in (
        Family("drkit_build_info", "Version of drkit; always 1.", ("version",)),
        Family("drkit_collected_timestamp_seconds", "Unix time at which these metrics were collected."),
        Family(
            "drkit_standing",
            "1 for the current status: safe, at risk, or would be lost.",
            ("verdict",),
        ),
        Family("drkit_findings", "Number of status findings by severity.", ("weight",)),
        Family("drkit_points", "Number of recovery points in all vaults."),
        Family("drkit_points_incomplete", "Number of recovery points with a missing source."),
        Family("drkit_point_newest_timestamp_seconds", "Unix start time of the newest recovery point."),
        Family("drkit_point_newest_complete", "Whether the newest recovery point is complete (1 or 0)."),
        Family(
            "drkit_point_verified_timestamp_seconds",
            "Unix start time of the newest recovery point that was verified at this level.",
            ("level",),
        ),
        Family(
            "drkit_verification_timestamp_seconds",
            "Unix time of the last verification at this level (any or restored).",
            ("level",),
        ),
        Family(
            "drkit_proof_age_limit_seconds",
            "Maximum age of the last deep verification, based on its schedule.",
        ),
        Family("drkit_vault_up", "Whether the vault is reachable, even if locked (1 or 0).", ("vault",)),
        Family("drkit_vault_points", "Recovery points whose descriptor is in the vault.", ("vault",)),
        Family("drkit_vault_shrunk_sources", "Sources with a loss that the user has not accepted.", ("vault",)),
        Family("drkit_vault_unsealed_archives", "Archives of runs that never sealed a point.", ("vault",)),
        Family(
            "drkit_source_last_success_timestamp_seconds",
            "Unix start time of the newest recovery point with a complete backup of the source; 0 if none.",
            _SOURCE,
        ),
        Family(
            "drkit_source_age_limit_seconds",
            "Maximum age of the newest complete backup, based on the vault's schedule.",
            _SOURCE,
        ),
        Family("drkit_source_size_bytes", "Original size of the newest complete backup.", _SOURCE),
        Family("drkit_source_added_bytes", "Bytes that the newest complete backup added to the vault.", _SOURCE),
        Family("drkit_source_duration_seconds", "Duration of the newest complete backup.", _SOURCE),
        Family("drkit_source_copies", "Number of recovery points with a complete backup of the source.", _SOURCE),
        Family(
            "drkit_source_result",
            "1 for the result of the last backup attempt: ok, partial or failed.",
            (*_SOURCE, "result"),
        ),
        Family(
            "drkit_source_proven_timestamp_seconds",
            "Unix time at which the source was last verified by a restore; 0 if never.",
            _SOURCE,
        ),
        Family("drkit_uncovered_volumes", "Number of volumes that are not backed up."),
        Family("drkit_restore_timestamp_seconds", "Unix start time of the last restore.", ("target",)),
        Family("drkit_restore_success", "Whether the last restore finished and all fingerprints matched (1 or 0).", ("target",)),
        Family(
            "drkit_restore_rto_seconds",
            "Measured RTO: duration of the last restore including verification, if it finished.",
            ("target",),
        ),
        Family(
            "drkit_restore_rpo_seconds",
            "Measured RPO: age of the oldest backup that the last restore used, at its start.",
            ("target",),
        ),
        Family("drkit_drill_timestamp_seconds", "Unix start time of the scenario's last drill.", ("scenario",)),
        Family(
            "drkit_drill_outcome",
            "1 for the verdict of the last drill: kept, exceeded, lost or invalid.",
            ("scenario", "outcome"),
        ),
        Family("drkit_drill_window_seconds", "How long the probe was allowed to fail.", _PROBE),
        Family("drkit_drill_outage_seconds", "Longest outage of the probe.", _PROBE),
        Family("drkit_drill_lost_writes", "Writes that were acknowledged and are missing.", ("scenario",)),
        Family("drkit_job_failing", "Whether the job's last run failed (1 or 0).", _JOB),
        Family("drkit_job_last_exit_code", "Exit code of the job's last run.", _JOB),
        Family("Unix start time of the job's last run.", "When its last run began, Unix time.", _JOB),
        Family("Unix end time of the job's last run.", "When its last run ended, Unix time.", _JOB),
        Family(
            "drkit_job_last_success_timestamp_seconds",
            "Unix end time of the job's last successful run; 0 if none.",
            _JOB,
        ),
        Family("Unix time at which the job's next run is due.", "When its next run is due, Unix time.", _JOB),
        Family("drkit_escrow_timestamp_seconds", "Unix time at which the escrow bundle was exported; 0 if never."),
        Family("drkit_escrow_outdated", "Whether keys are newer than the escrow bundle (1 or 0)."),
        Family("drkit_left_out", "Number of items omitted because of the cardinality limit.", ("what",)),
    )
}
