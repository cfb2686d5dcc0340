"""What ``drkit check`` tests for volumes. A check returns the text to show if it passes, and raises if it fails."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from drkit.cluster.kube.access_review import VOLUMES_RBAC_FILE, load_permissions, missing_permissions
from drkit.cluster.kube.api import KubeClient, rbac_hint
from drkit.cluster.nodes.base import Node
from drkit.common.check_runner import CheckSpec
from drkit.common.errors import SourceFailed
from drkit.common.text_format import join_truncated
from drkit.config.model import Config
from drkit.interfaces.source_discovery import DiscoveryCall
from drkit.sources.volumes.claim_access import ClaimAccess
from drkit.sources.volumes.discover import claim_sources
from drkit.sources.volumes.node_checks import node_checks

_MAX_LISTED = 8

Discover = Callable[[], DiscoveryCall]


def volume_checks(config: Config, api: KubeClient, discover: Discover) -> list[CheckSpec]:
    """Return the checks for the volumes that a backup would find."""
    return [
        CheckSpec("volumes", partial(check_volumes, discover)),
        *node_checks(config, api, partial(_nodes_with_volumes, discover)),
    ]


def check_volumes(discover: Discover) -> str:
    """Return where the volumes are, or raise ``SourceFailed``. Access to their nodes has its own checks."""
    places = [_describe_claim(source.access) for source in claim_sources(discover())]
    return join_truncated(places, _MAX_LISTED) or "the cluster has no volume yet"


def _nodes_with_volumes(discover: Discover) -> list[Node]:
    discovery = discover()
    node_names = {source.access.node_name() for source in claim_sources(discovery)}

    # The name is empty for a network volume that no pod mounts. A temporary pod may mount it on any node.
    needs_all = "" in node_names
    return [node for node in discovery.nodes if needs_all or node.name in node_names]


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
