"""What a recovery point records about an export of the cluster's objects.

An export is a tar archive. For each kind, it has one *raw file* with all objects as the API returned them, and a YAML
file for each *restorable* object, which excludes Events, Nodes and the like. A reader checks it against these details.
"""

from __future__ import annotations

from drkit.cluster.kube.api import Resource
from drkit.common.values import Value
from drkit.sources.interfaces.source import Details
from drkit.vault.points.descriptor import SourceEntry


class ExportedKind(Value):
    """One kind of object in an export. The first six fields are those of ``Resource``."""

    group: str
    version: str
    plural: str
    kind: str
    namespaced: bool
    verbs: list[str]
    listed: int
    """The number of objects in the cluster. Each has a line in the raw file."""
    objects: int
    """The number of restorable objects. Each has a YAML file."""
    digest: str
    """The hex SHA-256 of the paths, sizes and contents of the YAML files, in archive order."""
    resource_version: str
    """The ``resourceVersion`` of the list."""

    @property
    def resource(self) -> Resource:
        return Resource(
            self.group, self.version, self.plural, self.kind, namespaced=self.namespaced, verbs=frozenset(self.verbs)
        )


class EarlierExport(Value):
    """An older export, and the kinds that a restore takes from it."""

    source: SourceEntry
    kinds: list[str]
    """Directories, such as ``apps/deployments``."""


class AppliedRevision(Value):
    """What a Kustomization, HelmRelease, Application or ApplicationSet had applied."""

    reconciler: str
    """Such as ``Kustomization flux-system/apps``."""
    revision: str
    """Such as ``main@sha1:4f2a…``, or the version of a chart. Empty if the object reported none."""
    hold: str = ""
    """Why an earlier restore had left it paused, if one had. The exported object is not paused."""


class ExportDetails(Details):
    """The details of an export. The archive repeats them in its index."""

    shown = ("format", "versions", "kinds", "gitops")
    """The fields that may leave the vault unencrypted."""

    format: int = 0
    """That of the recovery point, for a reader of the archive alone. It is 0 if the export failed without details."""
    versions: dict[str, str] = {}
    """For example ``{"kubernetes": "v1.34.4+k3s1"}``."""
    kinds: dict[str, ExportedKind] = {}
    """By directory, such as ``apps/deployments``."""
    gitops: list[AppliedRevision] = []
    """The state of Flux and Argo CD."""
    earlier: list[EarlierExport] = []
    """The older exports that supply the kinds which this one could not read. A restore sets it; no vault stores it."""
