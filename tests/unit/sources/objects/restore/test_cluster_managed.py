"""Tests for recognizing objects that k3s, Helm or the API server manage in a new cluster."""

from __future__ import annotations

from typing import Any

import pytest

from drkit.cluster.kube.api import Object
from drkit.cluster.kube.restorable import skip_reason
from drkit.sources.objects.restore.cluster_managed import K3sComponents, managed_reason, parse_k3s_components
from tests.support.kube.api_server import CONFIG_MAPS, DEPLOYMENTS, resource

ROLES = resource("clusterroles", "ClusterRole", "rbac.authorization.k8s.io", namespaced=False)
DEFINITIONS = resource(
    "customresourcedefinitions", "CustomResourceDefinition", "apiextensions.k8s.io", namespaced=False
)
PACKAGED = "https://%{KUBERNETES_API}%/static/charts/traefik-27.0.201+up27.0.2.tgz"
OWN = parse_k3s_components(
    [{"metadata": {"namespace": "kube-system", "name": "coredns"}}],
    [
        {"metadata": {"namespace": "kube-system", "name": "traefik"}, "spec": {"chart": PACKAGED}},
        {"metadata": {"namespace": "kube-system", "name": "mine"}, "spec": {"chart": "https://example.com/a.tgz"}},
    ],
)


def managed(*managers: str, **metadata: Any) -> Object:
    """Return a live object with the given field managers."""
    return {"metadata": {"managedFields": [{"manager": manager} for manager in managers], **metadata}}


def marked(owner: str, namespace: str, name: str) -> Object:
    """Return a backed-up object with k3s's owner annotations."""
    prefix = "objectset.rio.cattle.io/owner"
    annotations = {f"{prefix}-gvk": owner, f"{prefix}-namespace": namespace, f"{prefix}-name": name}
    return {"metadata": {"name": "a", "annotations": annotations}}


def helm_object(namespace: str, name: str) -> Object:
    """Return a backed-up object that Helm installed."""
    return {
        "metadata": {"annotations": {"meta.helm.sh/release-namespace": namespace, "meta.helm.sh/release-name": name}}
    }


ADDON = "k3s.cattle.io/v1, Kind=Addon"
CHART = "helm.cattle.io/v1, Kind=HelmChart"
RELEASE = {"type": "helm.sh/release.v1", "metadata": {"namespace": "kube-system", "labels": {"name": "traefik"}}}


@pytest.mark.parametrize(
    "desired",
    [
        marked(ADDON, "kube-system", "coredns"),
        marked(CHART, "kube-system", "traefik"),
        helm_object("kube-system", "traefik"),
        RELEASE,
    ],
)
def test_packaged_objects_are_skipped_even_before_they_exist(desired: Object) -> None:
    assert managed_reason(CONFIG_MAPS, desired, None, OWN)
    assert not managed_reason(CONFIG_MAPS, desired, None, K3sComponents())


@pytest.mark.parametrize(
    "desired",
    [
        {"metadata": {"name": "a"}},
        marked(ADDON, "kube-system", "mine"),
        marked(CHART, "kube-system", "mine"),
        helm_object("kube-system", "mine"),
        helm_object("other", "traefik"),
        {**RELEASE, "metadata": {"namespace": "other", "labels": {"name": "traefik"}}},
        {"metadata": {"annotations": 3, "labels": None}},
    ],
)
def test_user_installed_objects_are_applied(desired: Object) -> None:
    assert managed_reason(CONFIG_MAPS, desired, None, OWN) == ""


@pytest.mark.parametrize(
    ("managers", "left"),
    [
        (["deploy@server-1"], True),
        (["deploy@server-1", "k3s", "kube-controller-manager"], True),
        (["helm-controller"], False),  # Flux
        (["deploy"], False),
        (["helm-controller@server-1"], True),
        (["deploy@server-1", "kubectl-edit"], False),
        (["kube-controller-manager"], False),
        (["kubectl"], False),
        (["deployer"], False),
        ([], False),
    ],
)
def test_object_written_only_by_k3s_is_skipped(managers: list[str], left: bool) -> None:
    """Status updates do not count as writes."""
    live = managed(*managers)
    live["metadata"]["managedFields"].append({"manager": "someone", "subresource": "status"})
    assert bool(managed_reason(DEPLOYMENTS, {"metadata": {"name": "a"}}, live, K3sComponents())) == left


@pytest.mark.parametrize(
    "live", [{}, {"metadata": None}, {"metadata": {"managedFields": [None, 3, {}]}}, {"metadata": []}]
)
def test_malformed_objects_are_not_cluster_managed(live: Object) -> None:
    assert managed_reason(ROLES, {"metadata": 7}, live, K3sComponents()) == ""


def test_default_roles_are_skipped_unless_autoupdate_was_disabled() -> None:
    live = managed("kube-apiserver", labels={"kubernetes.io/bootstrapping": "rbac-defaults"})
    annotation = "rbac.authorization.kubernetes.io/autoupdate"
    assert managed_reason(ROLES, {"metadata": {"annotations": {annotation: "true"}}}, live, K3sComponents())
    assert not managed_reason(ROLES, {"metadata": {"annotations": {annotation: "false"}}}, live, K3sComponents())
    assert not managed_reason(CONFIG_MAPS, {"metadata": {}}, live, K3sComponents())


def test_k3s_crds_are_skipped() -> None:
    live = {**managed("kubectl"), "spec": {"group": "helm.cattle.io"}}
    assert managed_reason(DEFINITIONS, {"metadata": {}}, live, K3sComponents())
    assert not managed_reason(
        DEFINITIONS, {"metadata": {}}, {**live, "spec": {"group": "example.com"}}, K3sComponents()
    )


def test_servicelb_daemon_sets_are_skipped() -> None:
    """k3s creates one for each LoadBalancer Service and names it after the Service's UID."""
    kind = resource("daemonsets", "DaemonSet", "apps")
    labels = {"svccontroller.k3s.cattle.io/svcname": "traefik"}
    assert skip_reason({"metadata": {"name": "svclb-traefik-1a2b3c4d", "labels": labels}}, kind)
    assert not skip_reason({"metadata": {"name": "traefik"}}, kind)
