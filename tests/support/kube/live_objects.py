"""Creating objects on a real API server, and waiting for its controllers."""

from __future__ import annotations

from typing import Any

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from tests.support.lab.planes import Plane
from tests.support.waiting import until

SHOP = "/api/v1/namespaces/shop"
VOLUMES = "/api/v1/persistentvolumes"
CLAIMS = f"{SHOP}/persistentvolumeclaims"
SERVICES = f"{SHOP}/services"
DEPLOYMENTS = "/apis/apps/v1/namespaces/shop/deployments"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
CUSTOM = "/apis/example.com/v1/namespaces/shop"
CONTAINER = {"name": "main", "image": "example.com/a:1"}
ANY_OBJECT = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
PORTS = [{"port": 80}]


def create(cluster: Plane, path: str, name: str, metadata: Object | None = None, **rest: Any) -> Object:
    return cluster.api.create(path, {"metadata": {"name": name, **(metadata or {})}, **rest})


def owned_by(owner: Object) -> Object:
    reference = {key: owner[key] for key in ("apiVersion", "kind")} | {
        key: owner["metadata"][key] for key in ("name", "uid")
    }
    return {"ownerReferences": [{**reference, "controller": True}]}


def deployment(app: str, **pod: Any) -> Object:
    template = {"metadata": {"labels": {"app": app}}, "spec": {"containers": [CONTAINER], **pod}}
    return {"selector": {"matchLabels": {"app": app}}, "template": template}


def await_field(cluster: Plane, path: str, field: str, value: Any) -> None:
    until(lambda: fields.at(cluster.api.get(path), *field.split(".")) == value, seconds=90, every=0.2)
