"""The subresources through which the API server acts as a proxy."""

from __future__ import annotations

from drkit.cluster.kube.access_review import ApiPermission

PROXIES = (
    ApiPermission("get", "", "pods/exec", "kube-system"),
    ApiPermission("create", "", "pods/exec", "kube-system"),
    ApiPermission("get", "", "pods/attach", "kube-system"),
    ApiPermission("get", "", "pods/portforward", "kube-system"),
    ApiPermission("get", "", "pods/proxy", "kube-system"),
    ApiPermission("get", "", "services/proxy", "kube-system"),
    ApiPermission("get", "", "nodes/proxy"),
    ApiPermission("create", "", "serviceaccounts/token", "kube-system"),
)
"""Permissions that allow acting under another identity. ``get`` is enough to open a WebSocket."""
