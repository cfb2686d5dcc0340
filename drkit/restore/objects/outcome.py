"""Summarize the results of applying objects."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final

from drkit.errors import RestoreFailed
from drkit.restore.objects.put import How

if TYPE_CHECKING:
    from collections.abc import Mapping

    from drkit.restore.objects.gather import Entry
    from drkit.restore.objects.put import Put

WEBHOOKS_WAIT: Final = "applied only after all other objects are restored"


@dataclass(frozen=True)
class Note:
    """A remark about an object such as ``Deployment docfast/web``."""

    name: str
    why: str


@dataclass(frozen=True)
class Applied:
    """The summary of a successful run.

    Attributes:
        equal: objects that already matched.
        left_out: objects that the transform excluded.
        left: cluster-managed objects that differ from the backup.
        replaced: recreated objects, with their immutable fields.
        taken_over: objects with forced conflicts, with the previous managers and their fields.
    """

    applied: int
    equal: int
    left_out: int
    left: tuple[Note, ...]
    replaced: tuple[Note, ...]
    taken_over: tuple[Note, ...]

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


def of(put: Mapping[Entry, Put | None]) -> Applied:
    """Summarize the results, in which ``None`` stands for an excluded object."""
    included = [(str(entry), result) for entry, result in put.items() if result is not None]

    def notes(how: How) -> tuple[Note, ...]:
        return tuple(Note(name, result.why) for name, result in included if result.how is how)

    return Applied(
        applied=sum(result.how in {How.APPLIED, How.REPLACED} for _, result in included),
        equal=sum(result.how is How.EQUAL for _, result in included),
        left_out=len(put) - len(included),
        left=notes(How.LEFT),
        replaced=notes(How.REPLACED),
        taken_over=tuple(Note(name, result.taken_over) for name, result in included if result.taken_over),
    )


def failed(failures: Mapping[Entry, str], total: int) -> RestoreFailed:
    """Return an error that lists all rejected objects, grouped by reason."""
    by_reason: dict[str, list[str]] = {}
    for entry, reason in failures.items():
        by_reason.setdefault(reason, []).append(str(entry))
    lines = [f"  {', '.join(sorted(names))}: {reason}" for reason, names in by_reason.items()]
    return RestoreFailed(
        "\n".join([f"{len(failures)} of {total} objects could not be applied to the new cluster", *lines]),
        "fix these errors and continue with --resume, which skips the restored objects",
    )
