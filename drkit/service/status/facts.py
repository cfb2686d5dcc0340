"""The facts behind the status: vaults, points, restores, drills, jobs and the recovery key."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field
from datetime import datetime
from enum import StrEnum
from pathlib import Path
from typing import Self

from drkit.availability.drill.verdict import Verdict
from drkit.backup.recovery_key.check import RecoveryKeyFacts
from drkit.backup.source_history import BackupHistory
from drkit.backup.verify.known_problems import FailedTrial
from drkit.backup.verify.read_log import ReadCoverage
from drkit.backup.verify.recoverability import Recoverability
from drkit.common.errors import DrkitError
from drkit.common.findings import Finding
from drkit.common.values import PreciseTimestamp, Timestamp
from drkit.restore.engine.listing import ListedRestore
from drkit.restore.engine.rehearsal_record import RehearsalRecord
from drkit.sources.interfaces.continuous_archive import ContinuousStatus
from drkit.target.providers.hetzner.storage_box import StorageBox
from drkit.vault.fill_level import Measurement
from drkit.vault.points.descriptor import Shrinkage


@dataclass(frozen=True)
class VaultFacts:
    """The state of a vault.

    Attributes:
        points: the number of recovery points with a descriptor in this vault.
        unsealed: the number of archives from runs that never sealed a point.
        shrunk_sources: the number of sources with a loss that the user has not accepted.
        busy: whether another process holds the vault's lock.
        coverage: which archives were read recently; None if the vault is unreachable.
        storage_box: the Storage Box that holds the vault, if a token gives access to it.
        storage_box_error: why the Storage Box could not be queried.
    """

    name: str
    _: KW_ONLY
    reachable: bool
    error: str = ""
    points: int = 0
    unsealed: int = 0
    shrunk_sources: int = 0
    busy: bool = False
    coverage: ReadCoverage | None = None
    storage_box: StorageBox | None = None
    storage_box_error: str = ""


@dataclass(frozen=True, kw_only=True)
class StorageFacts:
    """The fill level of a disk or a Storage Box.

    Attributes:
        vaults: the names of the vaults on it.
        latest: None if it was never measured.
        days_left: the forecast at that measurement; None if the storage is not known to fill up.
        error: why the last attempt to measure it has failed.
    """

    vaults: tuple[str, ...]
    latest: Measurement | None = None
    days_left: int | None = None
    is_running_out: bool = False
    error: str = ""


@dataclass(frozen=True, kw_only=True)
class CopyFacts:
    """The state of a locked copy.

    Attributes:
        error: why it cannot be read.
        newest: the id of its newest recovery point.
        copied: when that point was copied.
        locked_until: when its lock ends.
        age_limit: the seconds after which the next copy is overdue.
        overdue_sources: the sources that were not copied within that time.
        has_configuration: false if the recovery key would find no locked configuration in it.
    """

    name: str
    error: str = ""
    points: int = 0
    newest: str = ""
    copied: Timestamp | None = None
    locked_until: Timestamp | None = None
    age_limit: float = 0.0
    overdue_sources: tuple[str, ...] = ()
    _: KW_ONLY
    has_configuration: bool = True


@dataclass(frozen=True)
class PointFacts:
    """The state of a recovery point.

    Attributes:
        complete: whether all sources are present, apart from pruned ones.
        level: ``checksums`` or ``restored``; empty unless the entire point was verified.
        at: time of that verification.
    """

    id: str
    created: Timestamp
    _: KW_ONLY
    complete: bool
    level: str = ""
    at: Timestamp | None = None


@dataclass(frozen=True)
class RestoreFacts:
    """The newest restore to a target.

    Attributes:
        seconds: the measured RTO, including verification.
        rpo_seconds: the measured RPO: the age in seconds of the oldest backup used, at the start of the restore.
        finished: whether the restore finished with all fingerprints matching.
    """

    target: str
    restore: str
    started: Timestamp
    mode: str
    seconds: float
    rpo_seconds: float | None
    _: KW_ONLY
    finished: bool
    unrestored: int = 0
    """The number of items that a restore which ran to its end could not restore."""
    unverified: int = 0
    """The number of sources that it restored, but could not verify."""
    report: str = ""
    """The path of its HTML report."""

    @property
    def outcome(self) -> str:
        if self.unrestored:
            return "PARTIAL"
        if self.unverified:
            return "not verified"
        return "verified" if self.finished else "NOT FINISHED"


@dataclass(frozen=True, kw_only=True)
class RehearsalFacts:
    """The rebuilds that show whether the cluster comes back.

    Attributes:
        required: whether there is a cluster. Databases alone are proven by their deep verification.
        possible: whether a target can create machines.
        results: the finished rehearsals and adopted rebuilds, newest first.
    """

    required: bool = False
    possible: bool = False
    scheduled: bool = False
    results: tuple[RehearsalRecord, ...] = ()

    @property
    def latest(self) -> RehearsalRecord | None:
        return self.results[0] if self.results else None


@dataclass(frozen=True)
class DrillFacts:
    """The newest drill of a scenario. ``windows`` and the sums of the ``outages`` are in seconds, by probe."""

    scenario: str
    outcome: str
    started: PreciseTimestamp
    run: str
    lost_writes: int
    windows: dict[str, float]
    outages: dict[str, float]
    _: KW_ONLY
    needs_baseline: bool = False

    @classmethod
    def of(cls, verdict: Verdict) -> Self:
        # A probe's series for new and persistent connections share one window.
        windows: dict[str, float] = {}
        outages: dict[str, float] = {}
        for series in verdict.series:
            if series.window is not None:
                windows[series.probe] = series.window
                outages[series.probe] = max(outages.get(series.probe, 0.0), series.total)

        return cls(
            scenario=verdict.scenario,
            outcome=verdict.outcome,
            started=verdict.started,
            run=verdict.run,
            lost_writes=sum(len(ledger.lost) for ledger in verdict.ledgers),
            windows=windows,
            outages=outages,
            needs_baseline=any(series.needs_baseline for series in verdict.series),
        )


@dataclass(frozen=True)
class JobFacts:
    """The state of a scheduled job. A time is None if there was no such run.

    Attributes:
        name: such as ``backup``.
        failing: whether the last conclusive run failed.
        started: start of the last run.
        ended: end of the last run.
        succeeded: end of the last successful run.
        due: time of the next run.
        every: the longest interval between runs, in seconds.
    """

    name: str
    kind: str
    _: KW_ONLY
    failing: bool
    exit_code: int | None = None
    started: Timestamp | None = None
    ended: Timestamp | None = None
    succeeded: Timestamp | None = None
    due: Timestamp | None = None
    every: float | None = None
    summary: str = ""


@dataclass(frozen=True, kw_only=True)
class SchedulerFacts:
    """Whether the scheduler runs on this machine, or the jobs are configured to run elsewhere."""

    running: bool
    external: bool
    has_backup_job: bool = True
    has_systemd: bool = True


class Answer(StrEnum):
    """The short answer to one of the overview's questions."""

    YES = "yes"
    PARTLY = "partly"
    NO = "no"
    UNKNOWN = "not known"


