"""What ``drkit check`` tests for volumes. A check returns the text to show if it passes, and raises if it fails."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from drkit.cluster.kube.access_review import VOLUMES_RBAC_FILE, load_permissions, missing_permissions
from drkit.cluster.kube.api import KubeClient, list_items, rbac_hint
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import cluster_machines, connect_machine
from drkit.common.check_runner import CheckSpec
from drkit.common.errors import SourceFailed
from drkit.config.model import Config
from drkit.sources.volumes.claim_access import ClaimAccess
from drkit.sources.volumes.claims import CLAIMS, select_claims
from drkit.sources.volumes.node_checks import node_checks
from drkit.sources.volumes.source import claim_sources


def volume_checks(config: Config, api: KubeClient) -> list[CheckSpec]:
    """Return the checks for the setting ``volumes``; none if it is empty."""
    if not config.volumes:
        return []

    return [
        CheckSpec("volumes", partial(check_volumes, config, api)),
        *node_checks(config, api, partial(_nodes_with_volumes, config, api)),
    ]


def check_volumes(config: Config, api: KubeClient) -> str:
    """Return where the selected claims are, or raise ``SourceFailed``. Access to their nodes has its own checks."""
    if claims := _claims_with_volumes(config, api):
        return "; ".join(_describe_claim(claim) for claim in claims)

    is_required = not all(entry.optional for entry in config.volumes)
    if is_required and not select_claims(config.volumes, list_items(api, CLAIMS)):
        raise SourceFailed("volumes: no claim has these labels", "list the claims: kubectl get pvc -A --show-labels")
    return "no selected claim has a volume yet"


def _claims_with_volumes(config: Config, api: KubeClient) -> list[ClaimAccess]:
    """Return the selected claims, except unbound ones. They can be located, but have no connection to a node."""
    sources = claim_sources(config.volumes, api, node=lambda _: None)
    return [ClaimAccess(api, source.claim, source.node) for source in sources]


def _nodes_with_volumes(config: Config, api: KubeClient) -> list[Node]:
    node_names = {claim.node_name() for claim in _claims_with_volumes(config, api)}

    # The name is empty for a network volume that no pod mounts. A temporary pod may mount it on any node.
    needs_all = "" in node_names
    machines = [machine for machine in cluster_machines(config.cluster, api) if needs_all or machine.name in node_names]

    return [connect_machine(config.cluster, machine) for machine in machines]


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
