"""What the functions of ``drkit.api`` return."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any

Document = Mapping[str, Any]


@dataclass(frozen=True, kw_only=True)
class Result:
    """The main facts of a command's result."""

    document: Document = field(repr=False)
    """All that the command prints with ``--json``."""


@dataclass(frozen=True, kw_only=True)
class BackupResult(Result):
    """A complete backup."""

    point: str
    """The id of the new recovery point."""
    sources: tuple[str, ...]
    """What it has, such as ``database/shop``."""
    shrinkage: tuple[str, ...]
    """A message for each source that has lost most of its content since an earlier backup."""


@dataclass(frozen=True, kw_only=True)
class StatusResult(Result):
    """Whether the cluster could be restored right now."""

    verdict: str
    """``safe``, ``backed up, rebuild not rehearsed``, ``at risk`` or ``would be lost``."""
    needs_action: bool
    """Whether the verdict is one of the last two."""
    reasons: tuple[str, ...]
    newest_point: str | None


@dataclass(frozen=True, kw_only=True)
class PlanResult(Result):
    """What a restore would do."""

    points: Mapping[str, str]
    """The id of the recovery point that each source would come from."""
    steps: tuple[str, ...]
    warnings: tuple[str, ...]
    refusals: tuple[str, ...]
    """Why the restore would be refused. Empty if it is ready."""


@dataclass(frozen=True, kw_only=True)
class RestoreResult(Result):
    """A complete restore."""

    points: Mapping[str, str]
    """The id of the recovery point that each source came from."""
    verified: bool
    """Whether all restored data was compared with the backup."""
    duration: timedelta
    warnings: tuple[str, ...]
    todo: tuple[str, ...]
    """What remains for the user, most urgent first."""


@dataclass(frozen=True, kw_only=True)
class UndoResult(Result):
    """A complete undo."""

    changes: tuple[str, ...]
    """Empty if nothing differed from the backup."""
    warnings: tuple[str, ...] = ()
    revert: str = ""
    """The command that brings back what was overwritten. Empty if nothing was saved."""


@dataclass(frozen=True, kw_only=True)
class ScratchDatabase:
    """The backup of a database, in a temporary PostgreSQL server."""

    url: str
    """Connects as a superuser, through a private socket and without a password. It needs libpq 16 or later."""
    source: str
    """The full name, such as ``database/postgres/main-db/shop``."""
    point: str
    created: datetime
    """When the backup was made."""
