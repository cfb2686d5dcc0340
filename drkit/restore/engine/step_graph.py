"""The plan of a restore: a dependency graph of steps that can be printed and stored in the journal."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict, dataclass, field, fields
from functools import cache
from typing import TYPE_CHECKING, Any, TypeVar

from pydantic import TypeAdapter

from drkit.common.errors import PreflightFailed
from drkit.restore.engine.step_details import StepDetails
from drkit.restore.request import RestoreRequest

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


_Details = TypeVar("_Details", bound=StepDetails)


@dataclass(frozen=True)
class Step:
    """One step of a plan.

    Attributes:
        needs: the ids of the steps that must finish first.
        details: the action's arguments.
    """

    id: str
    action: str
    title: str
    needs: tuple[str, ...] = ()
    details: StepDetails = field(default_factory=StepDetails)

    def details_as(self, expected: type[_Details]) -> _Details:
        """Return the details, which must have the type that the step's action takes."""
        if not isinstance(self.details, expected):
            raise TypeError(f"step {self.id} has {type(self.details).__name__}, not {expected.__name__}")
        return self.details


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
    sources: tuple[PlannedSource, ...]
    warnings: tuple[str, ...] = ()
    mode: str = "databases"
    """One of ``etcd``, ``manifests``, ``partial`` and ``databases``."""
    request: RestoreRequest = field(default_factory=RestoreRequest, kw_only=True)

    def __post_init__(self) -> None:
        validate_steps(self.steps)

    def as_json(self) -> dict[str, Any]:
        document: dict[str, Any] = _adapter(dict).dump_python(asdict(self), mode="json")
        for step, entry in zip(self.steps, document["steps"], strict=True):
            entry["type"] = type(step.details).__name__
        return document

    def details_of(self, action: str, expected: type[_Details]) -> list[_Details]:
        """Return the details of every step with this action, in plan order."""
        return [step.details_as(expected) for step in self.steps if step.action == action]


def parse_plan(document: Mapping[str, Any]) -> RestorePlan:
    """Parse the plan stored in a journal.

    Raises:
        PreflightFailed: an incompatible version of drkit wrote the plan.
    """
    try:
        return RestorePlan(
            document["target"],
            tuple(_parse_step(step) for step in document["steps"]),
            tuple(PlannedSource(**source) for source in document["sources"]),
            tuple(document["warnings"]),
            mode=document["mode"],
            request=_parse_value(RestoreRequest, document["request"]),
        )
    except (KeyError, TypeError, ValueError) as error:
        raise PreflightFailed(
            "cannot read the journal of the interrupted restore: another version of drkit wrote it",
            "start a new restore without --resume",
        ) from error


def _parse_step(entry: Mapping[str, Any]) -> Step:
    kinds: list[type] = [StepDetails, *StepDetails.__subclasses__()]
    types = {kind.__name__: kind for kind in kinds}
    details = _parse_value(types[entry["type"]], entry["details"])
    return Step(entry["id"], entry["action"], entry["title"], tuple(entry["needs"]), details)


def _parse_value(kind: type, document: Mapping[str, Any]) -> Any:
    # Ignoring an option that this version does not know would resume a different restore.
    if unknown := set(document) - {known.name for known in fields(kind)}:
        raise ValueError(f"unknown keys: {sorted(unknown)}")
    return _adapter(kind).validate_python(document)


@cache
def _adapter(kind: type) -> TypeAdapter[Any]:
    return TypeAdapter(kind)


def validate_steps(steps: Sequence[Step]) -> None:
    """Raise ``ValueError`` on a duplicate id, an unknown dependency or a dependency cycle."""
    ids = [step.id for step in steps]
    duplicates = sorted(step for step, count in Counter(ids).items() if count > 1)
    if duplicates:
        raise ValueError(f"steps with the same id: {', '.join(duplicates)}")
    unknown = sorted({need for step in steps for need in step.needs} - set(ids))
    if unknown:
        raise ValueError(f"unknown dependencies: {', '.join(unknown)}")
    cycle = set(ids) - {step.id for step in sort_steps(steps)}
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
