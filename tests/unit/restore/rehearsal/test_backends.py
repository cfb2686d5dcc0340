"""Which Services can excuse a site that answers with a server error."""

from __future__ import annotations

from typing import cast

import pytest

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object
from drkit.cluster.workloads.cluster_pods import ClusterPods
from drkit.restore.rehearsal.backends import services_behind
from drkit.restore.rehearsal.outside_needs import OutsideNeeds
from drkit.target.isolation.attempts import BlockedAttempt
from tests.support.kube.gate_objects import ListedObjects

HOST = "shop.example.org"
LOGIN_URL = "http://login.auth.svc.cluster.local/check"
INGRESS = {"rules": [{"host": HOST, "http": {"paths": [{"backend": {"service": {"name": "web"}}}]}}]}
TRAEFIK_RULE = {"match": f"Host(`{HOST}`)", "services": [{"name": "web"}]}


def make(kind: str, qualified_name: str, spec: Object, annotations: Object | None = None) -> Object:
    namespace, name = qualified_name.split("/")
    return {
        "kind": kind,
        "metadata": {"namespace": namespace, "name": name, "annotations": annotations or {}},
        "spec": spec,
    }


def behind(route: Object) -> set[str]:
    services = [make("Service", name, {}) for name in ("shop/web", "shop/tunnel", "auth/login")]
    middleware = make("Middleware", "shop/sso", {"forwardAuth": {"address": LOGIN_URL}})
    cluster = ClusterPods(cast("KubeApi", ListedObjects(route, middleware, *services)))

    return set(map(fields.name, services_behind(HOST, cluster)))


@pytest.mark.parametrize(
    "route",
    [
        make("Ingress", "shop/site", INGRESS),
        make("HTTPRoute", "shop/site", {"hostnames": [HOST], "rules": [{"backendRefs": [{"name": "web"}]}]}),
        make("IngressRoute", "shop/site", {"routes": [TRAEFIK_RULE]}),
    ],
)
def test_other_services_of_the_namespace_do_not_count(route: Object) -> None:
    assert behind(route) == {"web"}


@pytest.mark.parametrize(
    "route",
    [
        make("Ingress", "shop/site", INGRESS, {"example.org/auth-url": LOGIN_URL}),
        make(
            "Ingress",
            "shop/site",
            INGRESS,
            {"traefik.ingress.kubernetes.io/router.middlewares": "shop-sso@kubernetescrd"},
        ),
        make("IngressRoute", "shop/site", {"routes": [{**TRAEFIK_RULE, "middlewares": [{"name": "sso"}]}]}),
    ],
)
def test_service_that_checks_the_login_counts(route: Object) -> None:
    assert behind(route) == {"web", "login"}


def test_service_without_pods_needs_the_host_to_which_it_leads() -> None:
    endpoints = {**make("EndpointSlice", "shop/nas", {}), "endpoints": [{"addresses": ["192.0.2.7"]}]}
    attempts = [
        BlockedAttempt(namespace="ingress", workload="Deployment/proxy", host=host, port=80)
        for host in ("192.0.2.7", "files.example.com")
    ]

    needs = OutsideNeeds(ClusterPods(cast("KubeApi", ListedObjects(endpoints))), attempts, lambda _: "")

    assert needs.behind([make("Service", "shop/nas", {})]) == {"192.0.2.7:80"}
    assert needs.behind([make("Service", "shop/files", {"externalName": "files.example.com"})]) == {
        "files.example.com:80"
    }
    assert needs.behind([make("Service", "shop/web", {})]) == set()
