"""Reapplying the declared patches to a restored cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.errors import RestoreFailed
from drkit.posture import harden
from drkit.posture.drift import drifted

if TYPE_CHECKING:
    from collections.abc import Iterable

    from drkit.cluster.kube import Api
    from drkit.config.patches import ChartPatch, ObjectPatch


def apply_patches(api: Api, patches: Iterable[ObjectPatch | ChartPatch]) -> list[str]:
    """Apply the declared patches to a restored cluster and return the patched objects. Idempotent.

    Field ownership is forced, because only drkit and k3s have set fields in a new cluster.

    Raises:
        ConfigurationError: the cluster does not serve the kind of a patch.
        RestoreFailed: the API server rejects a patch, or the object does not exist.
    """
    results = harden.apply(api, patches, take_over=True)
    for result in drifted(results):
        raise RestoreFailed(f"patches[{result.number}]: {result.what}: {result.why}")
    return [result.what for result in results]
