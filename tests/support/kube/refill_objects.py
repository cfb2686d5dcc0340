"""Objects as Helm, sealed-secrets and an installer leave them in a cluster."""

from __future__ import annotations

import base64
import gzip
import json
from typing import Any

from drkit.cluster.kube.api import Object
from drkit.common.values import Ref
from tests.support.kube.gitops_objects import with_metadata

_RBAC = "rbac.authorization.k8s.io"


def manifest(api_version: str, kind: str, name: str, **body: Any) -> Object:
    """Return an object. As everywhere in this module, its name is ``NAMESPACE/NAME`` or ``NAME``."""
    namespace, _, bare_name = name.rpartition("/")
    metadata = {"namespace": namespace, "name": bare_name} if namespace else {"name": bare_name}
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata, **body}


def namespace(name: str) -> Object:
    return manifest("v1", "Namespace", name)


def secret(name: str, **values: str) -> Object:
    data = {key: base64.b64encode(value.encode()).decode() for key, value in values.items()}
    return manifest("v1", "Secret", name, data=data)


def claim(name: str, **spec: str) -> Object:
    request = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    return manifest("v1", "PersistentVolumeClaim", name, spec=request | spec)


def deployment(name: str, *volumes: Object, **pod: Any) -> Object:
    """Return a Deployment that mounts volumes such as ``{"secret": {"secretName": "key"}}``."""
    labels = {"app": Ref.parse(name).name}
    named = [{"name": f"volume-{number}", **volume} for number, volume in enumerate(volumes)]
    mounts = [{"name": volume["name"], "mountPath": f"/{volume['name']}"} for volume in named]
    container = {"name": "main", "image": "main:1", "volumeMounts": mounts}

    template = {"metadata": {"labels": labels}, "spec": {"containers": [container], "volumes": named, **pod}}
    return manifest("apps/v1", "Deployment", name, spec={"selector": {"matchLabels": labels}, "template": template})


def controller(name: str, verb: str, resource: str, *volumes: Object) -> list[Object]:
    """Return a Deployment, and its account, which has one permission in the core group."""
    account = Ref.parse(name)
    rule = {"apiGroups": [""], "resources": [resource], "verbs": [verb]}
    role = {"apiGroup": _RBAC, "kind": "ClusterRole", "name": account.name}
    subject = {"kind": "ServiceAccount", **account._asdict()}
    return [
        manifest("v1", "ServiceAccount", name),
        manifest(f"{_RBAC}/v1", "ClusterRole", account.name, rules=[rule]),
        manifest(f"{_RBAC}/v1", "ClusterRoleBinding", account.name, roleRef=role, subjects=[subject]),
        deployment(name, *volumes, serviceAccountName=account.name),
    ]


def sealing_key(suffix: str) -> Object:
    """Return a key with the metadata that sealed-secrets gives it (pkg/controller/keys.go: writeKey)."""
    key = secret(
        f"kube-system/sealed-secrets-key{suffix}", **{"tls.crt": "-----BEGIN CERTIFICATE-----", "tls.key": suffix}
    )
    labels = {"sealedsecrets.bitnami.com/sealed-secrets-key": "active"}
    return with_metadata(key, generateName="sealed-secrets-key", labels=labels)


def helm_installed(name: str, *objects: Object, revision: int = 1, **values: str) -> list[Object]:
    """Return the objects with Helm's marks, and the record of their release (pkg/storage/driver/secrets.go)."""
    release = Ref.parse(name)
    stored = base64.b64encode(gzip.compress(json.dumps({"name": release.name, "config": values}).encode()))
    record = secret(f"{release.namespace}/sh.helm.release.v1.{release.name}.v{revision}", release=stored.decode())
    record = with_metadata(record, labels={"owner": "helm", "name": release.name}) | {"type": "helm.sh/release.v1"}

    marks = {"meta.helm.sh/release-name": release.name, "meta.helm.sh/release-namespace": release.namespace}
    return [*(with_metadata(obj, annotations=marks) for obj in objects), record]


def owned_by(obj: Object, owner: Object) -> Object:
    reference = {"apiVersion": owner["apiVersion"], "kind": owner["kind"], "name": owner["metadata"]["name"]}
    return with_metadata(obj, ownerReferences=[reference])
