"""The facts behind the status and the metrics, gathered read-only from the vaults and from local records."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from drkit.drill.verdict import Verdict
    from drkit.points.descriptor import Shrinkage
    from drkit.points.status import Status
    from drkit.providers.hcloud.storage_box import StorageBox
    from drkit.verify.coverage import Coverage


@dataclass(frozen=True)
class VaultSeen:
    """The state of a vault.

    Attributes:
        answers: whether the vault could be queried.
        schedule: the cron expression from ``drkit.yaml``, if any.
        every: the longest interval between scheduled runs, in seconds.
        points: the number of recovery points with a descriptor in this vault.
        unsealed: the number of archives from runs that never sealed a point.
        busy: whether another process holds the vault's lock.
        in_parts: whether CronJob pods write to separate repositories instead of this one.
        coverage: which archives were read recently; None if the vault is unreachable.
        storage_box: the Storage Box that holds the vault, if a token gives access to it.
        storage_box_error: why the Storage Box could not be queried.
    """

    name: str
    answers: bool
    error: str = ""
    schedule: str = ""
    every: float | None = None
    points: int = 0
    unsealed: int = 0
    busy: bool = False
    in_parts: bool = False
    coverage: Coverage | None = None
    storage_box: StorageBox | None = None
    storage_box_error: str = ""


@dataclass(frozen=True)
class PointSeen:
    """The state of a recovery point. Times are RFC 3339 in UTC.

    Attributes:
        complete: whether all sources are present, apart from pruned ones.
        level: ``checksums`` or ``restored``; empty unless the entire point was verified.
        at: time of that verification.
    """

    id: str
    created: str
    complete: bool
    level: str = ""
    at: str = ""


@dataclass(frozen=True)
class RestoreSeen:
    """The newest restore to a target.

    Attributes:
        seconds: the measured RTO, including verification.
        oldest: the measured RPO: the age in seconds of the oldest backup used, at the start of the restore.
        finished: whether the restore finished with all fingerprints matching.
    """

    target: str
    restore: str
    started: str
    mode: str
    seconds: float
    oldest: float | None
    finished: bool


@dataclass(frozen=True)
class JobSeen:
    """The state of a scheduled job. Times are RFC 3339 in UTC, or None if there was no such run.

    Attributes:
        name: such as ``backup/databases``.
        failing: whether the last conclusive run failed.
        began: start of the last run.
        ended: end of the last run.
        succeeded: end of the last successful run.
        due: time of the next run.
        every: the longest interval between runs, in seconds.
    """

    name: str
    kind: str
    failing: bool
    exit_code: int | None = None
    began: str | None = None
    ended: str | None = None
    succeeded: str | None = None
    due: str | None = None
    every: float | None = None
    summary: str = ""


@dataclass(frozen=True)
class EscrowSeen:
    """The export time of the escrow bundle (RFC 3339, UTC; None without a bundle), and the keys changed since."""

    made: str | None
    newer: tuple[str, ...] = ()


@dataclass(frozen=True)
class Known:
    """All facts about a cluster's backups, restores, drills and jobs at one moment.

    Attributes:
        points: newest first.
        drills: the newest verdict of each scenario.
        restores: the newest restore to each target, newest first.
        jobs: empty if no scheduler has run on this machine.
        escrow: None if the bundle was not checked.
        deep_verify_interval: the longest configured interval between deep verifications, in seconds.
        verification_failures: messages of unresolved verification failures on this machine, by key.
        shrinkage: each unaccepted loss, with the id of the point that reports it.
    """

    now: datetime
    status: Status
    vaults: tuple[VaultSeen, ...]
    points: tuple[PointSeen, ...] = ()
    drills: tuple[Verdict, ...] = ()
    restores: tuple[RestoreSeen, ...] = ()
    jobs: tuple[JobSeen, ...] = ()
    escrow: EscrowSeen | None = None
    proof_every: float | None = None
    wrong: Mapping[str, str] = field(default_factory=dict)
    shrinkage: tuple[tuple[str, Shrinkage], ...] = ()
