"""Checks and their results, and a runner that executes them concurrently with individual timeouts."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

OK, WARNING, FAILED, SKIPPED = "ok", "warning", "failed", "skipped"
SECONDS = 60.0


@dataclass(frozen=True)
class Seen:
    """The report of a check that did not fail.

    Attributes:
        warning: whether the result needs attention although backups and restores work.
        skipped: whether nothing was tested; ``message`` gives the reason.
    """

    said: str
    warning: bool = False
    skipped: bool = False
    hint: str = ""


@dataclass(frozen=True)
class Look:
    """A named check whose ``action`` returns a report, or raises an error.

    Attributes:
        timeout: in seconds.
        warn_only: whether a failure is reported as a warning.
    """

    what: str
    action: Callable[[], str | Seen]
    seconds: float = SECONDS
    late_code: int = 3
    warns: bool = False


@dataclass(frozen=True)
class Result:
    """The result of a check. The fields are ``--json`` keys: ``what`` is the name and ``said`` the message."""

    what: str
    ok: bool
    said: str
    hint: str = ""
    exit_code: int = 0
    warning: bool = False
    skipped: bool = False

    @property
    def status(self) -> str:
        if not self.ok:
            return FAILED
        if self.skipped:
            return SKIPPED
        return WARNING if self.warning else OK

    def as_json(self) -> dict[str, Any]:
        return {"name": self.what, "status": self.status, **asdict(self)}
