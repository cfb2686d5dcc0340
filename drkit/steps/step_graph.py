"""The plan of a restore: a dependency graph of steps that can be printed and stored in the journal."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from functools import cache
from typing import Any, Literal, TypeVar

from pydantic import TypeAdapter

from drkit.common.errors import PreflightFailed
from drkit.restore.request import RestoreRequest

Role = Literal["server", "agent"]


@dataclass(frozen=True, kw_only=True)
class StepDetails:
    """The typed arguments of an action. They appear in journals and plans, so they must not contain secrets.

    Derive new types directly from this class, in this module: the journal stores the class name. Options that apply to
    all steps belong in ``RestoreRequest``.

    Attributes:
        source: the source that the step reads, if any.
        size: the source's size in bytes, which estimates are based on.
    """

    source: str = ""
    size: int = 0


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
    skipped: tuple[str, ...] = field(default=(), kw_only=True)
    """The requested sources that no step can load. They count as unverified."""
    notes: tuple[str, ...] = field(default=(), kw_only=True)
    """Explanations for ``--plan`` that need no action."""
    cluster: str = field(default="", kw_only=True)
    """The name of the backed-up cluster. Two setups on one machine may give their targets the same name."""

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
            skipped=tuple(document.get("skipped", ())),
            cluster=document.get("cluster", ""),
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


@dataclass(frozen=True, kw_only=True)
class NodeDetails(StepDetails):
    """A machine of the new cluster.

    Attributes:
        node: the old node that the machine replaces; empty for an additional machine.
        version: the k3s version to install; empty if unknown.
    """

    name: str
    role: Role
    node: str = ""
    version: str = ""


@dataclass(frozen=True, kw_only=True)
class PendingDataDetails(StepDetails):
    """The CloudNativePG clusters and claims (``NAMESPACE/NAME``) that later steps fill. Their users must wait."""

    clusters: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()
    services: tuple[str, ...] = ()
    """The Services (``NAMESPACE/NAME``) of the workloads that get a dump."""
    replaced_volumes: tuple[str, ...] = ()
    """The PersistentVolumes that are not restored, so that their claims get new ones."""

    @property
    def claims(self) -> frozenset[tuple[str, str]]:
        """The namespace and name of each claim."""
        parts = (volume.partition("/") for volume in self.volumes)
        return frozenset((namespace, name) for namespace, _, name in parts)


@dataclass(frozen=True, kw_only=True)
class PostgresDetails(StepDetails):
    """A CloudNativePG cluster to recreate, as ``NAMESPACE/NAME``."""

    cluster: str


@dataclass(frozen=True, kw_only=True)
class RolesDetails(StepDetails):
    """The roles to create: ``all``, or those that the databases need. ``cluster`` is empty for external servers."""

    all: bool
    cluster: str = ""


@dataclass(frozen=True, kw_only=True)
class DatabaseDetails(StepDetails):
    """A database's name in the target, and its CloudNativePG cluster unless it is external."""

    database: str
    cluster: str = ""


@dataclass(frozen=True, kw_only=True)
class VolumeDetails(StepDetails):
    """A claim (``NAMESPACE/NAME`` in the new cluster) and the old node that its volume was on."""

    claim: str
    node: str = ""
    survived: bool = False
    """The claim is bound to its old volume, which is filled only if it is empty."""


@dataclass(frozen=True, kw_only=True)
class ReattachDetails(StepDetails):
    """The ids of the Hetzner volumes that the new cluster takes over."""

    ids: tuple[int, ...]


@dataclass(frozen=True, kw_only=True)
class DumpDetails(StepDetails):
    """The workload (``NAMESPACE/NAME`` in the new cluster) that a command source is loaded into."""

    workload: str


@dataclass(frozen=True, kw_only=True)
class ResumeDetails(StepDetails):
    """The volumes and PostgreSQL clusters that have no backup, and are empty when workloads resume."""

    empty_volumes: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class DnsDetails(StepDetails):
    """The DNS names to point at the new cluster."""

    names: tuple[str, ...]
