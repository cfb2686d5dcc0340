"""The Services that a request for a public name passes: its backends, and those that check its login.

Only their needs can excuse a site that answers with a server error. A route of an unknown kind has none.
"""

from __future__ import annotations

from collections.abc import Iterator

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.views.base import api_resource
from drkit.cluster.views.network import IngressView, ServiceView
from drkit.cluster.workloads.cluster_pods import ClusterPods
from drkit.cluster.workloads.database_clients import is_addressed
from drkit.common.values import Ref
from drkit.target.traffic.model import sample_host
from drkit.target.traffic.routes import find_routes

_TRAEFIK_APIS = ("traefik.io/v1alpha1", "traefik.containo.us/v1alpha1")
_ROUTE_KINDS = (
    IngressView.resource,
    ServiceView.resource,
    api_resource("gateway.networking.k8s.io/v1", "gateways", "Gateway"),
    api_resource("gateway.networking.k8s.io/v1", "httproutes", "HTTPRoute"),
    *(api_resource(version, "ingressroutes", "IngressRoute") for version in _TRAEFIK_APIS),
)
_MIDDLEWARE_KINDS = tuple(api_resource(version, "middlewares", "Middleware") for version in _TRAEFIK_APIS)
_MIDDLEWARES_ANNOTATION = "traefik.ingress.kubernetes.io/router.middlewares"


def services_behind(host: str, cluster: ClusterPods) -> Iterator[Object]:
    """Yield the Services that the routes of a host name refer to."""
    for route in _routes_of(host, cluster):
        backends = set(_backends(route, host))
        urls = list(_login_urls(route, cluster))

        for service in cluster.objects(ServiceView.resource):
            if fields.namespaced_name(service) in backends or is_addressed(service, urls, fields.namespace(route)):
                yield service


def _routes_of(host: str, cluster: ClusterPods) -> Iterator[Object]:
    by_path = {kind.path: cluster.objects(kind) for kind in _ROUTE_KINDS}
    routes = find_routes(lambda path: by_path.get(path, ()))
    subjects = {route.subject for route in routes if sample_host(route.host) == host}

    for objects in by_path.values():
        yield from (obj for obj in objects if f"{obj['kind']} {fields.qualified_name(obj)}" in subjects)


def _backends(route: Object, host: str) -> Iterator[Ref]:
    match route["kind"]:
        case "Ingress":
            backends = IngressView.of(route).backends()
            yield from (backend.service for backend in backends if sample_host(backend.host) in {host, ""})
        case "HTTPRoute":
            yield from _references(route, "rules", "backendRefs")
        case "IngressRoute":
            yield from _references(route, "routes", "services")
        case "Service":
            yield Ref(*fields.namespaced_name(route))


def _references(route: Object, rules_key: str, key: str) -> Iterator[Ref]:
    for rule in fields.items(route, "spec", rules_key):
        for reference in fields.items(rule, key):
            yield Ref(fields.text(reference, "namespace") or fields.namespace(route), fields.text(reference, "name"))


def _login_urls(route: Object, cluster: ClusterPods) -> Iterator[str]:
    """Yield what the ingress controller asks first. Traefik has it in a Middleware, and others in an annotation."""
    annotations = fields.strings(route, "metadata", "annotations")
    yield from (value for value in annotations.values() if value.startswith(("http://", "https://")))

    referenced = set(_references(route, "routes", "middlewares"))
    annotated = annotations.get(_MIDDLEWARES_ANNOTATION, "").replace(",", " ").split()

    for kind in _MIDDLEWARE_KINDS:
        for middleware in cluster.objects(kind):
            namespace, name = fields.namespaced_name(middleware)
            if Ref(namespace, name) in referenced or f"{namespace}-{name}@kubernetescrd" in annotated:
                yield fields.text(middleware, "spec", "forwardAuth", "address")
