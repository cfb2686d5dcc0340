"""All that is known of how well a cluster is protected, as plain frozen values: what is judged, shown and measured."""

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
    """A vault: whether it answered, and if not, why.

    Attributes:
        schedule: as ``drkit.yaml`` has it; empty where it has none.
        every: the longest time between two of its runs, seconds; None where no schedule says.
        points: how many recovery points have their descriptor in it.
        unsealed: archives of runs that never sealed.
        busy: whether it did not answer because somebody uses it, as a backup does as long as it writes.
        in_parts: whether pods back up into repositories beside it, and nothing into this one.
        coverage: how much of it was read when; None if it did not answer.
        storage_box: the Storage Box that holds it, if a token shows it.
        storage_box_error: why Hetzner's API did not show it.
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
    """A recovery point: when it was made, and how all of it was verified (RFC 3339, UTC).

    Attributes:
        complete: whether it lacks nothing but what retention removed.
        level: ``checksums``, ``restored``, or empty where it never was, or in part alone.
        at: when that was.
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
        seconds: from the command to the last proof: the RTO, measured.
        oldest: seconds that the oldest backup it drew on was old when it began: the RPO, measured.
        finished: whether it came to its end, which it does only when every proof is equal.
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
    """Where a job of the schedule stands; times are RFC 3339 in UTC, None for what never was.

    Attributes:
        name: such as ``backup/databases``; ``kind`` is one of ``drkit.schedule.jobs.KINDS``.
        failing: whether its last run that says anything failed.
        exit_code: of its last run.
        began: when that began, and ``ended`` when it ended.
        succeeded: when the last good run ended.
        due: when the next run is due.
        every: the longest time between two of its runs, seconds.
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
    """The escrow bundle: when it was made (RFC 3339, UTC; None where there is none), and the keys that are newer."""

    made: str | None
    newer: tuple[str, ...] = ()


@dataclass(frozen=True)
class Known:
    """The whole, at one moment.

    Attributes:
        points: newest first.
        drills: the newest verdict on each scenario, of this cluster.
        restores: the newest one to each target, newest first.
        jobs: of the schedule; none where no scheduler ran on this machine.
        shrinkage: each unaccepted loss, with the id of the point that reports it.
        escrow: None where nobody looked for it.
        proof_every: the longest time between two deep verifications as the configuration has it, seconds.
        wrong: what verifications on this machine found wrong and none has found well since, a sentence each, by key.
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
