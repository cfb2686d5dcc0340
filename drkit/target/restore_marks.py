"""The ConfigMap in which a cluster records the restore that has built it."""

from __future__ import annotations

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import (
    KubeApi,
    Object,
    get_if_exists,
)
from drkit.cluster.kube.resources import (
    CONFIG_MAPS,
)
from drkit.cluster.kube.restorable import RESTORE_RECORD

KUBE_SYSTEM = "kube-system"
RESTORE_RECORD_PATH = CONFIG_MAPS.object_path(KUBE_SYSTEM, RESTORE_RECORD)
"""The ConfigMap that records which restore created the cluster."""


def build_restore_record(restore_id: str, name: str = RESTORE_RECORD, **data: str) -> Object:
    """Return a ConfigMap in kube-system that names a restore. By default it is the one at ``RESTORE_RECORD_PATH``."""
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"namespace": KUBE_SYSTEM, "name": name},
        "data": {"restore": restore_id, **data},
    }


def read_restore_id(api: KubeApi) -> str:
    """Return the id of the restore that created the cluster; empty if no restore has."""
    return fields.text(get_if_exists(api, RESTORE_RECORD_PATH), "data", "restore")
