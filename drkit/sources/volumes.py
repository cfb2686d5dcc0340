"""Which volumes of the cluster no source covers, as its API tells now."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.cluster import volumes
from drkit.errors import SourceFailed
from drkit.sources.claim import ClaimSource
from drkit.sources.cnpg import CnpgDatabaseSource, FailedSource
from drkit.sources.manifests import ManifestsSource

if TYPE_CHECKING:
    from collections.abc import Collection

    from drkit.cluster.kube import Api, Object
    from drkit.cluster.volumes import Volume
    from drkit.sources.port import Source


def uncovered(sources: Collection[Source]) -> tuple[list[Volume], list[str]]:
    """Return the volumes that no source backs up, and a warning if they could not be listed.

    Both lists are empty if no source has access to the cluster's API.
    """
    kube = next((source.api for source in sources if isinstance(source, ManifestsSource)), None)
    if kube is None:
        return [], []
    # A failed database source still covers its volumes. The failure is reported separately.
    owners = [source.cluster for source in sources if isinstance(source, CnpgDatabaseSource | FailedSource)]
    covered = None if None in owners else {owner for owner in owners if owner is not None}
    backed_up = {source.claim for source in sources if isinstance(source, ClaimSource)}
    try:
        return volumes.uncovered(
            _all(kube, "/api/v1/persistentvolumes"),
            _all(kube, "/api/v1/persistentvolumeclaims"),
            _all(kube, "/api/v1/pods"),
            _all(kube, "/apis/apps/v1/statefulsets"),
            covered,
            backed_up,
        ), []
    except SourceFailed as error:
        return [], [f"cannot determine which volumes are not backed up: {error.message}"]


def _all(api: Api, path: str) -> list[Object]:
    return [item for page in api.pages(path) for item in page["items"]]
