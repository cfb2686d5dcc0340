"""What ``drkit check`` tests for volumes."""

from __future__ import annotations

from dataclasses import replace

from drkit.cluster.kube.access_review import VOLUMES_RBAC_FILE, load_permissions, missing_permissions
from drkit.cluster.kube.api import KubeApi, list_items, rbac_hint
from drkit.common.config.model import Config
from drkit.common.errors import SourceFailed
from drkit.sources.volumes.volume_claims import CLAIMS, ClaimAccess, select_claims
from drkit.sources.volumes.volume_source import claim_sources


def check_volumes(config: Config, api: KubeApi) -> str:
    """Locate the selected claims. Access to their nodes has its own checks."""
    sources = claim_sources(config.volumes, api, lambda _: None)
    is_required = not all(entry.optional for entry in config.volumes)
    if is_required and not sources and not select_claims(config.volumes, list_items(api, CLAIMS)):
        raise SourceFailed("volumes: no claim has these labels", "list the claims: kubectl get pvc -A --show-labels")
    return (
        "; ".join(_describe_claim(ClaimAccess(api, source.claim, source.node)) for source in sources)
        or "no selected claim has a volume yet"
    )


def _describe_claim(access: ClaimAccess) -> str:
    if node := access.node_name():
        return f"{access} on {node}"
    namespace = access.claim.namespace
    required = [replace(permission, namespace=namespace) for permission in load_permissions(VOLUMES_RBAC_FILE)]
    if missing_permissions(access.api, required):
        raise SourceFailed(
            f"no pod mounts {access}, and the user of cluster.kubeconfig may not start one",
            rbac_hint(VOLUMES_RBAC_FILE, namespace),
        )
    return f"{access} through a temporary pod"
