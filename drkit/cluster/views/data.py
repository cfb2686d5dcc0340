"""The objects that hold data, configuration or a lock.

Each view reads fields of a Kubernetes object: from the path in ``at``, or else from the key with the field's name in
camel case. A missing or malformed field has its default. An ``IsSet`` field says only whether there is a value.
"""

from __future__ import annotations

import base64

from pydantic import Field

from drkit.cluster.views.base import IsSet, ObjectView, Strings, api_resource, at
from drkit.common.values import Timestamp


class ClaimView(ObjectView):
    """A PersistentVolumeClaim. ``volume`` is empty until it is bound."""

    resource = api_resource("v1", "persistentvolumeclaims", "PersistentVolumeClaim")

    volume: str = at("spec.volumeName", default="")
    mode: str = at("spec.volumeMode", default="Filesystem")
    """``Filesystem`` or ``Block``."""


class VolumeView(ObjectView):
    """The storage behind a claim. With ``local`` or ``host_path``, it is on the disk of one node."""

    resource = api_resource("v1", "persistentvolumes", "PersistentVolume", namespaced=False)

    local: IsSet = at("spec.local", default=False)
    host_path: IsSet = at("spec.hostPath", default=False)


class ConfigMapView(ObjectView):
    """Settings as text."""

    resource = api_resource("v1", "configmaps", "ConfigMap")

    data: Strings = Field(default={}, repr=False)


class SecretView(ObjectView):
    """A Secret. Secrets are read one by one, and are not part of a ``ClusterView``."""

    resource = api_resource("v1", "secrets", "Secret")

    data: Strings = Field(default={}, repr=False)

    def decode(self, key: str) -> bytes:
        """Return the value of a key, decoded from Base64; empty if it is missing or malformed."""
        try:
            return base64.b64decode(self.data.get(key, ""))
        except ValueError:
            return b""


class ChartConfigView(ObjectView):
    """The user's values for a Helm chart that k3s installs, as YAML text."""

    resource = api_resource("helm.cattle.io/v1", "helmchartconfigs", "HelmChartConfig")

    values: str = at("spec.valuesContent", default="")


class LeaseView(ObjectView):
    """The heartbeat of a node, or the lock of a PostgreSQL primary since CloudNativePG 1.30."""

    resource = api_resource("coordination.k8s.io/v1", "leases", "Lease")

    acquired: Timestamp | None = at("spec.acquireTime", default=None)
    renewed: Timestamp | None = at("spec.renewTime", default=None)
