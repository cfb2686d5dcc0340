"""What a load reports: the objects that PostgreSQL refused, and other differences from the dump."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto

from drkit.cluster.sql.redaction import public_statement

DENIAL_PREFIXES = ("permission denied", "only superuser")
"""How PostgreSQL's errors about a missing privilege start. pg_restore prints no SQLSTATE."""
_HIDDEN_HINT = "-- the hidden values are in the dump: drkit extract --output DIR"


class RefusedKind(Enum):
    """The kinds of refused objects that a restore or a verification treats specially."""

    EXTENSION = auto()
    FOREIGN_KEY = auto()
    TABLE_PART = auto()
    """A part of the definition of a table or domain, such as a default or a generated column."""
    OTHER = auto()


@dataclass(frozen=True, kw_only=True)
class RefusedObject:
    """An object that PostgreSQL did not restore, with the reason and the statement to repeat."""

    what: str
    """A description for the user, such as ``function public.total(integer)``."""
    reason: str
    kind: RefusedKind = RefusedKind.OTHER
    name: str = ""
    """The name by which errors about other objects mention it, such as ``total``. Empty if nothing can refer to it."""
    statement: str = field(default="", repr=False)
    """It may hold values: show ``retry`` instead."""
    advice: str = ""
    """What to do if no statement helps."""
    awaits_validation: bool = False
    """The constraint was added as NOT VALID, and ``statement`` validates it."""

    @property
    def retry(self) -> str:
        """What the user can do once the cause is fixed."""
        if self.advice:
            return self.advice

        public = public_statement(self.statement)
        return public if public == self.statement else f"{public} {_HIDDEN_HINT}"

    @property
    def needs_privileges(self) -> bool:
        """Whether a superuser could have restored it."""
        return self.reason.startswith((*DENIAL_PREFIXES, "must be "))

    def __str__(self) -> str:
        return f"{self.what}: {self.reason}"


@dataclass(kw_only=True)
class LoadResult:
    """How a loaded database differs from its dump."""

    refused: list[RefusedObject] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    missing: dict[str, int] = field(default_factory=dict)
    """The number of refused rows by table, and 0 for a refused sequence. The comparison with the backup allows them."""

    @property
    def refused_extensions(self) -> list[RefusedObject]:
        return [item for item in self.refused if item.kind is RefusedKind.EXTENSION]
