"""The host names under which each namespace answers: those of Ingresses, Gateway API routes and Traefik's routes."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, list_if_served

_ROUTE_PATHS = (
    "/apis/networking.k8s.io/v1/ingresses",
    "/apis/gateway.networking.k8s.io/v1/httproutes",
    "/apis/traefik.io/v1alpha1/ingressroutes",
)
_TRAEFIK_HOST = re.compile(r"\bHost\(`(?P<host>[^`]+)`")
_HOST_NAME = re.compile(r"[A-Za-z0-9*][A-Za-z0-9.-]{0,252}")


def read_public_names(api: KubeApi) -> dict[str, list[str]]:
    """Return the sorted names by namespace, or raise ``SourceFailed``."""
    names: dict[str, set[str]] = defaultdict(set)
    for path in _ROUTE_PATHS:
        for route in list_if_served(api, path):
            names[fields.namespace(route)].update(filter(_HOST_NAME.fullmatch, _hosts_of(route)))

    return {namespace: sorted(hosts) for namespace, hosts in names.items() if hosts}


def _hosts_of(route: Object) -> Iterator[str]:
    yield from (str(name) for name in fields.items(route, "spec", "hostnames"))

    for rule in fields.items(route, "spec", "rules"):
        yield fields.text(rule, "host")
    for rule in fields.items(route, "spec", "routes"):
        yield from _TRAEFIK_HOST.findall(fields.text(rule, "match"))
