"""A source as the backup sees it: a stream of bytes, and the details that describe them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, ClassVar, Protocol, Self, runtime_checkable

from drkit.common.errors import SourceFailed, VerificationFailed
from drkit.common.values import Ref, Value, to_document
from drkit.vault.points.descriptor import SourceEntry


class AfterHook(Value):
    """A command that ends what a hook had switched on while a source was read, such as a maintenance mode."""

    workload: Ref
    """The namespace and ``KIND/NAME``."""
    container: str
    command: str
    timeout: float


class Details(Value):
    """What a recovery point records about a source, for verification and restore. Each kind adds its own fields.

    Every field has a default, because the entry of a failed source has no details.
    """

    shown: ClassVar[tuple[str, ...]] = ()
    """The kind's fields that may leave the vault unencrypted, as ``FIELD`` or ``FIELD.KEY``."""

    warnings: list[str] = []
    unreadable: dict[str, str] = {}
    """The items that are missing from a partial source, with the reasons."""
    gaps: dict[str, str] = {}
    """What a complete source does not cover, and why. The key is a short name by which the user accepts that."""
    after_hooks: list[AfterHook] = []
    """The commands that a restore of the source has to run. They may have secrets."""
    has_only_dumped: bool = False
    """Whether it has nothing but the files of databases that are dumped, and so is only their fallback."""

    @classmethod
    def of(cls, entry: SourceEntry) -> Self:
        """Return the details of a descriptor's entry, or raise ``VerificationFailed``."""
        try:
            return cls.model_validate(entry.details)
        except ValueError as error:
            raise VerificationFailed(f"the details of {entry.name} are malformed") from error

    def document(self) -> dict[str, Any]:
        """Return the fields that were set, for ``SourceEntry.details``."""
        return dict(to_document(self.model_dump(exclude_unset=True)))

    @classmethod
    def public_part(cls, document: Mapping[str, Any]) -> dict[str, Any]:
        """Return the fields of a document that may be shown outside the vault: the common ones, and ``shown``."""
        public: dict[str, Any] = {}
        for path in ("warnings", "unreadable", "gaps", *cls.shown):
            field, _, key = path.partition(".")
            if field not in document:
                continue

            value = document[field]
            if not key:
                public[field] = value
            elif value and key in value:
                public.setdefault(field, {})[key] = value[key]

        return public


class SourceStream(Protocol):
    """A ``drkit.vault.base.ArchiveInput`` that also provides metadata for the descriptor."""

    def fileno(self) -> int:
        """Return the file descriptor to read until EOF."""
        ...

    def finish(self) -> None:
        """Raise ``SourceFailed`` unless the data that was read is complete."""
        ...

    def details(self) -> dict[str, Any]:
        """Return the source's ``Details`` as a document. Valid after ``finish``."""
        ...


@dataclass(frozen=True)
class AnnotatedStream:
    """A ``SourceStream`` that adds fixed entries to the details of another one."""

    stream: SourceStream
    extra_details: dict[str, Any]

    def fileno(self) -> int:
        return self.stream.fileno()

    def finish(self) -> None:
        self.stream.finish()

    def details(self) -> dict[str, Any]:
        return {**self.extra_details, **self.stream.details()}


class Source(Protocol):
    """A unit of backup that is stored as one file, such as a database or a volume."""

    @property
    def name(self) -> str:
        """The name in recovery points, such as ``database/billing``."""
        ...

    @property
    def kind(self) -> str:
        """The name of its ``SourceKind``, such as ``database``."""
        ...

    @property
    def vaults(self) -> Sequence[str]:
        """The vaults to back up to. The source is read once per vault, never concurrently."""
        ...

    @property
    def file_name(self) -> str:
        """The name of its file in the archive."""
        ...

    def open(self) -> AbstractContextManager[SourceStream]:
        """Start reading. Leaving the context stops all processes and removes temporary files.

        Raises:
            SourceFailed: the source cannot be read.
        """
        ...


@runtime_checkable
class DispensableSource(Source, Protocol):
    """A source that may cease to exist during a backup, such as the files of a node that leaves the cluster."""

    def reason_to_omit(self) -> str:
        """After a failure, return why a point is complete without this source; empty if it is not."""
        ...


@dataclass(frozen=True)
class UnavailableSource:
    """Stands for sources that could not be listed, and reports the reason when it is opened."""

    name: str
    error: SourceFailed
    vaults: Sequence[str]
    file_name: str = "unavailable"

    @property
    def kind(self) -> str:
        return self.name.partition("/")[0]

    def open(self) -> AbstractContextManager[SourceStream]:
        self.error.final = True  # another attempt would only repeat this error
        raise self.error
