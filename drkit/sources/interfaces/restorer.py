"""``Restorer``: what a restore asks a kind of source. Most kinds implement only ``plan``.

A *rebuild* creates a new cluster from the backups. A *partial* restore puts selected items into a running cluster.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import ClassVar, Protocol

from drkit.cluster.topology import ClusterTopology
from drkit.common.values import Value
from drkit.sources.interfaces.extraction import ExtractCall
from drkit.steps.base import RestoreContext, Step
from drkit.steps.plan_draft import PlanDraft
from drkit.steps.refill import Refill
from drkit.steps.request import RestoreMode, RestoreRequest, TableRequest
from drkit.steps.results import StepResult
from drkit.vault.base import Vault
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.descriptor import Descriptor, SourceEntry
from drkit.vault.points.model import Point
from drkit.vault.points.selection import SelectedSource

# ruff: noqa: ARG002 - a default answer ignores its arguments

Contents = Mapping[str, set[str]]
"""The objects or files in each selected namespace or directory, such as ``{"uploads": {"uploads/logo.png"}}``."""


class DescriptorReader(Protocol):
    """Access to all recovery points."""

    catalog: Catalog
    vaults: Mapping[str, Vault]
    warnings: list[str]
    """Append to this list to warn the user."""

    def descriptor(self, point: Point) -> Descriptor: ...


class RestoredTable(Value):
    """A table that ``drkit undo`` has created beside the live one."""

    point: str
    source: str
    database: str
    table: str
    rows: int


class CreatedTable(StepResult):
    """The result of the step from ``TableRestorer.table_step``."""

    table: RestoredTable


class Restorer:
    """The part of a ``SourceKind`` that restores. It is a class of its own so that a backup need not import it."""

    rebuilds: ClassVar[RestoreMode | None] = None
    """The mode that rebuilds a cluster from this kind; None if no cluster can be rebuilt from it."""
    describes_cluster: ClassVar[bool] = False
    """A rebuild takes this kind from the recovery point that it rebuilds from, because they must agree."""
    needs_rebuild: ClassVar[bool] = False
    """This kind cannot be restored into a running cluster."""
    needs_kinds: ClassVar[tuple[str, ...]] = ()
    """The kinds that this one cannot be restored without, even if they were not requested."""
    unpacks: ClassVar[bool] = False
    """``extract`` always writes a directory."""
    restores_beside: ClassVar[bool] = False
    """``drkit undo --as`` can restore this kind beside the live data: its steps follow ``RestoreRequest.new_name``."""

    def survey(self, context: RestoreContext, refill: Refill) -> Refill:
        """Look at a cluster that the user has rebuilt, and add what this kind finds there. Change nothing."""
        return refill

    def can_be_isolated(self, source: SourceEntry) -> bool:
        """Return whether a cluster that is rebuilt from this source needs nothing outside its nodes."""
        return True

    def narrow(self, draft: PlanDraft) -> None:
        """Withdraw the sources whose data this kind restores instead. Every kind is asked, before any of them plans."""

    def plan(self, draft: PlanDraft) -> None:
        """Add the steps for this kind. A rebuild asks every kind, and any other restore the requested ones."""

    def source_selector(self, selector: str) -> str:
        """Return the part of a value of ``--only`` that names the source, without the items that it selects inside."""
        return selector

    def entire_namespace(self, selector: str) -> str:
        """Return the namespace whose objects a value of ``--only`` selects in full, or an empty string."""
        return ""

    def has_paths(self, selector: str) -> bool:
        """Return whether a value of ``--only`` names one source from which ``--path`` can select files."""
        return False

    def require_items(self, vaults: Mapping[str, Vault], source: SourceEntry, request: RestoreRequest) -> Contents:
        """Return the contents of what the request selects in a backup, or raise ``NoSuchPoint`` if it is missing."""
        return {}

    def node_of(self, source: SourceEntry) -> str:
        """Return the name of the node that a source is the backup of, or an empty string.

        A teardown asks this: if a restored machine has been backed up since, it is in production.
        """
        return ""

    def complete(self, entry: SourceEntry, choice: SelectedSource, backups: DescriptorReader) -> SourceEntry:
        """Return the entry of a source that was only partly backed up, with what older recovery points can add."""
        return entry

    def read_topology(self, vaults: Mapping[str, Vault], source: SourceEntry) -> ClusterTopology:
        """Return what a source records about the old cluster's machines and their provider."""
        return {}

    def extract(self, extraction: ExtractCall) -> None:
        """Write a source to this machine."""
        extraction.write_archive()


class TableRestorer(Restorer, ABC):
    """The restorer of a kind from which single tables can be restored."""

    @abstractmethod
    def check_table_names(self, table: TableRequest) -> None:
        """Raise ``UsageError`` for a name that is malformed, before a long recovery starts."""

    @abstractmethod
    def table_step(self, source: str, table: TableRequest) -> Step:
        """Return the step that restores one table of a source. Its result is a ``CreatedTable``."""
