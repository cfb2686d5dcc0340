"""The kind ``command``: dumps that a command creates in a workload's pod. ``presets.py`` has the built-in ones.

Backup, verification and restore reach the dumps through this class; ``SourceKind`` describes its methods. Every drkit
command imports it, so the methods import the working code only when they run.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from drkit.common.findings import Finding
from drkit.sources.commands.details import CommandDetails
from drkit.sources.interfaces.browsable_source import BrowsableKind, ItemState
from drkit.sources.interfaces.source import Source
from drkit.sources.interfaces.source_discovery import DiscoveryCall
from drkit.sources.interfaces.source_kind import (
    Counts,
    PointDifference,
    SourceKind,
    VerifyCall,
    diff_mappings,
    diff_value,
)
from drkit.vault.base import Vault
from drkit.vault.points.descriptor import SourceEntry, SourceTraits

if TYPE_CHECKING:
    from drkit.sources.interfaces.restorer import Restorer


class Commands(SourceKind[CommandDetails], BrowsableKind):
    """One dump for each database server that the inventory finds, and for each further entry of ``command_sources``."""

    name = "command"
    content = "records"
    details = CommandDetails
    restores_to_verify = True
    verified_last = True
    reads_to_list = False
    # A dump that is absent from a point with a topology was removed, unless the backup of the manifests failed.
    traits = SourceTraits(removable=True, listed_with=("topology",), listed_through=("manifests",))

    def discover(self, call: DiscoveryCall) -> Sequence[Source]:
        """Check the configuration. The inventory finds the database servers."""
        if call.config.command_sources:
            call.require_api("command_sources: running commands in pods")
        return ()

    def measure(self, entry: SourceEntry) -> Counts:
        dump = self.details.of(entry)
        return {dump.unit: dump.counts, "bytes": {"": entry.size}}  # the item "" is the entire dump

    def list_items(self, entry: SourceEntry, vault: Vault) -> Mapping[str, ItemState]:  # noqa: ARG002 - the details have them
        dump = self.details.of(entry)
        return {
            f"{entry.name}:{item}": ItemState(f"{count} {dump.unit}") for item, count in dump.counts.items() if item
        }

    def verify(self, call: VerifyCall) -> Iterable[Finding]:
        from drkit.sources.commands.scratch_load import verify_command_dump

        return verify_command_dump(call)

    def diff(self, old: SourceEntry, new: SourceEntry) -> Iterator[PointDifference]:
        yield from diff_mappings(new.name, "table", self.details.of(old).counts, self.details.of(new).counts)
        yield from diff_value(new.name, "bytes", old.size, new.size)

    def is_namespaced(self, source: str) -> bool:
        return "/" in source

    @property
    def restorer(self) -> Restorer:
        from drkit.sources.commands.dump_plan import DumpRestorer

        return DumpRestorer()