@dataclass(frozen=True)
class ClusterHealth:
    """Whether the cluster is up now. ``hint`` is the command to start with if it is not."""

    answer: Answer
    detail: str
    hint: str = ""

    @property
    def is_down(self) -> bool:
        return self.answer is Answer.NO

    @property
    def outage(self) -> str:
        """What a headline has to say before any verdict on the backups. Empty if no outage is known."""
        return {Answer.NO: "down", Answer.PARTLY: "partly down"}.get(self.answer, "")


@dataclass(frozen=True)
class StatusFacts:
    """All facts about a cluster's backups, restores, drills and jobs at one moment."""

    now: datetime
    status: Recoverability
    """The newest backup of each source, and the problems of the catalog."""
    vaults: tuple[VaultFacts, ...]
    points: tuple[PointFacts, ...] = ()
    """Newest first."""

    _: KW_ONLY
    backup_interval: float | None = None
    """The longest time between two scheduled backups, in seconds."""
    history: BackupHistory = field(default_factory=BackupHistory)
    shrinkage: tuple[tuple[str, Shrinkage], ...] = ()
    """Each loss that the user has not accepted, after the id of the point that reports it."""
    continuous: tuple[ContinuousStatus, ...] = ()
    """The WAL archives."""
    gaps: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """The ``Details.gaps`` of the newest backup of each source."""

    storages: tuple[StorageFacts, ...] = ()
    vault_error: DrkitError | None = None
    """The error, if no vault could be read."""
    unused_vaults: frozenset[str] = frozenset()
    """The vaults that no source is backed up to."""
    unreadable_volumes: Mapping[str, Mapping[str, DrkitError]] = field(default_factory=dict)
    """Why the newest backup of a volume cannot be opened, by source and vault."""
    copies: tuple[CopyFacts, ...] = ()
    onsite_vaults: Mapping[str, str] = field(default_factory=dict)
    """The location of each vault that would be lost together with its sources."""
    deletable: tuple[Finding, ...] = ()
    """Whether drkit's own credentials could destroy every backup of a source."""
    one_account: tuple[Finding, ...] = ()
    """Whether the loss of the nodes' Hetzner account would take backups with it."""

    failed_trials: Mapping[str, FailedTrial] = field(default_factory=dict)
    """The sources and WAL archives that this machine has read, but could not restore."""
    restore_skipped: frozenset[str] = frozenset()
    """The sources under ``verify.skip_restore``."""
    verification_failures: Mapping[str, str] = field(default_factory=dict)
    """The message of each failed verification on this machine that has not passed since, by its subject."""
    deep_verify_interval: float | None = None
    """The longest configured interval between deep verifications, in seconds."""
    drills: tuple[DrillFacts, ...] = ()
    """The newest drill of each scenario."""

    recovery: RecoveryKeyFacts | None = None
    """None if the recovery key was not checked."""
    targets: tuple[Finding, ...] = ()
    """Whether a restore to each target would start."""
    restores: tuple[RestoreFacts, ...] = ()
    """The newest restore to each target, newest first."""
    full_restores: tuple[RestoreFacts, ...] = ()
    """Like ``restores``, but only the verified restores of everything. Their duration is the RTO."""
    rehearsals: RehearsalFacts = RehearsalFacts()
    unadopted: str = ""
    """The id of the restore that has replaced the configured cluster."""
    health: ClusterHealth | None = None
    """None if only databases are configured."""
    running_restores: tuple[ListedRestore, ...] = ()
    leftovers: tuple[Finding, ...] = ()
    live_cluster: tuple[Finding, ...] = ()
    """What a restore has left waiting: pods at the gate, and deployments of Flux and Argo CD."""

    jobs: tuple[JobFacts, ...] = ()
    """Empty if no scheduler has run on this machine."""
    scheduler: SchedulerFacts | None = None
    """None if the scheduler was not checked."""
    deliveries: tuple[Finding, ...] = ()
    """Why a failure might not reach the user."""
    expiring: tuple[Finding, ...] = ()
    """The credentials that will soon stop working."""
    unreadable_records: tuple[Path, ...] = ()

    vault_keys: tuple[Finding, ...] = ()
    """Whether the SSH key of a vault can delete it."""
    accepted_risks: Mapping[str, datetime] = field(default_factory=dict)

    @property
    def usable_copy(self) -> str:
        """The name of the first locked copy that has a recovery point, or an empty string."""
        return next((copy.name for copy in self.copies if copy.points), "")
