"""The result of ``drkit status``, from which the text, the page, the metrics and the notifications are made."""

from __future__ import annotations

from pydantic import Field

from drkit.backup.recovery_key.check import RecoveryKeyFacts
from drkit.backup.source_history import BackupHistory, DayMark
from drkit.backup.verify.recoverability import Recoverability, SourceStatus
from drkit.common.findings import Finding, Severity
from drkit.common.values import Timestamp, Value
from drkit.restore.engine.listing import ListedRestore
from drkit.restore.engine.rehearsal_record import Outcome, RehearsalRecord
from drkit.service.status.facts import (
    Answer,
    ClusterHealth,
    CopyFacts,
    DrillFacts,
    JobFacts,
    PointFacts,
    RestoreFacts,
    StorageFacts,
    VaultFacts,
)
from drkit.sources.interfaces.continuous_archive import ContinuousStatus
from drkit.vault.points.applications import DataItem

SAFE = "safe"
NOT_REHEARSED = "backed up, rebuild not rehearsed"
"""Nothing is wrong, and no rehearsal proves it. This is no alarm. It is also the code of the note that says why."""
AT_RISK = "at risk"
WOULD_BE_LOST = "would be lost"
VERDICTS = (SAFE, NOT_REHEARSED, AT_RISK, WOULD_BE_LOST)
VERDICT_BY_SEVERITY = {Severity.ERROR: AT_RISK, Severity.CRITICAL: WOULD_BE_LOST}

OVERDUE = "overdue"
"""The code of a finding about a missed run."""
ACCEPTABLE = "acceptable"
ACCEPTED = "accepted"
"""The codes of a risk that the user may accept, and of the note that it then becomes."""
NO_REHEARSAL = "no-rehearsal"
"""The name under which the user accepts the note with the code ``NOT_REHEARSED``."""
OWN_TOOLS = "own-tools"
"""The code of an obstacle to a rebuild that a refill would not meet, and the name under which the user accepts it."""
NO_VAULT_READABLE = "vaults"
"""The subject of the finding that every vault is unreachable."""
VAULTS_BUSY = "vaults-in-use"
NEW_STORAGE = "new-storage"
"""The subjects of the findings that end by themselves. They rule out ``safe``, but send no notification."""


class AssessedSource(SourceStatus):
    """A source, and the maximum age of its backup in seconds."""

    read_at: Timestamp | None
    """When it last passed a deep verification, which restores only some kinds of source."""
    verified_at: Timestamp | None
    """When it was last restored and compared: in a scratch server, or in a recent rehearsal."""
    age_limit: int
    unknown: bool
    """Whether it looks overdue, but may have a newer backup in an unreachable vault."""
    is_unreadable: bool = False
    """Whether the repository with its newest backup does not open."""

    @property
    def is_overdue(self) -> bool:
        comparable = not self.removed and not self.unknown
        return comparable and self.age is not None and self.age > self.age_limit


class PossibleLoss(Value):
    """What a disaster would cost now of one kind of content, such as ``files``."""

    content: str
    seconds: int | None
    """The age of the newest state that a restore can reach; None if some of it has no backup."""
    is_unknown: bool = False
    """Whether a place that has its backups cannot be read."""


class UsedSource(Value):
    """A source with a database that an application uses in another namespace, or outside the cluster.

    Attributes:
        is_guess: see ``UsedDatabase``.
        shared_with: the other applications that use it, or may.
    """

    source: str
    is_guess: bool
    shared_with: tuple[str, ...]


class ApplicationStatus(Value):
    """One row of the overview; see ``overview.py``.

    Attributes:
        undo: its name for ``drkit undo``; empty for the cluster.
        parts: selects its own ``sources``; see ``is_among``.
        uses: its other ``sources``, which ``undo`` does not restore.
        left_out: its data that no backup has.
        rehearsal: how it did in the last rehearsal, if that had it.
        data_restored_at: since when all its data has been restored in a test.
        size: in bytes.
    """

    name: str
    undo: str = ""
    public_names: tuple[str, ...] = ()
    parts: tuple[str, ...] = ()
    sources: tuple[str, ...] = ()
    uses: tuple[UsedSource, ...] = ()
    left_out: tuple[DataItem, ...] = ()
    losses: tuple[PossibleLoss, ...] = ()
    has_problem: bool = False
    rehearsal: Outcome | None = None
    data_restored_at: Timestamp | None = None
    size: int = 0
    days: tuple[DayMark, ...] = ()


class Restorable(Value):
    """Whether a restore that starts now would bring everything back, and if not, the first reason."""

    answer: Answer
    detail: str = ""


class LastVerification(Value):
    """The newest point verified at a given level, and the time of the last such verification."""

    point: str
    created: Timestamp
    at: Timestamp


class ClusterStatus(Recoverability):
    """The verdict on whether a cluster could be restored, with its reasons and the facts behind them."""

    verdict: str
    reasons: tuple[str, ...]
    """The messages of the findings that affect the verdict."""
    at: Timestamp
    findings: tuple[Finding, ...]
    """Worst first. A subject such as ``source/database/shop`` identifies a finding across runs."""

    health: ClusterHealth | None = None
    running_restores: tuple[ListedRestore, ...] = ()
    restorable: Restorable
    overview: tuple[ApplicationStatus, ...] = ()

    # The facts; see StatusFacts.
    sources: tuple[AssessedSource, ...]
    recovery_points: tuple[PointFacts, ...] = Field(default=(), exclude=True)
    vaults: tuple[VaultFacts, ...]
    storages: tuple[StorageFacts, ...] = ()
    copies: tuple[CopyFacts, ...] = ()
    verified: LastVerification | None
    verified_by_a_restore: LastVerification | None
    verification_age_limit: float
    """How many seconds ago the last deep verification may be."""
    drills: tuple[DrillFacts, ...]
    restores: tuple[RestoreFacts, ...]
    full_restores: tuple[RestoreFacts, ...]
    rehearsal: RehearsalRecord | None = None
    """The newest finished rehearsal, or adopted rebuild."""
    continuous: tuple[ContinuousStatus, ...]
    jobs: tuple[JobFacts, ...]
    recovery: RecoveryKeyFacts | None
    history: BackupHistory

    @property
    def is_alarm(self) -> bool:
        """Whether the user has to act."""
        return self.verdict in VERDICT_BY_SEVERITY.values()

    @property
    def accepted_risks(self) -> list[str]:
        """The names of the risks that exist, and that the verdict leaves out because the user has accepted them."""
        return [finding.subject for finding in self.findings if finding.code == ACCEPTED]

    @property
    def is_rehearsed(self) -> bool:
        """Whether a "safe" rests on a rehearsal."""
        return self.rehearsal is not None and NO_REHEARSAL not in self.accepted_risks
