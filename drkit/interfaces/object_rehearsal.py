"""What the rehearsal of an upgrade asks of the kind that backs up a cluster's objects."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Protocol

from drkit.cluster.kube.api import KubeApi, Object
from drkit.common.findings import Finding

LOST_PATCH = "lost patch"
REMOVED_API = "removed API"
CHANGED_OBJECT = "object"
"""The codes of its findings."""


class ObjectRehearsal(Protocol):
    """The objects of one backup, before and after an upgrade of their restored copy."""

    @property
    def k3s_versions(self) -> Collection[str]:
        """The versions that the backup's nodes ran."""
        ...

    def isolate(self, obj: Object, provider_labels: Mapping[str, str]) -> Object | None:
        """Return a new object in a form that cannot affect the live cluster, or None if it has none."""
        ...

    def repeat_edits(self, api: KubeApi) -> Iterable[Finding]:
        """Repeat the user's edits of the objects that k3s deploys, which a restore leaves out. Return what fails."""
        ...

    def capture(self, api: KubeApi) -> None:
        """Record the state before the upgrade."""
        ...

    def compare(self, api: KubeApi) -> Iterable[Finding]:
        """Return an error for each lost edit and removed API, and a remark for each other change."""
        ...
