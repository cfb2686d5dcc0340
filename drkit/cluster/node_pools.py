"""Node pools: those of Hetzner's cluster autoscaler, and those that only the nodes' names show.

Source: kubernetes/autoscaler, cluster-autoscaler/cloudprovider/hetzner.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi
from drkit.cluster.views.workloads import ContainerView, DeploymentView

_AUTOSCALED_NAME = re.compile(r"(.+)-[0-9a-f]{10,19}(-r[0-9a-f]{6})?")
"""The pool and a random 63-bit number. A restore may have added its suffix."""
_NUMBERED_NAME = re.compile(r"(.+?)(\d+|(?<=-)[a-z]{3})(-r[0-9a-f]{6})?")
"""hetzner-k3s numbers the nodes of a pool, and kube-hetzner appends three random letters."""


def find_autoscalers(api: KubeApi) -> list[DeploymentView]:
    """Return the Deployments that run the autoscaler for Hetzner."""
    return [deployment for deployment in DeploymentView.read_all(api) if autoscaled_pools([deployment])]


def autoscaled_pools(deployments: Iterable[DeploymentView]) -> list[str]:
    """Return the pools in the autoscalers' ``--nodes=MIN:MAX:TYPE:LOCATION:POOL``."""
    containers = (container for deployment in deployments for container in deployment.containers)
    return sorted({value.rpartition(":")[2] for container in containers for value in _pool_arguments(container)})


def _pool_arguments(container: ContainerView) -> Iterable[str]:
    argv = (*container.command, *container.args)
    return fields.flag_values(argv, "nodes") if "hetzner" in fields.flag_values(argv, "cloud-provider") else ()


def is_autoscaled(node: str, pools: Iterable[str]) -> bool:
    """Return whether the autoscaler has named this node, for one of these pools."""
    match = _AUTOSCALED_NAME.fullmatch(node)
    return match is not None and match[1] in pools


def pool_pattern(node: str) -> str:
    """Return a pattern for all nodes that are named like this one, such as ``shop-pool-web-worker*``."""
    if match := _AUTOSCALED_NAME.fullmatch(node):
        return f"{match[1]}-*"
    match = _NUMBERED_NAME.fullmatch(node)
    return f"{match[1]}*" if match else node
