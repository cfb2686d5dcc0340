"""Kubernetes RBAC rules: which permission a request needs, and whether it is granted.

https://kubernetes.io/docs/reference/access-authn-authz/authorization/#determine-the-request-verb
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

from drkit.cluster.kube.access_review import ApiPermission

_PATH = re.compile(
    r"/(?:api/v1|apis/(?P<group>[^/]+)/[^/]+)(?:/namespaces/(?P<namespace>[^/]+))?/(?P<plural>[^/]+)"
    r"(?:/(?P<name>[^/]+)(?:/(?P<part>[^/]+))?)?"
)
_NAMESPACE = re.compile(r"/api/v1/namespaces(?:/(?P<name>[^/]+))?")
_VERBS = {"POST": "create", "PATCH": "patch", "DELETE": "delete", "PUT": "update"}


def required_permission(method: str, target: str) -> ApiPermission:
    """Return the permission that a request needs."""
    path, _, query = target.partition("?")
    namespace = _NAMESPACE.fullmatch(path)
    match = _PATH.fullmatch(path)
    if namespace is None and match is None:
        return ApiPermission(method.lower(), path=path)

    name = namespace["name"] if namespace else (match and match["name"])
    if method in _VERBS:
        verb = _VERBS[method]
    elif "watch=true" in query or "watch=1" in query:
        verb = "watch"
    else:
        verb = "get" if name else "list"

    if namespace or match is None:
        return ApiPermission(verb, "", "namespaces")
    part = f"/{match['part']}" if match["part"] else ""
    return ApiPermission(verb, match["group"] or "", match["plural"] + part, match["namespace"] or "")


def reviewed_permission(spec: dict[str, Any]) -> ApiPermission:
    """Return the permission that a SelfSubjectAccessReview checks."""
    other = spec.get("nonResourceAttributes")
    if other is not None:
        return ApiPermission(other["verb"], path=other["path"])
    attributes = spec["resourceAttributes"]
    part = f"/{attributes['subresource']}" if attributes.get("subresource") else ""
    return ApiPermission(
        attributes["verb"], attributes.get("group", ""), attributes["resource"] + part, attributes.get("namespace", "")
    )


def covers(granted: Iterable[ApiPermission], required: ApiPermission) -> bool:
    """Return whether a granted permission includes the required one."""
    return any(_covers(grant, required) for grant in granted)


def _covers(grant: ApiPermission, required: ApiPermission) -> bool:
    if grant.verb not in {"*", required.verb}:
        return False
    if grant.path or required.path:
        star = grant.path.endswith("*") and required.path.startswith(grant.path[:-1])
        return bool(grant.path and required.path) and (star or grant.path == required.path)
    group = grant.group in {"*", required.group}
    plural = grant.resource in {"*", required.resource}
    return group and plural and grant.namespace in {"", required.namespace}
