"""What a step leaves in the journal: its result, and its messages for the user."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, PlainSerializer, PlainValidator

from drkit.common.findings import Finding
from drkit.common.redaction import mask_document
from drkit.common.values import Ref, Value, from_document, to_document
from drkit.steps.repair import DataDirectory

_CLASSES: dict[str, type[JournalValue]] = {}


class JournalValue(Value):
    """A step or a result. The journal stores the name of its class, so that name must be unique and stay as it is."""

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        _CLASSES[cls.__name__] = cls


class StepResult(JournalValue):
    """What the report needs to know about a completed step. A subclass adds what later steps need."""

    unmasked: ClassVar[tuple[str, ...]] = ()
    """The fields that a resumed restore needs exactly.

    In all others, the journal masks each occurrence of a secret, even in a name that only happens to contain it.
    """

    skipped: bool = False
    compared: tuple[str, ...] = ()
    """What the step found equal to the backup, such as "row counts"."""
    not_compared: tuple[str, ...] = ()
    """What the step did not compare. The report does not claim it, even if it was compared for another source."""
    unverified: bool = False
    """The step's source was restored, but could not be compared with the backup."""
    differing_objects: int = 0
    """The number of Kubernetes objects that differ from the backup."""
    roles_created: tuple[str, ...] = ()
    sites: dict[str, tuple[str, ...]] = {}
    """The public names that answer as they did at the backup, with their new addresses."""
    tasks: tuple[Finding, ...] = ()
    """What the step leaves to the user. The report lists it under "to do"."""


class GivenUp(StepResult):
    """The restore goes on without this step, and without ``sources``."""

    unmasked = ("sources",)

    skipped: bool = True
    sources: tuple[str, ...]


class DoneByHand(StepResult):
    """The user has done this step."""


class LoadedOnNode(StepResult):
    """Only this node has the files of ``claim``, although the scheduler may take its pods to any node."""

    unmasked = ("claim", "node")

    claim: Ref
    node: str


class RecoveredPoints(StepResult):
    """The ids of the recovery points that a ``RecoveryStep`` has created on this machine."""

    unmasked = ("recovered_points",)

    recovered_points: tuple[str, ...]


class UnrestoredItem(Value):
    """Something that a step could not restore. ``retry`` tells the user how to restore it later."""

    step: str
    what: str
    reason: str
    retry: str
    namespace: str = Field(default="", exclude_if=lambda namespace: not namespace)
    """That of a Kubernetes object."""


@dataclass(frozen=True)
class OldDnsRecord:
    """A DNS record as it was before the restore changed it."""

    name: str
    type: str
    values: tuple[str, ...]
    new_values: tuple[str, ...] = ()

    def __str__(self) -> str:
        values = " ".join(self.values) or "(did not exist)"
        return f"{self.name} {self.type} {values}"


@dataclass(frozen=True)
class Reminder:
    """Something outside the cluster that the user has to update, such as "every kubeconfig", and why."""

    what: str
    detail: str

    def __str__(self) -> str:
        return f"{self.what}: {self.detail}" if self.detail else self.what


class StepMessage(Value):
    """A line for the report."""

    entry: Literal["message"] = "message"
    step: str
    message_type: Literal["warning", "note", "reissue", "old-record"]
    value: str | OldDnsRecord | Reminder
    """A ``Reminder`` for ``reissue``, an ``OldDnsRecord`` for ``old-record``, and otherwise text."""


class SavedEntry(Value):
    """Live data that a stake has stored in a recovery point."""

    entry: Literal["saved"] = "saved"
    point: str
    """Empty if there was nothing to save."""
    sources: tuple[str, ...]
    node: str = ""
    """The node that had the data, if the stake is one node."""
    node_time: str = ""
    """When the save began, on that node's clock."""
    is_carried_over: bool = False
    """Later steps read these sources from this point, and not from the planned one."""


class DirectoriesEntry(Value):
    """Where the nodes had volumes when a stake asked the API server, which a later attempt may find stopped."""

    entry: Literal["directories"] = "directories"
    directories: tuple[DataDirectory, ...]


def dump_with_class(value: JournalValue) -> dict[str, Any]:
    """Return a step or a result as JSON data that names its class."""
    return {**to_document(value), "class": type(value).__name__}


def load_with_class(document: object) -> object:
    """Return the value that ``dump_with_class`` wrote. The module of its class must have been imported."""
    if not isinstance(document, dict):
        return document

    name = document.get("class", "")
    if name not in _CLASSES:
        raise ValueError(f"unknown class: {name}")

    return from_document(_CLASSES[name], document)


def _dump_result(result: StepResult) -> dict[str, Any]:
    exact = {"class", *result.unmasked}
    return {key: value if key in exact else mask_document(value) for key, value in dump_with_class(result).items()}


StoredResult = Annotated[StepResult, PlainValidator(load_with_class), PlainSerializer(_dump_result)]


class FinalPoint(StepResult):
    """The recovery point with the last writes of a cluster that is moved."""

    unmasked = ("point", "sources")

    point: str
    sources: tuple[str, ...]
