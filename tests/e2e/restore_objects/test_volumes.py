"""The temporary pod and the bindings of surviving volumes, on a real API server."""

from __future__ import annotations

from functools import partial

import pytest

from drkit.cluster.workloads import claims
from drkit.sources.objects.restore.adapt_volumes import without_volumes
from drkit.sources.objects.restore.apply import apply
from drkit.sources.objects.restore.selection import spool_objects
from drkit.sources.objects.restore.verification import verify_objects
from drkit.sources.volumes.claim_access import build_mount_pod
from tests.support.lab.planes import plane
from tests.support.waiting import until

pytestmark = pytest.mark.hours

CLAIM = "/api/v1/namespaces/shop/persistentvolumeclaims/data"
OBJECTS = """
{apiVersion: v1, kind: Namespace, metadata: {name: shop, labels: {pod-security.kubernetes.io/enforce: restricted}}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: pv, annotations: {pv.kubernetes.io/provisioned-by: csi.hetzner.cloud}}
spec: {capacity: {storage: 10Gi}, accessModes: [ReadWriteOnce], csi: {driver: csi.hetzner.cloud, volumeHandle: "7"}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {namespace: shop, name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Gi}}}
"""


def test_volume_is_recorded_and_replaced_and_its_temporary_pod_is_never_restored() -> None:
    with plane() as cluster:
        cluster.kubectl("create", "-f", "-", stdin=f"---{OBJECTS}")
        until(lambda: cluster.api.get(CLAIM)["status"]["phase"] == "Bound", every=0.2)
        until(lambda: cluster.objects("/api/v1/namespaces/shop/serviceaccounts"), every=0.2)

        claim = cluster.api.get(CLAIM)
        (volume,) = claims.find_network_volumes(cluster.objects(claims.VOLUMES), [claim])
        assert volume == claims.NetworkVolume(name="pv", claim="shop/data", driver="csi.hetzner.cloud", handle="7")

        for node in ("", "k3s-w1"):
            cluster.api.create("/api/v1/namespaces/shop/pods", build_mount_pod(claim, node))
        exported = cluster.export()

    with plane() as new, spool_objects(exported.restorable) as objects:
        replaced = partial(without_volumes, names={"pv"})
        apply(new.api, objects, replaced)
        assert not new.objects(claims.VOLUMES)
        assert not new.objects("/api/v1/pods")
        assert "volumeName" not in new.api.get(CLAIM)["spec"]

        new.kubectl("create", "-f", "-", stdin=OBJECTS.split("---")[1].replace("name: pv,", "name: replacement,"))
        until(lambda: new.api.get(CLAIM)["status"]["phase"] == "Bound", every=0.2)
        comparison = verify_objects(new.api, objects, transform=replaced)
        assert not [kind for kind in comparison.kinds if kind.missing or kind.different]
