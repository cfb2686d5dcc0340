"""The ConfigMap in which a rebuilt cluster names its restore."""

from __future__ import annotations

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient
from drkit.cluster.kube.restorable import RESTORE_RECORD
from drkit.common.errors import KubeRefused


def query_restore_id(kube: KubeClient) -> str:
    """Return the restore that built the cluster. The account for backups may list ConfigMaps, but not get one.

    Raises:
        SourceFailed: the API does not respond, or refuses.
    """
    found = kube.get(f"/api/v1/namespaces/kube-system/configmaps?fieldSelector=metadata.name%3D{RESTORE_RECORD}")
    return next((fields.text(item, "data", "restore") for item in found.get("items") or ()), "")


def read_restore_id(kube: KubeClient) -> str:
    """Return the result of ``query_restore_id``, or an empty string if the API refuses."""
    try:
        return query_restore_id(kube)
    except KubeRefused as error:
        if error.transient:
            raise
        return ""
