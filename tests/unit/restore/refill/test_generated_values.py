"""Which values of existing Secrets a refill restores. Each installation is a function of the value that differs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from drkit.cluster.kube.api import Object
from drkit.cluster.workloads.cluster_pods import expected_pods
from drkit.restore.refill.generated_values import GeneratedValues
from drkit.restore.refill.inventory import ObjectInventory
from tests.support.kube.gitops_objects import application, helm_release, with_metadata
from tests.support.kube.refill_objects import deployment, helm_installed, manifest, owned_by, secret

Installation = Callable[[str], list[Object]]

CLUSTER = manifest("postgresql.cnpg.io/v1", "Cluster", "shop/db")
EXTERNAL = manifest("external-secrets.io/v1", "ExternalSecret", "shop/app")
GENERATOR = EXTERNAL | {"spec": {"dataFrom": [{"sourceRef": {"generatorRef": {"kind": "Password"}}}]}}


def app(value: str) -> Object:
    """Return the Secret that the user of the data reads."""
    return secret("shop/app", key=value)


def applied_by(manager: str, value: str) -> Object:
    return with_metadata(app(value), managedFields=[{"manager": manager, "fieldsV1": {"f:data": {"f:key": {}}}}])


def from_argo(value: str, **spec: Any) -> list[Object]:
    return [applied_by("argocd-controller", value), application("argocd/shop", [app(value)], **spec)]


def from_flux_chart(value: str, **spec: Any) -> list[Object]:
    labels = {"helm.toolkit.fluxcd.io/name": "shop", "helm.toolkit.fluxcd.io/namespace": "shop"}
    marked = with_metadata(applied_by("helm-controller", value), labels=labels)
    return [*helm_installed("shop/shop", marked), helm_release("shop/shop", **spec)]


GENERATED: dict[str, Installation] = {
    "script": lambda value: [app(value)],
    "chart": lambda value: helm_installed("shop/shop", app(f"sql://database:{value}@db"), user="database"),
    "chart of Flux": from_flux_chart,
    "ignored by Argo CD": lambda value: from_argo(value, ignoreDifferences=[{"kind": "Secret", "name": "app"}]),
    "operator": lambda value: [owned_by(app(value), CLUSTER)],
    "generator": lambda value: [GENERATOR, owned_by(app(value), GENERATOR)],
}
KEPT: dict[str, Installation] = {
    "Kustomization": lambda value: [applied_by("kustomize-controller", value)],
    "replaced by hand": lambda value: [applied_by("kubectl-edit", value)],
    "Argo CD": from_argo,
    "drift detection": lambda value: from_flux_chart(value, driftDetection={"mode": "enabled"}),
    "values of a chart": lambda value: helm_installed("shop/shop", app(f"sql://app:{value}@db"), password=value),
    "store of secrets": lambda value: [EXTERNAL, owned_by(app(value), EXTERNAL)],
    "token of a tunnel": lambda value: [secret("shop/tunnel", token=value)],
    "token of the provider": lambda value: [app(value), secret("kube-system/hcloud", token=value)],
    "webhook": lambda value: helm_installed("shop/a", secret("shop/tls", crt="-----BEGIN CERTIFICATE-----", key=value)),
    "settings of a newer chart": lambda value: helm_installed("shop/shop", app(f"[main]\n{value}\n")),
}


def restored(install: Installation) -> set[str]:
    users = expected_pods(deployment("shop/web", {"secret": {"secretName": "app"}}))
    values = GeneratedValues(ObjectInventory(install("second-value")), users, {"shop"})
    by_secret = values.keys_to_restore(ObjectInventory(install("first-value")))
    return {f"{name.namespace}/{name.name}:{key}" for name, keys in by_secret.items() for key in keys}


@pytest.mark.parametrize("origin", GENERATED)
def test_generated_value_is_restored(origin: str) -> None:
    assert restored(GENERATED[origin]) == {"shop/app:key"}


@pytest.mark.parametrize("origin", KEPT)
def test_other_value_stays(origin: str) -> None:
    assert restored(KEPT[origin]) == set()


def test_copies_go_back_with_their_original() -> None:
    def install(value: str) -> list[Object]:
        return [secret("global/shop", password=value), EXTERNAL, owned_by(app(value), EXTERNAL)]

    assert restored(install) == {"global/shop:password", "shop/app:key"}
