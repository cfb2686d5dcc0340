"""What a recovery point records about an export of the cluster's objects."""

from __future__ import annotations

from drkit.cluster.kube.api import Resource
from drkit.common.values import Value
from drkit.interfaces.source import Details
from drkit.vault.points.descriptor import SourceEntry


class ExportedKind(Value):
    """One kind of object in an export. See ``export.KindListing`` for the counts."""

    group: str
    version: str
    plural: str
    kind: str
    namespaced: bool
    verbs: list[str]
    listed: int
    objects: int
    digest: str
    resource_version: str

    @property
    def resource(self) -> Resource:
        return Resource(
            self.group, self.version, self.plural, self.kind, namespaced=self.namespaced, verbs=frozenset(self.verbs)
        )


class EarlierExport(Value):
    """An older export, and the kinds that a restore takes from it."""

    source: SourceEntry
    kinds: list[str]


class ExportDetails(Details):
    """The details of an export. The archive repeats them in its index."""

    shown = ("format", "versions", "kinds")

    format: int = 0
    versions: dict[str, str] = {}
    """The version of ``kubernetes``."""
    kinds: dict[str, ExportedKind] = {}
    """By directory, such as ``apps/deployments``."""
    earlier: list[EarlierExport] = []
    """What a restore adds to a partial export. No vault stores this."""
