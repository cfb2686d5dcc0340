"""The registry of the kinds of source. Code outside ``sources/`` reaches a kind only through this module."""

from __future__ import annotations

from typing import Any

from drkit.sources.commands.kind import Commands
from drkit.sources.k3s.kind import Datastore, ServerFiles, Topology
from drkit.sources.objects.kind import Manifests
from drkit.sources.postgres.kind import Databases, Globals
from drkit.sources.volumes.kind import Volumes
from drkit.steps.source import Details, Source
from drkit.steps.source_discovery import DiscoveryCall
from drkit.steps.source_kind import SourceKind
from drkit.vault.points.descriptor import SourceEntry

KINDS: dict[str, SourceKind[Any]] = {
    kind.name: kind
    for kind in (
        Datastore(),
        ServerFiles(),
        Manifests(),
        Topology(),
        Databases(),
        Globals(),
        Volumes(),
        Commands(),
    )
}
"""In the order in which they are backed up."""


class _UnknownKind(SourceKind[Details]):
    """A kind that another version of drkit has backed up."""

    name = ""
    details = Details


def find_kind(name: str) -> SourceKind[Any]:
    """Return the kind for its own name, or for the name of one of its sources."""
    return KINDS.get(name.partition("/")[0], _UnknownKind())


def kind_of(source: Source | SourceEntry) -> SourceKind[Any]:
    """Return the kind of a live or a stored source."""
    return find_kind(source.kind)


def discover_sources(call: DiscoveryCall) -> list[Source]:
    """Return the sources of all kinds; see ``SourceKind.discover``."""
    return [source for kind in KINDS.values() for source in kind.discover(call)]
