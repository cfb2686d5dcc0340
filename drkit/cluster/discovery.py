"""Parse API discovery documents."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from drkit.cluster.kube import Resource

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

ACCEPT: Final = ", ".join(
    [
        *(f"application/json;g=apidiscovery.k8s.io;v={v};as=APIGroupDiscoveryList" for v in ("v2", "v2beta1")),
        "application/json",
    ]
)
AGGREGATED: Final = "APIGroupDiscoveryList"
_STALE: Final = "Stale"


def group_version(group: str, version: str) -> str:
    """Return the ``apiVersion`` for a group and version."""
    return f"{group}/{version}" if group else version


def aggregated(document: Mapping[str, Any]) -> tuple[list[Resource], list[str]]:
    """Return the resource types, preferred version first, and the stale group versions.

    Raises:
        TypeError, KeyError, AttributeError: the document is malformed.
    """
    resources: list[Resource] = []
    stale: list[str] = []
    for group in document.get("items") or []:
        name = group["metadata"].get("name") or ""
        for version in group["versions"]:
            if version.get("freshness") == _STALE:
                stale.append(group_version(name, version["version"]))
                continue
            resources += [
                _aggregated_kind(name, version["version"], entry)
                for entry in version.get("resources") or []
                if entry.get("responseKind")
            ]
    return resources, stale


def _aggregated_kind(group: str, version: str, each: Mapping[str, Any]) -> Resource:
    return Resource(
        group,
        version,
        each["resource"],
        each["responseKind"]["kind"],
        each["scope"] == "Namespaced",
        frozenset(each["verbs"]),
    )


def versions(document: Mapping[str, Any]) -> list[str]:
    """Return the group versions in a legacy ``/api`` or ``/apis`` document, preferred versions first.

    Raises:
        TypeError, KeyError, AttributeError: the document is malformed.
    """
    if document.get("kind") == "APIVersions":
        return list(document["versions"])
    ordered: list[str] = []
    for group in document.get("groups") or []:
        preferred = group["preferredVersion"]["groupVersion"]
        available = [version["groupVersion"] for version in group["versions"]]
        ordered += [preferred, *(version for version in available if version != preferred)]
    return ordered


def kinds(document: Mapping[str, Any]) -> list[Resource]:
    """Return the resource types in an ``APIResourceList``.

    Raises:
        TypeError, KeyError, AttributeError: the document is malformed.
    """
    group, _, version = document["groupVersion"].rpartition("/")
    return [
        Resource(group, version, entry["name"], entry["kind"], entry["namespaced"], frozenset(entry["verbs"]))
        for entry in document.get("resources") or []
        if "/" not in entry["name"]
    ]


def one_version_each(found: Iterable[Resource]) -> tuple[Resource, ...]:
    """Keep the first version of each resource type, and sort the result."""
    best: dict[tuple[str, str], Resource] = {}
    for resource in found:
        best.setdefault((resource.group, resource.plural), resource)
    return tuple(sorted(best.values(), key=lambda resource: (resource.group, resource.plural)))


def roots(group_versions: Sequence[str]) -> list[str]:
    """Return the path of each group version's discovery document."""
    return [f"/apis/{name}" if "/" in name else f"/api/{name}" for name in group_versions]
