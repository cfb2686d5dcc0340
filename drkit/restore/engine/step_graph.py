"""The plan of a restore: a dependency graph of steps that can be printed and stored in the journal."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any

from drkit.common.errors import PreflightFailed

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


@dataclass(frozen=True)
class Step:
    """One step of a plan.

    Attributes:
        needs: the ids of the steps that must finish first.
        details: the action's arguments as JSON data. They appear in journals and reports, so they must not contain
            secrets. Estimates use the key ``size``, in bytes.
    """

    id: str
    action: str
    title: str
    needs: tuple[str, ...] = ()
    details: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class PlannedSource:
    """A source that the restore reads, with its recovery point, age in seconds and size in bytes."""

    source: str
    point: str
    age: int
    size: int


@dataclass(frozen=True)
class RestorePlan:
    """The steps of a restore. The same sources, target and options always produce the same plan."""

    target: str
    steps: tuple[Step, ...]
    draws_on: tuple[PlannedSource, ...]
    warnings: tuple[str, ...] = ()
    mode: str = "databases"
    """One of ``etcd``, ``manifests``, ``parts`` and ``databases``."""

    def __post_init__(self) -> None:
        validate_steps(self.steps)

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


def parse_plan(document: Mapping[str, Any]) -> RestorePlan:
    """Parse the plan stored in a journal.

    Raises:
        PreflightFailed: an incompatible version of drkit wrote the plan.
    """
    try:
        steps = [Step(**{**step, "needs": tuple(step["needs"])}) for step in document["steps"]]
        sources = [PlannedSource(**source) for source in document["draws_on"]]
        return RestorePlan(
            document["target"], tuple(steps), tuple(sources), tuple(document["warnings"]), mode=document["mode"]
        )
    except (KeyError, TypeError, ValueError) as error:
        raise PreflightFailed(
            "cannot read the journal of the interrupted restore: another version of drkit wrote it",
            "start a new restore without --resume",
        ) from error


def validate_steps(steps: Sequence[Step]) -> None:
    """Raise ``ValueError`` on a duplicate id, an unknown dependency or a dependency cycle."""
    ids = [step.id for step in steps]
    duplicates = sorted({step for step in ids if ids.count(step) > 1}) if len(set(ids)) < len(ids) else []
    if duplicates:
        raise ValueError(f"steps with the same id: {', '.join(duplicates)}")
    unknown = sorted({need for step in steps for need in step.needs} - set(ids))
    if unknown:
        raise ValueError(f"unknown dependencies: {', '.join(unknown)}")
    cycle = {step.id for step in steps} - {step.id for step in sort_steps(steps)}
    if cycle:
        raise ValueError(f"dependency cycle: {', '.join(sorted(cycle))}")


def sort_steps(steps: Sequence[Step]) -> list[Step]:
    """Sort steps topologically and stably, omitting those in a cycle and those that depend on one."""
    placed: dict[str, Step] = {}
    remaining = list(steps)
    while remaining:
        ready = [step for step in remaining if placed.keys() >= set(step.needs)]
        if not ready:
            break
        placed.update({step.id: step for step in ready})
        remaining = [step for step in remaining if step.id not in placed]
    return list(placed.values())
